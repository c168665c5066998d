// Waits for a change of a native key, and the handover of a lock, through Go's Clerk.

package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"distribkv.example/distribkv"
)

const (
	waitedPrefix   = "/waited/"
	lockKey        = "{handover}/lock"
	lockContenders = 8
	// lockHoldTime lets the next waiter find that it is first, as any real work under a lock would.
	lockHoldTime = 10 * time.Millisecond
)

var waitScenarios = []scenario{
	{size: 10_000, followers: 2, rows: oursOnly([]row{
		{name: "waiters-idle", title: "# waiters on as many keys, no change", cost: costShare,
			moreCosts: []cost{costMemory}, run: idleWaiters},
		{name: "waiters-latency", title: "from a put's answer to its waiter, # waiters", cost: costMedian,
			moreCosts: []cost{costP99}, run: putToWaiter},
	})},
	{followers: 2, rows: oursOnly([]row{
		{name: "lock-handover", title: "from a release to the next of 8 contenders", cost: costMedian,
			moreCosts: []cost{costP99}, run: handOverLock},
	})},
}

// A seenState is a state as a waiter has received it.
type seenState struct {
	distribkv.KeyValue
	at  time.Time
	err error
}

// waiters follow t.size keys through one Clerk. Another Clerk writes.
type waiters struct {
	t              *trial
	reader, writer *distribkv.Clerk
	changes        chan seenState
}

// withWaiters runs a phase once the leaders keep all waits.
func (t *trial) withWaiters(phase func(*waiters) (sample, error)) (_ sample, err error) {
	w := &waiters{t: t, changes: make(chan seenState, t.size)}
	for _, clerk := range []**distribkv.Clerk{&w.reader, &w.writer} {
		if *clerk, err = t.newClerk(); err != nil {
			return sample{}, err
		}
		defer (*clerk).Close()
	}
	pairs := make([]distribkv.KeyValue, t.size)
	for i := range pairs {
		pairs[i] = distribkv.KeyValue{Key: key(waitedPrefix, i), Value: []byte(value(i, smallBytes))}
	}
	if _, err := w.writer.PutMany(t.ctx, pairs); err != nil {
		return sample{}, err
	}
	ctx, cancel := context.WithCancel(t.ctx)
	defer cancel()
	for _, pair := range pairs {
		go w.follow(ctx, pair.Key)
	}
	for range pairs {
		if _, err := w.next(); err != nil {
			return sample{}, err
		}
	}
	if err := w.awaitKept(); err != nil {
		return sample{}, err
	}
	t.cluster.settle(t.ctx)
	s, err := phase(w)
	return s, cmp.Or(err, expect("the number of further states", len(w.changes), 0))
}

func (w *waiters) follow(ctx context.Context, key string) {
	for kv, err := range w.reader.States(ctx, key) {
		select {
		case w.changes <- seenState{kv, time.Now(), err}:
		case <-ctx.Done():
		}
	}
}

func (w *waiters) next() (seenState, error) {
	select {
	case seen := <-w.changes:
		return seen, seen.err
	case <-w.t.ctx.Done():
		return seenState{}, fmt.Errorf("a waiter has not returned: %w", w.t.ctx.Err())
	}
}

// awaitKept fails if the Clerk polls instead.
func (w *waiters) awaitKept() error {
	for {
		kept := 0
		for _, url := range w.t.cluster.urls() {
			kept += int(w.t.cluster.metric(url, "distribkv_key_waiters"))
		}
		if kept == w.t.size {
			return nil
		}
		if !sleep(w.t.ctx, 100*time.Millisecond) {
			return expect("the number of waits that the leaders keep", kept, w.t.size)
		}
	}
}

// change returns the time from the answer to a put until its waiter has the value, or 0 if that was earlier.
func (w *waiters) change(i int) (time.Duration, error) {
	changed, next := key(waitedPrefix, i%w.t.size), value(-1-i, smallBytes)
	put, err := w.writer.Put(w.t.ctx, changed, []byte(next))
	answeredAt := time.Now()
	if err != nil {
		return 0, err
	}
	seen, err := w.next()
	return max(0, seen.at.Sub(answeredAt)), cmp.Or(err, expect("the changed key", seen.Key, changed),
		expect("its mod revision", seen.ModRevision, put.Revision),
		expect("its value", string(seen.Value), next))
}

// idleWaiters includes one renewal of each wait, which lasts 50 s.
func idleWaiters(t *trial) (sample, error) {
	return t.withWaiters(func(w *waiters) (sample, error) {
		s := t.usage(t.span(55))
		_, err := w.change(0)
		return s, cmp.Or(err, w.awaitKept())
	})
}

func putToWaiter(t *trial) (sample, error) {
	return t.withWaiters(func(w *waiters) (sample, error) {
		return t.measure(func(watch *stopwatch) error {
			return loopFor(t.span(5), func(i int) error {
				latency, err := w.change(i)
				watch.add(latency)
				return err
			})
		})
	})
}

// handovers checks that holders exclude each other and that tokens rise.
type handovers struct {
	watch      *stopwatch
	held       sync.Mutex // guards the fields below; a second holder fails to get it
	token      uint64
	releasedAt time.Time
	turns      [lockContenders]int
}

func (h *handovers) takeTurn(ctx context.Context, clerk *distribkv.Clerk, contender int) error {
	lock, err := clerk.Lock(ctx, lockKey, 30*time.Second)
	acquiredAt := time.Now()
	if err != nil {
		return err
	}
	if !h.held.TryLock() {
		return cmp.Or(lock.Release(ctx), fmt.Errorf("the token %d has a second holder", lock.Token()))
	}
	if !h.releasedAt.IsZero() {
		h.watch.add(acquiredAt.Sub(h.releasedAt))
	}
	err = expect("the rise of the token", lock.Token() > h.token, true)
	h.token = lock.Token()
	h.turns[contender]++
	time.Sleep(lockHoldTime)
	h.releasedAt = time.Now()
	h.held.Unlock()
	return cmp.Or(err, lock.Release(ctx))
}

func handOverLock(t *trial) (sample, error) {
	var clerks []*distribkv.Clerk
	for range lockContenders {
		clerk, err := t.newClerk()
		if err != nil {
			return sample{}, err
		}
		defer clerk.Close()
		// The connection and the session are not measured.
		if _, err := clerk.Delete(t.ctx, lockKey); err != nil {
			return sample{}, err
		}
		clerks = append(clerks, clerk)
	}
	var h handovers
	s, err := t.measure(func(watch *stopwatch) error {
		h.watch = watch
		return allAtOnce(lockContenders, func(i int) error {
			return loopFor(t.span(10), func(int) error { return h.takeTurn(t.ctx, clerks[i], i) })
		})
	})
	s.Note = fmt.Sprintf("%d to %d turns each", slices.Min(h.turns[:]), slices.Max(h.turns[:]))
	return s, err
}
