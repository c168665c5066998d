// Runs one scenario on one server at one size.

package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"slices"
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

	ctx      context.Context // ends with the load or the current row
	dir      string
	cluster  *cluster
	pool     []*clientv3.Client
	turn     atomic.Uint64
	revision int64 // an old revision that the load notes for the rows
}

func runScenario(ctx context.Context, s scenario, t *trial) results {
	rows := slices.Clone(s.rows)
	rows = slices.DeleteFunc(rows, func(r row) bool { return r.oursOnly && t.server.name != oursName })
	if len(rows) == 0 || ctx.Err() != nil {
		return nil
	}
	defer t.close()
	loadErr := t.load(ctx, s)
	var done results
	for _, r := range rows {
		res := result{Row: r.name, Size: t.size, Server: t.server.name}
		var err error
		if loadErr != nil {
			err = fmt.Errorf("setup: %w", loadErr)
		} else {
			res.sample, err = t.runRow(ctx, r)
		}
		if ctx.Err() != nil {
			break
		}
		if err != nil {
			res.Failure = err.Error()
		}
		log.Printf("%s, %s, %s: %s", r.name, formatCount(t.size), t.server.name, costCell(&res, r.cost))
		done = append(done, res)
	}
	return done
}

func (t *trial) load(ctx context.Context, s scenario) (err error) {
	ctx, cancel := context.WithTimeout(ctx, 5*t.opts.timeout)
	defer cancel()
	t.ctx = ctx
	if t.dir, err = os.MkdirTemp("", "workloads-"); err != nil {
		return err
	}
	if t.cluster, err = newCluster(t.server, t.dir, 1+s.followers, s.memoryMiB); err != nil {
		return err
	}
	if err := t.cluster.start(ctx); err != nil {
		return err
	}
	for i := range poolSize {
		client, err := connect(ctx, t.cluster.nodes[i%len(t.cluster.nodes)].url)
		if err != nil {
			return err
		}
		t.pool = append(t.pool, client)
	}
	if s.load == nil {
		return nil
	}
	return s.load(t)
}

func (t *trial) runRow(ctx context.Context, r row) (sample, error) {
	ctx, cancel := context.WithTimeout(ctx, t.opts.timeout)
	defer cancel()
	t.ctx = ctx
	if r.prepare != nil {
		if err := r.prepare(t); err != nil {
			return sample{}, fmt.Errorf("setup: %w", err)
		}
	}
	t.cluster.settle(ctx)
	if t.opts.during != "" {
		stop, err := startDuring(t, r)
		if err != nil {
			return sample{}, err
		}
		defer stop()
	}
	s, err := r.run(t)
	if exitErr := t.cluster.checkRunning(); exitErr != nil {
		return s, exitErr
	}
	return s, err
}

func (t *trial) close() {
	closeClients(t.pool)
	if t.cluster != nil {
		t.cluster.stop()
	}
	if err := os.RemoveAll(t.dir); err != nil {
		log.Print(err)
	}
}

// client returns the next client of the pool.
func (t *trial) client() *clientv3.Client {
	return t.pool[t.turn.Add(1)%poolSize]
}

// connect returns a client whose connection has served a call.
func connect(ctx context.Context, url string) (*clientv3.Client, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	if _, err := client.Get(ctx, "/"); err != nil {
		client.Close()
		return nil, err
	}
	return client, nil
}

// connectMany opens more connections. The caller closes them.
func (t *trial) connectMany(count int) ([]*clientv3.Client, error) {
	clients := make([]*clientv3.Client, count)
	err := parallel(count, 32, func(i int) (err error) {
		clients[i], err = connect(t.ctx, t.cluster.nodes[0].url)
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
