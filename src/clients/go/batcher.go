package distribkv

import (
	"context"
	"sync"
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

// workersOf has the number of batches that a batcher may have in flight. The order of writes relies on the 1.
var workersOf = [...]int{write: 1, read: 2, staleRead: 2}

// A batcher queues the calls of one shard and one kind of access.
type batcher struct {
	ctx         context.Context // ends with the table
	access      access
	queue       chan *call
	lastFailure atomic.Pointer[failure] // nil unless a worker is retrying
	slack       time.Duration
	latest      atomic.Pointer[context.Context] // of until
	// readBytes is the expected size of the answer to one read. It stays 0 in a batcher of writes.
	readBytes atomic.Int64

	mu   sync.Mutex
	idle []*worker
}

// noteReads records the size of an answer. After a large one, all batches are unary until a small one.
func (b *batcher) noteReads(answerBytes, count int) {
	if answerBytes <= itemAnswerBytesMax {
		answerBytes /= count
	}
	b.readBytes.Store(int64(answerBytes))
}

// fitsStream reports whether a batch is small, and the node is unlikely to withhold its answer.
func (b *batcher) fitsStream(size, count int) bool {
	return size+envelopeBytes <= itemBytesMax && b.readBytes.Load()*int64(count) <= itemAnswerBytesMax
}

// takeWorker gives the turn of an idle worker to its caller, or returns nil.
func (b *batcher) takeWorker() *worker {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.idle) == 0 {
		return nil
	}
	w := b.idle[len(b.idle)-1]
	b.idle = b.idle[:len(b.idle)-1]
	return w
}

// rest ends the turn of a worker, unless a call is queued or the batcher has ended. A caller queues its call
// before takeWorker, so one of the two finds the call.
func (b *batcher) rest(w *worker) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.queue) > 0 || b.ctx.Err() != nil {
		return false
	}
	b.idle = append(b.idle, w)
	return true
}

// dispatch follows each queued call. A caller with a single call sends it itself, if it can. Further calls of
// one caller join the batch while a worker wakes up.
func (b *batcher) dispatch(isSingle bool) {
	if w := b.takeWorker(); w != nil && !(isSingle && w.sendItem()) {
		w.wake()
	}
}

// stopWorkers wakes the idle workers of a batcher that has ended.
func (b *batcher) stopWorkers() {
	for w := b.takeWorker(); w != nil; w = b.takeWorker() {
		w.wake()
	}
}

// until returns a context that ends with the batcher, or at the deadline unless that is zero. Calls share it,
// because a timer for each would cost more than its encoding.
func (b *batcher) until(deadline time.Time) context.Context {
	if deadline.IsZero() {
		return b.ctx
	}
	if latest := b.latest.Load(); latest != nil {
		if end, _ := (*latest).Deadline(); !end.Before(deadline) && end.Sub(deadline) <= b.slack {
			return *latest
		}
	}
	// Half of the slack is left for calls that began earlier, but arrive here later.
	ctx, cancel := context.WithDeadline(b.ctx, deadline.Add(b.slack/2))
	_ = cancel // The deadline releases the context.
	b.latest.Store(&ctx)
	return ctx
}
