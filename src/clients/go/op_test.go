package distribkv

import (
	"strings"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

func TestInvalidOperationsAreNotSent(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	inTxn := func(op Op) Op { return OpTxn(Txn{Then: []Op{OpGet("a")}, Else: []Op{op}}) }
	for kind, ops := range map[error][]Op{
		ErrLimitExceeded: {OpGet(strings.Repeat("k", keyBytesMax+1)), OpPut("a", make([]byte, 4<<20))},
		ErrInvalidRequest: {
			{}, OpGet(""), OpGet("a", IfAbsent()), OpPut("a", nil, WithTTL(60)), OpSetTTL("a", -1),
			OpTxn(Txn{}), inTxn(Op{}), inTxn(OpIncrement("a", 1)), inTxn(OpPut("a", nil, IfAbsent())),
			inTxn(inTxn(OpGet("a"))),
		},
	} {
		results, _ := clerk.Do(t.Context(), ops...)
		for i := range ops {
			wantError(t, results[i].Err, kind)
		}
	}
	_, err := clerk.DeletePrefix(t.Context(), "")
	wantError(t, err, ErrInvalidRequest)
	want(t, len(f.received(wire.Cluster_Identify)), 0)
}

func TestInvalidConfigIsRefused(t *testing.T) {
	valid := []string{"localhost:1"}
	for _, config := range []Config{
		{}, {Endpoints: []string{"localhost"}}, {Endpoints: []string{"http://localhost"}},
		{Endpoints: valid, Password: "secret"}, {Endpoints: valid, Timeout: 5},
		{Endpoints: valid, AttemptTimeout: -1}, {Endpoints: valid, SessionTTL: 2 * time.Hour},
	} {
		_, err := New(config)
		wantError(t, err, ErrInvalidRequest)
	}
}
