package distribkv

import (
	"context"
	"net"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

const (
	// For each of these sizes in a request, the timeout grows by an eighth.
	uploadBytes = 64 << 10
	// timeoutsMax bounds an attempt on a connection that keeps receiving bytes.
	timeoutsMax = 32
	// identifyTimeoutsMax is that bound for Identify, which follows up to three round trips of handshakes.
	identifyTimeoutsMax = 4
)

// A socket records the progress of a connection. Its times count from openedAt.
type socket struct {
	net.Conn
	openedAt      time.Time
	readAt        atomic.Int64
	answeredStart atomic.Int64 // the start of the attempt that was answered last
	isDraining    atomic.Bool  // the server has sent GOAWAY without an error
}

func (s *socket) now() time.Duration { return time.Since(s.openedAt) }

func (s *socket) silence() time.Duration { return s.now() - time.Duration(s.readAt.Load()) }

func (s *socket) Read(buffer []byte) (int, error) {
	count, err := s.Conn.Read(buffer)
	s.readAt.Store(int64(s.now()))
	return count, err
}

// A watchdog is the context of an attempt. It ends the attempt at its timeout, unless a slow link explains
// the delay. A resend would only add to the load of that link.
type watchdog struct {
	context.Context
	cancel         context.CancelFunc
	timer          *time.Timer
	socket         *socket
	start, timeout time.Duration
	upload         time.Duration // the additional time for the size of the request
	sentAt         atomic.Int64  // when gRPC last sent a part of a large request, or the start
	isTransferring atomic.Bool   // the answer has begun
}

func newWatchdog(ctx context.Context, s *socket, r request) *watchdog {
	w := &watchdog{socket: s, start: s.now(), timeout: r.timeout}
	// A node resets the call at this deadline, even while it sends the answer.
	longest := r.timeout
	switch r.method {
	case wire.KV_ShardBatch, wire.KV_Scan:
		longest *= timeoutsMax
	case wire.Cluster_Identify:
		longest *= identifyTimeoutsMax
	}
	w.Context, w.cancel = context.WithTimeout(ctx, longest)
	w.upload = r.timeout / 8 * time.Duration(len(r.body)/uploadBytes)
	w.sentAt.Store(int64(w.start))
	w.timer = time.AfterFunc(r.timeout+w.upload, w.expire)
	return w
}

func (w *watchdog) expire() {
	defer w.cancel()
	for w.Err() == nil {
		// Buffers may still hold all sent parts, and a node sends few window updates.
		if rest := time.Duration(w.sentAt.Load()) + w.timeout + w.upload - w.socket.now(); rest > 0 {
			sleep(w, rest)
			continue
		}
		silence := w.socket.silence()
		// Behind an HTTP/2 proxy, other nodes keep the connection busy while this attempt's node is silent.
		// The answer to an attempt that began after the last sent part shows that the link is not the cause.
		isOvertaken := time.Duration(w.socket.answeredStart.Load()-w.sentAt.Load()) > w.timeout/2
		if silence >= w.timeout || (isOvertaken && !w.isTransferring.Load()) {
			return
		}
		sleep(w, w.timeout-silence)
	}
}

func (w *watchdog) sent() { w.sentAt.Store(int64(w.socket.now())) }

func (w *watchdog) answered() { w.socket.answeredStart.Store(int64(w.start)) }

func (w *watchdog) stop() {
	w.timer.Stop()
	w.cancel()
}
