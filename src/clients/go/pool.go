package distribkv

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

const (
	// connectWaitMax bounds one wait for a connection. The dials continue after it.
	connectWaitMax = 100 * time.Millisecond
	// retirePause gives the other addresses a head start after a node has failed.
	retirePause = 50 * time.Millisecond
	// advertisedPause is added between the dials of an advertised address, which may never be reachable.
	advertisedPause = time.Second
	// adoptionGrace is the time that silent endpoints get to return before the Clerk leaves their cluster.
	adoptionGrace = 5 * time.Second
	// unservedAgeMax is how long a missing route fails calls without a new dial. It exceeds a call's backoff.
	unservedAgeMax = 2 * time.Second
)

// A pool has at most one usable connection to each address. It dials in the background, and every node
// forwards calls, so no call waits for one particular address.
//
// Invariants:
//   - A connection is used only after it has reported the identity of the home cluster.
//   - Only an endpoint defines the home cluster, and only while no node of the previous one is connected.
//     A connection counts until its probe has failed.
type pool struct {
	config       *Config
	ctx          context.Context
	cancel       context.CancelFunc
	dials        sync.WaitGroup // and probes
	leaderMissed chan struct{}  // signals that a call lacked the table, or a connection to its leader

	mu          sync.Mutex
	targets     map[string]*target
	ready       []*connection // the oldest first, so a node that has just failed is the last choice
	probes      int           // in progress; their connections are not in ready
	warnings    []warning     // logged at unlock
	admitted    chan struct{} // closed and replaced when ready grows
	dialFailure *failure      // the latest one of an endpoint
	home        identity
	hasServed   bool      // until then, home may be a node that is left from a lost cluster
	doubtedAt   time.Time // since when only another cluster answers
	wasSilent   bool      // an attempt has timed out since ready last grew
}

type warning struct {
	event      string
	attributes []any
}

// A target is an address that is configured, advertised, or both.
type target struct {
	isEndpoint  bool
	nodeID      uint64 // as advertised
	isDialing   bool
	isRenewing  bool // the dial replaces a connection after a routine GOAWAY
	isResolving atomic.Bool
	isUnserved  bool // its latest dial found a server without Identify
	isForeign   bool // its latest dial found another cluster, and no silent node
	dialedAt    time.Time
	missedAt    time.Time // when a dial last ended without the home cluster
	dialAfter   time.Time
	retry       backoff
}

func newPool(config *Config) *pool {
	p := &pool{
		config:       config,
		leaderMissed: make(chan struct{}, 1),
		targets:      map[string]*target{},
		admitted:     make(chan struct{}),
	}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	for _, address := range config.Endpoints {
		p.targets[address] = &target{isEndpoint: true}
	}
	return p
}

// unlock logs without the lock, so that a slow handler does not stop all other calls.
func (p *pool) unlock() {
	warnings := p.warnings
	p.warnings = nil
	p.mu.Unlock()
	for _, w := range warnings {
		p.config.Logger.Warn(w.event, w.attributes...)
	}
}

func (p *pool) warn(event string, attributes ...any) {
	p.warnings = append(p.warnings, warning{event, attributes})
}

func (p *pool) warnLost(address string, f failure) {
	f.address = address
	p.warn("node lost", f.attributes()...)
}

// acquire returns a connection, to the leader if there is one. The caller must release it.
func (p *pool) acquire(ctx context.Context, leader uint64) (*connection, *failure) {
	p.mu.Lock()
	defer p.unlock()
	p.retireBroken()
	for mayWait := true; len(p.ready) == 0 && mayWait; mayWait = p.isRenewing() && ctx.Err() == nil {
		p.dialAll(func(*target) bool { return true })
		admitted := p.admitted
		p.unlock()
		select {
		case <-admitted:
		case <-ctx.Done():
		case <-time.After(connectWaitMax):
		}
		p.mu.Lock()
	}
	if len(p.ready) == 0 {
		return nil, p.explain()
	}
	return p.choose(leader), nil
}

// tryAcquire returns nil if acquire would wait, close a connection, log, or return one to another cluster.
func (p *pool) tryAcquire(leader uint64, cluster identity) *connection {
	p.mu.Lock()
	defer p.mu.Unlock()
	isUnusable := func(conn *connection) bool { return conn.isBroken() || p.targets[conn.address] == nil }
	if len(p.ready) == 0 || p.home != cluster || slices.ContainsFunc(p.ready, isUnusable) {
		return nil
	}
	return p.choose(leader)
}

