// Gigabytes of data, mostly under loadgen's load of Kubernetes.

package main

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

const (
	kubernetes = "--target etcd --workload kubernetes --keys # --report-interval 7d "
	// About the length of that load's keys.
	objectKeyBytes = 40
	pacedUpdates   = kubernetes + "--phases update --rate 1000 --errors-max-percent 0"
	nativeValues   = "--keys # --value-size 1024 --in-flight 252"
)

var largeScenarios = []scenario{
	// This one is short enough for the repeated runs of the chart.
	phaseScenario("80mb", objectBytes, 50, scenario{size: 20_000, followers: 2}),
	phaseScenario("1gb", objectBytes, 50, scenario{size: 250_000, followers: 2}),
	phaseScenario("random", objectBytes, 100, scenario{size: 250_000, followers: 2}),
	phaseScenario("4gb", objectBytes, 50, scenario{size: 1_000_000}),
	phaseScenario("small", smallBytes, 50, scenario{size: 5_000_000}),
	phaseScenario("20gb", objectBytes, 50, scenario{size: 5_000_000, memoryMiB: 2048}),
	phaseScenario("30gb", 16<<10, 50, scenario{size: 1_850_000, memoryMiB: 4096}),
	{size: 4_000_000, bothSizes: true, load: preload(nativeValues), pause: 1, rows: []row{
		{name: "native-overwrite", title: "native overwrites of # values of 1 KiB",
			cost: costRate, oursOnly: true, run: loadRow(nativeValues+" --timeout 60s", 40)},
	}},
	{size: 500_000, followers: 2, load: createObjects(""), pause: 1, rows: []row{
		{name: "join", title: "1,000 updates a second while a fourth node joins, # objects",
			cost: costP99, oursOnly: true, run: func(t *trial) (sample, error) { return join(t, pacedUpdates) }},
	}},
	{size: 1_000_000, followers: 2, load: createObjects(""), pause: 1, rows: []row{
		{name: "wiped", title: "1,000 updates a second while a wiped node recovers, # objects",
			cost: costP99, oursOnly: true, run: recoverWiped},
	}},
}

func createObjects(flags string) func(*trial) error {
	return func(t *trial) (err error) {
		t.created, err = t.runLoad(t.cluster.urls(), kubernetes+flags+" --phases create", 0)
		return err
	}
}

// phaseScenario has a row for each phase of the load, and for a restart, a snapshot and a join.
func phaseScenario(prefix string, valueBytes, incompressiblePercent int, s scenario) scenario {
	values := fmt.Sprintf("--value-size %d --incompressible-percent %d", valueBytes, incompressiblePercent)
	phase := func(flags string, multiple int) func(*trial) (sample, error) {
		return loadRow(kubernetes+values+" --phases "+flags, multiple)
	}
	// The updates of a gigabyte need time to meet its merges.
	updateSpans := 42
	if s.size*valueBytes < 1e9 {
		updateSpans = 8
	}
	update := func(t *trial) (sample, error) {
		s, err := phase("update", updateSpans)(t)
		written := float64(s.Bytes) / float64(objectKeyBytes+valueBytes)
		s.Note += fmt.Sprintf(", %s bytes written for each updated", formatNumber(written))
		return s, err
	}
	age := func(t *trial) error {
		_, err := phase("update --updates-per-key 3", 1)(t)
		return err
	}
	s.load, s.pause = createObjects(values), 1
	s.rows = []row{
		{name: "create", title: "create", run: func(t *trial) (sample, error) { return t.created, nil }},
		{name: "update", title: "update", run: update},
		{name: "get", title: "get", run: phase("get", 8)},
		{name: "list-500", title: "list, pages of 500", run: phase("list --page-sizes 500", 0)},
		{name: "list-10000", title: "list, pages of 10,000", run: phase("list --page-sizes 10000", 0)},
		{name: "keys", title: "list of keys", run: phase("keys", 0)},
		{name: "steady", title: "update after three of each key", oursOnly: true, prepare: age, run: update},
		{name: "restart", title: "restart after a kill", cost: costLongest, run: restart},
		{name: "snapshot", title: "snapshot", cost: costLongest, run: receiveSnapshot},
		{name: "join", title: "1,000 updates a second while a node joins", cost: costP99, oursOnly: true,
			run: func(t *trial) (sample, error) { return join(t, pacedUpdates+" "+values) }},
	}
	for i, r := range s.rows {
		r.name, r.cost = prefix+"-"+r.name, cmp.Or(r.cost, costRate)
		r.title += fmt.Sprintf(", # objects of %s B", formatCount(valueBytes))
		s.rows[i] = r
	}
	return s
}

