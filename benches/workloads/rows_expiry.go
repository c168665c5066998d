// New keys that expire, at saturation: their rate, and whether keys, disk and memory level off.

package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"log"
	"time"
)

const (
	plainName = "plain puts"

	// Multiples of --duration. A sample is taken after each time to live.
	ttlSpans      = 30
	expiringSpans = 600
	// Plain puts would fill the disk. The shorter run favours this control, because it has less to merge.
	plainSpans = expiringSpans / 5
)

var expiryScenarios = []scenario{
	// With this memory, the caches are full in the first third.
	{followers: 2, memoryMiB: 2048, control: plainName, pause: 2, rows: []row{
		{name: "expiring-put", title: "puts of new keys that live for a twentieth of the run", cost: costRate,
			moreCosts: []cost{costCPU, costClient, costPeak}, run: expiringPuts},
	}},
}

// expiringPuts samples the first node, and notes the median of each figure in each third of the run.
func expiringPuts(t *trial) (sample, error) {
	flags, spans := deepClerk+" --workload insert --timeout 60s --errors-max-percent 0", plainSpans
	if t.server.name != plainName {
		flags += fmt.Sprintf(" --ttl %dms", t.span(ttlSpans).Milliseconds())
		spans = expiringSpans
	}
	l, err := t.startLoad(t.cluster.urls(), flags, spans)
	if err != nil {
		return sample{}, err
	}
	names := []string{"puts_per_s", "stored_keys", "disk_mib", "rss_mib"}
	series := make([][]float64, len(names))
	first, start := t.cluster.nodes[0], time.Now()
	sampled, putsBefore := start, 0.0
	for at := ttlSpans; at <= spans; at += ttlSpans {
		sleep(t.ctx, time.Until(start.Add(t.span(at))))
		now := time.Now()
		freed := t.cluster.metric(first.url, `distribkv_shard_expired_keys_total{group="hashed"}`)
		keys, err := t.storedKeys(first)
		if err != nil {
			log.Print("skipping a sample: ", err)
			continue
		}
		puts := float64(keys) + freed
		rate := (puts - putsBefore) / now.Sub(sampled).Seconds()
		rss := float64(first.process.memory("VmRSS") >> 20)
		line := fmt.Sprint("sample at=", now.Sub(start).Round(time.Second/10))
		for i, figure := range []float64{rate, float64(keys), allocatedMiB(first.dataDir), rss} {
			series[i] = append(series[i], figure)
			line += fmt.Sprintf(" %s=%.0f", names[i], figure)
		}
		log.Print(line)
		sampled, putsBefore = now, puts
	}
	s, err := t.finishLoad(l)
	if samples := len(series[0]); samples < 3 {
		return s, cmp.Or(err, fmt.Errorf("only %d samples", samples))
	}
	for i, figures := range series {
		middle, last := len(figures)/3, 2*len(figures)/3
		s.Note += fmt.Sprintf("; %s by thirds: %.0f, %.0f, %.0f", names[i],
			median(figures[:middle]), median(figures[middle:last]), median(figures[last:]))
	}
	return s, err
}

// storedKeys counts the native keys of a node, including expired ones that are not freed yet.
func (t *trial) storedKeys(n *node) (keys int, err error) {
	// A saturated cluster may report a problem, so only the output decides.
	output, runErr := t.tool("kvctl", []string{n.url}, "status").Output()
	for lines := json.NewDecoder(bytes.NewReader(output)); ; {
		var status struct {
			Address  string
			Replicas []struct{ Keys int }
		}
		if err := lines.Decode(&status); err != nil {
			return 0, fmt.Errorf("no status of %s: %w", n.url, cmp.Or(runErr, err))
		}
		if status.Address != n.address() || len(status.Replicas) == 0 {
			continue
		}
		for _, replica := range status.Replicas {
			keys += replica.Keys
		}
		return keys, nil
	}
}
