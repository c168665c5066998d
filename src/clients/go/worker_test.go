package distribkv

import (
	"context"
	"slices"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestLostBatchIsResentUnchanged(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	results := together(t, f, clerk, appends("a", "a"), loseAnswer,
		refuse(codes.ResourceExhausted, wire.Reason_Overloaded),
		refuse(codes.ResourceExhausted, wire.Reason_DiskFull),
		refuse(codes.Unavailable, wire.Reason_NoLeader))
	want(t, results, []Result{{Length: 1}, {Length: 2}})
	attempts := f.received(wire.KV_ShardBatch)[1:]
	want(t, attempts, slices.Repeat(attempts[:1], 5))
}

func TestRefusalAfterLostAttemptLeavesOutcomeUnknown(t *testing.T) {
	for _, r := range []refusal{
		{code: codes.PermissionDenied},
		{code: codes.Unauthenticated},
		{code: codes.Unimplemented},
		{codes.FailedPrecondition, wire.Reason_SessionExpired},
	} {
		t.Run(r.Error(), func(t *testing.T) {
			f, clerk := newFakeWithClerk(t, Config{})
			results := together(t, f, clerk, appends("a", "a"), loseAnswer, refuse(r.code, r.reason))
			for _, result := range results {
				wantError(t, result.Err, ErrOutcomeUnknown)
			}
			wantError(t, add(t.Context(), clerk, "a", "y"), nil)
			want(t, f.value("a"), "xxy")
		})
	}
}

func TestMalformedAnswerCountsAsLost(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	empty := wire.Message{}.AddBytes(wire.ShardBatchResponse_Outcomes, nil)
	for _, answer := range []wire.Message{{}, {0xff}, empty, slices.Repeat(empty, 2)} {
		f.inject(func(_ context.Context, execute execution) (wire.Message, error) {
			_, err := execute()
			return answer, err
		})
	}
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	want(t, f.value("a"), "x")
}

func TestDoDoesNotHideAnUnknownOutcome(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.inject(loseAnswer, refuse(codes.FailedPrecondition, wire.Reason_SessionExpired))
	_, err := clerk.Do(t.Context(), appends("", "a")...)
	wantError(t, err, ErrOutcomeUnknown)
}

func TestDeniedKeyFailsAlone(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	results := together(t, f, clerk, appends("a", "a", "denied", "a", "a"))
	wantError(t, results[2].Err, ErrPermissionDenied)
	want(t, slices.Delete(results, 2, 3), []Result{{Length: 1}, {Length: 2}, {Length: 3}, {Length: 4}})
}

func TestRestOfPartialAnswerIsSentAgain(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.locked(func() { f.outcomesMax = 2 })
	results := together(t, f, clerk, appends("a", "a", "a"), loseAnswer)
	want(t, results, []Result{{Length: 1}, {Length: 2}, {Length: 3}})
}

func TestBatchesAreFilledToTheirLimits(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	ops := slices.Repeat(appends("a"), 600)
	for _, size := range []int{30_000, 30_000, 30_000, 100_000, 1} {
		ops = append(ops, OpAppend("b", make([]byte, size)))
	}
	together(t, f, clerk, ops)
	var counts []int
	for _, body := range f.received(wire.KV_ShardBatch)[1:] {
		counts = append(counts, len(body.Repeated(wire.ShardBatchRequest_Operations)))
	}
	want(t, counts, []int{512, 90, 1, 1, 1})
}

func TestAbandonedWriteIsFenced(t *testing.T) {
	for _, idle := range []time.Duration{0, time.Second} {
		t.Run(idle.String(), func(t *testing.T) {
			f, clerk := newFakeWithClerk(t, Config{SessionTTL: time.Second})
			ctx, cancel := context.WithCancel(t.Context())
			delayed := make(chan execution)
			f.inject(func(_ context.Context, execute execution) (wire.Message, error) {
				cancel()
				delayed <- execute
				return nil, status.Error(codes.Unavailable, "lost")
			})
			err := add(ctx, clerk, "a", "old")
			wantError(t, err, ErrOutcomeUnknown)
			wantError(t, err, context.Canceled)
			execute := <-delayed
			time.Sleep(idle)
			wantError(t, add(t.Context(), clerk, "a", "new"), nil)
			_, err = execute()
			wantError(t, err, refusal{codes.FailedPrecondition, wire.Reason_SequenceForgotten})
		})
	}
}

// Without orderedEnds, the nodes may report a session as expired while its shard still has it.
func TestAbandonedWriteIsFencedIfItsSessionEndsEarly(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{SessionTTL: time.Hour})
	ctx, cancel := context.WithCancel(t.Context())
	f.inject(func(context.Context, execution) (wire.Message, error) {
		cancel()
		f.locked(func() { clear(f.sessions) })
		return nil, status.Error(codes.Unavailable, "lost")
	})
	wantError(t, add(ctx, clerk, "a", "old"), ErrOutcomeUnknown)
	ctx, cancel = context.WithCancel(t.Context())
	later := async(func() error { return add(ctx, clerk, "a", "new") })
	eventually(t, func() bool { return len(later) > 0 || len(f.received(wire.Session_KeepAlive)) > 2 })
	cancel()
	wantError(t, <-later, ErrUnavailable)
}

