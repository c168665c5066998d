package distribkv

import (
	"context"
	"slices"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

const (
	// expiryDelay covers the time that a shard takes to notice an expired session.
	expiryDelay = time.Second
	// orderedEnds is the feature with which a shard ends a session before its user is told so.
	orderedEnds = "ordered-session-ends"
	// A stored answer above this size counts against the memory of its shard, so it is acknowledged at once.
	// The node's limit is 4 KiB in its own encoding.
	smallAnswerBytesMax = 4<<10 - 256
)

// A session lets a shard deduplicate the batches of one worker.
//
// Each request acknowledges all earlier sequences, and the shard refuses those from then on. That fences a
// batch whose callers have left: it cannot be applied after a later one. So a session with an unanswered
// batch is replaced only after a report of its end that is proven, or that comes after its time to live.
type session struct {
	id        uint64 // 0: not open
	sequence  uint64 // of the latest batch
	isInDoubt bool   // a batch with a lost attempt is neither answered nor fenced
	// When the latest answered request was sent and answered. The shard counts from a time in between.
	usedAt, answeredAt time.Time
	// isConfirmed is false after the shard was unavailable. Writes then wait for a KeepAlive, so that those
	// which time out during an outage are known not to be executed.
	isConfirmed    bool
	hasLargeAnswer bool // the latest batch has one, which is not acknowledged yet
	owner          credential
}

func (s *session) idle(now time.Time) time.Duration {
	// The monotonic clock stops while the host is suspended. Round(0) selects the wall clock.
	return max(now.Sub(s.usedAt), now.Round(0).Sub(s.usedAt))
}

// isPrepared reports whether prepare would send nothing.
func (s *session) isPrepared(now time.Time, ttl time.Duration) bool {
	return s.id != 0 && s.isConfirmed && s.idle(now) < ttl/2
}

// prepare leaves the session with at least half of its time to live. key is any key of the shard.
func (s *session) prepare(ctx context.Context, conn *connection, key string, timeout time.Duration) *failure {
	now := time.Now()
	ttl := conn.config.SessionTTL
	switch {
	case s.id == 0, s.idle(now) >= ttl && !s.isInDoubt:
		body := wire.Message{}.
			AddUint(wire.OpenSessionRequest_TtlMs, milliseconds(ttl)).
			AddText(wire.OpenSessionRequest_Key, key)
		answer, owner, f := conn.callWithCredential(ctx, request{wire.Session_Open, body, timeout})
		if f != nil {
			return f
		}
		*s = session{id: answer.Uint(wire.OpenSessionResponse_Session), owner: owner}
		s.confirm(now)
	case !s.isPrepared(now, ttl):
		return s.keepAlive(ctx, conn, timeout)
	}
	return nil
}

// keepAlive renews the session, and acknowledges all its batches.
func (s *session) keepAlive(ctx context.Context, conn *connection, timeout time.Duration) *failure {
	sentAt := time.Now()
	body := wire.Message{}.
		AddUint(wire.KeepAliveRequest_Session, s.id).
		AddUint(wire.KeepAliveRequest_Acknowledged, s.sequence)
	_, used, f := conn.callWithCredential(ctx, request{wire.Session_KeepAlive, body, timeout})
	if f == nil {
		s.confirm(sentAt)
	} else if f.endsSession() && s.isInDoubt && !used.conflictsWith(s.owner) {
		s.isInDoubt = !hasOrderedEnds(ctx, conn, timeout)
	}
	return f
}

func hasOrderedEnds(ctx context.Context, conn *connection, timeout time.Duration) bool {
	answer, f := conn.call(ctx, request{wire.Cluster_Features, nil, timeout})
	isWanted := func(name wire.Message) bool { return string(name) == orderedEnds }
	return f == nil && slices.ContainsFunc(answer.Repeated(wire.FeaturesResponse_Enabled), isWanted)
}

// end handles a report that the session has expired. Another user gets that report too, and without
// orderedEnds so does the owner after `auth enable` or `auth disable`. The shard then still has the session,
// and would apply a batch that a node has accepted before.
func (s *session) end(ttl time.Duration) {
	if s.isInDoubt && time.Since(s.answeredAt) < ttl+expiryDelay {
		s.isConfirmed = false
		return
	}
	*s = session{}
}

// stamp adds the next request id to a ShardBatchRequest.
func (s *session) stamp(body wire.Message) wire.Message {
	s.sequence++
	return body.AddNested(wire.ShardBatchRequest_Id, func(m wire.Message) wire.Message {
		return m.AddUint(wire.RequestId_Session, s.id).
			AddUint(wire.RequestId_Sequence, s.sequence).
			AddUint(wire.RequestId_Acknowledged, s.sequence-1)
	})
}

// confirm records that the shard has answered the latest request.
func (s *session) confirm(sentAt time.Time) {
	s.usedAt, s.answeredAt = sentAt, time.Now()
	s.isInDoubt, s.isConfirmed, s.hasLargeAnswer = false, true, false
}

func (s *session) close(ctx context.Context, conn *connection) *failure {
	body := wire.Message{}.AddUint(wire.CloseSessionRequest_Session, s.id)
	_, f := conn.call(ctx, request{wire.Session_Close, body, conn.config.AttemptTimeout})
	return f
}
