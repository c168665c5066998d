// Sequential, parallel and background loops. Each ends at its first error.

package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// sleep returns false if the context has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}

// loopFor calls at least once.
func loopFor(duration time.Duration, call func(i int) error) error {
	start := time.Now()
	for i := 0; i == 0 || time.Since(start) < duration; i++ {
		if err := call(i); err != nil {
			return err
		}
	}
	return nil
}

func parallel(count, inFlight int, call func(i int) error) error {
	var next atomic.Int64
	var failure atomic.Pointer[error]
	var workers sync.WaitGroup
	for range inFlight {
		workers.Go(func() {
			for failure.Load() == nil {
				i := int(next.Add(1) - 1)
				if i >= count {
					return
				}
				if err := call(i); err != nil {
					failure.CompareAndSwap(nil, &err)
				}
			}
		})
	}
	workers.Wait()
	if err := failure.Load(); err != nil {
		return *err
	}
	return nil
}

// allAtOnce starts all calls together, and counts the failed ones in its error.
func allAtOnce(count int, call func(i int) error) error {
	failures := make(chan error, count)
	var calls sync.WaitGroup
	for i := range count {
		calls.Go(func() {
			if err := call(i); err != nil {
				failures <- err
			}
		})
	}
	calls.Wait()
	if failed := len(failures); failed > 0 {
		return fmt.Errorf("%d of %d calls: %w", failed, count, <-failures)
	}
	return nil
}

// background starts a call in each interval, or after the previous call if that takes longer. The returned
// function ends the loop, and waits for the last call.
func background(interval time.Duration, call func(i int) error) (stop func() error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() {
		for i := 0; ; i++ {
			start := time.Now()
			if err := call(i); err != nil {
				done <- fmt.Errorf("background call: %w", err)
				return
			}
			if !sleep(ctx, interval-time.Since(start)) {
				done <- nil
				return
			}
		}
	}()
	return func() error {
		cancel()
		return <-done
	}
}
