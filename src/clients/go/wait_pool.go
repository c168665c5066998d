package distribkv

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

const (
	// connectionWaitsMax is the lowest usual limit of a proxy for the concurrent calls of a connection.
	connectionWaitsMax = 100
	// waitIdleTime is how long a connection without waits stays open.
	waitIdleTime = time.Minute
	// waitUnservedPause is the time without any Wait after UNIMPLEMENTED.
	waitUnservedPause = 10 * time.Second
)

// A waitPool has the connections for KV.Wait, and dials them on demand. It blames no node and logs nothing.
//
// Invariant: a connection carries waits only after it has identified the cluster of its route.
type waitPool struct {
	config     *Config
	ctx        context.Context // ends at Close
	tasks      sync.WaitGroup
	unservedAt atomic.Pointer[time.Time]

	mu   sync.Mutex
	open []*waitConnection // those that may take further waits
}

// A waitRoute is the destination of a connection of the pool for other calls.
type waitRoute struct {
	address, ip string
	cluster     identity
}

type waitConnection struct {
	route  waitRoute
	close  context.CancelFunc
	dialed chan struct{} // closed after conn or failure is set
	conn   *connection
	// failure is that of the dial.
	failure *failure
	// The lock of the pool guards these.
	waits int
	idle  *time.Timer
}

// isUnserved reports whether a node or a proxy has recently answered a Wait with UNIMPLEMENTED.
func (p *waitPool) isUnserved() bool {
	at := p.unservedAt.Load()
	return at != nil && time.Since(*at) < waitUnservedPause
}

// invoke makes one attempt.
func (p *waitPool) invoke(
	ctx context.Context, route waitRoute, r request, token string,
) (answer wire.Message, f *failure) {
	w := p.acquire(route)
	if w == nil {
		return nil, unavailable("the Clerk is closed")
	}
	select {
	case <-ctx.Done():
		f = &failure{kind: ErrUnavailable, text: "the wait was interrupted", isCanceled: true}
	case <-w.dialed:
		if f = w.failure; f == nil {
			answer, f = w.conn.invoke(ctx, r, token)
		}
	}
	if f != nil && f.code == codes.Unimplemented {
		p.unservedAt.Store(new(time.Now()))
	}
	p.release(w, f)
	return answer, f
}

// acquire returns nil after Close. The connection may still be dialing.
func (p *waitPool) acquire(route waitRoute) *waitConnection {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ctx.Err() != nil {
		return nil
	}
	for _, w := range p.open {
		if w.waits < connectionWaitsMax && w.route == route && !w.isBroken() {
			w.waits++
			w.idle.Stop()
			return w
		}
	}
	ctx, cancel := context.WithCancel(p.ctx)
	w := &waitConnection{route: route, close: cancel, dialed: make(chan struct{}), waits: 1}
	w.idle = time.AfterFunc(waitIdleTime, func() { p.closeIdle(w) })
	w.idle.Stop()
	p.open = append(p.open, w)
	p.tasks.Go(func() { w.run(ctx, p.config) })
	return w
}

// release ends an attempt, with its failure or nil.
func (p *waitPool) release(w *waitConnection, f *failure) {
	p.mu.Lock()
	defer p.mu.Unlock()
	w.waits--
	// Through a proxy, a new connection may reach a better node.
	if f != nil && f.blamesNode() || !slices.Contains(p.open, w) {
		p.retire(w)
	} else if w.waits == 0 {
		w.idle.Reset(waitIdleTime)
	}
}

func (p *waitPool) closeIdle(w *waitConnection) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.waits == 0 {
		p.retire(w)
	}
}

// retire gives a connection no more waits, and closes it after those in progress.
func (p *waitPool) retire(w *waitConnection) {
	p.open = slices.DeleteFunc(p.open, func(other *waitConnection) bool { return other == w })
	if w.waits == 0 {
		w.close()
	}
}

// awaitClosed follows the end of the pool's context.
func (p *waitPool) awaitClosed() {
	// After this lock, no dial starts.
	p.mu.Lock()
	for _, w := range p.open {
		w.idle.Stop()
	}
	p.open = nil
	p.mu.Unlock()
	p.tasks.Wait()
}

// run dials, and keeps the connection until ctx ends.
func (w *waitConnection) run(ctx context.Context, config *Config) {
	// The route has just served a read, so a slow handshake gets the longest time at once.
	d := dialer{config: config, address: w.route.address, timeouts: dialDoublingsMax, sendsPings: true}
	w.conn, w.failure = d.connect(ctx, w.route.ip)
	if w.conn != nil {
		defer w.conn.close()
		if w.conn.cluster != w.route.cluster {
			w.failure = unavailable("%s: a node of another cluster has this address", d.address)
		}
	}
	if w.failure != nil {
		// Further waits join this connection meanwhile, and so do not dial one after another.
		sleep(ctx, pollPauseMax)
	}
	close(w.dialed)
	<-ctx.Done()
}

func (w *waitConnection) isBroken() bool {
	select {
	case <-w.dialed:
		return w.failure != nil || w.conn.isBroken()
	default:
		return false
	}
}
