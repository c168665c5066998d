package distribkv

import (
	"context"
	"sync"
	"time"
)

const (
	lockClockInterval = 250 * time.Millisecond
	// lockClockStepMin exceeds the drift of two clocks in one interval.
	lockClockStepMin = time.Millisecond
)

// A lockClock wakes the locks of a Clerk if the wall clock has gained on the monotonic one, which their
// timers follow. That happens after a forward step, and on a suspended host. It runs only while locks exist.
type lockClock struct {
	mu        sync.Mutex
	locks     int
	stepped   chan struct{} // closed and replaced at each step; nil while it does not run
	checkedAt time.Time
	wallAt    time.Time // checkedAt without its monotonic reading
}

func (c *lockClock) addLocks(count int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.locks += count; c.stepped == nil {
		c.stepped, c.checkedAt = make(chan struct{}), time.Now()
		c.wallAt = c.checkedAt.Round(0)
		go c.run()
	}
}

func (c *lockClock) run() {
	for isNeeded := true; isNeeded; isNeeded = c.check() {
		time.Sleep(lockClockInterval)
	}
}

func (c *lockClock) check() (isNeeded bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if now.Sub(c.wallAt)-now.Sub(c.checkedAt) >= lockClockStepMin {
		close(c.stepped)
		c.stepped = make(chan struct{})
	}
	c.checkedAt, c.wallAt = now, now.Round(0)
	if c.locks == 0 {
		c.stepped = nil
	}
	return c.locks > 0
}

// sleep waits for the remaining time, but ends early at a step. It calls remaining itself, so that it misses
// no step in between.
func (c *lockClock) sleep(ctx context.Context, remaining func() time.Duration) {
	c.mu.Lock()
	stepped := c.stepped
	c.mu.Unlock()
	select {
	case <-time.After(remaining()):
	case <-stepped:
	case <-ctx.Done():
	}
}
