package distribkv

import (
	"cmp"
	"context"
	"errors"
	"reflect"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

func want[T any](t *testing.T, got, expected T) {
	t.Helper()
	if !reflect.DeepEqual(got, expected) {
		t.Fatalf("got %+v, want %+v", got, expected)
	}
}

func wantError(t *testing.T, err, kind error) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("got the error %v, want %v", err, kind)
	}
}

func eventually(t *testing.T, holds func() bool) {
	t.Helper()
	for start := time.Now(); !holds(); time.Sleep(time.Millisecond) {
		if time.Since(start) > patience {
			t.Fatal("the condition never held")
		}
	}
}

func newClerk(t *testing.T, config Config, endpoints ...string) *Clerk {
	config.Endpoints = endpoints
	config.Timeout = cmp.Or(config.Timeout, patience)
	config.AttemptTimeout = cmp.Or(config.AttemptTimeout, patience)
	clerk, err := New(config)
	wantError(t, err, nil)
	t.Cleanup(func() { clerk.Close() })
	return clerk
}

func newFakeWithClerk(t *testing.T, config Config) (*fake, *Clerk) {
	t.Parallel()
	f := newFake(t)
	return f, newClerk(t, config, f.address)
}

func add(ctx context.Context, clerk *Clerk, key, value string) error {
	_, err := clerk.Append(ctx, key, []byte(value))
	return err
}

func appends(keys ...string) (ops []Op) {
	for _, key := range keys {
		ops = append(ops, OpAppend(key, []byte("x")))
	}
	return ops
}

func async[T any](run func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- run() }()
	return result
}

func queuedWrites(clerk *Clerk) int { return len(clerk.table.Load().shards[0].batchers[write].queue) }

// holdWrites keeps a write in flight until release is called, so that further ones queue up.
func holdWrites(t *testing.T, f *fake, clerk *Clerk) (release func(), held <-chan error) {
	gate, release := context.WithCancel(t.Context())
	before := len(f.received(wire.KV_ShardBatch))
	f.inject(func(_ context.Context, execute execution) (wire.Message, error) {
		<-gate.Done()
		return execute()
	})
	held = async(func() error { return add(t.Context(), clerk, "held", "x") })
	eventually(t, func() bool { return len(f.received(wire.KV_ShardBatch)) > before })
	return release, held
}

// together queues all writes before the first is sent. Their attempts meet the faults.
func together(t *testing.T, f *fake, clerk *Clerk, ops []Op, faults ...fault) []Result {
	release, _ := holdWrites(t, f, clerk)
	f.inject(faults...)
	results := async(func() []Result {
		results, _ := clerk.Do(t.Context(), ops...)
		return results
	})
	eventually(t, func() bool { return queuedWrites(clerk) == len(ops) })
	release()
	return <-results
}
