// The cost of light loads and of many executors, saturation, and failover.

package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

const (
	sixteenCores = "--cores 16 --no-pin"
	markerKey    = "/marker/"
	lightKeys    = 1000
)

var coreScenarios = []scenario{
	{followers: 2, args: "--cores 8 --no-pin --shards 8", pause: 1, load: putNativeMarkers,
		rows: []row{{name: "lanes-shards", title: "lanes with data, 8 shards on 8 executors",
			cost: costLanes, oursOnly: true, run: lanesWithData}}},
	{followers: 2, args: sixteenCores, keyspaces: true, pause: 1,
		load: func(t *trial) error { return t.createKeyspaces(32) },
		rows: []row{{name: "lanes-keyspaces", title: "lanes with data, 32 keyspaces on 16 executors",
			cost: costLanes, oursOnly: true, run: lanesWithData}}},
	lightScenario("", "", scenario{}),
	lightScenario("-secure", ", TLS and access control", scenario{isSecure: true}),
	lightScenario("-16", ", 16 executors",
		scenario{args: sixteenCores, control: "1 executor", controlArgs: "--cores 1 --no-pin"}),
	{followers: 2, args: sixteenCores, pause: 5, rows: []row{
		{name: "idle-16", title: "idle node, 16 executors", cost: costShare, run: idle},
	}},
	{followers: 2, pause: 5, keepsServers: true, rows: []row{
		{name: "idle-node", title: "idle node", cost: costShare, run: idle},
	}},
	ownCoreScenario(),
	saturatedScenario("etcd"),
	saturatedScenario("kv"),
	{followers: 2, pause: 1, rows: []row{
		{name: "failover", title: "from a kill of the leader to the next put",
			cost: costMedian, run: failover},
	}},
}

func lightScenario(suffix, condition string, s scenario) scenario {
	s.size, s.bothSizes, s.followers, s.pause = 1000, true, 2, 2
	s.load = func(t *trial) error { return t.fill(items, lightKeys, smallBytes) }
	add := func(verb string, call func(t *trial, item int) error) {
		run := func(t *trial) (sample, error) {
			next := func(i int) error { return call(t, i*stride%lightKeys) }
			// The first calls warm up the caches and the connections.
			if _, err := t.atRate(t.size, 100, t.span(1)/2, next); err != nil {
				return sample{}, err
			}
			return t.atRate(t.size, 100, t.span(4), next)
		}
		title := verb + " at # a second" + condition
		s.rows = append(s.rows, row{name: "light-" + verb + suffix, title: title, cost: costCPU, run: run})
	}
	add("put", func(t *trial, item int) error { return t.put(key(items, item), value(item, smallBytes)) })
	add("get", func(t *trial, item int) error {
		return t.get(t.client(), key(items, item), oneItem(item, smallBytes))
	})
	return s
}

// ownCoreScenario has one node with one executor, so that two cores suffice for it and the client.
func ownCoreScenario() scenario {
	const flags = "--keys # --target clerk"
	s := scenario{size: lightKeys, args: "--cores 1", pause: 1, load: preload(flags)}
	for _, verb := range []string{"put", "get"} {
		s.rows = append(s.rows, row{
			name: "own-core-" + verb, title: "2,000 " + verb + "s a second, one node with its own core",
			cost: costMedian, moreCosts: []cost{costCPU}, oursOnly: true,
			run: loadRow(flags+" --rate 2000 --workload "+verb, 4),
		})
	}
	return s
}

func idle(t *trial) (sample, error) {
	return t.usage(t.span(10)), nil
}

// saturatedScenario takes a target of loadgen.
func saturatedScenario(target string) scenario {
	flags := "--keys # --in-flight 252 --target " + target + spread
	s := scenario{size: 100_000, followers: 2, pause: 2, load: preload(flags)}
	for _, verb := range []string{"put", "get"} {
		s.rows = append(s.rows, row{
			name:  "saturated-" + target + "-" + verb,
			title: "saturating " + verb + "s of 256 B, # keys, API " + target,
			cost:  costRate, oursOnly: target != "etcd", run: loadRow(flags+" --workload "+verb, 4),
		})
	}
	return s
}

// putNativeMarkers writes enough keys to reach every shard.
func putNativeMarkers(t *trial) error {
	return parallel(100, 4, func(i int) error {
		_, err := t.run(t.tool("kvctl", t.cluster.urls(), "put "+key(markerKey, i)+" value"))
		return err
	})
}

// lanesWithData counts the lanes of the first node whose log has markerKey. The status of a node
// omits the lanes of created keyspaces.
func lanesWithData(t *trial) (sample, error) {
	lanes, _ := filepath.Glob(filepath.Join(t.cluster.nodes[0].dataDir, "member", "lane-*"))
	s := sample{Note: fmt.Sprintf("of %d lanes", len(lanes))}
	for _, lane := range lanes {
		segments, _ := filepath.Glob(filepath.Join(lane, "seg-*"))
		for _, segment := range segments {
			log, err := os.ReadFile(segment)
			if err != nil {
				return s, err
			}
			if bytes.Contains(log, []byte(markerKey)) {
				s.Lanes++
				break
			}
		}
	}
	return s, nil
}

// failover kills five leaders of an idle cluster, because election timeouts are random.
func failover(t *trial) (sample, error) {
	var w stopwatch
	err := parallel(5, 1, func(int) error {
		sleep(t.ctx, t.span(2))
		leader, err := t.leader()
		if err != nil {
			return err
		}
		killed := t.cluster.nodes[leader]
		survivor := t.pool[(leader+1)%len(t.cluster.nodes)]
		put := func() error {
			// A call that was forwarded to the old leader would wait for its whole timeout.
			ctx, cancel := context.WithTimeout(t.ctx, 50*time.Millisecond)
			defer cancel()
			_, err := survivor.Put(ctx, "/failover", "")
			return err
		}
		killed.process.kill()
		err = w.time(func() error {
			for put() != nil && sleep(t.ctx, time.Millisecond) {
			}
			return t.ctx.Err()
		})
		if err := cmp.Or(err, t.cluster.start(t.ctx)); err != nil {
			return err
		}
		t.reconnect()
		return nil
	})
	return w.sample(), err
}

// leader returns the index of the node that leads the etcd keyspace.
func (t *trial) leader() (int, error) {
	for i, n := range t.cluster.nodes {
		status, err := t.pool[i].Status(t.ctx, n.url)
		if err != nil || status.Leader == status.Header.MemberId {
			return i, err
		}
	}
	return 0, errors.New("no node leads")
}
