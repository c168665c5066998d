package distribkv

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A lockFault replaces a write, which it gets as a function.
type lockFault func(send func() error) error

func lockDeliver(send func() error) error    { return send() }
func lockLoseRequest(func() error) error     { return ErrOutcomeUnknown }
func lockLoseAnswer(send func() error) error { return errors.Join(send(), ErrOutcomeUnknown) }

// A lockFaulty passes each of its next writes through a fault.
type lockFaulty struct {
	clerk  *Clerk
	faults []lockFault
	writes atomic.Int32
}

func (f *lockFaulty) write(send func() error) error {
	if n := int(f.writes.Add(1)); n <= len(f.faults) {
		return f.faults[n-1](send)
	}
	return send()
}

func (f *lockFaulty) Txn(ctx context.Context, txn Txn) (result Result, err error) {
	if op := OpTxn(txn); op.access() == read {
		return f.clerk.Txn(ctx, txn)
	}
	err = f.write(func() (err error) { result, err = f.clerk.Txn(ctx, txn); return err })
	return result, err
}

func (f *lockFaulty) SetTTL(ctx context.Context, key string, ttl time.Duration, o ...Option) (bool, error) {
	var found bool
	err := f.write(func() (err error) { found, err = f.clerk.SetTTL(ctx, key, ttl, o...); return err })
	return found, err
}

// A lockTest has its own key. Its locks last an hour, so none expires by itself.
type lockTest struct {
	*testing.T
	clerk *Clerk
	do    func(Op) Result
	key   string
	// period is that of the queue. With an hour, no delay of the host changes a turn.
	period time.Duration
}

func newLockTest(t *testing.T) (lockTest, context.Context) {
	t.Parallel()
	clerk, do := realClerk(t)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	return lockTest{t, clerk, do, "locks/{" + rand.Text() + "}", lockPeriod}, ctx
}

func (l lockTest) contender(faults ...lockFault) *lockContender {
	store := &lockFaulty{clerk: l.clerk, faults: faults}
	return &lockContender{clerk: l.clerk, store: store, key: l.key, ttl: time.Hour, period: l.period}
}

func (l lockTest) acquire(faults ...lockFault) *Lock {
	l.Helper()
	ctx, cancel := context.WithTimeout(l.Context(), patience)
	defer cancel()
	lock, err := l.contender(faults...).wait(ctx)
	wantError(l.T, err, nil)
	return lock
}

func (l lockTest) awaitLoss(lock *Lock, cause error) {
	l.Helper()
	eventually(l.T, func() bool { return lock.Context().Err() != nil })
	wantError(l.T, context.Cause(lock.Context()), cause)
}

// lockAge lets time pass for a lock, but not for its timers, as on a suspended host.
func lockAge(lock *Lock, by time.Duration) {
	lock.renewedAt.Store(new(lock.renewedAt.Load().Add(-by)))
	clock := &lock.clerk.clock
	clock.mu.Lock()
	defer clock.mu.Unlock()
	clock.wallAt = clock.wallAt.Add(-by)
}

func TestLockExcludesAndTokensRise(t *testing.T) {
	l, ctx := newLockTest(t)
	var last atomic.Uint64
	var holders []<-chan error
	for range 8 {
		holders = append(holders, async(func() error {
			lock, err := l.clerk.Lock(ctx, l.key, time.Hour)
			if err != nil {
				return err
			}
			if before := last.Swap(lock.Token()); before >= lock.Token() {
				t.Errorf("the token %d follows %d", lock.Token(), before)
			}
			log, _ := l.clerk.Get(ctx, l.key+"/log")
			_, err = lock.Put(ctx, l.key+"/log", append(log.Value, 'x'))
			return errors.Join(err, lock.Release(lock.Context()), lock.Release(ctx))
		}))
	}
	for _, holder := range holders {
		wantError(t, <-holder, nil)
	}
	want(t, string(l.do(OpGet(l.key+"/log")).KV.Value), "xxxxxxxx")
}

