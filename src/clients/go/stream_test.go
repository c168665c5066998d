package distribkv

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func onlyConnection(clerk *Clerk) *connection {
	clerk.pool.mu.Lock()
	defer clerk.pool.mu.Unlock()
	return clerk.pool.ready[0]
}

// withStreams changes or reads the streams of the Clerk's connection.
func withStreams(clerk *Clerk, use func(*streams)) {
	all := &onlyConnection(clerk).streams
	all.mu.Lock()
	defer all.mu.Unlock()
	use(all)
}

func isPaused(clerk *Clerk) (isPaused bool) {
	withStreams(clerk, func(all *streams) { isPaused = all.pausedUntil > 0 && all.current == nil })
	return isPaused
}

// awaitStream writes until a write was an item, and returns its stream.
func awaitStream(t *testing.T, f *fake, clerk *Clerk) *fakeStream {
	t.Helper()
	before := f.items()
	eventually(t, func() bool {
		wantError(t, add(t.Context(), clerk, "warm", ""), nil)
		return f.items() > before
	})
	streams := f.openedStreams()
	return streams[len(streams)-1]
}

func newStreamingClerk(t *testing.T, config Config) (*fake, *Clerk, *journal) {
	log := &journal{}
	config.Logger = log.logger()
	f, clerk := newFakeWithClerk(t, config)
	awaitStream(t, f, clerk)
	log.take()
	return f, clerk, log
}

func wantValue(t *testing.T, clerk *Clerk, key, value string) {
	t.Helper()
	kv, err := clerk.Get(t.Context(), key)
	wantError(t, err, nil)
	want(t, string(kv.Value) == value, true)
}

func TestSmallBatchesUseOneStream(t *testing.T) {
	f, clerk, log := newStreamingClerk(t, Config{})
	before := f.items()
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	wantValue(t, clerk, "a", "x")
	want(t, together(t, f, clerk, appends("a", "a")), []Result{{Length: 2}, {Length: 3}})
	wantError(t, add(t.Context(), clerk, "b", strings.Repeat("x", itemBytesMax)), nil)
	want(t, f.items()-before, 4)
	want(t, log.take(), "")

	ctx := f.openedStreams()[0].Context()
	_, hasDeadline := ctx.Deadline()
	want(t, hasDeadline, false)
	want(t, metadata.ValueFromIncomingContext(ctx, "distribkv-instance"), []string{"1"})
}

func TestRareCallsOpenNoStream(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	for range 3 {
		wantValue(t, clerk, "a", "")
		time.Sleep(streamDemandWindow)
	}
	want(t, len(f.openedStreams()), 0)
}

func TestCallsStayUnaryWithoutAnAnswerToTheProbe(t *testing.T) {
	for name, serve := range map[string]func(grpc.ServerStream) error{
		"old node": func(grpc.ServerStream) error { return status.Error(codes.Unimplemented, "unknown") },
		"buffering proxy": func(s grpc.ServerStream) error {
			<-s.Context().Done()
			return nil
		},
		"stopping node": func(s grpc.ServerStream) error {
			return s.SendMsg(wire.Message{}.AddBool(wire.ExchangeResponse_Closing, true))
		},
	} {
		t.Run(name, func(t *testing.T) {
			log := &journal{}
			f, clerk := newFakeWithClerk(t, Config{Logger: log.logger()})
			f.locked(func() { f.exchange = serve })
			wantValue(t, clerk, "a", "")
			log.take()
			eventually(t, func() bool {
				wantValue(t, clerk, "a", "")
				return len(f.openedStreams()) > 0
			})
			ageStream(clerk)
			eventually(t, func() bool { return isPaused(clerk) })
			for range 20 {
				wantError(t, add(t.Context(), clerk, "a", "x"), nil)
			}
			want(t, len(f.openedStreams()), 1)
			want(t, log.take(), "")

			f.locked(func() { f.exchange = nil })
			withStreams(clerk, func(all *streams) { all.pausedUntil -= streamPause })
			awaitStream(t, f, clerk)
		})
	}
}

