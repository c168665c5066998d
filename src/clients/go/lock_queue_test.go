package distribkv

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

func (l lockTest) prefix() string { return l.key + "/.distribkv-lock/queue/" }

// entries returns the keys of the queue, from the last waiter to the first.
func (l lockTest) entries() []string { return keysOf(l.T, l.clerk.ScanPrefix(l.Context(), l.prefix())) }

func (l lockTest) awaitEntries(count int) (entries []string) {
	l.Helper()
	eventually(l.T, func() bool { entries = l.entries(); return len(entries) == count })
	return entries
}

// startWaiter appends a mark to the log of the lock when it holds it.
func (l lockTest) startWaiter(ctx context.Context, mark string) <-chan error {
	return async(func() error {
		contender := l.contender()
		defer contender.leave()
		lock, err := contender.wait(ctx)
		if err != nil {
			return err
		}
		_, err = lock.Txn(ctx, Txn{Then: []Op{OpAppend(l.key+"/log", []byte(mark))}})
		return errors.Join(err, lock.Release(ctx))
	})
}

func TestLockHolderThatReturnsStarvesNoWaiter(t *testing.T) {
	l, ctx := newLockTest(t)
	l.period = time.Hour
	lock := l.acquire()
	var waiters []<-chan error
	for range 8 {
		waiters = append(waiters, l.startWaiter(ctx, "x"))
	}
	l.awaitEntries(8)
	wantError(t, lock.Release(ctx), nil)
	l.acquire()
	want(t, l.entries(), nil)
	want(t, string(l.do(OpGet(l.key+"/log")).KV.Value), "xxxxxxxx")
	for _, waiter := range waiters {
		wantError(t, <-waiter, nil)
	}
}

func TestLockWaiterFreesItsLostClaimBeforeItsTurn(t *testing.T) {
	l, ctx := newLockTest(t)
	l.period = time.Hour
	ahead := l.queueOf()
	contender := l.contender(func(send func() error) error {
		defer ahead.isTurn(ctx)
		return lockLoseAnswer(send)
	})
	waiter := async(func() error { _, err := contender.wait(ctx); return err })
	l.awaitEntries(2)
	eventually(t, func() bool { return openWaits(l.clerk) == 1 })
	want(t, l.do(OpGet(l.key)).KV.Exists(), false)
	// These are the claim and its deletion.
	want(t, contender.store.(*lockFaulty).writes.Load(), 2)
	ahead.leave()
	wantError(t, <-waiter, nil)
}

// queueOf returns the queue of a waiter that has found the lock busy. None of its times ends during a test.
func (l lockTest) queueOf() *lockQueue {
	q := newLockQueue(l.clerk, l.key, l.key+lockCounterName, time.Hour)
	q.wasBusy = true
	return &q
}

func TestLockQueueGivesTurnsInTheOrderOfArrival(t *testing.T) {
	l, ctx := newLockTest(t)
	var queues []*lockQueue
	for i := range 4 {
		q := l.queueOf()
		want(t, q.isTurn(ctx), i == 0)
		want(t, strings.HasPrefix(q.entry, fmt.Sprintf("%sfffffffffffffff%x-", l.prefix(), 15-i)), true)
		queues = append(queues, q)
	}
	for len(queues) > 1 {
		for i, q := range slices.Backward(queues[1:]) {
			want(t, q.isTurn(ctx), false)
			want(t, q.ahead.Key, queues[i].entry)
		}
		queues[0].leave()
		queues = queues[1:]
		want(t, queues[0].wait(ctx, KeyValue{}) && queues[0].isTurn(ctx), true)
	}

	// The first waiter does not scan before its next renewal, so it overlooks this entry.
	l.do(OpPut(l.prefix()+"ffffffffffffffff-0000000000000000", nil))
	first := queues[0]
	want(t, first.isTurn(ctx), true)
	first.renewAt = time.Now()
	want(t, first.isTurn(ctx), false)
}

func TestLockEntryIsRestoredAndEndsWithItsWait(t *testing.T) {
	l, ctx := newLockTest(t)
	lock := l.acquire()
	want(t, l.entries(), nil)
	short, cancel := context.WithCancel(ctx)
	quitter := l.startWaiter(short, "a")
	entries := l.awaitEntries(1)
	l.do(OpDelete(entries[0]))
	want(t, l.awaitEntries(1), entries)

	// Only a deletion ends a permanent entry, unless a renewal comes first.
	waiter := l.startWaiter(ctx, "b")
	l.awaitEntries(2)
	l.do(OpRemoveTTL(entries[0]))
	cancel()
	wantError(t, <-quitter, ErrLockBusy)
	l.awaitEntries(1)
	wantError(t, lock.Release(ctx), nil)
	wantError(t, <-waiter, nil)
	l.awaitEntries(0)
}

