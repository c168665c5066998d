// Raft groups that share the log, the memory and the time of one core.

package main

import (
	"fmt"
	"os"
)

var groupScenarios = []scenario{
	{args: "--cores 1 --shards 1000", load: preload("--keys 10000"), pause: 1, rows: []row{
		{name: "groups-log", title: "saturating etcd puts beside 1,000 shards with unflushed keys",
			cost: costRate, oursOnly: true, run: loadRow("--target etcd "+saturatingWrites, 40)},
	}},
	{size: 150_000, args: "--cores 1 --shards 256", memoryMiB: 256, pause: 1, rows: []row{
		{name: "groups-memory", title: "# values of 4 KiB into 256 shards, with 256 MiB",
			cost: costRate, oursOnly: true, run: fillShards},
	}},
	{args: "--cores 1 --shards 1", pause: 1, rows: []row{
		{name: "groups-alone", title: "100 native puts a second",
			cost: costP99, oursOnly: true, run: loadRow(lightPuts, 10)},
		{name: "groups-neighbour", title: "100 native puts a second beside a saturated group",
			cost: costP99, oursOnly: true, run: besideSaturatedGroup},
	}},
	// The pause outlasts the first flushes.
	{followers: 2, args: "--cores 1 --shards 1000", pause: 50, rows: []row{
		{name: "groups-idle", title: "1,000 idle shards", cost: costShare, oursOnly: true, run: idle},
	}},
}

func fillShards(t *trial) (sample, error) {
	s, err := t.runLoad(t.cluster.urls(), "--load --keys # --value-size 4096", 0)
	files, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", t.cluster.nodes[0].process.pid()))
	s.Note += fmt.Sprintf(", %s open files", formatCount(len(files)))
	return s, err
}

func besideSaturatedGroup(t *trial) (sample, error) {
	urls := t.cluster.urls()
	return t.beside(urls, saturatingWrites, func() (sample, error) { return t.runLoad(urls, lightPuts, 10) })
}
