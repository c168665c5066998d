package distribkv

import (
	"context"
	"crypto/rand"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
)

type waited struct {
	kv  KeyValue
	err error
}

func startWait(ctx context.Context, clerk *Clerk, key string, known KeyValue) <-chan waited {
	return async(func() waited {
		ctx, cancel := context.WithTimeout(ctx, 2*patience)
		defer cancel()
		kv, err := clerk.WaitForChange(ctx, key, known)
		return waited{kv, err}
	})
}

func wantChange(t *testing.T, wait <-chan waited, value string) KeyValue {
	t.Helper()
	result := <-wait
	wantError(t, result.err, nil)
	want(t, string(result.kv.Value), value)
	return result.kv
}

func openWaits(clerk *Clerk) (count int) {
	clerk.waits.mu.Lock()
	defer clerk.waits.mu.Unlock()
	for _, w := range clerk.waits.open {
		count += w.waits
	}
	return count
}

func (f *fake) set(key, value string) { f.locked(func() { f.values[key] = value }) }

func (f *fake) serveWaits(wait fault) { f.locked(func() { f.wait = wait }) }

func (f *fake) awaitWaits(t *testing.T, count int) {
	t.Helper()
	eventually(t, func() bool { return len(f.received(wire.KV_Wait)) >= count })
}

