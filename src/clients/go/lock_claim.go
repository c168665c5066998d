package distribkv

// The calls of the protocol in proto/lock.md.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"time"
)

const (
	lockRetryPause      = 250 * time.Millisecond
	lockFreeAttemptsMax = 3
	lockTokenDigitsMax  = 18
	// lockRevisionGapMax is far more than a shard writes during an attempt, and less than a restore skips.
	lockRevisionGapMax = 1 << 32
)

// A lockStore is the part of a Clerk that a lock uses.
type lockStore interface {
	Txn(ctx context.Context, txn Txn) (Result, error)
	SetTTL(ctx context.Context, key string, ttl time.Duration, options ...Option) (bool, error)
}

// A lockClaim is one attempt to write the lock's key. Competing claims can share a token, but not a value.
type lockClaim struct {
	store   lockStore
	key     string
	value   []byte
	token   uint64
	counter string
	readAt  uint64 // the revision from which the token was computed
}

func (c *lockClaim) guard() Condition { return Value(c.key, Equal, c.value) }

// renew reads first. A wiped cluster repeats revisions, so the value has to show whose revision this is.
func (c *lockClaim) renew(ctx context.Context, ttl time.Duration) (sentAt time.Time, isHeld bool, err error) {
	read, err := c.store.Txn(ctx, Txn{If: []Condition{c.guard()}, Then: []Op{OpGet(c.key)}})
	if err != nil || !read.Succeeded {
		return time.Time{}, false, err
	}
	sentAt = time.Now()
	isHeld, err = c.store.SetTTL(ctx, c.key, ttl, IfModRevision(read.Results[0].KV.ModRevision))
	return sentAt, isHeld, err
}

// skip moves the counter beyond the tokens that a restored cluster lacks.
func (c *lockClaim) skip(ctx context.Context, revisions uint64) error {
	put := OpPut(c.counter, fmt.Append(nil, c.token+revisions))
	_, err := c.store.Txn(ctx, Txn{If: []Condition{c.guard()}, Then: []Op{put}})
	return err
}

// free deletes the key if it has this claim. The Clerk applies no earlier write after this one.
func (c *lockClaim) free(ctx context.Context) (wasHeld bool, err error) {
	result, err := c.store.Txn(ctx, Txn{If: []Condition{c.guard()}, Then: []Op{OpDelete(c.key)}})
	return result.Succeeded, err
}

// freeWithRetries runs in the background. If it fails, the key expires.
func (c *lockClaim) freeWithRetries() {
	for range lockFreeAttemptsMax {
		if _, err := c.free(context.Background()); !lockMayRetry(err) {
			return
		}
		time.Sleep(lockRetryPause)
	}
}

func lockMayRetry(err error) bool {
	return errors.Is(err, ErrLockBusy) || errors.Is(err, ErrUnavailable) || errors.Is(err, ErrOverloaded) ||
		errors.Is(err, ErrOutcomeUnknown)
}

// lockCounter returns the key of the last token. It has the lock's shard, and begins with the lock's key.
func lockCounter(key string) (string, error) {
	if _, rest, _ := strings.Cut(key, "{"); strings.Index(rest, "}") > 0 {
		return key + "/token", nil
	}
	if key == "" || strings.ContainsAny(key, "{}") {
		return "", invalid("the key of a lock must not be empty, and may have braces only with a tag")
	}
	return key + "/token{" + key + "}", nil
}

func lockNextToken(last KeyValue, revision uint64) (uint64, error) {
	if !last.Exists() {
		return revision + 1, nil
	}
	token, err := strconv.ParseUint(string(last.Value), 10, 64)
	if err != nil || len(last.Value) > lockTokenDigitsMax {
		const text = "%w: the key %q is reserved for the lock's token, but has another value: rename the lock"
		return 0, fmt.Errorf(text, ErrNotAnInteger, last.Key)
	}
	return max(token, last.ModRevision) - last.ModRevision + revision + 1, nil
}

// A lockContender tries to acquire a lock. Its user has to call leave.
type lockContender struct {
	clerk     *Clerk
	store     lockStore
	key       string
	ttl       time.Duration
	period    time.Duration // of the queue; zero means lockPeriod
	queue     lockQueue
	holder    KeyValue   // the lock's key, if the latest attempt has read it
	unsettled *lockClaim // a claim without a holder, which may be stored now or later
}

func (c *lockContender) leave() {
	c.queue.leave()
	if c.unsettled != nil {
		go c.unsettled.freeWithRetries()
	}
}

