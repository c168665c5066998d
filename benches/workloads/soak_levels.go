// The soak's samples, and the rule by which they level off.
//
// The first third of a run warms up. A figure levels off if its median in the last third is at most its
// median in the middle third, times a factor, plus a margin. Even growth from zero has a factor of 1.67.

package main

import (
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	samplesPerKill = 5
	windows        = 6
	// A shorter run still fills its caches, its log and its archive.
	judgedFrom = 55 * time.Minute
	// A cluster that slows down would hide the growth of its files.
	rateShareMin = 0.9
)

// A level is a figure of each sample. Those of a node are the spared node's.
type level struct {
	name           string
	factor, margin float64 // A level without a factor only explains the others.
	read           func(reading) float64
}

// A reading has the sources of one sample.
type reading struct {
	*node
	nodes               []*node
	metrics, archiveDir string
	writes              sample
}

var levels = []level{
	{name: "mapped_mib", read: resident("RssFile")},
	{name: "anonymous_mib", read: anonymousMiB},
	{name: "cache_mib", read: cacheMiB},
	{name: "memtables_mib", read: memtablesMiB},
	// The cache shrinks as the heap grows, and the memtables vary with the flushes. Both would hide a leak.
	{"other_heap_mib", 1, 4, func(r reading) float64 {
		return anonymousMiB(r) - cacheMiB(r) - memtablesMiB(r)
	}},
	{"sessions", 1.2, 16, gauge("distribkv_sessions", 1)},
	{"descriptors", 1, 4, func(r reading) float64 { return extraDescriptors(r.process) }},
	{"disk_mib", 1.2, 16, func(r reading) float64 { return allocatedMiB(r.dataDir) }},
	{"all_disks_mib", 1.2, 16, func(r reading) (sum float64) {
		for _, n := range r.nodes {
			sum += allocatedMiB(n.dataDir)
		}
		return sum
	}},
	{"archive_mib", 1.2, 16, func(r reading) float64 { return allocatedMiB(r.archiveDir) }},
	{"p99_ms", 1.4, 10, func(r reading) float64 { return r.writes.P99.Seconds() * 1e3 }},
}

var (
	anonymousMiB = resident("RssAnon")
	cacheMiB     = gauge("distribkv_block_cache_size_bytes", 1<<20)
	memtablesMiB = gauge("distribkv_memtable_size_bytes", 1<<20)
)

func resident(field string) func(reading) float64 {
	return func(r reading) float64 { return float64(r.process.memory(field)) / (1 << 20) }
}

func gauge(name string, unit float64) func(reading) float64 {
	return func(r reading) float64 { return sumOfMetric(r.metrics, name) / unit }
}

// extraDescriptors omits one descriptor for each existing file. The number of files varies with the merges, and
// the disk space limits it.
func extraDescriptors(p *process) (count float64) {
	links, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", p.pid()))
	seen := map[string]bool{}
	for _, link := range links {
		path, _ := os.Readlink(link)
		if _, err := os.Stat(path); err != nil || seen[path] {
			count++
		}
		seen[path] = true
	}
	return count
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
	rates     []float64            // writes a second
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
	m.rates = append(m.rates, float64(writes.Calls)/(elapsed-m.elapsed).Seconds())
	m.elapsed = elapsed
	line := fmt.Sprintf("sample at=%s writes=%d", elapsed.Round(time.Second), writes.Calls)
	spared := s.cluster.nodes[0]
	metrics, err := s.cluster.request("GET", spared.url+"/metrics", "")
	s.verdicts.record("the spared node reports its metrics", err)
	for _, l := range levels {
		figure := l.read(reading{spared, s.cluster.nodes, metrics, s.archive.url, writes})
		m.series[l.name] = append(m.series[l.name], figure)
		line += fmt.Sprintf(" %s=%.0f", l.name, figure)
	}
	loadAverages, _ := os.ReadFile("/proc/loadavg")
	hostLoad, _, _ := strings.Cut(string(loadAverages), " ")
	line += fmt.Sprintf(" median_ms=%.1f longest_ms=%d cpu_s=%.1f host_load=%s retries=%d",
		writes.Median.Seconds()*1e3, writes.Longest.Milliseconds(),
		spared.process.cpuTime().Seconds(), hostLoad, retries)
	if retries > 0 {
		line += fmt.Sprintf(" last_error=%q", lastRetry)
	}
	log.Print(line)
}

// printWindows prints the median of each level in equal parts of the run.
func (m *meter) printWindows() {
	samples := len(m.rates)
	if samples < windows {
		return
	}
	fmt.Printf("%-16s", "median until")
	for i := range windows {
		fmt.Printf("%10s", (m.elapsed * time.Duration(i+1) / windows).Round(time.Second))
	}
	for _, l := range levels {
		fmt.Printf("\n%-16s", l.name)
		for i := range windows {
			fmt.Printf("%10.1f", median(m.series[l.name][i*samples/windows:(i+1)*samples/windows]))
		}
	}
	fmt.Println()
}

func (m *meter) judge(v *verdicts, rate float64) {
	third := len(m.series[levels[0].name]) / 3
	if m.elapsed < judgedFrom || third == 0 {
		log.Printf("the levels are not judged: that needs %s and three samples", judgedFrom)
		return
	}
	var tooSlow error
	if lowest := min(median(m.rates[third:2*third]), median(m.rates[2*third:])); lowest < rate*rateShareMin {
		tooSlow = fmt.Errorf("%.0f of %.0f writes a second", lowest, rate)
	}
	v.record("the load keeps its rate", tooSlow)
	for _, l := range levels {
		if l.factor == 0 {
			continue
		}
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
