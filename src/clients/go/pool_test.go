package distribkv

import (
	"context"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

type writerFunc func([]byte) (int, error)

func (w writerFunc) Write(data []byte) (int, error) { return w(data) }

// tcpProxy calls pace before it forwards bytes of a connection. The connections count from 1.
func tcpProxy(t *testing.T, backend string, pace func(connection int)) string {
	listener := listen(t)
	forward := func(number int, to, from net.Conn) {
		defer to.Close()
		io.Copy(writerFunc(func(data []byte) (int, error) {
			pace(number)
			return to.Write(data)
		}), from)
	}
	go func() {
		for number := 1; ; number++ {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			if server, err := net.Dial("tcp", backend); err == nil {
				go forward(number, client, server)
				go forward(number, server, client)
			}
		}
	}()
	return listener.Addr().String()
}

// delayingProxy forwards one connection. Unlike the pauses of tcpProxy, its delays overlap as on a real link.
func delayingProxy(t *testing.T, backend string, delay time.Duration) string {
	listener := listen(t)
	forward := func(to, from net.Conn) {
		writes := make(chan func(), 1024)
		go func() {
			defer close(writes)
			io.Copy(writerFunc(func(data []byte) (int, error) {
				due, kept := time.After(delay), slices.Clone(data)
				writes <- func() { <-due; to.Write(kept) }
				return len(data), nil
			}), from)
		}()
		for write := range writes {
			write()
		}
		to.Close()
	}
	go func() {
		client, acceptErr := listener.Accept()
		if server, err := net.Dial("tcp", backend); err == nil && acceptErr == nil {
			go forward(client, server)
			forward(server, client)
		}
	}()
	return listener.Addr().String()
}

func TestFrozenNodeBehindProxyIsLeftDespiteShortDeadlines(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	f.locked(func() { f.advertised = listen(t).Addr().String() })
	var isFrozen atomic.Bool
	proxy := tcpProxy(t, f.address, func(connection int) {
		if connection == 1 && isFrozen.Load() {
			<-t.Context().Done()
		}
	})
	clerk := newClerk(t, Config{AttemptTimeout: 500 * time.Millisecond}, proxy)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	isFrozen.Store(true)
	eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		return add(ctx, clerk, "a", "x") == nil
	})
}

func TestWipedClusterGetsNewShardsAndNoLostWrite(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	other := newClerk(t, Config{}, f.address)
	f.inject(func(context.Context, execution) (wire.Message, error) {
		f.wipe(4)
		// The other Clerk gets the session id of the first.
		if err := add(t.Context(), other, "a", "other"); err != nil {
			t.Error(err)
		}
		return nil, io.ErrUnexpectedEOF
	})
	wantError(t, add(t.Context(), clerk, "a", "lost"), ErrOutcomeUnknown)
	_, err := clerk.Do(t.Context(), appends(strings.Split("abcdefgh", "")...)...)
	wantError(t, err, nil)
	want(t, f.value("a"), "otherx")
	clerk.Close()
	f.locked(func() { want(t, f.sessions[1] != nil && len(f.sessions) == 1, true) })

	f.wipe(2)
	wantError(t, add(t.Context(), other, "a", "again"), nil)
	want(t, f.value("a"), "again")
}

func TestAdvertisedStrangerGetsOnlyIdentify(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{User: "app", Password: "secret"})
	stranger := newFake(t)
	stranger.wipe(1)
	f.locked(func() { f.advertised = stranger.address })
	// Each lost answer leaves the Clerk without a connection, so it tries all addresses.
	eventually(t, func() bool {
		f.inject(loseAnswer)
		wantError(t, add(t.Context(), clerk, "a", "x"), nil)
		return len(stranger.received(wire.Cluster_Identify)) >= 2
	})
	stranger.locked(func() { want(t, len(stranger.requests), 1) })
}

func TestClerkStaysWhileAnEndpointHasItsCluster(t *testing.T) {
	t.Parallel()
	home, stranger := newFake(t), newFake(t)
	stranger.locked(func() { stranger.instance = 0 })
	clerk := newClerk(t, Config{}, stranger.address, home.address)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	stranger.locked(func() { stranger.instance = 7 })
	home.inject(loseAnswer, loseAnswer, loseAnswer)
	wantError(t, add(t.Context(), clerk, "a", "y"), nil)
	want(t, home.value("a"), "xy")
}

func TestIdleTimeDoesNotEndTheGraceOfAnEndpoint(t *testing.T) {
	t.Parallel()
	home, stranger := newFake(t), newFake(t)
	stranger.locked(func() { stranger.instance = 0 })
	gate, open := context.WithCancel(t.Context())
	defer open()
	slowHome := tcpProxy(t, home.address, func(connection int) {
		if connection > 1 {
			<-gate.Done()
		}
	})
	clerk := newClerk(t, Config{}, stranger.address, slowHome)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	stranger.locked(func() { stranger.instance = 7 })
	// The last call ended an hour ago, during a short outage in which only the stranger answered.
	clerk.pool.mu.Lock()
	clerk.pool.retire(clerk.pool.ready[0])
	clerk.pool.doubtedAt = time.Now().Add(-time.Hour)
	clerk.pool.mu.Unlock()
	dials := len(stranger.received(wire.Cluster_Identify))
	added := async(func() error { return add(t.Context(), clerk, "a", "y") })
	eventually(t, func() bool {
		return len(added) > 0 || len(stranger.received(wire.Cluster_Identify)) >= dials+2
	})
	open()
	wantError(t, <-added, nil)
	want(t, home.value("a"), "xy")

	home.locked(func() { home.instance = 0 })
	wantError(t, add(t.Context(), clerk, "a", "z"), nil)
	want(t, stranger.value("a"), "z")
}

func TestClerkThatOnlyScansOutlivesItsEndpoint(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{})
	other := newFake(t)
	f.locked(func() { f.advertised = other.address })
	keysOf(t, clerk.Scan(t.Context(), "", ""))
	eventually(t, func() bool { return clerk.table.Load().cluster != identity{} })
	f.locked(func() { f.instance = 0 })
	keysOf(t, clerk.Scan(t.Context(), "", ""))
	want(t, len(other.received(wire.KV_Scan)), 1)
}

func TestLoginFollowsAccessControl(t *testing.T) {
	f, clerk := newFakeWithClerk(t, Config{User: "app", Password: "secret"})
	wantError(t, add(t.Context(), clerk, "a", "0"), nil)
	for _, token := range []string{"1", "2"} {
		f.locked(func() { f.password, f.token = "secret", token })
		wantError(t, add(t.Context(), clerk, "a", token), nil)
	}
	f.locked(func() { f.password, f.token = "changed", "3" })
	wantError(t, add(t.Context(), clerk, "a", "3"), ErrUnauthenticated)
	f.locked(func() { f.password = "secret" })
	eventually(t, func() bool { return add(t.Context(), clerk, "a", "4") == nil })
	want(t, f.value("a"), "0124")
}

func TestCallWithoutDeadlineTimesOut(t *testing.T) {
	clerk := newClerk(t, Config{Timeout: 50 * time.Millisecond}, listen(t).Addr().String())
	err := add(t.Context(), clerk, "a", "x")
	wantError(t, err, ErrUnavailable)
	wantError(t, err, context.DeadlineExceeded)
}