func TestLockWaitEndsWithItsContext(t *testing.T) {
	l, ctx := newLockTest(t)
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	_, err := l.contender(func(send func() error) error {
		defer cancel()
		l.acquire()
		return send()
	}).wait(waiting)
	wantError(t, err, ErrLockBusy)
	wantError(t, err, context.Canceled)
	_, err = l.clerk.TryLock(ctx, l.key, time.Hour)
	wantError(t, err, ErrLockBusy)
}

func TestLockKeysAndTokens(t *testing.T) {
	l, ctx := newLockTest(t)
	for key, ttl := range map[string]time.Duration{
		"": time.Hour, "a{": time.Hour, "a}": time.Hour, "{}{a}": time.Hour, "a": 30, "b": 25 * time.Hour,
	} {
		_, err := l.clerk.Lock(ctx, key, ttl)
		wantError(t, err, ErrInvalidRequest)
	}
	for _, value := range []string{"", "+1", "9999999999999999999"} {
		l.do(OpPut(l.key+"/.distribkv-lock", []byte(value)))
		_, err := l.clerk.Lock(ctx, l.key, time.Hour)
		wantError(t, err, ErrNotAnInteger)
		wantText(t, err, "no token")
	}
	l.key = "locks/a"
	for _, last := range []uint64{0, 1e15} {
		revision := l.do(OpPut("locks/a/.distribkv-lock{locks/a}", fmt.Append(nil, last))).Revision
		lock := l.acquire()
		want(t, lock.Token() > max(last, revision), true)
		wantError(t, lock.Release(ctx), nil)
	}
}

func TestLockOnlyReadsTheOldCounter(t *testing.T) {
	l, ctx := newLockTest(t)
	ignored := []string{"", "text", "-900000000", "+900000000", "1152921504606846976", "99999999999999999999"}
	plain := rand.Text()
	for key, old := range map[string]string{l.key: l.key + "/token", plain: plain + "/token{" + plain + "}"} {
		l.key = key
		var floor uint64
		for _, value := range append(ignored, "493817000", "7", "999999999999999999", "text") {
			l.do(OpPut(old, []byte(value), WithTTL(time.Hour)))
			if number, _ := strconv.ParseUint(value, 10, 64); !slices.Contains(ignored, value) {
				floor = max(floor, number)
			}
			lock := l.acquire()
			want(t, lock.Token() > floor && lock.Token() < floor+1e8, true)
			floor = lock.Token()
			wantError(t, lock.Release(ctx), nil)
			want(t, string(l.do(OpGet(old)).KV.Value), value)
			want(t, l.do(OpGetTTL(old)).TTL > 0, true)
		}
	}
}

func TestLockClaimPassesATokenThatTheOldCounterGetsAfterItsRead(t *testing.T) {
	l, ctx := newLockTest(t)
	lock, err := l.contender(func(send func() error) error {
		l.do(OpPut(l.key+"/token", []byte("5000000000")))
		return send()
	}).attempt(ctx)
	wantError(t, err, nil)
	want(t, lock.Token() > 5e9, true)
	want(t, string(l.do(OpGet(l.key+"/.distribkv-lock")).KV.Value), fmt.Sprint(lock.Token()))
}

func TestLockOvertakenClaimTakesANewToken(t *testing.T) {
	l, ctx := newLockTest(t)
	var others []*Lock
	overtake := func(send func() error) error {
		others = append(others, l.acquire())
		return errors.Join(others[len(others)-1].Release(ctx), send())
	}
	lock := l.acquire(overtake, overtake)
	want(t, len(others) == 2 && lock.Token() > others[1].Token(), true)
}

// A lockRestored answers its first write like a cluster that was restored just before.
type lockRestored struct{ lockFaulty }

func (r *lockRestored) Txn(ctx context.Context, txn Txn) (Result, error) {
	result, err := r.lockFaulty.Txn(ctx, txn)
	if r.writes.Load() == 1 {
		result.Revision += 1 << 40
	}
	return result, err
}