func restart(t *trial) (sample, error) {
	var w stopwatch
	t.cluster.stop()
	err := w.time(func() error { return t.cluster.start(t.ctx) })
	return w.sample(), err
}

// receiveSnapshot verifies a snapshot without storing it, so that the disk needs no room for it.
func receiveSnapshot(t *trial) (sample, error) {
	t.reconnect()
	s, err := t.once(func() error { return copySnapshot(t, io.Discard) })
	s.Note = fmt.Sprintf("CPU %s, peak RSS %s", formatTime(s.CPU), formatBytes(s.PeakRSS))
	return s, err
}

// join measures from the addition of a member to its promotion.
func join(t *trial, updates string) (sample, error) {
	urls := t.cluster.urls()
	var before sample
	// The first updates run during the merges that the creates have left.
	err := parallel(2, 1, func(int) (err error) {
		before, err = t.runLoad(urls, updates, 40)
		return err
	})
	peerURLs, portErr := freeURLs(1)
	if err := cmp.Or(err, portErr); err != nil {
		return sample{}, err
	}
	cmd := exec.Command(t.server.path, append([]string{"--data-dir", filepath.Join(t.dir, "new"),
		"--join", t.cluster.nodes[0].peerURL, "--initial-advertise-peer-urls", peerURLs[0]},
		t.server.args...)...)
	cmd.Env = environment()
	start := time.Now()
	s, err := t.duringLoad(urls, updates, func() error {
		if _, err := t.run(t.tool("kvctl", urls, "member add new --peer-urls "+peerURLs[0])); err != nil {
			return err
		}
		joining, err := t.spawn(cmd)
		if err != nil {
			return err
		}
		return t.await(joining, t.span(1)/2, func() bool {
			return int(t.cluster.metric(urls[0], `distribkv_cluster_members{state="voter"}`)) > len(urls)
		})
	})
	s.Note += fmt.Sprintf(", joined in %s, p99 before %s",
		formatTime(time.Since(start)), formatTime(before.P99))
	return s, err
}

// recoverWiped follows tuning/recovery/lost-node.md, and kills the node again when it has a third of the data.
func recoverWiped(t *trial) (sample, error) {
	lost := t.cluster.nodes[2]
	lost.process.kill()
	full, err := lost.diskSpace()
	if err := cmp.Or(err, os.RemoveAll(lost.dataDir)); err != nil {
		return sample{}, err
	}
	isReady := func() bool { return t.cluster.answers(lost.url + "/readyz") }
	var arrived sample
	isPartial := func() bool {
		arrived, _ = lost.diskSpace() // A failure only delays the kill.
		return arrived.Bytes > full.Bytes/3 && t.cluster.answers(lost.url+"/livez") || isReady()
	}
	runUntil := func(isDone func() bool, flags ...string) error {
		lost.process.kill()
		if err := lost.start(flags...); err != nil {
			return err
		}
		return t.await(lost.process, 50*time.Millisecond, isDone)
	}
	start := time.Now()
	s, err := t.duringLoad(t.cluster.urls()[:2], pacedUpdates, func() error {
		if err := runUntil(isPartial, "--recover"); err != nil {
			return err
		}
		return runUntil(isReady)
	})
	// The process has changed, and its CPU time with it.
	s.CPU = 0
	s.Note += fmt.Sprintf(", killed at %s of %s, ready in %s",
		formatBytes(arrived.Bytes), formatBytes(full.Bytes), formatTime(time.Since(start)))
	return s, err
}
