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

// A worker sends the calls of a batcher, one batch at a time. Its attempts do not depend on the contexts of
// the callers, so one caller's deadline fails no other call.
//
// Invariants:
//   - After a lost attempt, a batch of writes is resent byte for byte, and only to the same cluster. It ends
//     with its answer or with ErrOutcomeUnknown.
//   - Any other batch is encoded again for each attempt, without the calls whose callers have left.
//   - Only the holder of the worker's turn uses its fields. The turn passes between the batcher's idle list,
//     a caller, the stream with its item, and the worker's goroutine. Only the last may block.
type worker struct {
	*batcher
	clerk   *Clerk
	cluster identity
	shard   *shard
	turn    chan struct{} // passes the turn to the goroutine
	session session
	batch   batch
	calls   []*call // the storage of batch.calls
	next    *call   // did not fit into the batch
	flight  flight
}

type batch struct {
	calls []*call
	// inDoubt is the request of a write with a lost attempt.
	inDoubt wire.Message
	// wasSent is false if the latest attempt failed before the operations were sent.
	wasSent bool
	body    wire.Message // of the latest attempt
	sentAt  time.Time
}

// A flight is the first attempt of a batch, if that uses a stream. All other attempts are unary calls.
type flight struct {
	item    item
	conn    *connection // acquired until the attempt is settled; otherwise nil
	token   *string
	failure *failure // nil if the stream has not taken the item
}

func newWorker(c *Clerk, cluster identity, s *shard, b *batcher) *worker {
	w := &worker{batcher: b, clerk: c, cluster: cluster, shard: s, turn: make(chan struct{}, 1)}
	w.flight.item.done = w.finishItem
	b.idle = append(b.idle, w)
	return w
}

func (w *worker) wake() { w.turn <- struct{}{} }

func (w *worker) run() {
	defer w.closeSession()
	for range w.turn {
		for hasTurn := true; hasTurn; hasTurn = !w.tryRest() && !w.sendItem() {
			if len(w.batch.calls) > 0 && !w.batch.wasSent {
				// More calls may have arrived while this goroutine woke up.
				w.gather()
			}
			w.deliver(&w.batch)
			if w.ctx.Err() != nil {
				return
			}
			w.endBatch()
		}
	}
}

// endBatch may wait, so that the next batch is larger or acknowledges this one.
func (w *worker) endBatch() {
	if w.next == nil && w.session.hasLargeAnswer {
		select {
		case w.next = <-w.queue:
		case <-time.After(acknowledgeDelay):
			w.acknowledge()
		}
	}
	if len(w.calls) > 1 {
		// The callers of the batch are runnable, and may have more calls.
		runtime.Gosched()
	}
	w.clearBatch()
}

func (w *worker) clearBatch() {
	clear(w.calls)
	w.calls, w.batch = w.calls[:0], batch{}
}

func (w *worker) tryRest() bool { return w.next == nil && w.rest(w) }

// sendItem forms a batch, and passes the turn to a stream. It returns false if the batch needs the goroutine.
// It never blocks.
func (w *worker) sendItem() bool {
	size := w.gather()
	if size == 0 || !w.fitsStream(size, len(w.calls)) || w.ctx.Err() != nil {
		return false
	}
	conn := w.clerk.pool.tryAcquire(w.shard.leader.Load(), w.cluster)
	if conn == nil {
		return false
	}
	s := conn.readyStream(w.ctx)
	isReady := s != nil && (w.access != write || w.session.isPrepared(time.Now(), conn.config.SessionTTL))
	if !isReady || !w.encode(&w.batch) {
		w.release(conn, nil)
		return false
	}
	w.flight.conn, w.flight.token, w.flight.failure = conn, s.token, nil
	return s.send(&w.flight.item, w.batch.body)
}

// finishItem gets the turn back from the stream.
func (w *worker) finishItem(answer wire.Message, f *failure) {
	if f == nil {
		f = w.accept(&w.batch, answer)
	}
	if w.flight.failure = f; f != nil {
		w.wake()
		return
	}
	w.release(w.flight.conn, nil)
	w.flight.conn = nil
	w.lastFailure.Store(nil)
	if len(w.calls) == 1 && !w.session.hasLargeAnswer {
		if w.clearBatch(); w.tryRest() {
			return
		}
	}
	w.wake()
}

