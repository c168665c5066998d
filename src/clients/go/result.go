package distribkv

import (
	"bytes"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
)

// A KeyValue is a stored key. The zero value stands for a missing key.
type KeyValue struct {
	Key            string
	Value          []byte
	CreateRevision uint64 // the shard's revision that created the key
	ModRevision    uint64 // the shard's revision of its latest change
	Version        uint64 // 1 for a new key, and one more after each change
}

// Exists reports whether the key was found.
func (kv KeyValue) Exists() bool { return kv.Version != 0 }

// A Result is the outcome of an operation. Fields that do not apply to the operation are zero.
type Result struct {
	// Succeeded is false after an error, if a condition did not hold, or if SetTTL or RemoveTTL found no key.
	Succeeded bool
	// Existed reports whether Delete found the key.
	Existed bool
	// Revision is the shard's revision after the operation, and so the mod revision of a written value.
	Revision uint64
	// Version is that of the key after Put, Append or Increment.
	Version uint64
	// Length is that of the value after Append.
	Length int
	// Sum is the value after Increment.
	Sum int64
	// TTL is the remaining time that GetTTL found. It is 0 if the key is permanent or missing.
	TTL time.Duration
	// KV is the key that Get or GetTTL found. Put and Delete set it with [WithPrevious], and if their
	// condition did not hold.
	KV KeyValue
	// Results has one element for each operation in the branch that a Txn applied.
	Results []Result
	// Err is the error of this operation.
	Err error
}

// decodeKeyValue copies the bytes, so that a kept value does not keep the answer of a whole batch in memory.
func decodeKeyValue(m wire.Message) KeyValue {
	var kv KeyValue
	for field, value := range m.Fields {
		switch field {
		case wire.KeyValue_Key:
			kv.Key = string(value.Bytes)
		case wire.KeyValue_Value:
			kv.Value = bytes.Clone(value.Bytes)
		case wire.KeyValue_CreateRevision:
			kv.CreateRevision = value.Uint
		case wire.KeyValue_ModRevision:
			kv.ModRevision = value.Uint
		case wire.KeyValue_Version:
			kv.Version = value.Uint
		}
	}
	return kv
}

func decodeOutcome(kind wire.Field, outcome wire.Message) Result {
	if response := outcome.Bytes(kind); response != nil {
		return decodeResponse(kind, response, outcome.Uint(wire.ShardOutcome_Revision))
	}
	refused := outcome.Bytes(wire.ShardOutcome_Error)
	f := decodeFailure(codes.Code(refused.Uint(wire.Error_Code)), refused)
	isAboutValue := f.code == codes.FailedPrecondition && f.reason == wire.Reason_Unspecified
	if kind == wire.ShardOutcome_Increment && isAboutValue {
		f.kind = ErrNotAnInteger
	}
	return Result{Err: f.toError(f.isLost)}
}

func decodeResponse(kind wire.Field, m wire.Message, revision uint64) Result {
	r := Result{Succeeded: true, Revision: revision}
	switch kind {
	case wire.ShardOutcome_Get:
		r.KV = decodeKeyValue(m.Bytes(wire.GetResponse_Kv))
	case wire.ShardOutcome_Put:
		r.Succeeded = m.Bool(wire.PutResponse_Succeeded)
		r.Version = m.Uint(wire.PutResponse_Version)
		r.KV = decodeKeyValue(m.Bytes(wire.PutResponse_Previous))
	case wire.ShardOutcome_Append:
		r.Succeeded = m.Bool(wire.AppendResponse_Succeeded)
		r.Version = m.Uint(wire.AppendResponse_Version)
		r.Length = int(m.Uint(wire.AppendResponse_Length))
	case wire.ShardOutcome_Delete:
		r.Succeeded = m.Bool(wire.DeleteResponse_Succeeded)
		r.Existed = m.Bool(wire.DeleteResponse_Existed)
		r.KV = decodeKeyValue(m.Bytes(wire.DeleteResponse_Previous))
	case wire.ShardOutcome_Increment:
		r.Sum = protowire.DecodeZigZag(m.Uint(wire.IncrementResponse_Value))
		r.Version = m.Uint(wire.IncrementResponse_Version)
	case wire.ShardOutcome_SetTtl:
		r.Succeeded = m.Bool(wire.SetTtlResponse_Succeeded)
	case wire.ShardOutcome_GetTtl:
		r.KV = decodeKeyValue(m.Bytes(wire.GetTtlResponse_Kv))
		r.TTL = time.Duration(m.Uint(wire.GetTtlResponse_TtlMs)) * time.Millisecond
	case wire.ShardOutcome_Txn:
		r.Succeeded = m.Bool(wire.TxnResponse_Succeeded)
		for _, result := range m.Repeated(wire.TxnResponse_Results) {
			// An OperationResult has one field, with the number that it has in a ShardOutcome.
			for kind, response := range result.Fields {
				r.Results = append(r.Results, decodeResponse(kind, response.Bytes, revision))
				break
			}
		}
	}
	return r
}