func TestLockIsNotBlockedByAnyKeyInItsQueue(t *testing.T) {
	const dead, last = "ffffffffffffffff-0000000000000000", "0000000000000000-0000000000000000"
	for _, name := range []string{dead, last, "other"} {
		t.Run(name, func(t *testing.T) {
			l, ctx := newLockTest(t)
			l.do(OpPut(l.prefix()+name, []byte("permanent")))
			q := l.queueOf()
			want(t, q.isTurn(ctx), name != dead)
			want(t, q.entry != "", name == dead)
			q.leave()
			lock, err := l.clerk.TryLock(ctx, l.key, time.Hour)
			wantError(t, err, nil)
			wantError(t, lock.Release(ctx), nil)
			l.acquire()
			want(t, l.awaitEntries(1), []string{l.prefix() + name})
		})
	}
}

func TestLockWaiterPassesOthersOnlyIfTheLockIsUnused(t *testing.T) {
	l, ctx := newLockTest(t)
	l.do(OpPut(l.prefix()+"ffffffffffffffff-0000000000000000", nil))
	q := l.queueOf()
	look := func() bool { q.lookAt = time.Time{}; return q.isTurn(ctx) }
	want(t, look(), false)
	l.do(OpPut(l.key+lockCounterName, []byte("1")))
	want(t, look(), false)
	want(t, look(), true)
}

func TestLockWaiterReturnsToTheQueue(t *testing.T) {
	l, ctx := newLockTest(t)
	q := l.queueOf()
	q.leave()
	want(t, q.isTurn(ctx) && !q.wait(ctx, KeyValue{}), true)
	q.joinAt = time.Now()
	want(t, q.wait(ctx, KeyValue{}) && q.isTurn(ctx) && q.entry != "", true)
}

func TestLockLeavesTheQueueAfterARefusedClaim(t *testing.T) {
	l, ctx := newLockTest(t)
	l.period = time.Hour
	lock := l.acquire()
	contender := l.contender(func(func() error) error { return ErrPermissionDenied })
	waiter := async(func() error { _, err := contender.wait(ctx); return err })
	l.awaitEntries(1)
	wantError(t, lock.Release(ctx), nil)
	wantError(t, <-waiter, nil)
	l.awaitEntries(0)
}

func TestLockPollsIfTheClusterLacksWaits(t *testing.T) {
	l, ctx := newLockTest(t)
	lock := l.acquire()
	waiter := l.startWaiter(ctx, "x")
	l.awaitEntries(1)
	l.clerk.waits.unservedAt.Store(new(time.Now().Add(time.Hour)))
	l.awaitEntries(0)
	wantError(t, lock.Release(ctx), nil)
	wantError(t, <-waiter, nil)
}

func TestLockWaiterContinuesItsPauseAfterARenewal(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	f.set("a", "x")
	f.serveWaits(refuse(codes.ResourceExhausted, wire.Reason_Overloaded))
	q := newLockQueue(clerk, "a", "a"+lockCounterName, time.Hour)
	q.isFirst = true
	wait := func() {
		q.renewAt = time.Now().Add(50 * time.Millisecond)
		q.wait(t.Context(), KeyValue{Key: "a", Version: 1, ModRevision: 1, Value: []byte("x")})
	}
	eventually(t, func() bool { wait(); return q.refusals.longest > 0 })
	q.refusals.pausedUntil = time.Now().Add(time.Hour)
	for range 3 {
		wait()
	}
	want(t, q.refusals.longest, overloadPauseMin)
}

func TestLockPollsIfItsEntryIsRefused(t *testing.T) {
	l, ctx := newLockTest(t)
	// Both counters are as long as a key can be.
	l.key += strings.Repeat("k", keyBytesMax-len(l.key+lockOldCounterName))
	lock := l.acquire()
	waiter := l.startWaiter(ctx, "x")
	time.Sleep(100 * time.Millisecond)
	wantError(t, lock.Release(ctx), nil)
	wantError(t, <-waiter, nil)
}

// checkLockWithDeniedQueue uses the cluster of the manual, in which the user may use the keys below orders/.
func checkLockWithDeniedQueue(t *testing.T, directory string, config Config, endpoint string) {
	t.Setenv("KVCTL_CACERT", "data/tls/ca.crt")
	t.Setenv("KVCTL_CERT", "data/tls/client.crt")
	t.Setenv("KVCTL_KEY", "data/tls/client.key")
	for _, key := range []string{"{denied}", "{denied}/.distribkv-lock", "{denied}/token", "{denied}/log"} {
		runConsole(t, directory, "$ kvctl role grant-permission orders readwrite "+key+"\nOK\n")
	}
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	l := lockTest{T: t, clerk: newClerk(t, config, endpoint)}
	for _, l.key = range []string{"orders/{allowed}", "{denied}"} {
		lock := l.acquire()
		change := startWait(ctx, l.clerk, l.key+"/log", KeyValue{})
		waiter := l.startWaiter(ctx, "x")
		time.Sleep(100 * time.Millisecond)
		wantError(t, lock.Release(ctx), nil)
		wantError(t, <-waiter, nil)
		wantChange(t, change, "x")
	}
	wantError(t, (<-startWait(ctx, l.clerk, "invoices/count", KeyValue{})).err, ErrPermissionDenied)
}
