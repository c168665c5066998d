package distribkv

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// A hostRecord has the last bytes of some addresses in 127.0.0.0/24, and the delay of the name server.
type hostRecord struct {
	hosts []byte
	delay time.Duration
}

// names has a hostRecord for the first label of each name.
var names sync.Map

// No query leaves the process.
func init() {
	net.DefaultResolver.PreferGo = true
	net.DefaultResolver.Dial = func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		go serveName(server)
		return client, nil
	}
}

// serveName answers one query of DNS over TCP (RFC 1035).
func serveName(conn net.Conn) {
	const lengthBytes, headerBytes, typeA = 2, 12, 1
	defer conn.Close()
	query := make([]byte, 512)
	conn.Read(query)
	name, rest, _ := strings.Cut(string(query[lengthBytes+headerBytes:]), "\x00")
	found, _ := names.Load(name[1:][:name[0]])
	record, _ := found.(hostRecord)
	if rest[1] != typeA {
		record = hostRecord{}
	}
	time.Sleep(record.delay)
	answer := []byte{query[2], query[3], 0x85, 0x80, 0, 1, 0, byte(len(record.hosts)), 0, 0, 0, 0}
	answer = append(answer, name+"\x00"+rest[:4]...)
	for _, host := range record.hosts {
		answer = append(answer, 0xc0, headerBytes, 0, typeA, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, host)
	}
	conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(answer))), answer...))
}

// atHost returns the port of the fake on another host.
func (f *fake) atHost(host string) string { return strings.Replace(f.address, "127.0.0.1", host, 1) }

// named returns an endpoint with a new name, and the port of the fake.
func (f *fake) named(record hostRecord) string {
	label := fmt.Sprint("n", rand.Uint64())
	names.Store(label, record)
	return f.atHost(label + ".test.")
}

func wantText(t *testing.T, err error, part string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(err), part) {
		t.Fatalf("got the error %v, want one with %q", err, part)
	}
}

// awaitText repeats a short call until its error has the text.
func awaitText(t *testing.T, clerk *Clerk, part string) {
	t.Helper()
	eventually(t, func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		defer cancel()
		err := add(ctx, clerk, "a", "x")
		wantError(t, err, ErrUnavailable)
		return strings.Contains(err.Error(), part)
	})
}

func TestNameWithFrozenStoppedAndJoiningNodes(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	listenAt(t, f.atHost("127.0.0.2"))
	listenAt(t, f.atHost("127.0.0.3")).Close()
	joining := newFakeOn(t, listenAt(t, f.atHost("127.0.0.4")))
	joining.locked(func() { joining.instance = 0 })
	clerk := newClerk(t, Config{AttemptTimeout: time.Hour}, f.named(hostRecord{hosts: []byte{2, 3, 4, 1}}))
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
}

func TestNameWithAStrangerAmongItsNodes(t *testing.T) {
	t.Parallel()
	home := newFake(t)
	clerk := newClerk(t, Config{}, home.named(hostRecord{hosts: []byte{2, 1}}))
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	stranger := newFakeOn(t, listenAt(t, home.atHost("127.0.0.2")))
	stranger.wipe(1)
	eventually(t, func() bool {
		home.inject(loseAnswer)
		wantError(t, add(t.Context(), clerk, "a", "x"), nil)
		return len(stranger.received(wire.Cluster_Identify)) >= 2
	})
	stranger.locked(func() { want(t, len(stranger.requests), 1) })
}

func TestLookupMayOutlastAnAttempt(t *testing.T) {
	t.Parallel()
	endpoint := newFake(t).named(hostRecord{[]byte{1}, 2500 * time.Millisecond})
	clerk := newClerk(t, Config{AttemptTimeout: 2 * time.Second}, endpoint)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
}

func TestSilentHandshakeGetsMoreTimeWithEachDial(t *testing.T) {
	t.Parallel()
	var delays sync.Map
	address := tcpProxy(t, newFake(t).address, func(connection int) {
		delay, _ := delays.LoadOrStore(connection, new(sync.Once))
		delay.(*sync.Once).Do(func() { time.Sleep(3 * connectTimeoutMin / 2) })
	})
	clerk := newClerk(t, Config{AttemptTimeout: connectTimeoutMin}, address)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
}

func TestErrorNamesTheLookup(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	awaitText(t, newClerk(t, Config{}, f.named(hostRecord{})), "no such host")
	awaitText(t, newClerk(t, Config{}, f.named(hostRecord{delay: time.Hour})), "lookup of the name")
}

func TestSilentAddressOfANameGetsTimeToReturn(t *testing.T) {
	t.Parallel()
	home := newFake(t)
	clerk := newClerk(t, Config{}, home.named(hostRecord{hosts: []byte{1, 2}}))
	stranger := newFakeOn(t, listenAt(t, home.atHost("127.0.0.2")))
	stranger.locked(func() { stranger.instance = 0 })
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	stranger.locked(func() { stranger.instance = 2 })
	start := time.Now()
	home.locked(func() { home.instance = 0 })
	wantError(t, add(t.Context(), clerk, "a", "y"), nil)
	want(t, time.Since(start) >= adoptionGrace, true)
}