func ageStream(clerk *Clerk) {
	withStreams(clerk, func(all *streams) {
		if all.current != nil {
			all.current.openedAt -= streamAgeMax
			all.current.timer.Reset(0)
		}
	})
}

func TestRetiredStreamDeliversItsAnswers(t *testing.T) {
	for name, retire := range map[string]func(*Clerk, *fakeStream){
		"age": func(clerk *Clerk, _ *fakeStream) { ageStream(clerk) },
		"closing": func(_ *Clerk, s *fakeStream) {
			s.respond(wire.Message{}.AddBool(wire.ExchangeResponse_Closing, true))
		},
	} {
		t.Run(name, func(t *testing.T) {
			f, clerk, log := newStreamingClerk(t, Config{})
			first := f.openedStreams()[0]
			release, held := holdWrites(t, f, clerk)
			retire(clerk, first)
			eventually(t, first.isHalfClosed.Load)
			wantValue(t, clerk, "held", "")
			release()
			wantError(t, <-held, nil)
			want(t, awaitStream(t, f, clerk) != first, true)
			want(t, f.value("held"), "x")
			want(t, log.take(), "")
		})
	}
}

func TestStreamIsReplacedBeforeItsLimitOfBytes(t *testing.T) {
	f, clerk, log := newStreamingClerk(t, Config{})
	value, count := strings.Repeat("x", 30_000), 0
	for ; len(f.openedStreams()) < 3; count++ {
		wantError(t, add(t.Context(), clerk, "a", value), nil)
	}
	want(t, len(f.value("a")), count*len(value))
	for _, s := range f.openedStreams()[:2] {
		eventually(t, s.isHalfClosed.Load)
		want(t, s.bytes.Load() < streamSentBytesMax, true)
	}
	want(t, log.take(), "")
}

func TestItemsOfAnEndedStreamAreLostWhateverItsStatus(t *testing.T) {
	for _, code := range []codes.Code{codes.OK, codes.Unavailable, codes.Unauthenticated} {
		t.Run(code.String(), func(t *testing.T) {
			f, clerk, log := newStreamingClerk(t, Config{})
			f.inject(func(ctx context.Context, execute execution) (wire.Message, error) {
				execute()
				grpc.SetTrailer(ctx, metadata.Pairs(errorTrailer, string(refusal{code: code}.encode())))
				f.openedStreams()[0].end(status.Error(code, "ended"))
				return staySilent(ctx, nil)
			}, refuse(codes.PermissionDenied, wire.Reason_Unspecified))
			wantError(t, add(t.Context(), clerk, "a", "x"), ErrOutcomeUnknown)
			want(t, isPaused(clerk), true)
			want(t, strings.Contains(log.take(), "node lost"), false)
		})
	}
}

func TestRetriesOfAnItemAreUnary(t *testing.T) {
	for name, first := range map[string]fault{
		"cut":        loseAnswer,
		"overloaded": refuse(codes.ResourceExhausted, wire.Reason_Overloaded),
		"unknown":    refuse(codes.Unknown, wire.Reason_OutcomeUnknown),
		"no session": refuse(codes.FailedPrecondition, wire.Reason_SessionExpired),
		"malformed": func(_ context.Context, execute execution) (wire.Message, error) {
			answer, err := execute()
			return append(answer, 0xff), err
		},
	} {
		t.Run(name, func(t *testing.T) {
			f, clerk, _ := newStreamingClerk(t, Config{})
			before := f.items()
			want(t, together(t, f, clerk, appends("a", "a"), first), []Result{{Length: 1}, {Length: 2}})
			want(t, f.items()-before, 2)
			want(t, f.value("a"), "xx")
		})
	}
}

func TestItemIsSplitOrContinuedLikeAUnaryCall(t *testing.T) {
	f, clerk, _ := newStreamingClerk(t, Config{})
	results := together(t, f, clerk, appends("a", "denied", "a"))
	wantError(t, results[1].Err, ErrPermissionDenied)
	f.locked(func() { f.outcomesMax = 2 })
	want(t, together(t, f, clerk, appends("a", "a", "a")), []Result{{Length: 3}, {Length: 4}, {Length: 5}})
}

