// Three replicas of each shard in three zones: the gain from further nodes, moves, and backups.

package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	zones           = 3
	inFlightPerNode = 340
	placedKeys      = 100_000
	// The keys of three shards of 256 MiB.
	movedKeys  = 2_530_000
	noMoveName = "no move"
	// A node turns busy polling off if it starts under a quota. These nodes get theirs later.
	quotaSettings = "cores = \"1\"\npin = false\nspin_us = 0\n"
)

const plainScalePrefix = "scale-plain-"

var scaleNodes = []int{zones, 6, 9, 12}

var placementScenarios = []scenario{
	scaleScenario(plainScalePrefix, "", false),
	scaleScenario("scale-secure-", ", TLS and access control", true),
	moveScenario("move-quota", "a CPU quota and 3 MiB/s", true),
	moveScenario("move-default", "default settings", false),
	{size: movedKeys, followers: zones - 1, memoryMiB: 2048, hasZones: true, keepsServers: true,
		load: loadPlaced(2 * zones), rows: []row{
			{name: "placed-backup", title: "kvctl backup of # keys through one of six nodes",
				cost: costBytesRate, moreCosts: []cost{costCPU, costClient}, oursOnly: true, run: placedBackup},
		}},
}

// scaleScenario has one cluster for each row. The trial itself has the smallest one.
func scaleScenario(prefix, condition string, isSecure bool) scenario {
	shape := scenario{set: "placement", size: placedKeys, followers: zones - 1, hasZones: true,
		isSecure: isSecure, settings: quotaSettings, keepsServers: true}
	s := shape
	s.load = loadPlaced(zones)
	for _, nodes := range scaleNodes {
		r := row{name: fmt.Sprint(prefix, nodes), oursOnly: true, run: scaledPuts,
			title: fmt.Sprintf("puts on %d nodes with a CPU quota%s, # keys", nodes, condition),
			cost:  costRate, moreCosts: []cost{costCPU, costShare, costDisk, costPeer, costClient}}
		if nodes > zones {
			larger := shape
			larger.load, larger.rows = loadPlaced(nodes), []row{r}
			r.against = s.rows[0].name
			r.run = func(t *trial) (sample, error) { return t.runOnOwnServers(larger) }
		}
		s.rows = append(s.rows, r)
	}
	return s
}

// loadPlaced returns a load that grows the cluster, and then writes all keys to tables.
func loadPlaced(nodes int) func(*trial) error {
	return func(t *trial) error {
		// A new cluster refuses until its nodes have announced their zones.
		err := t.retry(func() error { return t.command("placement set --replicas 3") })
		for err == nil && len(t.cluster.nodes) < nodes {
			err = t.addMember()
		}
		if err != nil {
			return err
		}
		err = cmp.Or(t.command("placement resume"), t.awaitPlacement(), t.grantNativeKeys())
		err = cmp.Or(err, preload("--keys # "+deepClerk)(t))
		err = cmp.Or(err, t.retry(func() error { return t.command("snapshot") }))
		t.cluster.settle(t.ctx)
		for _, n := range t.cluster.nodes {
			t.created.Bytes = max(t.created.Bytes, n.tableBytes())
		}
		return err
	}
}

func (t *trial) command(line string) error {
	_, err := t.kvctl("%s", line)
	return err
}

// awaitPlacement waits for all moves and leaders. After an election, a leader would return only after 30 s.
func (t *trial) awaitPlacement() error {
	return t.retry(func() error {
		var view struct {
			Settled bool
			Moves   []struct{}
			Shards  []struct {
				Leader  int
				Planned []int
			}
		}
		output, err := t.kvctl("placement")
		if err := cmp.Or(err, json.Unmarshal(output, &view)); err != nil || view.Settled {
			return err
		}
		for shard, s := range view.Shards {
			if len(view.Moves) == 0 && s.Leader != s.Planned[0] {
				_, err = t.kvctl("transfer %d %d", shard, s.Planned[0])
			}
		}
		return cmp.Or(err, fmt.Errorf("the placement has not settled: %s", output))
	})
}

// addMember starts a node in the next zone, and waits until it is a full member.
func (t *trial) addMember() error {
	n, err := t.cluster.newMember(fmt.Sprint("added-", t.turn.Add(1)))
	if err != nil {
		return err
	}
	if _, err := t.kvctl("member add %s --peer-urls %s", n.name, n.peerURL); err != nil {
		return err
	}
	t.cluster.nodes = append(t.cluster.nodes, n)
	return cmp.Or(t.cluster.start(t.ctx), t.command("member list --wait"))
}

func (n *node) tableBytes() (sum int64) {
	tables, _ := filepath.Glob(filepath.Join(n.dataDir, "member", "lane-*", "table-*"))
	for _, table := range tables {
		if info, err := os.Stat(table); err == nil {
			sum += info.Size()
		}
	}
	return sum
}

// placedPuts returns the flags of loadgen. A single failed call fails the row.
func (t *trial) placedPuts(nodes int) string {
	const flags = "--target clerk --in-flight %d --keys %d --seed %d --timeout 20s --errors-max-percent 0"
	return fmt.Sprintf(flags, inFlightPerNode*nodes, min(t.size, placedKeys), t.turn.Add(1))
}

