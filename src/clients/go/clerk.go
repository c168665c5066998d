// Package distribkv is the client of distribKV's native API. Its [Clerk] finds the leaders, combines
// concurrent calls, retries them, and applies each write at most once. It needs a finalized cluster.
//
// Keys are strings of any bytes. The Clerk keeps no slice of its caller after a call has returned, and
// returned slices belong to the caller.
//
// A write that fails with [ErrOutcomeUnknown] may have been executed, or may be executed later, but never
// after a later write of that key through the same Clerk. After any other error it is not executed.
package distribkv

// The way of a call:
//
//	Op -> call -> batcher of a shard -> worker: batch, session -> pool -> connection, stream -> node

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

// Config has the settings of a [Clerk]. Only Endpoints is required.
type Config struct {
	// Endpoints are the addresses of some nodes or of a proxy, as host:port. They define the cluster.
	// Each may be a list with commas, and may have http:// or https://. The latter turns on TLS for all.
	Endpoints []string
	// TLS encrypts all connections, and may have a client certificate. See [LoadTLS].
	TLS *tls.Config
	// User and Password log in. The Clerk logs in again when a node refuses its token.
	User, Password string
	// Timeout limits a call whose context has no deadline. The default is 10 s.
	Timeout time.Duration
	// AttemptTimeout is the time after which the Clerk leaves a silent node. The default is 2 s.
	AttemptTimeout time.Duration
	// SessionTTL is how long a shard keeps an answer for a retry: 1 s to 1 h. The default is 60 s.
	SessionTTL time.Duration
	// Logger gets retries, lost nodes and adopted clusters, but no key, value or secret. The default is none.
	Logger *slog.Logger
}

func (c *Config) validate() error {
	switch {
	case len(c.Endpoints) == 0:
		return invalid("Config.Endpoints is empty")
	case c.User == "" && c.Password != "":
		return invalid("Config.Password needs a User")
	case c.Timeout < time.Millisecond:
		return invalid("Config.Timeout is %v, but must be at least 1ms", c.Timeout)
	case c.AttemptTimeout < time.Millisecond || c.AttemptTimeout > time.Hour:
		return invalid("Config.AttemptTimeout is %v, but must be 1ms to 1h", c.AttemptTimeout)
	case c.SessionTTL < time.Second || c.SessionTTL > time.Hour:
		return invalid("Config.SessionTTL is %v, but must be 1s to 1h", c.SessionTTL)
	}
	return nil
}

// A Clerk is a client of one cluster. It is safe for concurrent use: share one in a program.
type Clerk struct {
	config  Config
	pool    *pool
	waits   waitPool
	clock   lockClock
	ctx     context.Context // ends at Close
	cancel  context.CancelFunc
	tasks   sync.WaitGroup
	table   atomic.Pointer[table]
	tableMu sync.Mutex // held to replace the table
}

// New returns a Clerk, which connects at its first call. It fails only if config is invalid.
func New(config Config) (*Clerk, error) {
	config.Timeout = cmp.Or(config.Timeout, 10*time.Second)
	config.AttemptTimeout = cmp.Or(config.AttemptTimeout, 2*time.Second)
	config.SessionTTL = cmp.Or(config.SessionTTL, time.Minute)
	config.Logger = cmp.Or(config.Logger, slog.New(slog.DiscardHandler))
	addresses, isSecure, err := parseEndpoints(config.Endpoints)
	if err = cmp.Or(err, config.validate()); err != nil {
		return nil, err
	}
	config.Endpoints = addresses
	config.TLS = config.TLS.Clone()
	if isSecure && config.TLS == nil {
		config.TLS = &tls.Config{}
	}
	c := &Clerk{config: config}
	c.pool = newPool(&c.config)
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.waits.config, c.waits.ctx = &c.config, c.ctx
	// This table belongs to no cluster, so the first call replaces it.
	c.table.Store(c.newTable(identity{}, []*shard{{lastSlot: slots - 1}}))
	c.tasks.Go(c.refreshAddresses)
	return c, nil
}

// Ping checks the connection and the login with a request to one node, which it retries like a read. It needs
// no permission on a key, and does not show that each shard has a leader.
func (c *Clerk) Ping(ctx context.Context) error {
	q := query{clerk: c}
	_, err := q.run(ctx, wire.Cluster_Shards, "", nil)
	return err
}

// Close interrupts the calls in progress, and closes the sessions and connections. It waits for at most
// Config.AttemptTimeout. It always returns nil, because a session that it cannot close expires by itself.
func (c *Clerk) Close() error {
	c.cancel()
	c.tasks.Wait()
	c.waits.awaitClosed()
	c.pool.close()
	return nil
}

// deadline returns the end of Config.Timeout, or zero if the context has its own deadline.
func (c *Clerk) deadline(ctx context.Context) time.Time {
	if _, ok := ctx.Deadline(); ok {
		return time.Time{}
	}
	return time.Now().Add(c.config.Timeout)
}
