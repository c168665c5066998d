package distribkv

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"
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
)

// A pool has at most one usable connection to each address. It dials in the background, and every node
// forwards calls, so no call waits for one particular address.
//
// Invariants:
//   - A connection is used only after it has reported the identity of the home cluster.
//   - Only an endpoint defines the home cluster, and only while no node of the previous one is connected.
type pool struct {
	config       *Config
	ctx          context.Context
	cancel       context.CancelFunc
	dials        sync.WaitGroup
	leaderMissed chan struct{} // signals that a call lacked the table, or a connection to its leader

	mu          sync.Mutex
	targets     map[string]*target
	ready       []*connection       // the oldest first, so a node that has just failed is the last choice
	users       map[*connection]int // the attempts in progress
	admitted    chan struct{}       // closed and replaced when ready grows
	dialFailure *failure            // the latest one of an endpoint
	home        identity
	hasServed   bool      // until then, home may be a node that is left from a lost cluster
	doubtedAt   time.Time // since when only another cluster answers
}

// A target is an address that is configured, advertised, or both.
type target struct {
	isEndpoint bool
	nodeID     uint64 // as advertised
	isDialing  bool
	isForeign  bool      // its latest dial found another cluster
	missedAt   time.Time // when a dial last ended without the home cluster
	dialAfter  time.Time
	retry      backoff
}

func newPool(config *Config) *pool {
	p := &pool{
		config:       config,
		leaderMissed: make(chan struct{}, 1),
		targets:      map[string]*target{},
		users:        map[*connection]int{},
		admitted:     make(chan struct{}),
	}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	for _, address := range config.Endpoints {
		p.targets[address] = &target{isEndpoint: true}
	}
	return p
}

// acquire returns a connection, to the leader if there is one. The caller must release it.
func (p *pool) acquire(ctx context.Context, leader uint64) (*connection, *failure) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.retireBroken()
	if len(p.ready) == 0 {
		p.dialAll(func(*target) bool { return true })
		admitted := p.admitted
		p.mu.Unlock()
		select {
		case <-admitted:
		case <-ctx.Done():
		case <-time.After(connectWaitMax):
		}
		p.mu.Lock()
	}
	if len(p.ready) == 0 {
		if p.dialFailure != nil {
			return nil, p.dialFailure
		}
		return nil, unavailable("no endpoint has answered yet")
	}
	index := slices.IndexFunc(p.ready, func(conn *connection) bool { return conn.nodeID == leader })
	if index < 0 && leader != 0 {
		p.dialAll(func(t *target) bool { return t.isEndpoint || t.nodeID == leader })
		p.requestTable()
	}
	conn := p.ready[max(index, 0)]
	p.users[conn]++
	return conn, nil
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
	defer p.mu.Unlock()
	if p.users[conn]--; p.users[conn] == 0 {
		delete(p.users, conn)
	}
	if conn.cluster == p.home && conn.hasServed.Load() {
		p.hasServed = true
	}
	if (f != nil && f.blamesNode()) || !slices.Contains(p.ready, conn) {
		p.retire(conn)
	}
}

// retire gives a connection no more attempts, and closes it after those in progress.
func (p *pool) retire(conn *connection) {
	if index := slices.Index(p.ready, conn); index >= 0 {
		p.ready = slices.Delete(p.ready, index, index+1)
		if t := p.targets[conn.address]; t != nil {
			t.dialAfter = time.Now().Add(retirePause)
		}
	}
	if p.users[conn] == 0 {
		conn.close()
	}
}

func (p *pool) retireBroken() {
	for _, conn := range slices.Backward(p.ready) {
		if conn.isBroken() || p.targets[conn.address] == nil {
			p.retire(conn)
		}
	}
}

func (p *pool) dialAll(isWanted func(*target) bool) {
	for address, t := range p.targets {
		isReady := slices.ContainsFunc(p.ready, func(c *connection) bool { return c.address == address })
		if isWanted(t) && !isReady && !t.isDialing && time.Now().After(t.dialAfter) && p.ctx.Err() == nil {
			t.isDialing = true
			p.dials.Go(func() { p.dial(address, t) })
		}
	}
}

func (p *pool) dial(address string, t *target) {
	conn, f := connect(p.ctx, address, p.config)
	p.mu.Lock()
	defer p.mu.Unlock()
	t.isDialing = false
	t.isForeign = f == nil && conn.cluster != p.home
	if f != nil || t.isForeign {
		t.missedAt = time.Now()
	}
	if t.isForeign && !(t.isEndpoint && p.adopt(conn.cluster)) {
		conn.close()
		f = unavailable("%s: a node of another cluster has this address", address)
	}
	switch {
	case f == nil:
		t.retry, t.missedAt = backoff{}, time.Time{}
		p.dialFailure, p.doubtedAt = nil, time.Time{}
		p.ready = append(p.ready, conn)
		close(p.admitted)
		p.admitted = make(chan struct{})
	case t.isEndpoint:
		t.dialAfter = time.Now().Add(t.retry.delay(f))
		p.dialFailure = f
	default:
		t.dialAfter = time.Now().Add(t.retry.delay(f) + advertisedPause)
	}
}

// adopt makes the cluster of an endpoint the home, unless the current home may still exist.
func (p *pool) adopt(cluster identity) bool {
	if len(p.ready) > 0 {
		return false
	}
	if p.doubtedAt.IsZero() {
		p.doubtedAt = time.Now()
	}
	for _, t := range p.targets {
		// An idle Clerk does not dial, so the home cluster may have returned since an old dial.
		isUnknown := time.Since(t.missedAt) >= adoptionGrace
		mayReturn := !t.isForeign && time.Since(p.doubtedAt) < adoptionGrace
		if t.isEndpoint && p.hasServed && (isUnknown || mayReturn) {
			return false
		}
	}
	p.home, p.hasServed = cluster, false
	for _, t := range p.targets {
		t.isForeign = false
	}
	return true
}

// advertise replaces the advertised addresses. It returns false if they are not those of the home cluster.
func (p *pool) advertise(cluster identity, nodeIDs map[string]uint64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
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
	p.mu.Unlock()
	p.dials.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range slices.Backward(p.ready) {
		p.retire(conn)
	}
}