// holdWaits answers no wait before answer is called.
func (f *fake) holdWaits(t *testing.T) (held *atomic.Int32, answer func()) {
	held = new(atomic.Int32)
	gate, answer := context.WithCancel(t.Context())
	f.serveWaits(func(ctx context.Context, execute execution) (wire.Message, error) {
		held.Add(1)
		defer held.Add(-1)
		select {
		case <-gate.Done():
			return execute()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
	return held, answer
}

func TestWaitIsRenewedWithoutARead(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{Timeout: time.Minute})
	f.set("a", "old")
	var calls atomic.Int32
	var remaining atomic.Int64
	f.serveWaits(func(ctx context.Context, execute execution) (wire.Message, error) {
		deadline, _ := ctx.Deadline()
		remaining.Store(int64(time.Until(deadline)))
		if calls.Add(1) == 3 {
			// Only the value differs, as after a wipe.
			f.set("a", "new")
		}
		return execute()
	})
	wantChange(t, startWait(t.Context(), clerk, "a", KeyValue{ModRevision: 3, Value: []byte("old")}), "new")
	want(t, len(f.received(wire.KV_ShardBatch)), 1)
	last := f.received(wire.KV_Wait)[2]
	want(t, last.Uint(wire.WaitRequest_ModRevision), 3)
	want(t, last.Uint(wire.WaitRequest_TimeoutMs), 50_000)
	want(t, time.Duration(remaining.Load()) > time.Minute, true)

	wantChange(t, startWait(t.Context(), clerk, "a", KeyValue{ModRevision: 3, Value: []byte("old")}), "new")
	want(t, calls.Load(), 3)
}

func TestEndedWaitCancelsItsCallAndBlamesNoNode(t *testing.T) {
	log := &journal{}
	f, clerk := newFakeWithClerk(t, Config{Logger: log.logger()})
	held, _ := f.holdWaits(t)
	ctx, cancel := context.WithCancel(t.Context())
	wait := startWait(ctx, clerk, "a", KeyValue{})
	eventually(t, func() bool { return held.Load() == 1 })
	log.take()
	cancel()
	want(t, (<-wait).err, context.Canceled)
	eventually(t, func() bool { return held.Load() == 0 })

	wait = startWait(t.Context(), clerk, "a", KeyValue{})
	eventually(t, func() bool { return held.Load() == 1 })
	clerk.Close()
	wantError(t, (<-wait).err, ErrClosed)
	eventually(t, func() bool { return held.Load() == 0 })
	want(t, log.take(), "")
	want(t, len(f.received(wire.Cluster_Identify)), 2)

	// On a busy host, this deadline may end the read instead, which the Clerk may log.
	clerk = newClerk(t, Config{}, f.address)
	ctx, cancel = context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	wantError(t, (<-startWait(ctx, clerk, "a", KeyValue{})).err, context.DeadlineExceeded)
	eventually(t, func() bool { return held.Load() == 0 })
}

func TestManyWaitsHaveTheirOwnConnectionsAndOneLogin(t *testing.T) {
	// This test runs alone, because its load would delay the others.
	const count = 10_000
	f := newFake(t)
	clerk := newClerk(t, Config{User: "app", Password: "secret"}, f.address)
	f.locked(func() { f.password, f.token = "secret", "first" })
	held, answer := f.holdWaits(t)
	var mu sync.Mutex
	byConnection := map[string]int{}
	hold := f.wait
	f.serveWaits(func(ctx context.Context, execute execution) (wire.Message, error) {
		client, _ := peer.FromContext(ctx)
		mu.Lock()
		byConnection[client.Addr.String()]++
		mu.Unlock()
		return hold(ctx, execute)
	})
	var waits []<-chan waited
	for i := range count {
		waits = append(waits, startWait(t.Context(), clerk, fmt.Sprint(i), KeyValue{}))
	}
	eventually(t, func() bool { return held.Load() == count })
	mu.Lock()
	want(t, byConnection[onlyConnection(clerk).socket.LocalAddr().String()], 0)
	for _, waits := range byConnection {
		want(t, waits, connectionWaitsMax)
	}
	mu.Unlock()
	for i := range count {
		f.set(fmt.Sprint(i), fmt.Sprint("value ", i))
	}
	answer()
	for i, wait := range waits {
		wantChange(t, wait, fmt.Sprint("value ", i))
	}
	want(t, len(f.received(wire.KV_Wait)), count)
	want(t, len(f.received(wire.Auth_Authenticate)), 1)

	// The timers of the idle connections close them.
	clerk.waits.mu.Lock()
	for _, w := range clerk.waits.open {
		want(t, w.idle.Reset(0), true)
	}
	clerk.waits.mu.Unlock()
	clerk.waits.tasks.Wait()
}

func TestRefusedWaitsPoll(t *testing.T) {
	for _, wait := range []fault{refuse(codes.ResourceExhausted, wire.Reason_Overloaded), loseAnswer} {
		t.Run("", func(t *testing.T) {
			log := &journal{}
			f, clerk := newFakeWithClerk(t, Config{Logger: log.logger()})
			wantValue(t, clerk, "a", "")
			log.take()
			f.serveWaits(wait)
			result := startWait(t.Context(), clerk, "a", KeyValue{})
			f.awaitWaits(t, 3)
			f.set("a", "x")
			wantChange(t, result, "x")
			want(t, log.take(), "")
		})
	}
}

func TestOverloadedWaitsBackOff(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.serveWaits(refuse(codes.ResourceExhausted, wire.Reason_Overloaded))
	start := time.Now()
	result := startWait(t.Context(), clerk, "a", KeyValue{})
	f.awaitWaits(t, 4)
	want(t, time.Since(start) >= (125+250+500)*time.Millisecond, true)
	clerk.Close()
	wantError(t, (<-result).err, ErrClosed)
}

func TestPauseAfterAnOverloadHasBoundsAndFollowsAHint(t *testing.T) {
	var r waitRefusals
	start := time.Now()
	r.add(&failure{retryAfter: retryAfterMax})
	want(t, r.pausedUntil.Sub(start) >= retryAfterMax, true)
	for range 100 {
		r.add(&failure{})
	}
	want(t, r.pausedUntil.Sub(start) >= 4*time.Second && time.Until(r.pausedUntil) <= 8*time.Second, true)
}

func TestNoWaitFollowsUnimplementedForAWhile(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.serveWaits(refuse(codes.Unimplemented, 0))
	result := startWait(t.Context(), clerk, "a", KeyValue{})
	eventually(t, clerk.waits.isUnserved)
	// The pause must not end by itself in a slow test.
	clerk.waits.unservedAt.Store(new(time.Now().Add(time.Hour)))
	f.set("a", "x")
	known := wantChange(t, result, "x")
	result = startWait(t.Context(), clerk, "a", known)
	time.Sleep(100 * time.Millisecond)
	want(t, len(f.received(wire.KV_Wait)), 1)
	clerk.waits.unservedAt.Store(new(time.Now().Add(-waitUnservedPause)))
	f.awaitWaits(t, 2)
	f.set("a", "y")
	wantChange(t, result, "y")
}

func TestWaitOutlastsAnOutageButNoOtherError(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{Timeout: 50 * time.Millisecond})
	f.set("a", "x")
	for range 4 {
		f.inject(refuse(codes.Unavailable, wire.Reason_NoLeader))
		f.inject(refuse(codes.ResourceExhausted, wire.Reason_Overloaded))
	}
	for kv, err := range clerk.States(t.Context(), "a") {
		want(t, []any{string(kv.Value), err}, []any{"x", nil})
		break
	}
	// A late attempt of the first Clerk must not take this fault.
	f = newFake(t)
	f.inject(refuse(codes.PermissionDenied, 0))
	var errs []error
	for _, err := range newClerk(t, Config{}, f.address).States(t.Context(), "a") {
		errs = append(errs, err)
	}
	want(t, len(errs), 1)
	wantError(t, errs[0], ErrPermissionDenied)
}

func TestWaitFollowsANewLoginAndAWipe(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{User: "app", Password: "secret"})
	f.locked(func() { f.password, f.token = "secret", "first" })
	f.set("a", "old")
	_, answer := f.holdWaits(t)
	result := startWait(t.Context(), clerk, "a", KeyValue{ModRevision: 3, Value: []byte("old")})
	f.awaitWaits(t, 1)
	f.locked(func() { f.token = "second" })
	_, answerAgain := f.holdWaits(t)
	answer()
	f.awaitWaits(t, 2)
	want(t, len(f.received(wire.Auth_Authenticate)), 2)
	f.wipe(1)
	answerAgain()
	wantChange(t, result, "")
}

