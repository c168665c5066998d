package distribkv

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// A journal collects the log of a Clerk.
type journal struct {
	mu   sync.Mutex
	text strings.Builder
}

func (j *journal) Write(line []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(line)
}

func (j *journal) logger() *slog.Logger { return slog.New(slog.NewTextHandler(j, nil)) }

// take returns the lines since its previous call.
func (j *journal) take() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	defer j.text.Reset()
	return j.text.String()
}

type readerConn struct {
	net.Conn
	reader io.Reader
}

func (c readerConn) Read(buffer []byte) (int, error) { return c.reader.Read(buffer) }

func TestOnlyAGoAwayWithoutErrorIsRoutine(t *testing.T) {
	frame := func(kind byte, payload ...byte) []byte {
		return append([]byte{0, byte(len(payload) >> 8), byte(len(payload)), kind, 0, 0, 0, 0, 0}, payload...)
	}
	routine := frame(goAwayType, 0, 0, 0, 9, 0, 0, 0, 0)
	others := slices.Concat(frame(4), frame(0, slices.Repeat(routine, 20)...),
		frame(goAwayType, 0, 0, 0, 9, 0, 0, 0, 11, 'c', 'a', 'l', 'm'))
	for _, split := range []func(io.Reader) io.Reader{iotest.OneByteReader, iotest.DataErrReader} {
		for _, last := range [][]byte{nil, routine} {
			s := &socket{}
			conn := readerConn{reader: split(bytes.NewReader(slices.Concat(others, last)))}
			io.Copy(io.Discard, &goAwayReader{Conn: conn, socket: s})
			want(t, s.isDraining.Load(), last != nil)
		}
	}
}

// wearingProxy is an HTTP/2 proxy that sends GOAWAY after some requests of each connection, like nginx.
func wearingProxy(t *testing.T, f *fake, requestsMax int64, delay time.Duration) (*http.Server, string) {
	type counterKey struct{}
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.address})
	forward.Transport = &http.Transport{Protocols: &protocols}
	forward.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	server := &http.Server{Protocols: &protocols}
	server.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		time.Sleep(delay)
		return context.WithValue(ctx, counterKey{}, new(atomic.Int64))
	}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Context().Value(counterKey{}).(*atomic.Int64).Add(1) == requestsMax {
			w.Header().Set("Connection", "close")
		}
		forward.ServeHTTP(w, r)
	})
	listener := listen(t)
	go server.Serve(listener)
	t.Cleanup(func() { server.Close() })
	return server, listener.Addr().String()
}

func TestRoutineGoAwayIsSilent(t *testing.T) {
	for _, delay := range []time.Duration{0, 2 * connectWaitMax} {
		t.Run(delay.String(), func(t *testing.T) {
			t.Parallel()
			f, log := newFake(t), &journal{}
			f.wipe(4)
			_, address := wearingProxy(t, f, 40, delay)
			clerk := newClerk(t, Config{Logger: log.logger()}, address)
			wantError(t, add(t.Context(), clerk, "first", "x"), nil)
			log.take()
			keys := strings.Split("abcdefgh", "")
			for range 50 {
				_, err := clerk.Do(t.Context(), appends(keys...)...)
				wantError(t, err, nil)
				wantError(t, clerk.Ping(t.Context()), nil)
			}
			for _, key := range keys {
				want(t, len(f.value(key)), 50)
			}
			want(t, log.take(), "")
			want(t, len(f.received(wire.Cluster_Identify)) > 1, true)
		})
	}
}

func TestServerThatStopsAfterItsGoAwayIsLost(t *testing.T) {
	t.Parallel()
	log := &journal{}
	server, address := wearingProxy(t, newFake(t), 0, 0)
	clerk := newClerk(t, Config{Logger: log.logger()}, address)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
	wantError(t, server.Shutdown(t.Context()), nil)
	awaitText(t, clerk, "refused")
	want(t, strings.Count(log.take(), "node lost"), 1)
}