func TestSessionOfAnAbandonedWriteIsReplacedAfterItsTimeToLive(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{SessionTTL: time.Second})
	f.inject(loseAnswer, refuse(codes.FailedPrecondition, wire.Reason_SessionExpired))
	wantError(t, add(t.Context(), clerk, "a", "old"), ErrOutcomeUnknown)
	f.locked(func() { clear(f.sessions) })
	wantError(t, add(t.Context(), clerk, "a", "new"), nil)
}

func TestOrderedEndNeedsNoWait(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{SessionTTL: time.Hour, User: "app", Password: "secret"})
	f.inject(loseAnswer, refuse(codes.FailedPrecondition, wire.Reason_SessionExpired))
	wantError(t, add(t.Context(), clerk, "a", "old"), ErrOutcomeUnknown)
	f.locked(func() {
		clear(f.sessions)
		f.feature, f.password, f.token = orderedEnds, "secret", "token"
	})
	wantError(t, add(t.Context(), clerk, "a", "new"), nil)
}

func TestLargeAnswerIsAcknowledgedAtOnce(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{SessionTTL: time.Hour})
	wantError(t, add(t.Context(), clerk, "a", "small"), nil)
	f.inject(func(_ context.Context, execute execution) (wire.Message, error) {
		const unknownField = 99
		answer, err := execute()
		return answer.AddBytes(unknownField, make([]byte, 4<<10)), err
	})
	wantError(t, add(t.Context(), clerk, "a", "large"), nil)
	eventually(t, func() bool { return len(f.received(wire.Session_KeepAlive)) > 0 })
	want(t, f.received(wire.Session_KeepAlive)[0].Uint(wire.KeepAliveRequest_Acknowledged), 2)
}

func TestCallerThatLeavesDoesNotChangeItsBatch(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	release, _ := holdWrites(t, f, clerk)
	ctx, cancel := context.WithCancel(t.Context())
	value := []byte("first")
	left := async(func() error {
		_, err := clerk.Append(ctx, "a", value)
		clear(value)
		return err
	})
	stayed := async(func() error { return add(t.Context(), clerk, "b", "second") })
	f.inject(func(context.Context, execution) (wire.Message, error) {
		cancel()
		return nil, <-left
	})
	eventually(t, func() bool { return queuedWrites(clerk) == 2 })
	release()
	wantError(t, <-stayed, nil)
	want(t, f.value("a")+f.value("b"), "firstsecond")
}

func TestQueueIsBoundedAndDropsCanceledWrites(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	release, _ := holdWrites(t, f, clerk)
	ctx, cancel := context.WithCancel(t.Context())
	results := async(func() []Result {
		results, _ := clerk.Do(ctx, slices.Repeat(appends("a"), queuedCallsMax+10)...)
		return results
	})
	eventually(t, func() bool { return queuedWrites(clerk) == queuedCallsMax })
	short, stop := context.WithTimeout(t.Context(), time.Second)
	defer stop()
	wantError(t, add(short, clerk, "a", "x"), ErrOverloaded)
	cancel()
	for _, result := range <-results {
		wantError(t, result.Err, ErrUnavailable)
	}
	release()
	wantError(t, add(t.Context(), clerk, "a", "y"), nil)
	want(t, f.value("a"), "y")
}

func TestExpiredSessionIsReplaced(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{SessionTTL: time.Second})
	wantError(t, add(t.Context(), clerk, "a", "1"), nil)
	f.locked(func() { clear(f.sessions) })
	wantError(t, add(t.Context(), clerk, "a", "2"), nil)

	// In the old session, the lost attempt would leave the outcome unknown.
	time.Sleep(time.Second)
	f.locked(func() { clear(f.sessions) })
	f.inject(loseAnswer)
	wantError(t, add(t.Context(), clerk, "a", "3"), nil)
	want(t, f.value("a"), "123")
}

func TestCloseEndsCallsAndSessions(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	_, sent := holdWrites(t, f, clerk)
	queued := async(func() error { return add(t.Context(), clerk, "a", "x") })
	eventually(t, func() bool { return queuedWrites(clerk) == 1 })
	clerk.Close()
	wantError(t, <-sent, ErrOutcomeUnknown)
	wantError(t, <-queued, ErrClosed)
	_, err := clerk.DeletePrefix(t.Context(), "a")
	wantError(t, err, ErrClosed)
	f.locked(func() { want(t, len(f.sessions), 0) })
}
