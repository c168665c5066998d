package distribkv

import (
	"cmp"
	"context"
	"fmt"
	"sync"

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

// A call is a job in a lane. Its caller and a worker share it.
type call struct {
	lane *lane
	kind wire.Field
	key  string
	size int
	done chan struct{} // closed after outcome or err is set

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
	c.mayBeExecuted = c.lane.access == write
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

// await returns the result, or false if the lane has ended without executing the operation.
func (c *call) await(ctx context.Context) (Result, bool) {
	select {
	case <-c.done:
	case <-ctx.Done():
	case <-c.lane.ctx.Done():
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.encoded = nil
	switch {
	case c.outcome != nil:
		return decodeOutcome(c.kind, c.outcome), true
	case c.err != nil:
		return Result{Err: c.err}, true
	case ctx.Err() != nil:
		return Result{Err: interrupted(ctx.Err(), c.lane.lastFailure.Load(), c.mayBeExecuted)}, true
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

// submit queues a call for the job, and waits for room if the lane is full.
func (j *job) submit(ctx context.Context, t *table) error {
	lane := &t.shardOf(j.key).lanes[j.access]
	if ctx.Err() != nil {
		return interrupted(ctx.Err(), lane.lastFailure.Load(), false)
	}
	j.call = &call{lane: lane, kind: j.kind, key: j.key, size: len(j.encoded), encoded: j.encoded}
	j.call.done = make(chan struct{})
	// This is much cheaper than the select below.
	select {
	case lane.queue <- j.call:
		return nil
	default:
	}
	select {
	case lane.queue <- j.call:
	case <-lane.ctx.Done():
	case <-ctx.Done():
		full := &failure{kind: ErrOverloaded, text: "the Clerk's queue for the shard is full"}
		return interrupted(ctx.Err(), cmp.Or(lane.lastFailure.Load(), full), false)
	}
	return nil
}

// run sets the result of each job that is not done. It returns the error of the context, with its timeout.
func (c *Clerk) run(ctx context.Context, jobs []job, results []Result) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	for isDone := false; !isDone; {
		// All jobs use one table, so that the writes of a key stay in order.
		t := c.table.Load()
		for i := range jobs {
			if jobs[i].isDone {
				continue
			}
			err := ErrClosed
			if c.ctx.Err() == nil {
				err = jobs[i].submit(ctx, t)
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
	return ctx.Err()
}

func (c *Clerk) doOne(ctx context.Context, op Op) (Result, error) {
	only, err := newJob(&op)
	results := []Result{{Err: err}}
	_ = c.run(ctx, []job{only}, results) // The result has the error too.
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
		ended = c.run(ctx, jobs, results[first:next])
	}
	for ; next < count; next++ {
		results[next].Err = interrupted(ended, unavailable("the operation was not sent"), false)
	}
	for i := range results {
		if results[i].Err != nil {
			return results, results[i].Err
		}
	}
	return results, nil
}
