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
	lockCounterName     = "/.distribkv-lock"
	lockOldCounterName  = "/token"
	lockTokenDigitsMax  = 19
	// lockTokenBitsMax lets tokens fit a signed integer of another store.
	lockTokenBitsMax = 63
	// lockOldTokenBitsMax is more than any token of 0.7.0 has, and leaves room for the later tokens.
	lockOldTokenBitsMax = 60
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

// confirmToken raises the token above those that a restore has lost since the read, and the old counter.
func (c *lockClaim) confirmToken(ctx context.Context, stored Result) error {
	token := c.token
	if stored.Revision > c.readAt+lockRevisionGapMax {
		token += stored.Revision - c.readAt
	}
	if old, _ := lockCountOf(stored.Results[0].KV, lockOldTokenBitsMax); old.token >= token {
		token = old.nextToken(stored.Revision)
	}
	if token == c.token {
		return nil
	}
	c.token = token
	put := OpPut(c.counter, fmt.Append(nil, token))
	result, err := c.store.Txn(ctx, Txn{If: []Condition{c.guard()}, Then: []Op{put}})
	if err == nil && !result.Succeeded {
		return fmt.Errorf("%w: the lock was lost while it was acquired", ErrUnavailable)
	}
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

// lockCounters returns the keys of the last token. They have the lock's shard, and begin with the lock's key.
// The old one is that of the Clerks up to 0.7.0. It may be a key of the program, so it is never written.
func lockCounters(key string) (counter, oldCounter string, err error) {
	var tag string
	if _, rest, _ := strings.Cut(key, "{"); strings.Index(rest, "}") <= 0 {
		if key == "" || strings.ContainsAny(key, "{}") {
			return "", "", invalid("the key of a lock must not be empty, and may have braces only with a tag")
		}
		tag = "{" + key + "}"
	}
	room := max(keyBytesMax-len(key)-len(tag), len(lockOldCounterName))
	name := lockCounterName[:min(room, len(lockCounterName))]
	return key + name + tag, key + lockOldCounterName + tag, nil
}

// A lockCount is the state of a counter. The zero value is an absent one.
type lockCount struct{ token, modRevision uint64 }

// lockCountOf returns the zero value unless the key has a number of at most these bits.
func lockCountOf(kv KeyValue, bitsMax int) (_ lockCount, isNumber bool) {
	token, err := strconv.ParseUint(string(kv.Value), 10, bitsMax)
	if err != nil || len(kv.Value) > lockTokenDigitsMax {
		return lockCount{}, false
	}
	return lockCount{token, kv.ModRevision}, true
}

func (c lockCount) nextToken(revision uint64) uint64 {
	return max(c.token, c.modRevision) - c.modRevision + revision + 1
}

func lockNextToken(last, old KeyValue, revision uint64) (uint64, error) {
	highest, isNumber := lockCountOf(last, lockTokenBitsMax)
	if last.Exists() && !isNumber {
		const text = "%w: the lock's counter %q has a value that is no token"
		return 0, fmt.Errorf(text, ErrNotAnInteger, last.Key)
	}
	if count, _ := lockCountOf(old, lockOldTokenBitsMax); count.token > highest.token {
		highest = count
	}
	return highest.nextToken(revision), nil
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

// counters also validates the arguments of the lock.
func (c *lockContender) counters() (counter, oldCounter string, err error) {
	if c.ttl < time.Second || c.ttl > 24*time.Hour {
		return "", "", invalid("the time to live of a lock is %v, but must be 1s to 24h", c.ttl)
	}
	return lockCounters(c.key)
}

func (c *lockContender) wait(ctx context.Context) (*Lock, error) {
	counter, _, err := c.counters()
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
	}
	err = claim.confirmToken(ctx, result)
	if err == nil && lockRemaining(sentAt, c.ttl) <= 0 {
		err = fmt.Errorf("%w: acquiring the lock took longer than its time to live", ErrUnavailable)
	}
	if err != nil {
		c.unsettled = claim
		return nil, err
	}
	// The claim has deleted the entry.
	c.queue = lockQueue{}
	return c.clerk.newLock(ctx, claim, c.ttl, sentAt), nil
}

// prepare returns a claim with the next token and the Txn that stores it, if the lock is free.
func (c *lockContender) prepare(ctx context.Context) (*lockClaim, Txn, error) {
	counter, oldCounter, err := c.counters()
	if err != nil {
		return nil, Txn{}, err
	}
	read, err := c.store.Txn(ctx, Txn{
		If:   []Condition{Absent(c.key)},
		Then: []Op{OpGet(counter), OpGet(oldCounter)},
		Else: []Op{OpGet(c.key)},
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
	token, err := lockNextToken(last, read.Results[1].KV, read.Revision)
	if err != nil {
		return nil, Txn{}, err
	}
	isUnchanged := Absent(counter)
	if last.Exists() {
		isUnchanged = Value(counter, Equal, last.Value)
	}
	value := fmt.Appendf(nil, "%d:%016x", token, rand.Uint64())
	// A condition on the old counter would starve the lock while a program writes that key.
	return &lockClaim{c.store, c.key, value, token, counter, read.Revision}, Txn{
		If: []Condition{Absent(c.key), isUnchanged},
		Then: []Op{
			OpGet(oldCounter), OpPut(c.key, value, WithTTL(c.ttl)), OpPut(counter, fmt.Append(nil, token)),
		},
	}, nil
}
