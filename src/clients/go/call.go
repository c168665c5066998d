package distribkv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// partBytesMax bounds the operations that one call of Do has encoded at a time.
const partBytesMax = 4 << 20

// A job is an operation as its caller sees it. It gets a new call if its cluster is replaced.
type job struct {
	encoded wire.Message
	kind    wire.Field
	key     string
	access  access
	call    *call
	isDone  bool
}

// A call is a job in a batcher. Its caller and a worker share it.
type call struct {
	batcher *batcher
	limit   context.Context // ends with the batcher, or at Config.Timeout
	kind    wire.Field
	key     string
	size    int
	done    chan struct{} // closed after outcome or err is set

	mu            sync.Mutex
	encoded       wire.Message // nil after the caller has left
	mayBeExecuted bool
	outcome       wire.Message
	err           error
}

// claim returns the operation for an attempt, or nil if the caller has left.
func (c *call) claim() wire.Message {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mayBeExecuted = c.batcher.access == write
	return c.encoded
}

// unclaim records that no attempt has executed the operation.
func (c *call) unclaim() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.mayBeExecuted = false
}

func (c *call) isAwaited() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.encoded != nil
}

func (c *call) finish(outcome wire.Message, err error) {
	c.mu.Lock()
	c.outcome, c.err = outcome, err
	c.mu.Unlock()
	close(c.done)
}

// interruption returns why the caller has to leave, or nil.
func (c *call) interruption(ctx context.Context) error {
	if c.limit.Err() == context.DeadlineExceeded {
		return context.DeadlineExceeded
	}
	return ctx.Err()
}

// await returns the result, or false if the batcher has ended without executing the operation.
func (c *call) await(ctx context.Context) (Result, bool) {
	select {
	case <-c.done:
	case <-ctx.Done():
	case <-c.limit.Done():
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.encoded = nil
	switch {
	case c.outcome != nil:
		return decodeOutcome(c.kind, c.outcome), true
	case c.err != nil:
		return Result{Err: c.err}, true
	case c.interruption(ctx) != nil:
		last := c.batcher.lastFailure.Load()
		return Result{Err: interrupted(c.interruption(ctx), last, c.mayBeExecuted)}, true
	case c.mayBeExecuted:
		err := fmt.Errorf("%w: the Clerk was closed, or the cluster was replaced", ErrOutcomeUnknown)
		return Result{Err: err}, true
	}
	return Result{}, false
}

func newJob(op *Op) (job, error) {
	encoded, err := op.encode()
	return job{encoded: encoded, kind: op.kind, key: op.key, access: op.access(), isDone: err != nil}, err
}

// submit queues a call for the job, and waits for room if the batcher is full.
func (j *job) submit(ctx context.Context, t *table, deadline time.Time, isSingle bool) error {
	batcher := &t.shardOf(j.key).batchers[j.access]
	j.call = &call{batcher: batcher, kind: j.kind, key: j.key, size: len(j.encoded), encoded: j.encoded}
	j.call.limit, j.call.done = batcher.until(deadline), make(chan struct{})
	if err := j.call.interruption(ctx); err != nil {
		return interrupted(err, batcher.lastFailure.Load(), false)
	}
	// This is much cheaper than the select below.
	select {
	case batcher.queue <- j.call:
		batcher.dispatch(isSingle)
		return nil
	default:
	}
	select {
	case batcher.queue <- j.call:
		batcher.dispatch(isSingle)
		return nil
	case <-j.call.limit.Done():
	case <-ctx.Done():
	}
	if err := j.call.interruption(ctx); err != nil {
		full := &failure{kind: ErrOverloaded, text: "the Clerk's queue for the shard is full"}
		return interrupted(err, cmp.Or(batcher.lastFailure.Load(), full), false)
	}
	return nil
}

// run sets the result of each job that is not done.
func (c *Clerk) run(ctx context.Context, deadline time.Time, jobs []job, results []Result) {
	for isDone := false; !isDone; {
		// All jobs use one table, so that the writes of a key stay in order.
		t := c.table.Load()
		for i := range jobs {
			if jobs[i].isDone {
				continue
			}
			err := ErrClosed
			if c.ctx.Err() == nil {
				err = jobs[i].submit(ctx, t, deadline, len(jobs) == 1)
			}
			results[i].Err, jobs[i].isDone = err, err != nil
		}
		isDone = true
		for i := range jobs {
			if !jobs[i].isDone {
				results[i], jobs[i].isDone = jobs[i].call.await(ctx)
				isDone = isDone && jobs[i].isDone
			}
		}
	}
}

func (c *Clerk) doOne(ctx context.Context, op Op) (Result, error) {
	only, err := newJob(&op)
	results := []Result{{Err: err}}
	c.run(ctx, c.deadline(ctx), []job{only}, results)
	return results[0], results[0].Err
}

func (c *Clerk) doMany(ctx context.Context, count int, opAt func(int) Op) ([]Result, error) {
	results := make([]Result, count)
	jobs := make([]job, 0, min(count, queuedCallsMax))
	var ended error
	next := 0
	for next < count && ended == nil {
		first := next
		jobs = jobs[:0]
		for size := 0; next < count && len(jobs) < queuedCallsMax && size < partBytesMax; next++ {
			op := opAt(next)
			added, err := newJob(&op)
			results[next].Err = err
			jobs = append(jobs, added)
			size += len(added.encoded)
		}
		deadline := c.deadline(ctx)
		c.run(ctx, deadline, jobs, results[first:next])
		if ended = ctx.Err(); !deadline.IsZero() && time.Now().After(deadline) {
			ended = context.DeadlineExceeded
		}
	}
	for ; next < count; next++ {
		results[next].Err = interrupted(ended, unavailable("the operation was not sent"), false)
	}
	var first error
	for i := range results {
		if errors.Is(results[i].Err, ErrOutcomeUnknown) {
			return results, results[i].Err
		}
		first = cmp.Or(first, results[i].Err)
	}
	return results, first
}
