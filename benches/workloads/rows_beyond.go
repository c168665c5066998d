// The Clerk with 4,096 calls in flight, on clones of merged data sets that exceed the cache. Each node has
// one executor.

package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

const (
	beyondKeys      = 10_000_000
	beyondMemoryMiB = 4096
	hashedLabel     = `{group="hashed"}`
	hotKeys         = 10_000

	// Multiples of --duration.
	warmingSpans  = 3
	followerSpans = 15
	failoverSpans = 60
)

var (
	mergedData = &dataSet{name: "merged", values: "256", fill: loadAndMerge}
	mixedData  = &dataSet{name: "mixed", values: "256:9,1024:1", fill: loadAndMerge}
	tinyData   = &dataSet{name: "tiny", values: "16", fill: loadAndMerge}
	// Every clone of these sets replays the same log.
	killedData = &dataSet{name: "killed", values: "256", parent: mergedData,
		fill: func(t *trial) error { return t.overwrite(t.size / 20) }}
	backlogData = &dataSet{name: "backlog", values: "256", parent: mergedData,
		fill: func(t *trial) error { return t.overwrite(t.size / 8) }}
)

func beyondScenarios() []scenario {
	put, get := rateRow("put", "puts", clerkRun("put")), rateRow("get", "gets", clerkRun("get"))
	a, b := rateRow("ycsb-a", "YCSB A", clerkRun("ycsb-a")), rateRow("ycsb-b", "YCSB B", clerkRun("ycsb-b"))
	increment := rateRow("increment", "increments of hot keys", func(t *trial) (sample, error) {
		return t.runBeyond("increment", hotKeys, batchSpans)
	})
	restart := row{name: "restart", title: "restart after a kill", cost: costRestart, run: restartKilled}
	return []scenario{
		beyond("merged", "", scenario{data: mergedData, followers: 2, load: startShared, keepsServers: true},
			put, get, a, b, rateRow("ycsb-c", "YCSB C", clerkRun("ycsb-c")), rateRow("ycsb-e", "YCSB E", scans),
			increment, rateRow("renew", "renewals of hot keys by Go's Clerk", renewals)),
		beyond("overwritten", ", after as many overwrites",
			scenario{data: mergedData, followers: 2, load: startOverwritten, keepsServers: true}, put, get, a, b),
		beyond("tight", ", 1.5 GiB a node",
			scenario{data: mergedData, followers: 2, memoryMiB: 1536, load: startShared, keepsServers: true}, put),
		beyond("mixed", ", a tenth with 1 KiB, one node",
			scenario{data: mixedData, load: startShared, keepsServers: true}, put),
		beyond("100m", " of 16 B, one node of 1 GiB",
			scenario{data: tinyData, size: 100_000_000, memoryMiB: 1024, load: startShared, keepsServers: true},
			put, b),
		beyond("killed", "", scenario{data: killedData, followers: 2}, restart),
		beyond("backlog", ", profile throughput",
			scenario{data: backlogData, followers: 2, args: "--profile throughput"}, restart),
		// Each run needs fresh nodes, whose caches have not served the shards of the last node.
		beyond("cold", "", scenario{data: mergedData, followers: 2, load: startWarm},
			rateRow("follower", "puts while a follower restarts", coldFollower),
			rateRow("failover", "YCSB B after the kill of a node", coldLeaders)),
		// Three servers of Valkey need about 12 GiB, so they do not run beside the nodes.
		{size: beyondKeys, followers: 2, peers: []string{valkeyName}, only: valkeyName,
			keepsServers: true, rows: putsAndGets("valkey-%s", "%ss of Valkey", againstPeers("clerk", deep))},
	}
}

func beyond(prefix, condition string, s scenario, rows ...row) scenario {
	s.size, s.memoryMiB = cmp.Or(s.size, beyondKeys), cmp.Or(s.memoryMiB, beyondMemoryMiB)
	s.args += " --cores 1 --no-pin"
	for _, r := range rows {
		r.name, r.title, r.oursOnly = prefix+"-"+r.name, r.title+", # keys"+condition, true
		s.rows = append(s.rows, r)
	}
	return s
}

