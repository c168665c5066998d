// Pauses the waiting cluster of a pair, and places the leaders of native shards.

package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"syscall"
	"time"
)

func (c *cluster) signal(signal syscall.Signal) {
	for _, n := range c.nodes {
		if n.process != nil {
			n.process.signal(signal)
		}
	}
}

// suspend stops the nodes, so that their merges and scrubs take nothing from the other side.
func (t *trial) suspend() {
	if t.cluster != nil && (t.server.name == oursName || t.server.name == baselineName) {
		t.cluster.signal(syscall.SIGSTOP)
		t.isSuspended = true
	}
}

// resume returns when the nodes are healthy and have even leaders.
func (t *trial) resume() error {
	t.cluster.signal(syscall.SIGCONT)
	t.isSuspended = false
	// The clocks have advanced, so links may time out and elections may follow.
	sleep(t.ctx, 1500*time.Millisecond)
	return t.spreadLeaders(len(t.cluster.nodes))
}

// spreadLeaders assigns the shards in turn to the first nodes. With all nodes, these are the preferred ones.
func (t *trial) spreadLeaders(nodes int) error {
	if err := t.cluster.awaitReady(t.ctx); err != nil {
		return err
	}
	return t.retry(func() error {
		misplaced, err := t.misplacedShards(nodes)
		for _, shard := range misplaced {
			_, transferErr := t.kvctl("transfer %d %d", shard, shard%nodes+1)
			err = cmp.Or(transferErr, err, errors.New("the leaders keep moving"))
		}
		return err
	})
}

func (t *trial) misplacedShards(nodes int) (shards []int, err error) {
	var table struct{ Shards []struct{ Shard, Leader int } }
	output, err := t.kvctl("shards")
	err = cmp.Or(err, json.Unmarshal(output, &table))
	for _, s := range table.Shards {
		if s.Leader != s.Shard%nodes+1 {
			shards = append(shards, s.Shard)
		}
	}
	return shards, err
}

func (t *trial) kvctl(format string, args ...any) ([]byte, error) {
	return t.run(t.tool("kvctl", t.cluster.urls(), fmt.Sprintf(format, args...)))
}

// retry repeats a step until it succeeds, a node ends, or the time is up.
func (t *trial) retry(step func() error) error {
	for {
		err := step()
		if err == nil {
			return nil
		}
		if ended := t.cluster.checkRunning(); ended != nil || !sleep(t.ctx, 100*time.Millisecond) {
			return cmp.Or(ended, err)
		}
	}
}