// counter also validates the arguments of the lock.
func (c *lockContender) counter() (string, error) {
	if c.ttl < time.Second || c.ttl > 24*time.Hour {
		return "", invalid("the time to live of a lock is %v, but must be 1s to 24h", c.ttl)
	}
	return lockCounter(c.key)
}

func (c *lockContender) wait(ctx context.Context) (*Lock, error) {
	counter, err := c.counter()
	if err != nil {
		return nil, err
	}
	c.queue = newLockQueue(c.clerk, c.key, counter, cmp.Or(c.period, lockPeriod))
	var poll pollPause
	var last error
	for {
		lock, err := c.attemptInTurn(ctx)
		if !lockMayRetry(err) {
			if c.queue.entry == "" || !lockMayBlameQueue(err) {
				return lock, err
			}
			// The deletion of the entry may be the cause.
			c.queue.leave()
			continue
		}
		// A call that the context has just cut short is no sign of an outage.
		if last == nil || ctx.Err() == nil || c.unsettled != nil {
			last = err
		}
		if err != ErrLockBusy || !c.queue.wait(ctx, c.holder) {
			poll.wait(ctx)
		}
		if ended := ctx.Err(); errors.Is(last, ended) {
			return nil, last
		} else if ended != nil {
			return nil, fmt.Errorf("%w (%w)", last, ended)
		}
	}
}

// attemptInTurn first frees an unsettled claim, which may block the waiters ahead.
func (c *lockContender) attemptInTurn(ctx context.Context) (*Lock, error) {
	if c.unsettled != nil {
		if _, err := c.unsettled.free(ctx); err != nil {
			return nil, err
		}
		c.unsettled = nil
	}
	if !c.queue.isTurn(ctx) {
		return nil, ErrLockBusy
	}
	return c.attempt(ctx)
}

func (c *lockContender) attempt(ctx context.Context) (*Lock, error) {
	claim, txn, err := c.prepare(ctx)
	if err != nil {
		return nil, err
	}
	if c.queue.entry != "" {
		txn.Then = append(txn.Then, OpDelete(c.queue.entry))
	}
	sentAt := time.Now()
	result, err := c.store.Txn(ctx, txn)
	switch {
	case errors.Is(err, ErrOutcomeUnknown):
		c.unsettled = claim
		return nil, err
	case err != nil:
		return nil, err
	case !result.Succeeded:
		return nil, ErrLockBusy
	case result.Revision > claim.readAt+lockRevisionGapMax:
		c.unsettled = claim
		restored := fmt.Errorf("%w: the cluster was restored while the lock was acquired", ErrUnavailable)
		return nil, cmp.Or(claim.skip(ctx, result.Revision-claim.readAt), restored)
	case lockRemaining(sentAt, c.ttl) <= 0:
		c.unsettled = claim
		return nil, fmt.Errorf("%w: acquiring the lock took longer than its time to live", ErrUnavailable)
	}
	// The claim has deleted the entry.
	c.queue = lockQueue{}
	return c.clerk.newLock(ctx, claim, c.ttl, sentAt), nil
}

// prepare returns a claim with the next token and the Txn that stores it, if the lock is free.
func (c *lockContender) prepare(ctx context.Context) (*lockClaim, Txn, error) {
	counter, err := c.counter()
	if err != nil {
		return nil, Txn{}, err
	}
	read, err := c.store.Txn(ctx, Txn{
		If: []Condition{Absent(c.key)}, Then: []Op{OpGet(counter)}, Else: []Op{OpGet(c.key)},
	})
	if err != nil {
		return nil, Txn{}, err
	}
	if !read.Succeeded {
		c.holder = read.Results[0].KV
		return nil, Txn{}, ErrLockBusy
	}
	c.holder = KeyValue{}
	last := read.Results[0].KV
	token, err := lockNextToken(last, read.Revision)
	if err != nil {
		return nil, Txn{}, err
	}
	isUnchanged := Absent(counter)
	if last.Exists() {
		isUnchanged = Value(counter, Equal, last.Value)
	}
	value := fmt.Appendf(nil, "%d:%016x", token, rand.Uint64())
	return &lockClaim{c.store, c.key, value, token, counter, read.Revision}, Txn{
		If:   []Condition{Absent(c.key), isUnchanged},
		Then: []Op{OpPut(c.key, value, WithTTL(c.ttl)), OpPut(counter, fmt.Append(nil, token))},
	}, nil
}
