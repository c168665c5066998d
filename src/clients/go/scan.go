package distribkv

import (
	"cmp"
	"context"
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
		s := scanner{merged, query{clerk: c}, start, end}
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
	s := scanner{settings{flags: keysOnly}, query{clerk: c}, prefix, prefixEnd(prefix)}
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
	query
	start, end string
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
			isLast := len(page) == 0 || (len(page) < wanted && len(answer) < scanBytesMax)
			if !yield(page, err) || isLast {
				return
			}
			if s.start = successor(string(page[len(page)-1].Bytes(wire.KeyValue_Key))); s.start == "" {
				return
			}
			remaining -= len(page)
			fitting := scanBytesMax/(len(answer)/len(page)) + 1
			wanted = min(remaining, fitting, pageKeysMax)
		}
	}
}

func (s *scanner) fetch(ctx context.Context, keys int) (wire.Message, error) {
	body := wire.Message{}.
		AddText(wire.ScanRequest_Start, s.start).
		AddText(wire.ScanRequest_End, s.end).
		AddUint(wire.ScanRequest_Limit, uint64(keys)).
		AddBool(wire.ScanRequest_KeysOnly, s.has(keysOnly)).
		AddUintIf(s.has(stale), wire.ScanRequest_Consistency, wire.Consistency_Stale)
	return s.run(ctx, wire.KV_Scan, s.start, body)
}