func TestLargeReadsStayUnary(t *testing.T) {
	f, clerk, log := newStreamingClerk(t, Config{})
	large := strings.Repeat("x", itemAnswerBytesMax)
	f.locked(func() { f.values["large"] = large })
	before := f.items()
	wantValue(t, clerk, "large", large)
	wantValue(t, clerk, "large", large)
	wantValue(t, clerk, "a", "")
	want(t, f.items()-before, 1)
	eventually(t, func() bool {
		wantValue(t, clerk, "a", "")
		return f.items()-before > 1
	})
	want(t, log.take(), "")
}

func TestBatchOfReadsIsUnaryIfItsAnswerWillBeLarge(t *testing.T) {
	var b batcher
	b.noteReads(3000, 10)
	want(t, b.fitsStream(1000, 200), true)
	want(t, b.fitsStream(1000, 250), false)
}

func TestNewLoginReplacesTheStream(t *testing.T) {
	f, clerk, log := newStreamingClerk(t, Config{User: "app", Password: "secret"})
	for _, token := range []string{"1", "2"} {
		old := awaitStream(t, f, clerk)
		withStreams(clerk, func(all *streams) { all.pausedUntil = time.Hour })
		f.locked(func() { f.password, f.token = "secret", token })
		wantError(t, add(t.Context(), clerk, "a", token), nil)
		ctx := awaitStream(t, f, clerk).Context()
		want(t, metadata.ValueFromIncomingContext(ctx, "token"), []string{token})
		eventually(t, old.isHalfClosed.Load)
	}
	want(t, log.take(), "")
	f.locked(func() { f.password, f.token = "changed", "3" })
	wantError(t, add(t.Context(), clerk, "a", "3"), ErrUnauthenticated)
	want(t, f.value("a"), "12")
}

func TestItemOfAWipedClusterIsNotExecutedThere(t *testing.T) {
	f, clerk, _ := newStreamingClerk(t, Config{})
	f.wipe(4)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	want(t, f.value("a"), "x")
	ctx := awaitStream(t, f, clerk).Context()
	want(t, metadata.ValueFromIncomingContext(ctx, "distribkv-instance"), []string{"2"})
}

func TestSilentItemIsRepeatedOnANewConnection(t *testing.T) {
	f, clerk, log := newStreamingClerk(t, Config{AttemptTimeout: 500 * time.Millisecond})
	old := onlyConnection(clerk)
	f.inject(func(ctx context.Context, execute execution) (wire.Message, error) {
		execute()
		return staySilent(ctx, nil)
	})
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	want(t, f.value("a"), "x")
	want(t, onlyConnection(clerk) != old, true)
	want(t, strings.Contains(log.take(), "node lost"), true)
}

func TestItemWaitsOnlyForSlowLinks(t *testing.T) {
	const timeout, now = 2 * time.Second, 100 * time.Second
	// Each time is an age.
	for name, c := range map[string]struct {
		sent, read, received, overtakenOnStream, overtakenOnSocket time.Duration
		waits                                                      bool
	}{
		"young":                {1, 9, 9, 9, 9, true},
		"silent node":          {3, 3, 3, 9, 9, false},
		"answer in transfer":   {9, 0, 9, 9, 9, true},
		"backlog of a stream":  {9, 0, 1, 9, 1, true},
		"slow shard":           {3, 0, 0, 1, 1, false},
		"silent behind proxy":  {3, 0, 3, 9, 1, false},
		"behind a lone upload": {9, 1, 9, 20, 20, true},
		"endless trickle":      {64, 0, 0, 99, 99, false},
	} {
		at := func(age time.Duration) time.Duration { return now - age*time.Second }
		conn := &connection{config: &Config{AttemptTimeout: timeout}, socket: &socket{}}
		conn.socket.readAt.Store(int64(at(c.read)))
		conn.socket.answeredStart.Store(int64(at(c.overtakenOnSocket)))
		s := &stream{conn: conn, receivedAt: at(c.received), answeredStart: at(c.overtakenOnStream)}
		if waits := s.timeLeft(&item{sentAt: at(c.sent)}, now) > 0; waits != c.waits {
			t.Errorf("%s: the item waits: %v, want %v", name, waits, c.waits)
		}
	}
}

