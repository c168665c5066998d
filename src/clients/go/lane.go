package distribkv

import (
	"context"
	"sync/atomic"
	"time"
)

const (
	queuedCallsMax = 2048
	// A call outlasts Config.Timeout by at most this fraction of it.
	slackDivisor = 64
)

// access separates the operations that cannot share a batch.
type access uint8

const (
	write access = iota
	read
	staleRead
)

// workersOf has the number of batches that a lane may have in flight. The order of writes relies on the 1.
var workersOf = [...]int{write: 1, read: 2, staleRead: 2}

// A lane queues the calls of one shard and one kind of access.
type lane struct {
	ctx         context.Context // ends with the table
	access      access
	queue       chan *call
	lastFailure atomic.Pointer[failure] // nil unless a worker is retrying
	slack       time.Duration
	latest      atomic.Pointer[context.Context] // of until
}

// until returns a context that ends with the lane, or at the deadline unless that is zero. Calls share it,
// because a timer for each would cost more than its encoding.
func (l *lane) until(deadline time.Time) context.Context {
	if deadline.IsZero() {
		return l.ctx
	}
	if latest := l.latest.Load(); latest != nil {
		if end, _ := (*latest).Deadline(); !end.Before(deadline) && end.Sub(deadline) <= l.slack {
			return *latest
		}
	}
	// Half of the slack is left for calls that began earlier, but arrive here later.
	ctx, cancel := context.WithDeadline(l.ctx, deadline.Add(l.slack/2))
	_ = cancel // The deadline releases the context.
	l.latest.Store(&ctx)
	return ctx
}
