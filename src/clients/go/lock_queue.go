package distribkv

// "The queue" of proto/lock.md.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"regexp"
	"strconv"
	"time"
)

const (
	// lockPeriod is the time between two renewals of an entry.
	lockPeriod = time.Second
	// lockEntryPeriods is the time to live of an entry.
	lockEntryPeriods = 2
	// lockLookPeriods is the time between two looks at the lock, for a waiter that is not first.
	lockLookPeriods = 3
	// lockPollingPeriods is the time for which a waiter polls after it has left the queue.
	lockPollingPeriods = 10
)

var (
	lockEntryName        = regexp.MustCompile(`^([0-9a-f]{16})-[0-9a-f]{16}$`)
	errLockQueueUnusable = errors.New("distribkv: the queue of the lock is unusable")
)

// A lockQueue decides when one waiter makes an attempt. It is only advice: after a failure, the waiter makes
// an attempt too. The zero value serves a single attempt.
type lockQueue struct {
	clerk     *Clerk
	key       string
	counter   string
	period    time.Duration // the unit of all times of the queue
	entry     string        // the waiter's key, which may be stored; empty before it joins
	ahead     KeyValue      // the entry of the previous waiter
	isFirst   bool
	wasBusy   bool // an attempt without an entry has failed
	hasFailed bool // the latest refresh
	renewAt   time.Time
	lookAt    time.Time
	freeAt    *uint64   // the counter's mod revision, if the latest look has found the lock free
	joinAt    time.Time // the waiter polls until then
	refusals  waitRefusals
}

func newLockQueue(clerk *Clerk, key, counter string, period time.Duration) lockQueue {
	lookAt := time.Now().Add(lockLookPeriods * period)
	return lockQueue{clerk: clerk, key: key, counter: counter, period: period, lookAt: lookAt}
}

func (q *lockQueue) entryTTL() time.Duration { return lockEntryPeriods * q.period }

func (q *lockQueue) prefix() string { return q.counter + "/queue/" }

func (q *lockQueue) polls() bool { return time.Now().Before(q.joinAt) }

// lockMayBlameQueue is false for a refused login, after which a waiter either fails or keeps its place.
func lockMayBlameQueue(err error) bool { return !errors.Is(err, ErrUnauthenticated) }

// leave deletes the entry in the background. If that fails, the entry expires.
func (q *lockQueue) leave() {
	if q.entry != "" {
		go q.clerk.Delete(context.Background(), q.entry)
	}
	*q = newLockQueue(q.clerk, q.key, q.counter, q.period)
	q.joinAt = time.Now().Add(lockPollingPeriods * q.period)
}

// isTurn updates the waiter's position, and reports whether it should make an attempt now.
func (q *lockQueue) isTurn(ctx context.Context) bool {
	if q.polls() {
		return true
	}
	err := q.refresh(ctx)
	if q.hasFailed = err != nil; q.hasFailed && !lockMayRetry(err) && lockMayBlameQueue(err) {
		q.leave()
		return true
	}
	return q.hasFailed || !q.ahead.Exists() || q.findsLockUnused(ctx)
}

// findsLockUnused looks at the lock if that is due, and reports whether it has been free since the last look.
func (q *lockQueue) findsLockUnused(ctx context.Context) bool {
	if time.Now().Before(q.lookAt) {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, q.period)
	defer cancel()
	read, err := q.clerk.Txn(ctx, Txn{If: []Condition{Absent(q.key)}, Then: []Op{OpGet(q.counter)}})
	before := q.freeAt
	q.freeAt, q.lookAt = nil, time.Now().Add(lockLookPeriods*q.period)
	if err != nil || !read.Succeeded {
		// The attempt reports a lasting error.
		return err != nil && !lockMayRetry(err)
	}
	q.freeAt = &read.Results[0].KV.ModRevision
	return before != nil && *before == *q.freeAt
}

func (q *lockQueue) refresh(ctx context.Context) error {
	if q.clerk.waits.isUnserved() {
		return errLockQueueUnusable
	}
	// A node may throttle scans, which must not block the lock.
	ctx, cancel := context.WithTimeout(ctx, q.entryTTL())
	defer cancel()
	if q.entry == "" {
		return q.join(ctx)
	}
	if !time.Now().Before(q.renewAt) {
		if err := q.renew(ctx); err != nil {
			return err
		}
	} else if q.isFirst {
		return nil
	}
	return q.findAhead(ctx)
}

// join puts an entry behind all others, unless the lock may be free and has no waiter.
func (q *lockQueue) join(ctx context.Context) error {
	last, place, err := q.scan(ctx, q.prefix())
	switch {
	case err != nil:
		return err
	case !last.Exists() && !q.wasBusy:
		return nil
	case !last.Exists():
		place = math.MaxUint64
	case place == 0:
		return errLockQueueUnusable
	default:
		place--
	}
	q.entry = fmt.Sprintf("%s%016x-%016x", q.prefix(), place, rand.Uint64())
	q.renewAt = time.Now().Add(q.period)
	if _, err := q.clerk.Put(ctx, q.entry, nil, WithTTL(q.entryTTL())); err != nil {
		return err
	}
	return q.findAhead(ctx)
}

func (q *lockQueue) renew(ctx context.Context) error {
	q.renewAt = time.Now().Add(q.period)
	exists, err := q.clerk.SetTTL(ctx, q.entry, q.entryTTL())
	if err == nil && !exists {
		_, err = q.clerk.Put(ctx, q.entry, nil, WithTTL(q.entryTTL()))
	}
	return err
}

func (q *lockQueue) findAhead(ctx context.Context) (err error) {
	q.ahead, _, err = q.scan(ctx, successor(q.entry))
	q.isFirst = err == nil && !q.ahead.Exists()
	return err
}

// scan returns the first entry from start on, if there is one.
func (q *lockQueue) scan(ctx context.Context, start string) (entry KeyValue, place uint64, err error) {
	for kv, err := range q.clerk.Scan(ctx, start, prefixEnd(q.prefix()), Limit(1)) {
		if err != nil {
			return KeyValue{}, 0, err
		}
		name := lockEntryName.FindStringSubmatch(kv.Key[len(q.prefix()):])
		if name == nil {
			return KeyValue{}, 0, errLockQueueUnusable
		}
		place, err = strconv.ParseUint(name[1], 16, 64)
		return kv, place, err
	}
	return KeyValue{}, 0, nil
}

// wait follows a busy lock. It ends at a change that may give the waiter its turn, or at the next renewal.
// holder is the lock's key as the latest attempt has read it. It returns false if the caller has to pause.
func (q *lockQueue) wait(ctx context.Context, holder KeyValue) bool {
	if q.polls() || q.hasFailed {
		return false
	}
	awaited := q.ahead
	if q.isFirst {
		awaited = holder
	}
	// Without an entry the waiter joins next. Without a holder, a competing claim has won and may have ended.
	if q.wasBusy = true; !awaited.Exists() {
		return true
	}
	ctx, cancel := context.WithDeadline(ctx, q.renewAt)
	defer cancel()
	_, err := q.clerk.waitForChange(ctx, awaited.Key, awaited, &q.refusals)
	if err != nil && ctx.Err() == nil && lockMayBlameQueue(err) {
		q.leave()
	}
	return true
}