// rateRow starts with even leaders, and counts the disk reads of all nodes together.
func rateRow(name, title string, run func(*trial) (sample, error)) row {
	r := row{name: name, title: title, cost: costRate, moreCosts: []cost{costCPU, costLongest, costReads}}
	r.prepare = func(t *trial) error { return t.spreadLeaders(len(t.cluster.nodes)) }
	r.run = func(t *trial) (sample, error) {
		const changes = "distribkv_server_leader_changes_seen_total" + hashedLabel
		metric := func(name string) int64 { return int64(t.cluster.metric(t.cluster.nodes[0].url, name)) }
		changesBefore := metric(changes)
		before, beforeErr := diskReads(t.dir)
		s, err := run(t)
		after, afterErr := diskReads(t.dir)
		s.Reads = float64(after-before) / float64(max(1, s.Calls))
		s.Note += fmt.Sprintf(", %d leader changes, cache %s, heads %s", metric(changes)-changesBefore,
			formatBytes(metric("distribkv_block_cache_size_bytes")), formatBytes(metric("distribkv_heads_size_bytes")))
		return s, cmp.Or(err, beforeErr, afterErr)
	}
	return r
}

// diskReads returns the completed reads of a directory's device, by all processes. The kernel does not count
// the reads of io_uring for each process.
func diskReads(dir string) (reads int64, err error) {
	var stat unix.Stat_t
	if err := unix.Stat(dir, &stat); err != nil {
		return 0, err
	}
	path := fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(stat.Dev), unix.Minor(stat.Dev))
	text, err := os.ReadFile(path)
	if err != nil {
		return 0, fmt.Errorf("cannot count the disk reads of %s: %w", dir, err)
	}
	_, err = fmt.Sscan(string(text), &reads)
	return reads, err
}

func clerkRun(workload string) func(*trial) (sample, error) {
	return func(t *trial) (sample, error) { return t.runBeyond(workload, t.size, batchSpans) }
}

func (t *trial) beyondFlags(workload string, keys int) string {
	return fmt.Sprintf("%s --workload %s --keys %d --value-size %s --seed %d --timeout 60s",
		deepClerk, workload, keys, t.data.values, t.turn.Add(1))
}

func (t *trial) runBeyond(workload string, keys, spans int) (sample, error) {
	s, err := t.runLoad(t.cluster.urls(), t.beyondFlags(workload, keys), spans)
	s.Note += fmt.Sprintf(", %d B written for each", s.Bytes)
	return s, err
}

// scans includes the calls that end after the window, because one takes seconds with so many in flight.
func scans(t *trial) (sample, error) {
	start := time.Now()
	s, err := t.runBeyond("ycsb-e", t.size, batchSpans)
	s.Rate = float64(s.Calls) / time.Since(start).Seconds()
	s.Note = "within the window " + s.Note
	return s, err
}

// startShared starts a clone that lasts beside that of the other side.
func startShared(t *trial) error {
	if err := t.cluster.start(t.ctx); err != nil {
		return err
	}
	if err := t.moveMembers(); err != nil {
		return err
	}
	return startWarm(t)
}

// startWarm waits for the heads, and fills the caches. Gets reach only the leaders, so puts follow.
func startWarm(t *trial) error {
	c := t.cluster
	if err := c.start(t.ctx); err != nil {
		return err
	}
	if err := cmp.Or(t.awaitHeads(), t.spreadLeaders(len(c.nodes))); err != nil {
		return err
	}
	return cmp.Or(t.warm("get"), t.warm("put"))
}

// warm runs a workload until the first node's cache is full or stops growing.
func (t *trial) warm(workload string) error {
	c := t.cluster
	for before := c.metric(c.nodes[0].url, "distribkv_block_cache_size_bytes"); ; {
		if _, err := t.runBeyond(workload, t.size, warmingSpans); err != nil {
			return err
		}
		cached := c.metric(c.nodes[0].url, "distribkv_block_cache_size_bytes")
		limit := c.metric(c.nodes[0].url, "distribkv_block_cache_limit_bytes")
		if cached <= 1.03*before || cached >= 0.97*limit {
			log.Printf("%s has cached %s of %s", t.server.name, formatBytes(int64(cached)), formatBytes(int64(limit)))
			return nil
		}
		before = cached
	}
}

// awaitHeads returns at once for a version without heads.
func (t *trial) awaitHeads() error {
	return t.retry(func() (failure error) {
		for _, n := range t.cluster.nodes {
			text, err := t.cluster.request("GET", n.url+"/metrics", "")
			pending := sumOfMetric(text, "distribkv_heads_pending_blocks")
			failure = cmp.Or(failure, err, expect("the number of blocks without heads", pending, 0))
		}
		return failure
	})
}

