// The soak's samples, and the rule by which they level off.
//
// The first third of a run warms up. A figure levels off if its median in the last third is at most its
// median in the middle third, times a factor, plus a margin. Even growth from zero has a factor of 1.67.

package main

import (
	"fmt"
	"log"
	"os"
	"strings"
	"time"
)

const (
	samplesPerKill = 5
	// A shorter run still fills its caches, its log and its archive.
	judgedFrom = 55 * time.Minute
)

// A level is a figure that must not keep growing. Those of a node are the spared node's.
type level struct {
	name           string
	factor, margin float64
	read           func(s *soak, writes sample) float64
}

var levels = []level{
	{"memory_mib", 1.1, 4, func(s *soak, _ sample) float64 {
		return float64(s.cluster.nodes[0].process.memory("RssAnon")) / (1 << 20)
	}},
	{"descriptors", 1.1, 8, func(s *soak, _ sample) float64 {
		open, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", s.cluster.nodes[0].process.pid()))
		return float64(len(open))
	}},
	{"disk_mib", 1.2, 16, func(s *soak, _ sample) float64 {
		return allocatedMiB(s.cluster.nodes[0].dataDir)
	}},
	{"archive_mib", 1.2, 16, func(s *soak, _ sample) float64 { return allocatedMiB(s.archive.url) }},
	{"p99_ms", 2, 10, func(_ *soak, writes sample) float64 { return writes.P99.Seconds() * 1e3 }},
}

func allocatedMiB(dir string) float64 {
	bytes, err := allocatedBytes(dir)
	if err != nil {
		log.Print(err)
	}
	return float64(bytes) / (1 << 20)
}

// A meter has the writes and retries since the last sample, and all earlier samples.
type meter struct {
	stopwatch
	retries   int
	lastRetry error
	elapsed   time.Duration        // at the last sample
	series    map[string][]float64 // by the name of the level
}

func (m *meter) countRetry(err error) {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	m.retries++
	m.lastRetry = err
}

// sample prints one line. The load average helps to tell a slow host from a slow cluster.
func (m *meter) sample(s *soak, elapsed time.Duration) {
	m.mutex.Lock()
	writes, retries, lastRetry := m.stopwatch.sample(), m.retries, m.lastRetry
	m.latencies, m.retries = nil, 0
	m.mutex.Unlock()
	m.elapsed = elapsed
	line := fmt.Sprintf("sample at=%s writes=%d", elapsed.Round(time.Second), writes.Calls)
	for _, l := range levels {
		figure := l.read(s, writes)
		m.series[l.name] = append(m.series[l.name], figure)
		line += fmt.Sprintf(" %s=%.0f", l.name, figure)
	}
	loadAverages, _ := os.ReadFile("/proc/loadavg")
	hostLoad, _, _ := strings.Cut(string(loadAverages), " ")
	line += fmt.Sprintf(" median_ms=%.1f longest_ms=%d cpu_s=%.1f host_load=%s retries=%d",
		writes.Median.Seconds()*1e3, writes.Longest.Milliseconds(),
		s.cluster.nodes[0].process.cpuTime().Seconds(), hostLoad, retries)
	if retries > 0 {
		line += fmt.Sprintf(" last_error=%q", lastRetry)
	}
	log.Print(line)
}

func (m *meter) judge(v *verdicts) {
	third := len(m.series[levels[0].name]) / 3
	if m.elapsed < judgedFrom || third == 0 {
		log.Printf("the levels are not judged: that needs %s and three samples", judgedFrom)
		return
	}
	for _, l := range levels {
		series := m.series[l.name]
		middle, last := median(series[third:2*third]), median(series[2*third:])
		limit := middle*l.factor + l.margin
		var err error
		if last > limit {
			err = fmt.Errorf("the limit is %.0f", limit)
		}
		v.record(fmt.Sprintf("%s levels off: %.0f, then %.0f", l.name, middle, last), err)
	}
}