// resumeItem ends the attempt of an item without an answer. Some cases continue with a unary call.
func (w *worker) resumeItem(conn *connection, b *batch, timeout time.Duration) *failure {
	r := request{wire.KV_ShardBatch, b.body, timeout}
	var answer wire.Message
	f := w.flight.failure
	switch {
	case f == nil:
		answer, f = conn.call(w.ctx, r)
	case f.isWithheld && w.access != write:
		w.noteReads(itemAnswerBytesMax+1, 1)
		answer, f = conn.call(w.ctx, r)
	case conn.needsLogin(f, w.flight.token) && !f.isLost:
		answer, _, f = conn.repeatAfterLogin(w.ctx, r, w.flight.token)
	}
	return w.settle(b, answer, f)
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

// gather adds queued calls to a batch that was not sent, without waiting. It returns the size of the batch.
func (w *worker) gather() (size int) {
	for _, c := range w.calls {
		size += c.size
	}
	for len(w.calls) < batchCallsMax && size < batchBytesMax {
		if w.next == nil {
			select {
			case w.next = <-w.queue:
			default:
			}
		}
		if w.next == nil || (size > 0 && size+w.next.size > batchBytesMax) {
			break
		}
		size += w.next.size
		w.calls, w.next = append(w.calls, w.next), nil
	}
	w.batch.calls = w.calls
	return size
}

// deliver returns when each call is finished, or its caller has left.
func (w *worker) deliver(b *batch) {
	var retry backoff
	for w.flight.conn != nil || (w.ctx.Err() == nil && slices.ContainsFunc(b.calls, (*call).isAwaited)) {
		f := w.attempt(b, retry.timeout(&w.clerk.config))
		if f != nil && b.mayRetry(f) {
			w.lastFailure.Store(f)
			w.logRetry(f)
			retry.wait(w.ctx, f)
			continue
		}
		w.lastFailure.Store(nil)
		if f != nil {
			w.refuse(b, f)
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
		w.deliver(&batch{calls: b.calls[:half]})
		w.deliver(&batch{calls: b.calls[half:]})
		return
	}
	err := f.toError(b.inDoubt != nil)
	for _, c := range b.calls {
		c.finish(nil, err)
	}
}

// attempt takes the next step for a batch: it loads the table, prepares the session, or sends the operations.
func (w *worker) attempt(b *batch, timeout time.Duration) *failure {
	if conn := w.flight.conn; conn != nil {
		w.flight.conn = nil
		f := w.resumeItem(conn, b, timeout)
		w.release(conn, f)
		return f
	}
	b.wasSent = false
	conn, f := w.clerk.pool.acquire(w.ctx, w.shard.leader.Load())
	if f != nil {
		return f
	}
	if conn.cluster != w.cluster {
		// Success ends this batcher. The callers then move to the new table.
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
	if !w.encode(b) {
		return nil
	}
	answer, f := conn.call(w.ctx, request{wire.KV_ShardBatch, b.body, timeout})
	return w.settle(b, answer, f)
}

// encode sets the request of the next attempt. It returns false if all callers have left.
func (w *worker) encode(b *batch) bool {
	if b.body = b.inDoubt; b.body == nil {
		if b.body = b.claim(); len(b.calls) == 0 {
			return false
		}
		if w.access == write {
			b.body = w.session.stamp(b.body)
		}
	}
	b.wasSent, b.sentAt = true, time.Now()
	return true
}

// settle records the result of an attempt that was sent.
func (w *worker) settle(b *batch, answer wire.Message, f *failure) *failure {
	if f == nil {
		if f = w.accept(b, answer); f == nil {
			return nil
		}
	}
	if f.isLost && w.access == write {
		b.inDoubt, w.session.isInDoubt = b.body, true
	}
	if b.inDoubt == nil {
		b.unclaim()
	}
	return f
}

// accept finishes the answered calls. It changes nothing if the answer is malformed.
func (w *worker) accept(b *batch, answer wire.Message) *failure {
	count := len(b.calls)
	if f := b.finish(answer); f != nil {
		return f
	}
	b.unclaim()
	w.session.confirm(b.sentAt)
	if w.access == write {
		w.session.hasLargeAnswer = len(answer) > smallAnswerBytesMax
	} else {
		w.noteReads(len(answer), count-len(b.calls))
	}
	if w.access != staleRead {
		w.shard.leader.Store(answer.Bytes(wire.ShardBatchResponse_Header).Uint(wire.ResponseHeader_NodeId))
	}
	return nil
}

func (b *batch) unclaim() {
	for _, c := range b.calls {
		c.unclaim()
	}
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
