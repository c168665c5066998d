package distribkv

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"

	"distribkv.example/distribkv/internal/wire"
)

const (
	firstPageKeys = 256
	pageKeysMax   = 4096
)

// Scan yields the keys from start to before end, in order. An empty end is no bound. An error is the last
// element. It takes the options [Limit], [KeysOnly] and [Stale].
//
// A scan is not a snapshot. It reads pages, and Config.Timeout applies to each. No call is open while the
// body of the loop runs.
func (c *Clerk) Scan(ctx context.Context, start, end string, options ...Option) iter.Seq2[KeyValue, error] {
	merged := merge(options)
	return func(yield func(KeyValue, error) bool) {
		s := scanner{clerk: c, settings: merged, start: start, end: end}
		for page, err := range s.pages(ctx) {
			if err != nil {
				yield(KeyValue{}, err)
			}
			for _, kv := range page {
				if !yield(decodeKeyValue(kv), nil) {
					return
				}
			}
		}
	}
}

// ScanPrefix is [Clerk.Scan] for the keys that begin with prefix.
func (c *Clerk) ScanPrefix(ctx context.Context, prefix string, options ...Option) iter.Seq2[KeyValue, error] {
	return c.Scan(ctx, prefix, prefixEnd(prefix), options...)
}

// DeletePrefix scans and deletes the keys that begin with prefix, which must not be empty. It is not atomic:
// keys that are created meanwhile may stay. It returns the number of confirmed deletions, also with an error.
func (c *Clerk) DeletePrefix(ctx context.Context, prefix string) (int, error) {
	if prefix == "" {
		return 0, invalid("an empty prefix would delete all keys")
	}
	deleted := 0
	s := scanner{clerk: c, settings: settings{flags: keysOnly}, start: prefix, end: prefixEnd(prefix)}
	for page, err := range s.pages(ctx) {
		if err != nil {
			return deleted, err
		}
		results, err := c.doMany(ctx, len(page), func(i int) Op {
			return OpDelete(decodeKeyValue(page[i]).Key)
		})
		for _, result := range results {
			if result.Existed {
				deleted++
			}
		}
		if err != nil {
			return deleted, err
		}
	}
	return deleted, nil
}

// prefixEnd returns the first key after all keys with the prefix, or "" if there is none.
func prefixEnd(prefix string) string {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return prefix[:i] + string([]byte{prefix[i] + 1})
		}
	}
	return ""
}

// successor returns the next possible key, or "" if there is none.
func successor(key string) string {
	if len(key) < keyBytesMax {
		return key + "\x00"
	}
	return prefixEnd(key)
}

type scanner struct {
	settings
	clerk      *Clerk
	start, end string
	cluster    identity // of the previous page
}

func (s *scanner) pages(ctx context.Context) iter.Seq2[[]wire.Message, error] {
	return func(yield func([]wire.Message, error) bool) {
		if err := s.allowOnly(limit|keysOnly|stale, "Scan"); err != nil {
			yield(nil, err)
			return
		}
		remaining := cmp.Or(int(s.number), math.MaxInt)
		wanted := min(remaining, firstPageKeys)
		for wanted > 0 && (s.end == "" || s.start < s.end) {
			answer, err := s.fetch(ctx, wanted)
			page := answer.Repeated(wire.ScanResponse_Kvs)
			isLast := len(page) == 0 || (len(page) < wanted && len(answer) < streamBytesMax)
			if !yield(page, err) || isLast {
				return
			}
			if s.start = successor(string(page[len(page)-1].Bytes(wire.KeyValue_Key))); s.start == "" {
				return
			}
			remaining -= len(page)
			fitting := streamBytesMax/(len(answer)/len(page)) + 1
			wanted = min(remaining, fitting, pageKeysMax)
		}
	}
}

func (s *scanner) fetch(ctx context.Context, keys int) (wire.Message, error) {
	if deadline := s.clerk.deadline(ctx); !deadline.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	body := wire.Message{}.
		AddText(wire.ScanRequest_Start, s.start).
		AddText(wire.ScanRequest_End, s.end).
		AddUint(wire.ScanRequest_Limit, uint64(keys)).
		AddBool(wire.ScanRequest_KeysOnly, s.has(keysOnly)).
		AddUintIf(s.has(stale), wire.ScanRequest_Consistency, wire.Consistency_Stale)
	var retry backoff
	var last *failure
	for s.clerk.ctx.Err() == nil {
		if ctx.Err() != nil {
			return nil, interrupted(ctx.Err(), last, false)
		}
		conn, f := s.clerk.pool.acquire(ctx, s.clerk.table.Load().shardOf(s.start).leader.Load())
		if f != nil {
			last = f
			retry.wait(ctx, f)
			continue
		}
		if s.cluster != (identity{}) && s.cluster != conn.cluster {
			s.clerk.pool.release(conn, nil)
			return nil, fmt.Errorf("%w: the cluster was replaced during the scan", ErrUnavailable)
		}
		if conn.cluster != s.clerk.table.Load().cluster {
			s.clerk.pool.requestTable()
		}
		answer, f := s.attempt(ctx, conn, request{wire.KV_Scan, body, retry.timeout(&s.clerk.config)})
		switch {
		case f == nil:
			s.cluster = conn.cluster
			return answer, nil
		case !f.isTransient():
			return nil, f.toError(false)
		case ctx.Err() == nil:
			last = f
			retry.wait(ctx, f)
		}
	}
	return nil, ErrClosed
}

// attempt releases conn. The request outlasts ctx, so that callers with short deadlines leave a silent node.
func (s *scanner) attempt(ctx context.Context, conn *connection, r request) (wire.Message, *failure) {
	var answer wire.Message
	done := make(chan *failure, 1)
	go func() {
		var f *failure
		answer, f = conn.call(s.clerk.ctx, r)
		s.clerk.pool.release(conn, f)
		done <- f
	}()
	select {
	case f := <-done:
		return answer, f
	case <-ctx.Done():
		return nil, unavailable("no answer yet")
	}
}
