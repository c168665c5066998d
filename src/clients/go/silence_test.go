package distribkv

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// A relay is a NAT in front of a node.
type relay struct {
	address       string
	latest        atomic.Int64
	lastDropped   atomic.Int64
	dropsNewDials atomic.Bool
}

func newRelay(t *testing.T, f *fake) *relay {
	r := &relay{}
	r.address = tcpProxy(t, f.address, func(connection int) {
		number := int64(connection)
		isNew := number > r.latest.Load()
		if number <= r.lastDropped.Load() || (isNew && r.dropsNewDials.Load()) {
			<-t.Context().Done()
		} else if isNew {
			r.latest.Store(number)
		}
	})
	return r
}

// drop silences the open connections.
func (r *relay) drop() { r.lastDropped.Store(r.latest.Load()) }

func awaitConnections(t *testing.T, clerk *Clerk, count int) {
	eventually(t, func() bool {
		clerk.pool.mu.Lock()
		defer clerk.pool.mu.Unlock()
		clerk.pool.dialAll(func(*target) bool { return true })
		return len(clerk.pool.ready) == count
	})
}

func TestWriteSucceedsAfterAllConnectionsWereDropped(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	var relays []*relay
	var endpoints []string
	for i := range 5 {
		relays = append(relays, newRelay(t, f))
		endpoints = append(endpoints, relays[i].address)
	}
	// Attempts on five connections in turn would outlast the patience.
	clerk := newClerk(t, Config{AttemptTimeout: 2 * time.Second}, endpoints...)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	awaitConnections(t, clerk, len(relays))
	for _, r := range relays {
		r.drop()
	}
	wantError(t, add(t.Context(), clerk, "a", "y"), nil)
	want(t, f.value("a"), "xy")
}

func TestIdleConnectionServesIfNoDialSucceeds(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	first, second := newRelay(t, f), newRelay(t, f)
	clerk := newClerk(t, Config{AttemptTimeout: 2 * time.Second}, first.address, second.address)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	awaitConnections(t, clerk, 2)
	first.dropsNewDials.Store(true)
	second.dropsNewDials.Store(true)
	f.inject(staySilent)
	wantError(t, add(t.Context(), clerk, "a", "y"), nil)
}

func TestDroppedConnectionsDoNotLeadToAStranger(t *testing.T) {
	t.Parallel()
	endpoint, home := newFake(t), newFake(t)
	nat := newRelay(t, home)
	endpoint.locked(func() { endpoint.advertised = nat.address })
	home.locked(func() { home.advertised, home.values["a"] = nat.address, "home" })
	clerk := newClerk(t, Config{AttemptTimeout: 500 * time.Millisecond}, endpoint.address)
	get := func() string {
		kv, err := clerk.Get(t.Context(), "a")
		wantError(t, err, nil)
		return string(kv.Value)
	}
	get()
	awaitConnections(t, clerk, 2)
	endpoint.wipe(1)
	want(t, get(), "home")
	nat.drop()
	want(t, get(), "home")

	// The Clerk does leave a cluster that stays silent.
	nat.dropsNewDials.Store(true)
	nat.drop()
	want(t, get(), "")
}

func TestShortDeadlineOfAScanBlamesNoNode(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	gate, open := context.WithCancel(t.Context())
	f.inject(func(_ context.Context, execute execution) (wire.Message, error) {
		<-gate.Done()
		return execute()
	})
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Millisecond)
	defer cancel()
	_, err := clerk.DeletePrefix(ctx, "a")
	open()
	wantError(t, err, context.DeadlineExceeded)
	wantError(t, add(t.Context(), clerk, "a", "y"), nil)
	want(t, len(f.received(wire.Cluster_Identify)), 1)
}