func startOverwritten(t *trial) error {
	if err := startShared(t); err != nil {
		return err
	}
	return t.overwrite(t.size)
}

// overwrite puts at least count random keys.
func (t *trial) overwrite(count int) error {
	before := t.revisions()
	if before == 0 {
		return errors.New("kvctl status reports no revisions")
	}
	l, err := t.startLoad(t.cluster.urls(), t.beyondFlags("put", t.size)+" --duration 7d", 0)
	if err != nil {
		return err
	}
	awaitErr := t.await(l.process, t.span(1), func() bool { return t.revisions() >= before+count })
	s, err := t.stopLoad(l)
	log.Printf("%s overwrites, %s: %s", formatCount(s.Calls), t.server.name, s.Note)
	return cmp.Or(awaitErr, err)
}

// revisions returns the sum over the native shards of one node, or 0 without its status.
func (t *trial) revisions() (sum int) {
	// A saturated cluster may report a problem, so only the output decides.
	output, _ := t.tool("kvctl", t.cluster.urls(), "status").Output()
	var status struct{ Replicas []struct{ Revision int } }
	_ = json.NewDecoder(bytes.NewReader(output)).Decode(&status)
	for _, replica := range status.Replicas {
		sum += replica.Revision
	}
	return sum
}

// renewals uses Go's Clerk, because loadgen has no such workload.
func renewals(t *trial) (sample, error) {
	clerk, err := t.newClerk()
	if err != nil {
		return sample{}, err
	}
	defer clerk.Close()
	hot := &trial{opts: t.opts, ctx: t.ctx, cluster: t.cluster, size: min(hotKeys, t.size)}
	s, err := hot.runCallers(4096, func(key string) error {
		found, err := clerk.SetTTL(t.ctx, key, 24*time.Hour)
		return cmp.Or(err, expect("the presence of a key", found, true))
	})
	s.Note = costRate.format(s.Rate)
	return s, err
}

// restartKilled ends when all nodes are healthy and a linearizable scan has read from every shard.
func restartKilled(t *trial) (sample, error) {
	start := time.Now()
	if err := t.cluster.start(t.ctx); err != nil {
		return sample{}, err
	}
	healthy := time.Since(start)
	_, err := t.kvctl("scan --limit 100 --timeout 10m")
	s := sample{Restart: time.Since(start), CPU: t.cluster.cpuTime()}
	err = cmp.Or(err, t.awaitHeads())
	s.Note = fmt.Sprintf("CPU %s, healthy after %s, no heads pending after %s",
		formatTime(s.CPU), formatTime(healthy), formatTime(time.Since(start)))
	return s, err
}

// coldFollower measures from the start of the last node, which led no shard when it was killed.
func coldFollower(t *trial) (sample, error) {
	last := len(t.cluster.nodes) - 1
	if err := t.spreadLeaders(last); err != nil {
		return sample{}, err
	}
	follower := t.cluster.nodes[last]
	follower.process.kill()
	if err := follower.start(); err != nil {
		return sample{}, err
	}
	s, err := t.runBeyond("put", t.size, followerSpans)
	pending := t.cluster.metric(follower.url, "distribkv_heads_pending_blocks")
	s.Note += fmt.Sprintf(", %s, %.0f blocks pending at the end", ratesByThirds(s), pending)
	return s, err
}

// coldLeaders measures from the kill of the last node, so it includes the elections. The node stays down.
func coldLeaders(t *trial) (sample, error) {
	last := len(t.cluster.nodes) - 1
	t.cluster.nodes[last].process.kill()
	t.cluster.nodes = t.cluster.nodes[:last]
	s, err := t.runBeyond("ycsb-b", t.size, failoverSpans)
	s.Note += ", " + ratesByThirds(s)
	return s, err
}

func ratesByThirds(s sample) string {
	count := len(s.Series)
	if count < 3 {
		return "too short for thirds"
	}
	third := func(i int) float64 { return median(s.Series[i*count/3 : (i+1)*count/3]) }
	return fmt.Sprintf("median rates by thirds: %.0f, %.0f, %.0f", third(0), third(1), third(2))
}
