package distribkv

import (
	"bytes"
	"fmt"
	"iter"
	"math"
	"strings"
	"testing"
	"time"
)

// realClerk returns a Clerk of the shared cluster, and a function that runs an operation which must not fail.
func realClerk(t *testing.T) (*Clerk, func(Op) Result) {
	clerk := newClerk(t, Config{}, clusterEndpoint(t))
	return clerk, func(op Op) Result {
		t.Helper()
		results, err := clerk.Do(t.Context(), op)
		wantError(t, err, nil)
		return results[0]
	}
}

func keysOf(t *testing.T, scan iter.Seq2[KeyValue, error]) (keys []string) {
	for kv, err := range scan {
		wantError(t, err, nil)
		keys = append(keys, kv.Key)
	}
	return keys
}

func TestClusterConditionsAndResults(t *testing.T) {
	_, do := realClerk(t)
	created := do(OpPut("k", []byte("a"))).Revision
	appended := do(OpAppend("k", []byte("bc"), IfModRevision(created)))
	want(t, appended, Result{Succeeded: true, Revision: created + 1, Version: 2, Length: 3})
	stored := KeyValue{"k", []byte("abc"), created, created + 1, 2}
	want(t, do(OpGet("k")).KV, stored)
	eventually(t, func() bool { return do(OpGet("k", Stale())).KV.Version == 2 })
	want(t, do(OpAppend("k", nil, IfAbsent())).Succeeded, false)
	want(t, do(OpDelete("k", IfModRevision(created))).Succeeded, false)
	want(t, do(OpTxn(Txn{If: []Condition{
		Exists("k"), Version("k", Less, 3), CreateRevision("k", Equal, created),
		ModRevision("k", Greater, created), Value("k", NotEqual, nil),
	}})).Succeeded, true)
	want(t, do(OpPut("k", nil, WithPrevious())).KV, stored)
	want(t, do(OpDelete("k", WithPrevious())).KV.Version, 3)
	want(t, do(OpGet("k")).KV, KeyValue{})
}

func TestClusterOperationsFailAlone(t *testing.T) {
	clerk, _ := realClerk(t)
	results, _ := clerk.Do(t.Context(),
		OpPut("{f}text", make([]byte, 1<<20)),
		OpPut("{f}text", make([]byte, 1<<20+1)),
		OpAppend("{f}text", []byte("x")),
		OpIncrement("{f}text", 1),
		OpIncrement("{f}sum", math.MinInt64),
		OpIncrement("{f}sum", -1),
		OpTxn(Txn{Then: appends(strings.Split("fabcdegh", "")...)}),
		OpIncrement("{f}sum", math.MaxInt64))
	for i, kind := range []error{
		nil, ErrLimitExceeded, ErrLimitExceeded, ErrNotAnInteger, nil, ErrLimitExceeded, ErrCrossShard, nil,
	} {
		wantError(t, results[i].Err, kind)
	}
	want(t, results[7].Sum, -1)
}

func TestClusterKeysExpire(t *testing.T) {
	_, do := realClerk(t)
	ttlOf := func(key string) time.Duration { return do(OpGetTTL(key)).TTL.Round(time.Hour) }
	txn := Txn{
		If:   []Condition{Absent("{e}a")},
		Then: []Op{OpPut("{e}a", nil), OpPut("{e}b", nil, WithTTL(time.Hour))},
		Else: []Op{OpPut("{e}c", nil, WithTTL(2*time.Hour))},
	}
	do(OpTxn(txn))
	do(OpTxn(txn))
	do(OpIncrement("{e}d", 7, WithTTL(3*time.Hour)))
	for hours, key := range []string{"{e}a", "{e}b", "{e}c", "{e}d"} {
		want(t, ttlOf(key), time.Duration(hours)*time.Hour)
	}
	want(t, string(do(OpGetTTL("{e}d", WithValue())).KV.Value), "7")
	want(t, do(OpRemoveTTL("{e}b", IfModRevision(1))).Succeeded, false)
	do(OpRemoveTTL("{e}b"))
	want(t, ttlOf("{e}b"), 0)
	do(OpPut("{e}a", nil, WithTTL(time.Millisecond)))
	eventually(t, func() bool { return !do(OpGet("{e}a")).KV.Exists() })
}

func TestClusterManyKeysAndPages(t *testing.T) {
	clerk, _ := realClerk(t)
	for _, shape := range []struct{ count, keyBytes, valueBytes int }{
		{5000, 10, 1}, {300, keyBytesMax, 1}, {16, 10, 400_000},
	} {
		const prefix = "\xff\xff"
		var keys []string
		var pairs []KeyValue
		for i := range shape.count {
			keys = append(keys, fmt.Sprintf("%s%0*d", prefix, shape.keyBytes-len(prefix), i))
			value := bytes.Repeat([]byte{byte(i)}, shape.valueBytes)
			pairs = append(pairs, KeyValue{Key: keys[i], Value: value})
		}
		_, err := clerk.PutMany(t.Context(), pairs)
		wantError(t, err, nil)
		results, err := clerk.GetMany(t.Context(), keys)
		wantError(t, err, nil)
		for i, pair := range pairs {
			want(t, results[i].KV.Value, pair.Value)
		}
		want(t, keysOf(t, clerk.ScanPrefix(t.Context(), prefix)), keys)
		want(t, keysOf(t, clerk.Scan(t.Context(), keys[1], keys[3])), keys[1:3])
		want(t, keysOf(t, clerk.ScanPrefix(t.Context(), prefix, Limit(len(keys)-1))), keys[:len(keys)-1])
		for kv := range clerk.ScanPrefix(t.Context(), prefix, KeysOnly()) {
			want(t, kv.Key+string(kv.Value), keys[0])
			break
		}
		deleted, err := clerk.DeletePrefix(t.Context(), prefix)
		wantError(t, err, nil)
		want(t, deleted, shape.count)
	}
}
