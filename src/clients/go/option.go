package distribkv

import (
	"math/bits"
	"time"
)

// An Option modifies a call. A call fails with [ErrInvalidRequest] if it gets one that it does not take.
type Option struct {
	flag   flags
	number uint64
	ttl    time.Duration
}

type flags uint8

const (
	withTTL flags = 1 << iota
	ifModRevision
	withPrevious
	withValue
	stale
	keysOnly
	limit
)

var flagNames = [...]string{
	"WithTTL", "IfModRevision or IfAbsent", "WithPrevious", "WithValue", "Stale", "KeysOnly", "Limit",
}

// WithTTL lets the key expire. The time must be at least a millisecond, and is rounded up.
func WithTTL(ttl time.Duration) Option { return Option{flag: withTTL, ttl: ttl} }

// IfModRevision writes only if the key has this mod revision, which is 0 for a missing key.
// Otherwise Result.Succeeded is false.
func IfModRevision(revision uint64) Option { return Option{flag: ifModRevision, number: revision} }

// IfAbsent writes only if the key does not exist. Otherwise Result.Succeeded is false.
func IfAbsent() Option { return IfModRevision(0) }

// WithPrevious returns the key as it was before the write, in Result.KV.
func WithPrevious() Option { return Option{flag: withPrevious} }

// WithValue makes GetTTL return the value too.
func WithValue() Option { return Option{flag: withValue} }

// Stale reads the state of one node, which needs no quorum but may miss acknowledged writes.
func Stale() Option { return Option{flag: stale} }

// KeysOnly makes a scan omit the values.
func KeysOnly() Option { return Option{flag: keysOnly} }

// Limit ends a scan after this number of keys. With 0 or less, the scan has no limit.
func Limit(keys int) Option { return Option{flag: limit, number: uint64(max(keys, 0))} }

// settings are the merged options of a call.
type settings struct {
	flags  flags
	number uint64 // the mod revision of a write, or the limit of a scan
	ttl    time.Duration
}

func merge(options []Option) settings {
	var s settings
	for _, option := range options {
		s.flags |= option.flag
		switch option.flag {
		case withTTL:
			s.ttl = option.ttl
		case ifModRevision, limit:
			s.number = option.number
		}
	}
	return s
}

func (s settings) has(flag flags) bool { return s.flags&flag != 0 }

func (s settings) allowOnly(allowed flags, call string) error {
	if others := s.flags &^ allowed; others != 0 {
		return invalid("%s does not take the option %s", call, flagNames[bits.TrailingZeros8(uint8(others))])
	}
	return nil
}
