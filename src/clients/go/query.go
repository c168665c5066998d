package distribkv

import (
	"context"
	"fmt"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// A query sends reads that have no batcher: a ping, or the pages of a scan. All its answers are of one
// cluster.
type query struct {
	clerk   *Clerk
	cluster identity // of the previous answer
}

// run retries until the context or Config.Timeout ends. It prefers the leader of the key's shard.
func (q *query) run(ctx context.Context, method, key string, body wire.Message) (wire.Message, error) {
	if deadline := q.clerk.deadline(ctx); !deadline.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	var retry backoff
	var last *failure
	for q.clerk.ctx.Err() == nil {
		if ctx.Err() != nil {
			return nil, interrupted(ctx.Err(), last, false)
		}
		conn, f := q.clerk.pool.acquire(ctx, q.clerk.table.Load().shardOf(key).leader.Load())
		if f != nil && !f.isTransient() {
			return nil, f.toError(false)
		} else if f != nil {
			last = f
			q.pause(ctx, &retry, f)
			continue
		}
		if q.cluster != (identity{}) && q.cluster != conn.cluster {
			q.clerk.pool.release(conn, nil)
			return nil, fmt.Errorf("%w: the cluster was replaced during the scan", ErrUnavailable)
		}
		if conn.cluster != q.clerk.table.Load().cluster {
			q.clerk.pool.requestTable()
		}
		answer, f := q.attempt(ctx, conn, request{method, body, retry.timeout(&q.clerk.config)})
		switch {
		case f == nil:
			q.cluster = conn.cluster
			return answer, nil
		case !f.isTransient():
			return nil, f.toError(false)
		case ctx.Err() == nil:
			last = f
			q.pause(ctx, &retry, f)
		}
	}
	return nil, ErrClosed
}

// pause also ends at Close.
func (q *query) pause(ctx context.Context, retry *backoff, f *failure) {
	if ctx.Err() != nil || q.clerk.ctx.Err() != nil {
		return
	}
	q.clerk.logRetry(f)
	select {
	case <-time.After(retry.delay(f)):
	case <-ctx.Done():
	case <-q.clerk.ctx.Done():
	}
}

// attempt releases conn. The request outlasts ctx, so that callers with short deadlines leave a silent node.
func (q *query) attempt(ctx context.Context, conn *connection, r request) (wire.Message, *failure) {
	var answer wire.Message
	done := make(chan *failure, 1)
	go func() {
		var f *failure
		answer, f = conn.call(q.clerk.ctx, r)
		q.clerk.pool.release(conn, f)
		done <- f
	}()
	select {
	case f := <-done:
		return answer, f
	case <-ctx.Done():
		return nil, unavailable("no answer yet")
	}
}
