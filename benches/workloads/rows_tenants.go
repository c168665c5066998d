// Keyspaces: their idle cost, and their effect on each other.

package main

import (
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	// Also the distance between the ports of a keyspace on two nodes.
	keyspacesMax = 1000

	secondCluster    = "second cluster"
	lightPuts        = "--workload put --keys 100 --value-size 100 --rate 100"
	saturatingWrites = "--workload put --keys 100000 --value-size 4096 --in-flight 96"
	largeLists       = "--workload scan --keys 10000 --scan-length 500 --in-flight 32"
	watchedWrites    = "--keys 10000 --value-size 1024 --in-flight 16 --watchers 500"
)

var tenantScenarios = []scenario{
	manyKeyspaces(
		row{name: "keyspaces-create", title: "from a creation to the first write, # keyspaces",
			cost: costMedian, oursOnly: true,
			run: func(t *trial) (sample, error) { return t.created, nil }},
		row{name: "keyspaces-idle", title: "added by # idle keyspaces",
			cost: costShare, oursOnly: true, run: idleKeyspaces},
		row{name: "keyspaces-memory", title: "added by # idle keyspaces",
			cost: costMemory, oursOnly: true, run: idleKeyspaces}),
	tenantScenario("tenants-8", 8),
	neighbourScenario("lists", largeLists, 2),
	neighbourScenario("writes", saturatingWrites, 2),
	neighbourScenario("watchers", watchedWrites, 2),
	neighbourScenario("lists", largeLists, 0),
	neighbourScenario("writes", saturatingWrites, 0),
	neighbourScenario("watchers", watchedWrites, 0),
}

var keyspaceScenarios = []scenario{
	manyKeyspaces(row{name: "keyspaces-busy", title: "100 puts a second to # keyspaces, one saturated",
		cost: costLongest, oursOnly: true, run: busyKeyspace}),
	tenantScenario("tenants-30", 30),
	neighbourScenario("nothing", "", 2),
	{followers: 2, args: "--cores 2", keyspaces: true, pause: 2,
		load: func(t *trial) error { return t.createKeyspaces(2) },
		rows: []row{{name: "keyspaces-two", title: "one of two saturated keyspaces",
			cost: costRate, oursOnly: true, run: twoKeyspaces}}},
}

// keyspaces describes those that the load has created.
type keyspaces struct {
	urls    [][]string // by keyspace and node
	without sample     // the usage before the first one
}

// freePorts returns the first of many consecutive ports, below those that the kernel assigns.
func freePorts(count int) (int, error) {
	first := 12000
	for port := first; port < 32768; port++ {
		listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
		if err != nil {
			first = port + 1
			continue
		}
		listener.Close()
		if port-first+1 == count {
			return first, nil
		}
	}
	return 0, errors.New("too few consecutive ports are free")
}

// createKeyspace returns its URL on each node.
func (t *trial) createKeyspace(name string, port int) (urls []string, err error) {
	for i, n := range t.cluster.nodes {
		scheme, _, _ := strings.Cut(n.url, ":")
		urls = append(urls, fmt.Sprint(scheme, "://127.0.0.1:", port+i*keyspacesMax))
	}
	create := fmt.Sprintf("keyspace create %s --port %d", name, port)
	_, err = t.run(t.tool("kvctl", t.cluster.urls(), create))
	return urls, err
}

// createKeyspaces writes markerKey to each, and measures the time until then.
func (t *trial) createKeyspaces(count int) error {
	first, err := freePorts(len(t.cluster.nodes) * keyspacesMax)
	if err != nil {
		return err
	}
	var w stopwatch
	err = parallel(count, 1, func(i int) error {
		return w.time(func() error {
			urls, err := t.createKeyspace(fmt.Sprint("tenant-", i), first+i)
			if err != nil {
				return err
			}
			t.keyspaces.urls = append(t.keyspaces.urls, urls)
			return t.putMarker(urls[0])
		})
	})
	t.created = w.sample()
	return err
}

// putMarker uses the JSON gateway, on a new connection.
func (t *trial) putMarker(url string) error {
	body := fmt.Sprintf(`{"key": %q}`, base64.StdEncoding.EncodeToString([]byte(markerKey)))
	_, err := t.cluster.request("POST", url+"/v3/kv/put", body)
	return err
}

func manyKeyspaces(rows ...row) scenario {
	load := func(t *trial) error {
		sleep(t.ctx, t.span(2))
		t.keyspaces.without = t.usage(t.span(5))
		return t.createKeyspaces(t.size)
	}
	// The pause outlasts the first flushes of the keyspaces, which are no idle work.
	return scenario{
		size: keyspacesMax, followers: 2, memoryMiB: 1024, keyspaces: true, load: load, pause: 75, rows: rows,
	}
}

func idleKeyspaces(t *trial) (sample, error) {
	s := t.usage(t.span(10))
	s.Note = fmt.Sprintf("in all %s and %s", costShare.format(s.Share), s.Note)
	s.Share -= t.keyspaces.without.Share
	s.Bytes -= t.keyspaces.without.Bytes
	return s, nil
}

