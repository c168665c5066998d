package distribkv

import (
	"context"
	"time"
)

// Get reads a key. A missing key is no error: see [KeyValue.Exists]. It takes the option [Stale].
func (c *Clerk) Get(ctx context.Context, key string, options ...Option) (KeyValue, error) {
	result, err := c.doOne(ctx, OpGet(key, options...))
	return result.KV, err
}

// Put sets the value of a key, and replaces or removes its time to live.
// It takes the options [WithTTL], [IfModRevision], [IfAbsent] and [WithPrevious].
func (c *Clerk) Put(ctx context.Context, key string, value []byte, options ...Option) (Result, error) {
	return c.doOne(ctx, OpPut(key, value, options...))
}

// Append adds bytes to a value. A missing key counts as empty. It takes [IfModRevision] and [IfAbsent].
func (c *Clerk) Append(ctx context.Context, key string, value []byte, options ...Option) (Result, error) {
	return c.doOne(ctx, OpAppend(key, value, options...))
}

// Delete removes a key. It takes the options [IfModRevision] and [WithPrevious].
func (c *Clerk) Delete(ctx context.Context, key string, options ...Option) (Result, error) {
	return c.doOne(ctx, OpDelete(key, options...))
}

// Increment adds to a decimal value, and returns the sum. A missing key counts as 0, and only such a key gets
// the time of [WithTTL]. Another value fails with [ErrNotAnInteger], and an overflow with [ErrLimitExceeded].
func (c *Clerk) Increment(ctx context.Context, key string, amount int64, options ...Option) (int64, error) {
	result, err := c.doOne(ctx, OpIncrement(key, amount, options...))
	return result.Sum, err
}

// GetTTL reads a key into Result.KV, and its remaining time into Result.TTL.
// It takes the options [WithValue] and [Stale].
func (c *Clerk) GetTTL(ctx context.Context, key string, options ...Option) (Result, error) {
	return c.doOne(ctx, OpGetTTL(key, options...))
}

// SetTTL sets or renews the time to live of a key, and keeps its mod revision. It returns false if the key is
// missing, or if the option [IfModRevision] does not hold.
func (c *Clerk) SetTTL(ctx context.Context, key string, ttl time.Duration, options ...Option) (bool, error) {
	result, err := c.doOne(ctx, OpSetTTL(key, ttl, options...))
	return result.Succeeded, err
}

// RemoveTTL makes a key permanent. Its option and result are those of [Clerk.SetTTL].
func (c *Clerk) RemoveTTL(ctx context.Context, key string, options ...Option) (bool, error) {
	result, err := c.doOne(ctx, OpRemoveTTL(key, options...))
	return result.Succeeded, err
}

// Txn runs a transaction. Result.Succeeded reports whether its conditions held.
func (c *Clerk) Txn(ctx context.Context, txn Txn) (Result, error) {
	return c.doOne(ctx, OpTxn(txn))
}

// GetMany reads keys of any shards into Result.KV, as [Clerk.Do] does. It is not a snapshot.
func (c *Clerk) GetMany(ctx context.Context, keys []string, options ...Option) ([]Result, error) {
	return c.doMany(ctx, len(keys), func(i int) Op { return OpGet(keys[i], options...) })
}

// PutMany writes the Key and Value of each pair, as [Clerk.Do] does. It is not atomic.
func (c *Clerk) PutMany(ctx context.Context, pairs []KeyValue, options ...Option) ([]Result, error) {
	return c.doMany(ctx, len(pairs), func(i int) Op {
		return OpPut(pairs[i].Key, pairs[i].Value, options...)
	})
}

// Do runs any number of independent operations on any shards. It always returns one result for each, in
// order. Each operation fails alone, so after any error others may have been executed: check each
// Result.Err. The returned error is the first [ErrOutcomeUnknown], or else the first Result.Err.
//
// Writes of one key take effect in order. Reads run concurrently with the writes. Config.Timeout applies to
// each part of 2,048 operations or 4 MiB.
func (c *Clerk) Do(ctx context.Context, ops ...Op) ([]Result, error) {
	return c.doMany(ctx, len(ops), func(i int) Op { return ops[i] })
}
