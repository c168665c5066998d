package distribkv

import (
	"context"
	"runtime"
	"slices"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

const (
	batchCallsMax = 512
	batchBytesMax = 64<<10 - envelopeBytes

	// The wait for a next write, which acknowledges a large answer without a request of its own.
	acknowledgeDelay       = 5 * time.Millisecond
	acknowledgeAttemptsMax = 3
)

// A worker sends the calls of a lane, one batch at a time. Its attempts do not depend on the contexts of the
// callers, so one caller's deadline fails no other call.
//
// Invariants:
//   - After a lost attempt, a batch of writes is resent byte for byte, and only to the same cluster. It ends
//     with its answer or with ErrOutcomeUnknown.
//   - Any other batch is encoded again for each attempt, without the calls whose callers have left.
type worker struct {
	*lane
	clerk   *Clerk
	cluster identity
	shard   *shard
	session session
}

type batch struct {
	calls []*call
	// inDoubt is the request of a write with a lost attempt.
	inDoubt wire.Message
	// wasSent is false if the latest attempt failed before the operations were sent.
	wasSent bool
}

func (w *worker) run() {
	defer w.closeSession()
	var calls []*call
	var next *call
	for w.ctx.Err() == nil {
		if next == nil && w.session.hasLargeAnswer {
			select {
			case next = <-w.queue:
			case <-time.After(acknowledgeDelay):
				w.acknowledge()
			}
		}
		if next == nil {
			select {
			case next = <-w.queue:
			case <-w.ctx.Done():
				return
			}
		}
		if len(calls) > 1 {
			// The callers of the previous batch are runnable, and may have more calls.
			runtime.Gosched()
		}
		calls, next = w.gather(append(calls[:0], next))
		w.deliver(calls)
		clear(calls)
	}
}

// acknowledge frees a large stored answer, unless a queued call will do that. It gives up after a few
// attempts: the answer then ends with its session.
func (w *worker) acknowledge() {
	var retry backoff
	for range acknowledgeAttemptsMax {
		if !w.session.hasLargeAnswer || len(w.queue) > 0 {
			return
		}
		conn, f := w.clerk.pool.acquire(w.ctx, w.shard.leader.Load())
		if f == nil {
			if conn.cluster == w.cluster {
				f = w.session.keepAlive(w.ctx, conn, w.clerk.config.AttemptTimeout)
			}
			w.release(conn, f)
		}
		if f == nil || !f.isTransient() {
			return
		}
		retry.wait(w.ctx, f)
	}
}

// gather adds queued calls to the first one, without waiting. It also returns a call that did not fit.
func (w *worker) gather(calls []*call) ([]*call, *call) {
	for size := calls[0].size; len(calls) < batchCallsMax && size < batchBytesMax; {
		select {
		case next := <-w.queue:
			if size += next.size; size > batchBytesMax {
				return calls, next
			}
			calls = append(calls, next)
		default:
			return calls, nil
		}
	}
	return calls, nil
}

// deliver returns when each call is finished, or its caller has left.
func (w *worker) deliver(calls []*call) {
	b := batch{calls: calls}
	var retry backoff
	for w.ctx.Err() == nil && slices.ContainsFunc(b.calls, (*call).isAwaited) {
		f := w.attempt(&b, retry.timeout(&w.clerk.config))
		if f != nil && b.mayRetry(f) {
			w.lastFailure.Store(f)
			w.logRetry(f)
			retry.wait(w.ctx, f)
			continue
		}
		w.lastFailure.Store(nil)
		if f != nil {
			w.refuse(&b, f)
			return
		}
	}
}

func (w *worker) logRetry(f *failure) {
	switch {
	case w.ctx.Err() != nil:
	case w.cluster == identity{}:
		// The shards are not known yet.
		w.clerk.logRetry(f)
	default:
		w.clerk.logRetry(f, "shard", w.shard.id)
	}
}

func (b *batch) mayRetry(f *failure) bool {
	if b.inDoubt == nil {
		return f.isTransient()
	}
	// A node with a full disk can return the stored answer once it has space.
	return (f.isTransient() || f.kind == ErrNoSpace) && !f.endsSession()
}

// refuse ends a batch after a final refusal. One operation may be the cause, so it tries each half alone.
func (w *worker) refuse(b *batch, f *failure) {
	concernsAll := !b.wasSent || f.kind == ErrUnauthenticated || f.kind == ErrNotFinalized
	if half := len(b.calls) / 2; half > 0 && b.inDoubt == nil && !concernsAll {
		w.deliver(b.calls[:half])
		w.deliver(b.calls[half:])
		return
	}
	err := f.toError(b.inDoubt != nil)
	for _, c := range b.calls {
		c.finish(nil, err)
	}
}

// attempt takes the next step for a batch: it loads the table, prepares the session, or sends the operations.
func (w *worker) attempt(b *batch, timeout time.Duration) *failure {
	b.wasSent = false
	conn, f := w.clerk.pool.acquire(w.ctx, w.shard.leader.Load())
	if f != nil {
		return f
	}
	if conn.cluster != w.cluster {
		// Success ends this lane. The callers then move to the new table.
		f = w.clerk.loadTable(w.clerk.ctx, conn, timeout)
	} else if f = w.prepare(conn, b, timeout); f == nil {
		f = w.send(conn, b, timeout)
	}
	w.release(conn, f)
	return f
}

// release ends an attempt, and updates the session and the leader after a failure.
func (w *worker) release(conn *connection, f *failure) {
	w.clerk.pool.release(conn, f)
	if f != nil && f.endsSession() {
		w.session.end(w.clerk.config.SessionTTL)
	} else if f != nil && f.kind == ErrUnavailable && !f.isDrained {
		w.shard.leader.Store(f.leader)
		w.session.isConfirmed = false
	}
}

func (w *worker) prepare(conn *connection, b *batch, timeout time.Duration) *failure {
	if w.access != write || b.inDoubt != nil {
		return nil
	}
	// A caller that leaves during the login then knows that its write was not sent.
	if _, f := conn.token(w.ctx, nil, timeout); f != nil {
		return f
	}
	return w.session.prepare(w.ctx, conn, b.calls[0].key, timeout)
}

func (w *worker) send(conn *connection, b *batch, timeout time.Duration) *failure {
	body := b.inDoubt
	if body == nil {
		if body = b.claim(); len(b.calls) == 0 {
			return nil
		}
		if w.access == write {
			body = w.session.stamp(body)
		}
	}
	b.wasSent = true
	sentAt := time.Now()
	answer, f := conn.call(w.ctx, request{wire.KV_ShardBatch, body, timeout})
	if f == nil {
		f = b.finish(answer)
	}
	if f == nil {
		w.session.confirm(sentAt)
		w.session.hasLargeAnswer = w.access == write && len(answer) > smallAnswerBytesMax
		if w.access != staleRead {
			header := answer.Bytes(wire.ShardBatchResponse_Header)
			w.shard.leader.Store(header.Uint(wire.ResponseHeader_NodeId))
		}
	} else if f.isLost && w.access == write {
		b.inDoubt, w.session.isInDoubt = body, true
	}
	if b.inDoubt == nil {
		for _, c := range b.calls {
			c.unclaim()
		}
	}
	return f
}

// claim drops the calls whose callers have left, and returns the request for the others.
func (b *batch) claim() wire.Message {
	size := envelopeBytes
	for _, c := range b.calls {
		size += c.size
	}
	body := make(wire.Message, 0, size)
	claimed := b.calls[:0]
	for _, c := range b.calls {
		if encoded := c.claim(); encoded != nil {
			body = append(body, encoded...)
			claimed = append(claimed, c)
		}
	}
	b.calls = claimed
	return body
}

// finish passes the outcomes to their callers. Calls without an outcome were not executed, and stay.
func (b *batch) finish(answer wire.Message) *failure {
	outcomes := answer.Repeated(wire.ShardBatchResponse_Outcomes)
	if len(outcomes) == 0 || len(outcomes) > len(b.calls) {
		return lost(codes.Internal, "the answer has a wrong number of outcomes")
	}
	for i, outcome := range outcomes {
		if outcome.Bytes(b.calls[i].kind) == nil && outcome.Bytes(wire.ShardOutcome_Error) == nil {
			return lost(codes.Internal, "the answer has the outcome of another operation")
		}
	}
	for i, outcome := range outcomes {
		b.calls[i].finish(outcome, nil)
	}
	b.calls, b.inDoubt = b.calls[len(outcomes):], nil
	return nil
}

// closeSession makes one attempt. If that fails, the session expires by itself.
func (w *worker) closeSession() {
	if w.session.id == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), w.clerk.config.AttemptTimeout)
	defer cancel()
	conn, f := w.clerk.pool.acquire(ctx, w.shard.leader.Load())
	if f != nil {
		return
	}
	// In another cluster, the same id belongs to another client.
	if conn.cluster == w.cluster {
		f = w.session.close(ctx, conn)
	}
	w.clerk.pool.release(conn, f)
}