func TestLateAnswerIsDroppedAndLeavesTheStreamIntact(t *testing.T) {
	f, clerk, _ := newStreamingClerk(t, Config{})
	s := onlyConnection(clerk).readyStream(t.Context())
	results := make(chan *failure, 3)
	send := func() *item {
		it := &item{done: func(_ wire.Message, f *failure) { results <- f }}
		want(t, s.send(it, wire.Message{}.AddBytes(wire.ShardBatchRequest_Operations, nil)), true)
		return it
	}
	gate, open := context.WithCancel(t.Context())
	isHeld := make(chan bool)
	f.inject(func(context.Context, execution) (wire.Message, error) {
		isHeld <- true
		<-gate.Done()
		return nil, refusal{code: codes.PermissionDenied}
	})
	late := send()
	<-isHeld
	send()
	want(t, <-results, nil)
	withStreams(clerk, func(*streams) { late.sentAt -= patience })
	s.check()
	want(t, (<-results).code, codes.DeadlineExceeded)
	open()
	send()
	want(t, <-results, nil)
	ageStream(clerk)
	<-f.openedStreams()[0].Context().Done()
	want(t, len(results), 0)
}

func TestPeerThatDoesNotReadBlocksNoSender(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.locked(func() {
		f.exchange = func(s grpc.ServerStream) error {
			s.SendMsg(wire.Message{})
			<-s.Context().Done()
			return nil
		}
	})
	wantValue(t, clerk, "a", "")
	var s *stream
	eventually(t, func() bool {
		s = onlyConnection(clerk).readyStream(t.Context())
		return s != nil
	})
	var sent, ended atomic.Int64
	for s.send(&item{done: func(wire.Message, *failure) { ended.Add(1) }}, make([]byte, 1000)) {
		sent.Add(1)
	}
	want(t, sent.Load() > 400, true)
	clerk.Close()
	eventually(t, func() bool { return ended.Load() == sent.Load() })
}

func TestCloseEndsAnItem(t *testing.T) {
	f, clerk, _ := newStreamingClerk(t, Config{})
	_, held := holdWrites(t, f, clerk)
	conn := onlyConnection(clerk)
	clerk.Close()
	wantError(t, <-held, ErrOutcomeUnknown)
	f.locked(func() { want(t, len(f.sessions), 0) })
	want(t, conn.isBroken(), true)
}

func TestNoWriteIsLostOrDoubledWhileStreamsEnd(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.wipe(4)
	awaitStream(t, f, clerk)
	var isDone atomic.Bool
	var callers sync.WaitGroup
	for caller := range 16 {
		callers.Go(func() {
			key := fmt.Sprint(caller)
			for length := 1; !isDone.Load(); length++ {
				result, err := clerk.Append(t.Context(), key, []byte("x"))
				kv, readErr := clerk.Get(t.Context(), key)
				if result.Length != length || len(kv.Value) != length {
					t.Errorf("want %d bytes: %+v, %v; %d, %v", length, result, err, len(kv.Value), readErr)
					return
				}
			}
		})
	}
	for range 30 {
		before := f.items()
		eventually(t, func() bool {
			withStreams(clerk, func(all *streams) { all.pausedUntil = 0 })
			return f.items() > before+20
		})
		if rand.N(2) == 0 {
			ageStream(clerk)
		} else {
			streams := f.openedStreams()
			streams[len(streams)-1].end(status.Error(codes.Unavailable, "cut"))
		}
	}
	isDone.Store(true)
	callers.Wait()
}
