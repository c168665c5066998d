// Runs one scenario on one server at one size.

package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// The kernel assigns each connection to a random core of kvserver. Calls rotate over this many connections,
// so that one assignment does not decide a result.
const poolSize = 12

type trial struct {
	opts   *options
	server server
	size   int

	ctx       context.Context // ends with the load or the current row
	dir       string
	leftovers []string // files outside dir, and cgroups
	cluster   *cluster
	clusters  []*cluster // the first one and any further ones
	others    keptTrials // those of the rows with their own servers, by the name of the row
	mutex     sync.Mutex // guards programs
	programs  []*process
	user      string // of new clients; empty without access control
	pool      []*clientv3.Client
	turn      atomic.Uint64

	data        *dataSet
	isSuspended bool
	isLoaded    bool
	loadErr     error

	// The load notes these for the rows.
	revision  int64
	created   sample
	keyspaces keyspaces
	archive   archive
	mirror    mirror
}

// keptTrials has the trials that last for all pairs, by the name of their server.
type keptTrials map[string]*trial

// reuse returns the trial that has the servers for the side of a new trial.
func (kept keptTrials) reuse(s scenario, fresh *trial) *trial {
	owner := fresh.server.name
	if owner == s.control {
		owner = oursName
	}
	if kept[owner] == nil {
		kept[owner] = fresh
	}
	kept[owner].server = fresh.server
	return kept[owner]
}

func (kept keptTrials) close() {
	for _, t := range kept {
		t.close()
	}
}

// runScenario starts and loads the servers, unless the trial has run before. The caller closes the trial.
func runScenario(ctx context.Context, s scenario, t *trial) results {
	rows := slices.Clone(s.rows)
	rows = slices.DeleteFunc(rows, func(r row) bool { return r.oursOnly && t.server.name == etcdName })
	if len(rows) == 0 || ctx.Err() != nil {
		return nil
	}
	if !t.isLoaded {
		t.isLoaded, t.loadErr = true, t.load(ctx, s)
	}
	var done results
	for _, r := range rows {
		res := result{Row: r.name, Size: t.size, Server: t.server.name}
		var err error
		if t.loadErr != nil {
			err = fmt.Errorf("setup: %w", t.loadErr)
		} else {
			res.sample, err = t.runRow(ctx, s, r)
		}
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			res.Failure = err.Error()
		}
		cell := costCell(results{res}, r.cost)
		log.Printf("%s, %s, %s: %s", r.name, formatCount(t.size), t.server.name, cell)
		done = append(done, res)
	}
	return done
}

// runOnOwnServers runs the only row of another scenario. Its servers last as long as this trial.
func (t *trial) runOnOwnServers(s scenario) (sample, error) {
	if t.others == nil {
		t.others = keptTrials{}
	}
	other := t.others[s.rows[0].name]
	if other == nil {
		other = &trial{opts: t.opts, server: t.server, size: t.size}
		t.others[s.rows[0].name] = other
		other.loadErr = other.load(t.ctx, s)
	}
	if other.loadErr != nil {
		return sample{}, fmt.Errorf("setup: %w", other.loadErr)
	}
	return other.runRow(t.ctx, s, s.rows[0])
}

func (t *trial) load(ctx context.Context, s scenario) (err error) {
	ctx, cancel := context.WithTimeout(ctx, 5*s.timeout(t.opts))
	defer cancel()
	t.ctx = ctx
	if s.data != nil {
		return t.loadClone(s)
	}
	if t.dir, err = os.MkdirTemp("", "workloads-"); err != nil {
		return err
	}
	if t.cluster, err = t.startCluster(s); err != nil {
		return err
	}
	if s.isSecure {
		if err := t.enableAccessControl(); err != nil {
			return err
		}
	}
	if p := peers[t.server.name]; p != nil {
		s.load = p.load
	} else if t.pool, err = t.connectPool(t.cluster.urls()); err != nil {
		return err
	}
	if s.load != nil {
		if err := s.load(t); err != nil {
			return err
		}
	}
	sleep(ctx, t.span(s.pause))
	if s.keepsServers {
		t.cluster.awaitQuietDisks(ctx)
		t.cluster.settle(ctx)
	}
	return nil
}

