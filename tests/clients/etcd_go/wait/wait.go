// Package wait has the polling loop of the tests and the programs of this module.
package wait

import (
	"context"
	"fmt"
	"time"
)

// For polls until observe returns true. If the context ends first, the error has the last observation.
func For(ctx context.Context, subject string, observe func() (seen any, done bool)) error {
	for {
		seen, done := observe()
		if done {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("timeout while waiting for %s; last observation: %v", subject, seen)
		case <-time.After(10 * time.Millisecond):
		}
	}
}