// scaledPuts reports each cost for the node where it is highest.
func scaledPuts(t *trial) (sample, error) {
	c := t.cluster
	if err := t.awaitPlacement(); err != nil {
		return sample{}, err
	}
	peerBytes := c.largestIncrease(func(n *node) float64 {
		text, _ := c.request("GET", n.url+"/metrics", "")
		return sumOfMetric(text, "etcd_network_peer_sent_bytes_total") +
			sumOfMetric(text, "etcd_network_peer_received_bytes_total")
	})
	s, err := t.withQuota(func() (sample, error) {
		l, err := t.startLoad(c.urls(), t.placedPuts(len(c.nodes)), 5)
		if err != nil {
			return sample{}, err
		}
		start := time.Now()
		cpuTime := c.largestIncrease(func(n *node) float64 { return float64(n.process.cpuTime()) })
		s, err := t.finishLoad(l)
		s.CPU = time.Duration(cpuTime() / float64(max(1, s.Calls)))
		s.Share = cpuTime() / float64(time.Since(start))
		return s, err
	})
	s.Bytes, s.PeerBytes = t.created.Bytes, peerBytes()/float64(max(1, s.Calls))
	return s, err
}

// largestIncrease reads a counter of each node now, and again in the returned function.
func (c *cluster) largestIncrease(read func(*node) float64) func() float64 {
	before := map[*node]float64{}
	for _, n := range c.nodes {
		before[n] = read(n)
	}
	return func() (largest float64) {
		for n, earlier := range before {
			largest = max(largest, read(n)-earlier)
		}
		return largest
	}
}

// moveScenario has three shards, so that a fourth node gets one replica. It joins in one pair, and leaves in
// the next.
func moveScenario(name, condition string, hasQuota bool) scenario {
	s := scenario{size: movedKeys, followers: zones - 1, hasZones: true, keepsServers: true,
		args: "--shards 3", control: noMoveName, load: loadPlaced(zones)}
	limit := func(_ *trial, measure func() (sample, error)) (sample, error) { return measure() }
	// The control must be long enough for some flushes.
	controlSpans := 5
	if hasQuota {
		s.settings = quotaSettings + fmt.Sprintln("join_bytes_per_s =", 3<<20)
		limit, controlSpans = (*trial).withQuota, 20
	}
	run := func(t *trial) (sample, error) {
		if t.server.name == noMoveName {
			return limit(t, func() (sample, error) { return loadRow(t.placedPuts(zones), controlSpans)(t) })
		}
		command, kept := "placement resume", zones+1
		if len(t.cluster.nodes) > zones {
			command, kept = "member remove "+t.cluster.nodes[zones].name, zones
		} else if err := t.addMember(); err != nil {
			return sample{}, err
		}
		s, err := limit(t, func() (sample, error) { return putsDuringMove(t, command) })
		err = cmp.Or(err, t.awaitPlacement())
		for _, removed := range t.cluster.nodes[kept:] {
			removed.process.kill()
		}
		t.cluster.nodes = t.cluster.nodes[:kept]
		return s, err
	}
	s.rows = []row{{name: name, title: "puts while a third of # keys moves, " + condition,
		cost: costRate, moreCosts: []cost{costLongest}, oursOnly: true, run: run}}
	return s
}

// putsDuringMove measures from a command of kvctl until the controller logs the end of a move.
func putsDuringMove(t *trial, command string) (sample, error) {
	c, start := t.cluster, time.Now()
	moves := c.largestIncrease(func(n *node) float64 {
		return float64(strings.Count(n.process.log(), "shard moved"))
	})
	s, err := t.duringLoad(c.urls(), t.placedPuts(zones), func() error {
		kvctl, err := t.spawn(t.tool("kvctl", c.urls()[:zones], command))
		for err == nil && moves() == 0 && sleep(t.ctx, 50*time.Millisecond) {
			if !kvctl.isRunning() {
				_, err = t.wait(kvctl)
			}
		}
		return cmp.Or(err, t.ctx.Err())
	})
	s.Note += fmt.Sprintf(", %s in %s", formatBytes(t.created.Bytes/zones), formatTime(time.Since(start)))
	return s, err
}

// placedBackup asks the first node, which holds half of the shards. The CPU times are for the whole backup.
func placedBackup(t *trial) (sample, error) {
	file, first := filepath.Join(t.dir, "backup"), t.cluster.nodes[0]
	kvctl := t.tool("kvctl", []string{first.url}, "backup")
	kvctl.Args = append(kvctl.Args, file)
	before := first.process.cpuTime()
	s, err := t.once(func() error {
		_, err := t.run(kvctl)
		return err
	})
	info, statErr := os.Stat(file)
	if err := cmp.Or(err, statErr); err != nil {
		return s, err
	}
	s.Rate = float64(info.Size()) / s.Longest.Seconds()
	s.ClientCPU = kvctl.ProcessState.UserTime() + kvctl.ProcessState.SystemTime()
	s.Note = formatBytes(info.Size()) + ", CPU of the asked node " + formatTime(first.process.cpuTime()-before)
	err = expect("room for all values", info.Size() > int64(t.size)*smallBytes, true)
	return s, cmp.Or(err, os.Remove(file))
}
