package distribkv

import (
	"fmt"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	keyBytesMax = 4 << 10
	// envelopeBytes is the room for the tags and numbers of an operation, or for a request id.
	envelopeBytes = 48
	opBytesMax    = 4<<20 - envelopeBytes
)

// An Op is an operation for [Clerk.Do] or a [Txn]. It refers to its value, and does not copy it.
type Op struct {
	settings
	kind   wire.Field // its field in ShardOutcome, and without a time to live also in ShardOperation
	key    string
	value  []byte
	amount int64
	txn    *Txn
	err    error
}

func newOp(kind wire.Field, name, key string, options []Option, allowed flags) Op {
	s := merge(options)
	return Op{settings: s, kind: kind, key: key, err: s.allowOnly(allowed, name)}
}

// OpGet is the operation of [Clerk.Get].
func OpGet(key string, options ...Option) Op {
	return newOp(wire.ShardOperation_Get, "Get", key, options, stale)
}

// OpPut is the operation of [Clerk.Put].
func OpPut(key string, value []byte, options ...Option) Op {
	op := newOp(wire.ShardOperation_Put, "Put", key, options, withTTL|ifModRevision|withPrevious)
	op.value = value
	return op
}

// OpAppend is the operation of [Clerk.Append].
func OpAppend(key string, value []byte, options ...Option) Op {
	op := newOp(wire.ShardOperation_Append, "Append", key, options, ifModRevision)
	op.value = value
	return op
}

// OpDelete is the operation of [Clerk.Delete].
func OpDelete(key string, options ...Option) Op {
	return newOp(wire.ShardOperation_Delete, "Delete", key, options, ifModRevision|withPrevious)
}

// OpIncrement is the operation of [Clerk.Increment].
func OpIncrement(key string, amount int64, options ...Option) Op {
	op := newOp(wire.ShardOperation_Increment, "Increment", key, options, withTTL)
	op.amount = amount
	return op
}

// OpGetTTL is the operation of [Clerk.GetTTL].
func OpGetTTL(key string, options ...Option) Op {
	return newOp(wire.ShardOperation_GetTtl, "GetTTL", key, options, stale|withValue)
}

// OpSetTTL is the operation of [Clerk.SetTTL].
func OpSetTTL(key string, ttl time.Duration, options ...Option) Op {
	op := newOp(wire.ShardOperation_SetTtl, "SetTTL", key, options, ifModRevision)
	op.flags |= withTTL
	op.ttl = ttl
	return op
}

// OpRemoveTTL is the operation of [Clerk.RemoveTTL].
func OpRemoveTTL(key string, options ...Option) Op {
	return newOp(wire.ShardOperation_SetTtl, "RemoveTTL", key, options, ifModRevision)
}

func (op *Op) validate() error {
	switch {
	case op.err != nil:
		return op.err
	case op.key == "":
		return invalid("the key is empty")
	case len(op.key) > keyBytesMax:
		return fmt.Errorf("%w: a key of %d bytes: at most %d", ErrLimitExceeded, len(op.key), keyBytesMax)
	case op.has(withTTL) && op.ttl < time.Millisecond:
		return invalid("the time to live is %v, but must be at least 1ms", op.ttl)
	}
	return nil
}

func (op *Op) access() access {
	switch {
	case op.has(stale):
		return staleRead
	case op.kind == wire.ShardOperation_Get, op.kind == wire.ShardOperation_GetTtl:
		return read
	case op.txn != nil && !op.txn.contains(func(op Op) bool { return op.kind != wire.ShardOperation_Get }):
		return read
	}
	return write
}

// encode returns a ShardBatchRequest with this operation. A batch is the concatenation of such messages.
func (op *Op) encode() (wire.Message, error) {
	if err := op.validate(); err != nil {
		return nil, err
	}
	m := make(wire.Message, 0, len(op.key)+len(op.value)+envelopeBytes)
	m = m.AddNested(wire.ShardBatchRequest_Operations, op.addShardOperation)
	if len(m) > opBytesMax {
		return nil, fmt.Errorf("%w: a request of %d bytes: at most %d", ErrLimitExceeded, len(m), opBytesMax)
	}
	return m, nil
}

func (op *Op) addShardOperation(m wire.Message) wire.Message {
	switch {
	case op.kind == wire.ShardOperation_Put && op.has(withTTL):
		return m.AddNested(wire.ShardOperation_ExpiringPut, func(m wire.Message) wire.Message {
			return m.AddNested(wire.ExpiringPutRequest_Put, op.addRequest).
				AddUint(wire.ExpiringPutRequest_TtlMs, milliseconds(op.ttl))
		})
	case op.txn != nil && op.txn.contains(func(op Op) bool { return op.has(withTTL) }):
		return m.AddNested(wire.ShardOperation_ExpiringTxn, op.txn.addExpiringRequest)
	}
	return op.addOperation(m)
}

// addOperation serves Operation and ShardOperation, which have the same field numbers.
func (op *Op) addOperation(m wire.Message) wire.Message { return m.AddNested(op.kind, op.addRequest) }

func (op *Op) addRequest(m wire.Message) wire.Message {
	switch op.kind {
	case wire.ShardOperation_Get:
		return m.AddText(wire.GetRequest_Key, op.key).
			AddUintIf(op.has(stale), wire.GetRequest_Consistency, wire.Consistency_Stale)
	case wire.ShardOperation_Put:
		return m.AddText(wire.PutRequest_Key, op.key).
			AddBytes(wire.PutRequest_Value, op.value).
			AddUintIf(op.has(ifModRevision), wire.PutRequest_IfModRevision, op.number).
			AddBool(wire.PutRequest_ReturnPrevious, op.has(withPrevious))
	case wire.ShardOperation_Append:
		return m.AddText(wire.AppendRequest_Key, op.key).
			AddBytes(wire.AppendRequest_Value, op.value).
			AddUintIf(op.has(ifModRevision), wire.AppendRequest_IfModRevision, op.number)
	case wire.ShardOperation_Delete:
		return m.AddText(wire.DeleteRequest_Key, op.key).
			AddUintIf(op.has(ifModRevision), wire.DeleteRequest_IfModRevision, op.number).
			AddBool(wire.DeleteRequest_ReturnPrevious, op.has(withPrevious))
	case wire.ShardOperation_Increment:
		return m.AddText(wire.IncrementRequest_Key, op.key).
			AddUint(wire.IncrementRequest_Amount, protowire.EncodeZigZag(op.amount)).
			AddUintIf(op.has(withTTL), wire.IncrementRequest_TtlMs, milliseconds(op.ttl))
	case wire.ShardOperation_SetTtl:
		return m.AddText(wire.SetTtlRequest_Key, op.key).
			AddUintIf(op.has(withTTL), wire.SetTtlRequest_TtlMs, milliseconds(op.ttl)).
			AddUintIf(op.has(ifModRevision), wire.SetTtlRequest_IfModRevision, op.number)
	case wire.ShardOperation_GetTtl:
		return m.AddText(wire.GetTtlRequest_Key, op.key).
			AddUintIf(op.has(stale), wire.GetTtlRequest_Consistency, wire.Consistency_Stale).
			AddBool(wire.GetTtlRequest_WithValue, op.has(withValue))
	}
	return op.txn.addRequest(m)
}

// milliseconds rounds up, so that no key expires early.
func milliseconds(d time.Duration) uint64 {
	const unit = uint64(time.Millisecond)
	return (uint64(d) + unit - 1) / unit
}