func TestLockClaimAcrossARestoreSkipsAhead(t *testing.T) {
	l, ctx := newLockTest(t)
	contender := l.contender()
	contender.store = &lockRestored{lockFaulty{clerk: l.clerk}}
	lock, err := contender.wait(ctx)
	wantError(t, err, nil)
	want(t, lock.Token() > 1<<40, true)
}

func TestLockOfAReplacedHolderHasNoEffect(t *testing.T) {
	l, ctx := newLockTest(t)
	replaced := func() *Lock {
		defer l.do(OpDelete(l.key))
		return l.acquire()
	}
	writer, renewer, releaser, lock := replaced(), replaced(), replaced(), l.acquire()
	_, err := writer.Put(ctx, l.key+"/state", nil)
	wantError(t, err, ErrLockLost)
	l.awaitLoss(writer, errLockRemoved)
	lockAge(renewer, time.Hour/2)
	l.awaitLoss(renewer, errLockRemoved)
	wantError(t, releaser.Release(ctx), ErrLockLost)
	refused, err := lock.Txn(ctx, Txn{If: []Condition{Exists(l.key + "/state")}})
	want(t, []any{refused.Succeeded, len(refused.Results), err}, []any{false, 0, nil})
	_, err = lock.Txn(ctx, Txn{Else: []Op{OpDelete(l.key)}})
	wantError(t, err, ErrInvalidRequest)
	wantError(t, lock.Release(ctx), nil)
}

func TestLockSettlesUnknownOutcomesByAWrite(t *testing.T) {
	l, ctx := newLockTest(t)
	var pending func() error
	delay := func(send func() error) error { pending = send; return ErrOutcomeUnknown }
	arriveFirst := func(send func() error) error { return errors.Join(pending(), send()) }
	wantError(t, l.acquire(delay, lockLoseRequest, arriveFirst).Release(ctx), nil)

	contender := l.contender(lockLoseAnswer, lockLoseRequest)
	_, err := contender.attempt(ctx)
	wantError(t, err, ErrOutcomeUnknown)
	contender.leave()
	wantError(t, l.acquire(lockDeliver, lockLoseRequest).Release(ctx), ErrOutcomeUnknown)
	l.acquire()
}

func TestLockThatIsAnsweredTooLateIsNotReturned(t *testing.T) {
	l, ctx := newLockTest(t)
	contender := l.contender(func(send func() error) error { time.Sleep(time.Second); return send() })
	contender.ttl = time.Second
	_, err := contender.attempt(ctx)
	wantError(t, err, ErrUnavailable)
}

func TestLockIsLostALifetimeAfterAConfirmedRenewalWasSent(t *testing.T) {
	l, ctx := newLockTest(t)
	var arrivedAt time.Time
	var isStuck atomic.Bool
	gate, resume := context.WithCancel(ctx)
	defer resume()
	record := func(send func() error) error { arrivedAt = time.Now(); return send() }
	hang := func(send func() error) error {
		err := send()
		isStuck.Store(true)
		<-gate.Done()
		return err
	}
	lock := l.acquire(lockDeliver, lockLoseRequest, record, lockLoseAnswer, hang)
	l.do(OpSetTTL(l.key, time.Hour/10))
	lockAge(lock, time.Hour/2)
	eventually(t, func() bool { return time.Since(*lock.renewedAt.Load()) < time.Hour/2 })
	want(t, lock.renewedAt.Load().After(arrivedAt), false)
	want(t, l.do(OpGetTTL(l.key)).TTL > time.Hour/2, true)

	lockAge(lock, time.Hour/2)
	eventually(t, isStuck.Load)
	wantError(t, lock.Err(), nil)
	lockAge(lock, time.Hour/2)
	l.awaitLoss(lock, errLockExpired)
	_, err := lock.Put(ctx, l.key+"/state", nil)
	want(t, errors.Is(err, ErrLockLost) && !errors.Is(err, ErrOutcomeUnknown), true)
	resume()
	l.acquire()
	wantError(t, lock.Release(ctx), ErrLockLost)
}

