package distribkv

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

const (
	// waitTimeMax is below the 60 s after which nginx ends a silent call.
	waitTimeMax = 50 * time.Second
	// waitSteadyTime is the duration of a Wait after which its failure counts as the first one.
	waitSteadyTime = time.Second
)

// WaitForChange returns the state of a key as soon as its mod revision or its value differs from known. The
// zero KeyValue stands for a missing key. The result is a linearizable read, but states may be skipped.
//
// The wait continues during an outage, and Config.Timeout does not limit it. When ctx ends, the error matches
// that of ctx. It also matches [ErrUnavailable] or [ErrOverloaded] if a read was still unanswered.
func (c *Clerk) WaitForChange(ctx context.Context, key string, known KeyValue) (KeyValue, error) {
	return c.waitForChange(ctx, key, known, &waitRefusals{})
}

// waitForChange continues the pause of an earlier call with the same refusals.
func (c *Clerk) waitForChange(
	ctx context.Context, key string, known KeyValue, refusals *waitRefusals,
) (KeyValue, error) {
	// This context omits the deadline of ctx, before which a node would answer with the unchanged key.
	waiting, cancel := context.WithCancel(c.ctx)
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	var poll pollPause
	for {
		kv, err := c.Get(ctx, key)
		isOutage := errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOverloaded)
		switch {
		case err == nil && kv.differsFrom(known):
			return kv, nil
		case err == nil:
			if kv, hasChanged := c.sendWaits(waiting, key, known, &poll, refusals); hasChanged {
				return kv, nil
			}
			sleep(waiting, time.Until(refusals.pausedUntil))
		case !isOutage, ctx.Err() != nil && errors.Is(err, ctx.Err()):
			return KeyValue{}, err
		}
		poll.wait(waiting)
		if err := ctx.Err(); err != nil {
			return KeyValue{}, err
		}
	}
}

// States yields the current state of a key, and then each one that [Clerk.WaitForChange] returns. An error is
// the last element. No call is open while the body of the loop runs.
func (c *Clerk) States(ctx context.Context, key string) iter.Seq2[KeyValue, error] {
	return func(yield func(KeyValue, error) bool) {
		// No key has a value without a mod revision, so the first wait returns at once.
		known := KeyValue{Value: []byte{0}}
		for {
			kv, err := c.WaitForChange(ctx, key, known)
			// The body of the loop may change the yielded bytes.
			known = KeyValue{ModRevision: kv.ModRevision, Value: bytes.Clone(kv.Value)}
			if !yield(kv, err) || err != nil {
				return
			}
		}
	}
}

// differsFrom compares the values too, because a wiped cluster repeats its revisions.
func (kv KeyValue) differsFrom(other KeyValue) bool {
	return kv.ModRevision != other.ModRevision || !bytes.Equal(kv.Value, other.Value)
}

// sendWaits follows a read, and sends one Wait after another. It returns false after any failure.
func (c *Clerk) sendWaits(
	ctx context.Context, key string, known KeyValue, poll *pollPause, refusals *waitRefusals,
) (KeyValue, bool) {
	t := c.table.Load()
	body := wire.Message{}.
		AddText(wire.WaitRequest_Key, key).
		AddUint(wire.WaitRequest_ModRevision, known.ModRevision).
		AddUint(wire.WaitRequest_TimeoutMs, milliseconds(waitTimeMax))
	for !c.waits.isUnserved() && !time.Now().Before(refusals.pausedUntil) {
		route, token, isFound := c.routeWait(ctx, t.shardOf(key))
		if !isFound || route.cluster != t.cluster {
			break
		}
		start := time.Now()
		answer, f := c.waits.invoke(ctx, route, request{wire.KV_Wait, body, c.waitTimeout()}, token)
		if time.Since(start) >= waitSteadyTime {
			*poll = pollPause{}
		}
		if f != nil && f.code == codes.ResourceExhausted {
			refusals.add(f)
			break
		}
		*refusals = waitRefusals{}
		if f != nil {
			break
		}
		if kv := decodeKeyValue(answer.Bytes(wire.GetResponse_Kv)); kv.differsFrom(known) {
			return kv, true
		}
	}
	return KeyValue{}, false
}

// waitTimeout does not overflow if Config.Timeout is the longest duration.
func (c *Clerk) waitTimeout() time.Duration { return waitTimeMax + min(c.config.Timeout, time.Hour) }

// routeWait returns the node and the token that a read would use. The connections of waits never log in:
// if a node refuses the token, the next read replaces it for all of them.
func (c *Clerk) routeWait(ctx context.Context, s *shard) (_ waitRoute, token string, isFound bool) {
	conn, f := c.pool.acquire(ctx, s.leader.Load())
	if f != nil {
		return waitRoute{}, "", false
	}
	defer c.pool.release(conn, nil)
	latest, f := conn.token(ctx, nil, c.config.AttemptTimeout)
	if f != nil {
		return waitRoute{}, "", false
	}
	return waitRoute{conn.address, conn.socket.RemoteAddr().String(), conn.cluster}, *latest, true
}