// startCluster starts fresh nodes, which end with the trial.
func (t *trial) startCluster(shape scenario) (*cluster, error) {
	dir, err := os.MkdirTemp(t.dir, "cluster-")
	if err != nil {
		return nil, err
	}
	c, err := newCluster(t.server, dir, shape)
	if err != nil {
		return nil, err
	}
	t.clusters = append(t.clusters, c)
	return c, c.start(t.ctx)
}

// span returns a multiple of --duration.
func (t *trial) span(multiple int) time.Duration {
	return time.Duration(multiple) * t.opts.duration
}

func (t *trial) runRow(ctx context.Context, s scenario, r row) (sample, error) {
	ctx, cancel := context.WithTimeout(ctx, s.timeout(t.opts))
	defer cancel()
	t.ctx = ctx
	if t.isSuspended {
		if err := t.resume(); err != nil {
			return sample{}, fmt.Errorf("after the pause: %w", err)
		}
	}
	if r.prepare != nil {
		if err := r.prepare(t); err != nil {
			return sample{}, fmt.Errorf("setup: %w", err)
		}
	}
	if s.pause == 0 && s.data == nil {
		t.cluster.settle(ctx)
	}
	if s.keepsServers && s.data == nil {
		// The remaining work of these servers must not slow down the next row or the other side.
		defer t.cluster.settle(ctx)
	}
	if t.opts.during != "" {
		stop, err := startDuring(t, r)
		if err != nil {
			return sample{}, err
		}
		defer stop()
	}
	measured, err := r.run(t)
	for _, c := range t.clusters {
		err = cmp.Or(c.checkRunning(), err)
	}
	return measured, err
}

func (t *trial) close() {
	t.others.close()
	closeClients(t.pool)
	for _, p := range t.programs {
		p.kill()
	}
	for _, c := range t.clusters {
		c.stop()
	}
	if t.mirror.source != nil {
		t.mirror.source.close()
	}
	for _, path := range append(t.leftovers, t.dir) {
		if err := os.RemoveAll(path); err != nil {
			log.Print(err)
		}
	}
}

// client returns the next client of the pool.
func (t *trial) client() *clientv3.Client {
	return t.pool[t.turn.Add(1)%poolSize]
}

// reconnect ends the backoff of the pool after a restart.
func (t *trial) reconnect() {
	for _, client := range t.pool {
		client.ActiveConnection().ResetConnectBackoff()
	}
}

// connect returns a client whose connection has served a call.
func (t *trial) connect(url string) (*clientv3.Client, error) {
	return t.connectAs(t.user, []string{url})
}

func (t *trial) connectAs(user string, urls []string) (*clientv3.Client, error) {
	ctx, cancel := context.WithTimeout(t.ctx, 10*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: urls, Logger: zap.NewNop(), DialTimeout: 10 * time.Second,
		TLS: t.cluster.tls, Username: user, Password: user,
	})
	if err != nil {
		return nil, err
	}
	if _, err := client.Get(ctx, "/"); err != nil {
		client.Close()
		return nil, err
	}
	return client, nil
}

// connectPool spreads poolSize connections over the URLs. The caller closes them.
func (t *trial) connectPool(urls []string) (pool []*clientv3.Client, err error) {
	for i := range poolSize {
		client, err := t.connect(urls[i%len(urls)])
		if err != nil {
			closeClients(pool)
			return nil, err
		}
		pool = append(pool, client)
	}
	return pool, nil
}

// connectMany opens more connections. The caller closes them.
func (t *trial) connectMany(count int) ([]*clientv3.Client, error) {
	clients := make([]*clientv3.Client, count)
	err := parallel(count, 32, func(i int) (err error) {
		clients[i], err = t.connect(t.cluster.nodes[0].url)
		return err
	})
	if err != nil {
		served := slices.DeleteFunc(clients, func(c *clientv3.Client) bool { return c == nil })
		closeClients(served)
		return nil, fmt.Errorf("%d connections served: %w", len(served)+poolSize, err)
	}
	return clients, nil
}

func closeClients(clients []*clientv3.Client) {
	for _, client := range clients {
		client.Close()
	}
}