func busyKeyspace(t *trial) (sample, error) {
	busy, others := t.keyspaces.urls[0], t.keyspaces.urls[min(1, t.size-1):]
	return t.beside(busy, saturatingWrites, func() (sample, error) {
		put := func(i int) error { return t.putMarker(others[i%len(others)][0]) }
		return t.atRate(100, 256, t.span(75), put)
	})
}

// twoKeyspaces notes the CPU time of the first node's executors since their start.
func twoKeyspaces(t *trial) (sample, error) {
	s, err := t.beside(t.keyspaces.urls[0], saturatingWrites, func() (sample, error) {
		return t.runLoad(t.keyspaces.urls[1], "--target etcd "+saturatingWrites, 12)
	})
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*", t.cluster.nodes[0].process.pid()))
	for _, thread := range threads {
		name, _ := os.ReadFile(thread + "/comm")
		counters, _ := os.ReadFile(thread + "/schedstat")
		var used time.Duration
		if _, err := fmt.Sscan(string(counters), &used); err == nil && used > t.span(1)/2 {
			s.Note += fmt.Sprintf(", %s %s", strings.TrimSpace(string(name)), formatTime(used))
		}
	}
	return s, err
}

// tenantScenario gives each tenant a keyspace, or a cluster of etcd.
func tenantScenario(name string, count int) scenario {
	load := func(t *trial) error {
		if t.server.name != etcdName {
			return t.createKeyspaces(t.size)
		}
		for len(t.clusters) < t.size {
			if _, err := t.startCluster(scenario{followers: 2}); err != nil {
				return err
			}
		}
		for _, c := range t.clusters {
			t.keyspaces.urls = append(t.keyspaces.urls, c.urls())
		}
		return nil
	}
	return scenario{size: count, followers: 2, keyspaces: true, load: load, pause: 2, rows: []row{
		{name: name, title: "# tenants, each with 10 puts a second and 50 watchers",
			cost: costShare, run: tenants},
	}}
}

func tenants(t *trial) (sample, error) {
	const flags = "--target etcd --keys 1000 --value-size 4096 --rate 10 --watchers 50 --duration 7d"
	var loads []load
	for _, urls := range t.keyspaces.urls {
		l, err := t.startLoad(urls, flags+spread, 0)
		if err != nil {
			return sample{}, err
		}
		loads = append(loads, l)
	}
	sleep(t.ctx, t.span(3))
	s := t.usage(t.span(15))
	var rate float64
	var p99s []float64
	for _, l := range loads {
		calls, err := t.stopLoad(l)
		if err != nil {
			return s, err
		}
		rate += calls.Rate
		p99s = append(p99s, float64(calls.P99))
	}
	s.Note += fmt.Sprintf(", %s, median p99 %s", costRate.format(rate), costP99.format(median(p99s)))
	return s, nil
}

// neighbourScenario measures a light keyspace on the core of a busy one. In the control run the light load
// goes to a second cluster, which shows the cost of sharing only the host. Both runs start both clusters.
// Three nodes take turns on the first CPU, so their calls also wait for the kernel. A single node has it alone.
func neighbourScenario(name, busyFlags string, followers int) scenario {
	prefix, title := "neighbour-", "100 puts a second beside "+name
	if followers == 0 {
		prefix, title = "single-", title+", one node"
	}
	load := func(t *trial) error {
		if _, err := t.startCluster(scenario{followers: followers}); err != nil {
			return err
		}
		if err := t.createKeyspaces(2); err != nil {
			return err
		}
		_, err := t.runLoad(t.keyspaces.urls[0], "--target etcd --load --keys 10000 --value-size 4096", 0)
		return err
	}
	run := func(t *trial) (sample, error) {
		light := t.keyspaces.urls[1]
		if t.server.name == secondCluster {
			light = t.clusters[1].urls()
		}
		measure := func() (sample, error) {
			s, err := t.runLoad(light, "--target etcd "+lightPuts+spread, 10)
			s.CPU = 0 // It is that of the first cluster.
			return s, err
		}
		if busyFlags == "" {
			return measure()
		}
		return t.beside(t.keyspaces.urls[0], busyFlags+spread, measure)
	}
	return scenario{
		followers: followers, args: "--cores 1", control: secondCluster, controlArgs: "--cores 1", keyspaces: true,
		load: load, pause: 2,
		rows: []row{{name: prefix + name, title: title, cost: costP99, run: run}},
	}
}

// beside measures calls during a load of the etcd API.
func (t *trial) beside(urls []string, flags string, measure func() (sample, error)) (s sample, err error) {
	busy, err := t.duringLoad(urls, "--target etcd "+flags, func() (err error) {
		sleep(t.ctx, t.span(1))
		s, err = measure()
		return err
	})
	// The CPU time belongs to both loads.
	s.CPU = 0
	s.Note = fmt.Sprintf("beside %s, CPU %s, longest %s",
		busy.Note, formatTime(busy.CPU), formatTime(busy.Longest))
	return s, err
}