func TestLockEndsWithItsClerk(t *testing.T) {
	l, ctx := newLockTest(t)
	lock := l.acquire()
	waiter := async(func() error { _, err := l.clerk.Lock(ctx, l.key, time.Hour); return err })
	l.clerk.Close()
	wantError(t, <-waiter, ErrClosed)
	lockAge(lock, time.Hour/2)
	l.awaitLoss(lock, errLockClosed)
}

func TestLockIsFreedAfterACancellation(t *testing.T) {
	l, ctx := newLockTest(t)
	for delay := time.Duration(0); delay < 8*time.Millisecond; delay += 100 * time.Microsecond {
		short, cancel := context.WithTimeout(ctx, delay)
		if lock, err := l.clerk.Lock(short, l.key, time.Hour); err == nil {
			cancel()
			wantError(t, lock.Release(short), nil)
		}
		cancel()
		eventually(t, func() bool { return !l.do(OpGet(l.key)).KV.Exists() })
	}

	// The cancellation hides the answer to the claim.
	waiting, cancel := context.WithCancel(ctx)
	contender := l.contender(func(send func() error) error { defer cancel(); return lockLoseAnswer(send) })
	_, err := contender.wait(waiting)
	wantError(t, err, context.Canceled)
	want(t, l.do(OpGet(l.key)).KV.Exists(), true)
	contender.leave()
	l.acquire()
}

func TestLockWarnsOnceOfAnotherTag(t *testing.T) {
	l, ctx := newLockTest(t)
	log := &journal{}
	l.clerk = newClerk(t, Config{Logger: log.logger()}, clusterEndpoint(t))
	untagged := rand.Text()
	for key, tagged := range map[string]string{l.key: l.key + "/state", untagged: "{" + untagged + "}"} {
		for _, txn := range []Txn{{Then: []Op{OpPut("{secret}", nil)}}, {If: []Condition{Absent("secret")}}} {
			lock, err := l.clerk.Lock(ctx, key, time.Hour)
			wantError(t, err, nil)
			_, err = lock.Put(ctx, tagged, nil)
			wantError(t, err, nil)
			want(t, strings.Contains(log.take(), "guarded"), false)
			lock.Txn(ctx, txn)
			lock.Txn(ctx, txn)
			text := log.take()
			want(t, strings.Count(text, `level=WARN msg="a guarded key lacks the tag of its lock"`), 1)
			want(t, strings.Contains(text, "secret") || strings.Contains(text, key), false)
			wantError(t, lock.Release(ctx), nil)
		}
	}
}

// A lockStuck counts the calls, and answers none before its context ends.
type lockStuck struct {
	lockStore
	ctx   context.Context
	calls atomic.Int32
}

func (s *lockStuck) Txn(context.Context, Txn) (Result, error) {
	s.calls.Add(1)
	<-s.ctx.Done()
	return Result{}, ErrClosed
}

func TestIdleLocksSleepUntilTheClockSteps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		// The clock of the Clerk has to stop after its last lock.
		defer time.Sleep(time.Second)
		defer cancel()
		clerk, store := &Clerk{}, &lockStuck{ctx: ctx}
		var locks []*Lock
		for range 3 {
			locks = append(locks, clerk.newLock(ctx, &lockClaim{store: store}, time.Hour, time.Now()))
		}
		synctest.Wait()
		// A lock that wakes now finds its renewal due.
		for _, lock := range locks {
			lock.renewedAt.Store(new(time.Now().Add(-time.Hour / 2)))
		}
		time.Sleep(time.Minute)
		want(t, store.calls.Load(), 0)

		lockAge(locks[0], time.Second)
		time.Sleep(time.Second)
		want(t, store.calls.Load(), 3)
		lockAge(locks[0], time.Hour)
		time.Sleep(time.Second)
		wantError(t, context.Cause(locks[0].Context()), errLockExpired)
		wantError(t, context.Cause(locks[1].Context()), nil)
		time.Sleep(time.Hour / 2)
		wantError(t, context.Cause(locks[1].Context()), errLockExpired)
	})
}
