package distribkv

import (
	"context"
	"hash/crc32"
	"sort"
	"strings"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
)

const (
	slots        = 16384
	refreshPause = 5 * time.Second
)

// A table has the shards of one cluster. A wiped or restored cluster gets a new table, and so new sessions.
type table struct {
	cluster identity
	shards  []*shard // in the order of their slots
	cancel  context.CancelFunc
}

type shard struct {
	id       uint64
	lastSlot uint32
	leader   atomic.Uint64 // a node id; 0: unknown
	batchers [len(workersOf)]batcher
}

// slotOf implements the hash at the top of kv.proto.
func slotOf(key string) uint32 { return crc32.ChecksumIEEE([]byte(tagOf(key))) % slots }

// tagOf returns the whole key if it has no tag.
func tagOf(key string) string {
	_, rest, _ := strings.Cut(key, "{")
	if tag, _, isClosed := strings.Cut(rest, "}"); isClosed && tag != "" {
		return tag
	}
	return key
}

func (t *table) shardOf(key string) *shard {
	slot := slotOf(key)
	return t.shards[sort.Search(len(t.shards), func(i int) bool { return t.shards[i].lastSlot >= slot })]
}

// newTable starts the workers of the shards.
func (c *Clerk) newTable(cluster identity, shards []*shard) *table {
	ctx, cancel := context.WithCancel(c.ctx)
	t := &table{cluster: cluster, shards: shards, cancel: cancel}
	for _, s := range shards {
		for kind, workers := range workersOf {
			s.batchers[kind] = batcher{
				ctx:    ctx,
				access: access(kind),
				queue:  make(chan *call, queuedCallsMax),
				slack:  c.config.Timeout / slackDivisor,
			}
			for range workers {
				c.tasks.Go(newWorker(c, cluster, s, &s.batchers[kind]).run)
			}
			context.AfterFunc(ctx, s.batchers[kind].stopWorkers)
		}
	}
	return t
}

// loadTable learns the addresses of the nodes, and replaces the table of another cluster.
func (c *Clerk) loadTable(ctx context.Context, conn *connection, timeout time.Duration) *failure {
	answer, f := conn.call(ctx, request{wire.Cluster_Shards, nil, timeout})
	if f != nil {
		return f
	}
	var shards []*shard
	var nextSlot uint64
	for _, info := range answer.Repeated(wire.ShardsResponse_Shards) {
		last := info.Uint(wire.ShardInfo_LastSlot)
		if info.Uint(wire.ShardInfo_FirstSlot) != nextSlot || last < nextSlot || last >= slots {
			break
		}
		s := &shard{id: info.Uint(wire.ShardInfo_Shard), lastSlot: uint32(last)}
		s.leader.Store(info.Uint(wire.ShardInfo_Leader))
		shards = append(shards, s)
		nextSlot = last + 1
	}
	if nextSlot != slots {
		return unavailable("%s: the routing table has no shard for slot %d", conn.address, nextSlot)
	}
	addresses := map[string]uint64{}
	for _, node := range answer.Repeated(wire.ShardsResponse_Nodes) {
		if address := string(node.Bytes(wire.NodeInfo_Address)); address != "" {
			addresses[address] = node.Uint(wire.NodeInfo_NodeId)
		}
	}
	c.tableMu.Lock()
	defer c.tableMu.Unlock()
	if c.pool.advertise(conn.cluster, addresses) && c.table.Load().cluster != conn.cluster {
		c.table.Swap(c.newTable(conn.cluster, shards)).cancel()
	}
	return nil
}

// refreshAddresses follows changes of the members, until the Clerk is closed.
func (c *Clerk) refreshAddresses() {
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-c.pool.leaderMissed:
		}
		if conn, f := c.pool.acquire(c.ctx, 0); f == nil {
			c.pool.release(conn, c.loadTable(c.ctx, conn, c.config.AttemptTimeout))
		}
		sleep(c.ctx, refreshPause)
	}
}