func (p *pool) choose(leader uint64) *connection {
	index := slices.IndexFunc(p.ready, func(conn *connection) bool { return conn.nodeID == leader })
	if index < 0 && leader != 0 {
		p.dialAll(func(t *target) bool { return t.isEndpoint || t.nodeID == leader })
		p.requestTable()
	}
	conn := p.ready[max(index, 0)]
	conn.users++
	return conn
}

func (p *pool) isRenewing() bool {
	for _, t := range p.targets {
		if t.isRenewing {
			return true
		}
	}
	return false
}

// explain returns why no connection is ready. The failure is final only if no other address may work.
func (p *pool) explain() *failure {
	f := *cmp.Or(p.dialFailure, unavailable("no endpoint has answered yet"))
	for address, t := range p.targets {
		if !t.isUnserved || time.Since(t.missedAt) > unservedAgeMax {
			f.kind, f.isUnrouted = ErrUnavailable, false
		}
		if t.isResolving.Load() {
			f.text += "; " + address + ": the lookup of the name has not ended"
		}
	}
	return &f
}

func (p *pool) requestTable() {
	select {
	case p.leaderMissed <- struct{}{}:
	default:
	}
}

// release ends an attempt, with its failure or nil.
func (p *pool) release(conn *connection, f *failure) {
	p.mu.Lock()
	defer p.unlock()
	conn.users--
	if conn.cluster == p.home && conn.hasServed.Load() {
		p.hasServed = true
	}
	if !slices.Contains(p.ready, conn) {
		p.retire(conn)
	} else if f != nil && f.blamesNode() {
		p.warnLost(conn.address, *f)
		p.retire(conn)
		if f.code == codes.DeadlineExceeded {
			p.wasSilent = true
			p.probeIdle()
		}
	}
}

// probeIdle suspends the idle connections after a silent attempt, because a NAT may have dropped them all.
// The next attempt dials their addresses, and gets the old or the new connection, whichever answers first.
func (p *pool) probeIdle() {
	for index, conn := range slices.Backward(p.ready) {
		if conn.socket.silence() >= p.config.AttemptTimeout/2 && p.ctx.Err() == nil {
			p.ready = slices.Delete(p.ready, index, index+1)
			conn.users++
			p.probes++
			p.dials.Go(func() { p.probe(conn) })
		}
	}
}

func (p *pool) probe(conn *connection) {
	defer p.release(conn, nil)
	timeout := max(p.config.AttemptTimeout, adoptionGrace)
	answer, f := conn.invoke(p.ctx, request{wire.Cluster_Identify, nil, timeout}, "")
	p.mu.Lock()
	defer p.unlock()
	p.probes--
	if decodeIdentity(answer) == p.home {
		p.admit(conn)
	} else if f != nil && !f.isCanceled && !p.isReady(conn.address) {
		p.warnLost(conn.address, *f)
	}
}

func (p *pool) isReady(address string) bool {
	return slices.ContainsFunc(p.ready, func(conn *connection) bool { return conn.address == address })
}

// admit takes a connection that has just identified the home cluster, unless its address has one.
func (p *pool) admit(conn *connection) {
	if p.isReady(conn.address) {
		p.retire(conn)
		return
	}
	p.dialFailure, p.doubtedAt, p.wasSilent = nil, time.Time{}, false
	p.ready = append(p.ready, conn)
	close(p.admitted)
	p.admitted = make(chan struct{})
}

// retire gives a connection no more attempts, and closes it after those in progress.
func (p *pool) retire(conn *connection) {
	if index := slices.Index(p.ready, conn); index >= 0 {
		p.ready = slices.Delete(p.ready, index, index+1)
		if t := p.targets[conn.address]; t != nil {
			t.dialAfter = time.Now().Add(retirePause)
		}
	}
	if conn.users == 0 {
		conn.close()
	}
}