func TestWaitIsNotSentToAnotherCluster(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	_, answer := f.holdWaits(t)
	answer()
	f.inject(func(_ context.Context, execute execution) (wire.Message, error) {
		defer f.set("a", "x")
		defer f.wipe(1)
		return execute()
	})
	wantChange(t, startWait(t.Context(), clerk, "a", KeyValue{}), "x")
	want(t, len(f.received(wire.KV_Wait)), 0)
}

func TestWaitsShareAPauseAfterAFailedDial(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	// The dial fails, because the fake is not of this route's cluster.
	route := waitRoute{address: f.address, ip: f.address}
	start := time.Now()
	var waiters sync.WaitGroup
	for range 10 {
		waiters.Go(func() {
			for range 3 {
				clerk.waits.invoke(t.Context(), route, request{wire.KV_Wait, nil, patience}, "")
			}
		})
	}
	waiters.Wait()
	dials, elapsed := len(f.received(wire.Cluster_Identify)), time.Since(start)
	if dials < 3 || dials > int(elapsed/pollPauseMax) {
		t.Fatalf("got %d dials in %v", dials, elapsed)
	}
}

func TestPingsEndAWaitOnASilentConnection(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	nat := newRelay(t, f)
	clerk := newClerk(t, Config{AttemptTimeout: 2 * time.Second}, nat.address)
	f.serveWaits(staySilent)
	// This ends before the deadline of the first Wait.
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeMax)
	defer cancel()
	result := startWait(ctx, clerk, "a", KeyValue{})
	f.awaitWaits(t, 1)
	nat.drop()
	f.set("a", "x")
	wantChange(t, result, "x")
}

func TestClusterWaitEndsAtEachKindOfChange(t *testing.T) {
	t.Parallel()
	clerk, do := realClerk(t)
	key := rand.Text()
	var known KeyValue
	for _, change := range []struct {
		op    Op
		value string
	}{
		{OpPut(key, []byte("a")), "a"}, {OpPut(key, []byte("a")), "a"}, {OpDelete(key), ""},
		{OpAppend(key, []byte("b")), "b"}, {OpSetTTL(key, time.Millisecond), ""},
	} {
		result := startWait(t.Context(), clerk, key, known)
		eventually(t, func() bool { return openWaits(clerk) == 1 })
		do(OpSetTTL(key, time.Hour))
		do(change.op)
		known = wantChange(t, result, change.value)
		want(t, known, do(OpGet(key)).KV)
	}
	want(t, clerk.waits.unservedAt.Load(), nil)
}

func TestClusterStatesAreNotRepeated(t *testing.T) {
	t.Parallel()
	clerk, do := realClerk(t)
	key := rand.Text()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	do(OpPut(key, []byte("a")))
	var states []string
	for kv, err := range clerk.States(ctx, key) {
		if err != nil {
			wantError(t, err, context.Canceled)
			continue
		}
		states = append(states, string(kv.Value))
		clear(kv.Value)
		if kv.Exists() {
			time.AfterFunc(50*time.Millisecond, func() { clerk.Delete(ctx, key) })
		} else {
			time.AfterFunc(50*time.Millisecond, cancel)
		}
	}
	want(t, states, []string{"a", ""})
}
