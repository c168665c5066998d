package distribkv

import (
	"cmp"
	"slices"

	"distribkv.example/distribkv/internal/wire"
)

// A Txn atomically applies Then if all conditions hold, and otherwise Else. Its keys must be in one shard, so
// give them the same {tag}. A branch may write each key once. It consists of [OpGet], [OpPut], [OpAppend] and
// [OpDelete], with the options [WithTTL] and [WithPrevious].
type Txn struct {
	If   []Condition
	Then []Op
	Else []Op
}

// A Condition compares a property of a key. The version and the revisions of a missing key are 0.
type Condition struct {
	key        string
	comparison Comparison
	target     wire.Message
}

// A Comparison relates the property of a key, on its left, to a given value.
type Comparison uint8

// The comparisons of a [Condition].
const (
	Equal    Comparison = wire.Comparison_Equal
	NotEqual Comparison = wire.Comparison_NotEqual
	Less     Comparison = wire.Comparison_Less
	Greater  Comparison = wire.Comparison_Greater
)

// Absent holds if the key does not exist.
func Absent(key string) Condition { return Version(key, Equal, 0) }

// Exists holds if the key exists.
func Exists(key string) Condition { return Version(key, Greater, 0) }

// Version compares the version of a key.
func Version(key string, is Comparison, version uint64) Condition {
	return Condition{key, is, wire.Message{}.AddUint(wire.Condition_Version, version)}
}

// CreateRevision compares the revision that created a key.
func CreateRevision(key string, is Comparison, revision uint64) Condition {
	return Condition{key, is, wire.Message{}.AddUint(wire.Condition_CreateRevision, revision)}
}

// ModRevision compares the revision of a key's latest change.
func ModRevision(key string, is Comparison, revision uint64) Condition {
	return Condition{key, is, wire.Message{}.AddUint(wire.Condition_ModRevision, revision)}
}

// Value compares the bytes of a value. It never holds for a missing key.
func Value(key string, is Comparison, value []byte) Condition {
	return Condition{key, is, wire.Message{}.AddBytes(wire.Condition_Value, value)}
}

// OpTxn is the operation of [Clerk.Txn].
func OpTxn(txn Txn) Op {
	op := Op{kind: wire.ShardOperation_Txn, txn: &txn}
	if len(txn.If) > 0 {
		op.key = txn.If[0].key
	}
	for _, inner := range slices.Concat(txn.Then, txn.Else) {
		op.key = cmp.Or(op.key, inner.key)
		op.err = cmp.Or(op.err, inner.validate(), inner.allowOnly(withTTL|withPrevious, "an Op in a Txn"))
		if inner.kind > wire.ShardOperation_Delete {
			op.err = invalid("a Txn can contain only OpGet, OpPut, OpAppend and OpDelete")
		}
	}
	if op.key == "" {
		op.err = invalid("a Txn must have at least one key")
	}
	return op
}

func (t *Txn) contains(matches func(Op) bool) bool {
	return slices.ContainsFunc(t.Then, matches) || slices.ContainsFunc(t.Else, matches)
}

func (t *Txn) hasOnlyTag(tag string) bool {
	return !t.contains(func(op Op) bool { return tagOf(op.key) != tag }) &&
		!slices.ContainsFunc(t.If, func(c Condition) bool { return tagOf(c.key) != tag })
}

func (t *Txn) addRequest(m wire.Message) wire.Message {
	for _, condition := range t.If {
		m = m.AddNested(wire.TxnRequest_Conditions, func(m wire.Message) wire.Message {
			return append(m, condition.target...).
				AddText(wire.Condition_Key, condition.key).
				AddUint(wire.Condition_Comparison, uint64(condition.comparison))
		})
	}
	for _, op := range t.Then {
		m = m.AddNested(wire.TxnRequest_Then, op.addOperation)
	}
	for _, op := range t.Else {
		m = m.AddNested(wire.TxnRequest_Otherwise, op.addOperation)
	}
	return m
}

func (t *Txn) addExpiringRequest(m wire.Message) wire.Message {
	m = m.AddNested(wire.ExpiringTxnRequest_Txn, t.addRequest)
	for _, op := range t.Then {
		m = m.AddUint(wire.ExpiringTxnRequest_ThenTtlMs, milliseconds(op.ttl))
	}
	for _, op := range t.Else {
		m = m.AddUint(wire.ExpiringTxnRequest_OtherwiseTtlMs, milliseconds(op.ttl))
	}
	return m
}