func (p *pool) retireBroken() {
	for _, conn := range slices.Backward(p.ready) {
		switch t := p.targets[conn.address]; {
		case t == nil:
			p.retire(conn)
		case !conn.isBroken():
		case conn.isWornOut():
			p.retire(conn)
			t.dialAfter = time.Time{}
			p.dialAll(func(other *target) bool { return other == t })
			t.isRenewing = t.isDialing
		default:
			p.warnLost(conn.address, failure{code: codes.Unavailable})
			p.retire(conn)
		}
	}
}

func (p *pool) dialAll(isWanted func(*target) bool) {
	for address, t := range p.targets {
		isDue := !t.isDialing && time.Now().After(t.dialAfter)
		if isWanted(t) && isDue && !p.isReady(address) && p.ctx.Err() == nil {
			t.isDialing, t.dialedAt = true, time.Now()
			d := dialer{config: p.config, address: address, home: p.home, timeouts: t.retry.timeouts}
			p.dials.Go(func() { p.dial(d, t) })
		}
	}
}

func (p *pool) dial(d dialer, t *target) {
	t.isResolving.Store(true)
	ips, f := resolve(p.ctx, d.address, p.config)
	t.isResolving.Store(false)
	result := dialed{failure: f}
	if f == nil {
		result = d.race(p.ctx, ips)
	}
	conn, f := result.conn, result.failure
	p.mu.Lock()
	defer p.unlock()
	if t.isRenewing && f != nil && p.ctx.Err() == nil {
		// The GOAWAY came from a node that stops.
		p.warnLost(d.address, *f)
	}
	t.isDialing, t.isRenewing = false, false
	t.isUnserved = f != nil && !f.isTransient()
	isStranger := f == nil && conn.cluster != p.home
	t.isForeign = isStranger && !result.isPartial
	if f != nil || isStranger {
		t.missedAt = time.Now()
	}
	if isStranger && !(t.isEndpoint && p.adopt(conn)) {
		conn.close()
		f = unavailable("%s: a node of another cluster has this address", d.address)
	}
	switch {
	case f == nil:
		t.retry, t.missedAt = backoff{}, time.Time{}
		p.admit(conn)
	case t.isEndpoint:
		t.dialAfter = time.Now().Add(t.retry.delay(f))
		f.address = d.address
		p.dialFailure = f
	default:
		t.dialAfter = time.Now().Add(t.retry.delay(f) + advertisedPause)
	}
}

// adopt makes the cluster of an endpoint the home, unless the current home may still exist.
func (p *pool) adopt(conn *connection) bool {
	if len(p.ready) > 0 {
		return false
	}
	if p.doubtedAt.IsZero() {
		p.doubtedAt = time.Now()
	}
	if p.probes > 0 {
		return false
	}
	for _, t := range p.targets {
		isStuck := t.isDialing && time.Since(t.dialedAt) >= adoptionGrace
		// An idle Clerk does not dial, so the home cluster may have returned since an old dial.
		isUnknown := time.Since(t.missedAt) >= adoptionGrace && !isStuck
		mayReturn := !t.isForeign && time.Since(p.doubtedAt) < adoptionGrace
		// A silent connection does not show that its node is gone, so advertised addresses then count too.
		if (t.isEndpoint || p.wasSilent) && p.hasServed && (isUnknown || mayReturn) {
			return false
		}
	}
	if p.home != (identity{}) {
		p.warn("adopted a new cluster", "endpoint", conn.address, "instance", conn.cluster.instance)
	}
	p.home, p.hasServed = conn.cluster, false
	for _, t := range p.targets {
		t.isForeign = false
	}
	return true
}

// advertise replaces the advertised addresses. It returns false if they are not those of the home cluster.
func (p *pool) advertise(cluster identity, nodeIDs map[string]uint64) bool {
	p.mu.Lock()
	defer p.unlock()
	if cluster != p.home {
		return false
	}
	maps.DeleteFunc(p.targets, func(address string, t *target) bool {
		return !t.isEndpoint && nodeIDs[address] == 0
	})
	for address, id := range nodeIDs {
		if p.targets[address] == nil {
			p.targets[address] = &target{}
		}
		p.targets[address].nodeID = id
	}
	return true
}

func (p *pool) close() {
	// With the lock, no dial starts after this.
	p.mu.Lock()
	p.cancel()
	p.unlock()
	p.dials.Wait()
	p.mu.Lock()
	defer p.unlock()
	for _, conn := range slices.Backward(p.ready) {
		p.retire(conn)
	}
}
