package distribkv

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// The errors of locks, besides those of their calls.
var (
	// ErrLockBusy means that another holder has the lock.
	ErrLockBusy = errors.New("distribkv: another holder has the lock")
	// ErrLockLost means that the lock was lost or released. A write with this error was not executed.
	ErrLockLost = errors.New("distribkv: the lock is not held")
)

var (
	errLockReleased = fmt.Errorf("%w: it was released", ErrLockLost)
	errLockExpired  = fmt.Errorf("%w: no renewal was confirmed in time", ErrLockLost)
	errLockRemoved  = fmt.Errorf("%w: its key has expired, or was changed", ErrLockLost)
	errLockClosed   = fmt.Errorf("%w: its Clerk was closed", ErrLockLost)
)

// A Lock is an acquired lock. It renews itself until it is released or lost, even if it becomes unreachable.
// It is safe for concurrent use, and not reentrant.
type Lock struct {
	clerk      *Clerk
	claim      *lockClaim
	ttl        time.Duration
	ctx        context.Context
	end        context.CancelCauseFunc
	renewedAt  atomic.Pointer[time.Time] // before the last confirmed write was sent
	renewalErr atomic.Pointer[error]     // nil after a confirmed renewal
	release    sync.Once
	tagWarning sync.Once
}

// Lock waits for a lock until ctx ends, also during an outage. It then returns [ErrLockBusy] or the error of
// its last call. An acquired lock does not end with ctx. ttl is how long it outlives its holder: 1 s to 24 h.
// Waiters get the lock in about the order of their arrival.
//
// The lock keeps its token and its queue in keys that begin with KEY/.distribkv-lock.
func (c *Clerk) Lock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	contender := &lockContender{clerk: c, store: c, key: key, ttl: ttl}
	defer contender.leave()
	return contender.wait(ctx)
}

// TryLock is like [Clerk.Lock], but makes only one attempt, and ignores the waiters.
func (c *Clerk) TryLock(ctx context.Context, key string, ttl time.Duration) (*Lock, error) {
	contender := &lockContender{clerk: c, store: c, key: key, ttl: ttl}
	defer contender.leave()
	return contender.attempt(ctx)
}

func (c *Clerk) newLock(ctx context.Context, claim *lockClaim, ttl time.Duration, sentAt time.Time) *Lock {
	l := &Lock{clerk: c, claim: claim, ttl: ttl}
	l.ctx, l.end = context.WithCancelCause(context.WithoutCancel(ctx))
	l.renewedAt.Store(&sentAt)
	c.clock.addLocks(1)
	go l.keep()
	go l.watch()
	return l
}

// Token returns the fencing token, which is higher for each new holder.
func (l *Lock) Token() uint64 { return l.claim.token }

// Guard returns a condition that holds until the lock's key expires or is released.
func (l *Lock) Guard() Condition { return l.claim.guard() }

// Context returns a context that ends when the lock is lost or released. Its cause is [Lock.Err].
func (l *Lock) Context() context.Context { return l.ctx }

// Err returns nil while the lock is held, and from then on an [ErrLockLost]. It makes no call. It reads the
// clock, so it is also correct directly after a pause of the process.
func (l *Lock) Err() error {
	if l.untilLoss() <= 0 {
		cause := errLockExpired
		if last := l.renewalErr.Load(); last != nil {
			cause = fmt.Errorf("%w (%v)", cause, *last)
		}
		l.end(cause)
	}
	return context.Cause(l.ctx)
}

// Txn is like [Clerk.Txn] on keys with the lock's tag, but fails with [ErrLockLost] without the lock.
// Else must be empty, because the lock could not guard it. A key with another tag fails with
// [ErrCrossShard] unless it happens to have the same shard, so Config.Logger gets a warning.
func (l *Lock) Txn(ctx context.Context, txn Txn) (Result, error) {
	err := l.Err()
	if len(txn.Else) > 0 {
		err = invalid("the Txn of a lock cannot have Else")
	}
	if err != nil {
		return Result{Err: err}, err
	}
	if !txn.hasOnlyTag(tagOf(l.claim.key)) {
		l.tagWarning.Do(func() { l.clerk.config.Logger.Warn("a guarded key lacks the tag of its lock") })
	}
	txn.If = append([]Condition{l.Guard()}, txn.If...)
	txn.Else = []Op{OpGet(l.claim.key)}
	result, err := l.claim.store.Txn(ctx, txn)
	if err != nil || result.Succeeded {
		return result, err
	}
	if !bytes.Equal(result.Results[0].KV.Value, l.claim.value) {
		l.end(errLockRemoved)
		return Result{Err: errLockRemoved}, errLockRemoved
	}
	return Result{Revision: result.Revision}, nil
}

// Put is a [Lock.Txn] with one put. Its options are [WithTTL] and [WithPrevious].
func (l *Lock) Put(ctx context.Context, key string, value []byte, options ...Option) (Result, error) {
	result, err := l.Txn(ctx, Txn{Then: []Op{OpPut(key, value, options...)}})
	if err != nil {
		return result, err
	}
	return result.Results[0], nil
}

// Release ends the renewals, and frees the lock. It returns [ErrLockLost] if the lock was lost before.
//
// A deferred Release often gets a context that has ended, so only Config.Timeout limits its call. After a
// failure, it continues in the background.
func (l *Lock) Release(ctx context.Context) (err error) {
	if l.Err() == nil {
		l.end(errLockReleased)
	}
	if cause := l.Err(); cause != errLockReleased {
		return cause
	}
	l.release.Do(func() {
		var wasHeld bool
		if wasHeld, err = l.claim.free(context.WithoutCancel(ctx)); err != nil {
			go l.claim.freeWithRetries()
		} else if !wasHeld {
			err = errLockRemoved
		}
	})
	return err
}

func (l *Lock) keep() {
	for l.Err() == nil {
		if l.untilRenewal() > 0 {
			l.clerk.clock.sleep(l.ctx, l.untilRenewal)
			continue
		}
		switch sentAt, isHeld, err := l.claim.renew(l.ctx, l.ttl); {
		case errors.Is(err, ErrClosed):
			l.end(errLockClosed)
		case err != nil:
			l.renewalErr.Store(&err)
			sleep(l.ctx, lockRetryPause)
		case !isHeld:
			l.end(errLockRemoved)
		case l.Err() == nil:
			l.renewedAt.Store(&sentAt)
			l.renewalErr.Store(nil)
		}
	}
	if errors.Is(l.Err(), errLockExpired) {
		l.claim.freeWithRetries()
	}
}

// watch ends the context in time, also while a renewal is stuck.
func (l *Lock) watch() {
	defer l.clerk.clock.addLocks(-1)
	for l.Err() == nil {
		l.clerk.clock.sleep(l.ctx, l.untilLoss)
	}
}

func (l *Lock) untilRenewal() time.Duration { return l.ttl/3 - lockElapsed(*l.renewedAt.Load()) }

func (l *Lock) untilLoss() time.Duration { return lockRemaining(*l.renewedAt.Load(), l.ttl) }

// lockRemaining reserves a twentieth of the time to live for late timers and a slow clock.
func lockRemaining(sentAt time.Time, ttl time.Duration) time.Duration {
	return ttl - ttl/20 - lockElapsed(sentAt)
}

// lockElapsed follows the faster of two clocks. The monotonic one stops while the host is suspended, and
// Round(0) selects the wall clock.
func lockElapsed(since time.Time) time.Duration {
	return max(time.Since(since), time.Since(since.Round(0)))
}
