// Keyspaces: their idle cost, and their effect on each other. All rows have three nodes.

package main

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"
)

const (
	// Also the distance between the ports of a keyspace on two nodes.
	keyspacesMax = 1000

	secondCluster    = "second cluster"
	lightPuts        = "--workload put --keys 100 --value-size 100 --rate 100"
	saturatingWrites = "--workload put --keys 100000 --value-size 4096 --in-flight 96"
)

var tenantScenarios = []scenario{
	// The pause outlasts the first flushes of the keyspaces, which are no idle work.
	{size: keyspacesMax, followers: 2, memoryMiB: 1024, keyspaces: true, load: loadManyKeyspaces, pause: 75,
		rows: []row{
			{name: "keyspaces-create", title: "from a creation to the first write, # keyspaces",
				cost: costMedian, oursOnly: true,
				run: func(t *trial) (sample, error) { return t.keyspaces.creations.sample(), nil }},
			{name: "keyspaces-idle", title: "added by # idle keyspaces",
				cost: costShare, oursOnly: true, run: idleKeyspaces},
			{name: "keyspaces-memory", title: "added by # idle keyspaces",
				cost: costMemory, oursOnly: true, run: idleKeyspaces},
		}},
	tenantScenario("tenants", 8),
	neighbourScenario("lists", "--workload scan --keys 10000 --scan-length 500 --in-flight 32"),
	neighbourScenario("writes", saturatingWrites),
	neighbourScenario("watchers", "--workload put --keys 10000 --value-size 1024 --in-flight 16 --watchers 500"),
}

// keyspaces describes those that the load has created.
type keyspaces struct {
	urls      [][]string // by keyspace and node
	creations stopwatch
	without   sample // the usage before the first one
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

// createKeyspaces writes markerKey to each.
func (t *trial) createKeyspaces(count int) error {
	first, err := freePorts(len(t.cluster.nodes) * keyspacesMax)
	if err != nil {
		return err
	}
	return parallel(count, 1, func(i int) error {
		var urls []string
		for node := range t.cluster.nodes {
			urls = append(urls, fmt.Sprint("http://127.0.0.1:", first+i+node*keyspacesMax))
		}
		t.keyspaces.urls = append(t.keyspaces.urls, urls)
		create := t.tool("kvctl", t.cluster.urls(), fmt.Sprintf("keyspace create tenant-%d --port %d", i, first+i))
		return t.keyspaces.creations.time(func() error {
			if _, err := t.run(create); err != nil {
				return err
			}
			return putOnNewConnection(urls[0])
		})
	})
}

// putOnNewConnection uses the JSON gateway.
func putOnNewConnection(url string) error {
	body := fmt.Sprintf(`{"key": %q}`, base64.StdEncoding.EncodeToString([]byte(markerKey)))
	client := http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Post(url+"/v3/kv/put", "application/json", strings.NewReader(body))
	if err != nil {
		return err
	}
	defer response.Body.Close()
	return expect("status of a put", response.StatusCode, http.StatusOK)
}

func loadManyKeyspaces(t *trial) error {
	sleep(t.ctx, t.span(2))
	t.keyspaces.without = t.usage(t.span(5))
	return t.createKeyspaces(t.size)
}

func idleKeyspaces(t *trial) (sample, error) {
	s := t.usage(t.span(10))
	s.Note = fmt.Sprintf("in all %s and %s", costShare.format(s.Share), s.Note)
	s.Share -= t.keyspaces.without.Share
	s.Bytes -= t.keyspaces.without.Bytes
	return s, nil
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
		{name: name, title: "# tenants, each with 10 puts a second and 50 watchers", cost: costShare, run: tenants},
	}}
}

func tenants(t *trial) (sample, error) {
	const flags = "--target etcd --workload put --keys 1000 --value-size 4096 --rate 10 --watchers 50 --duration 1h"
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
func neighbourScenario(name, busyFlags string) scenario {
	load := func(t *trial) error {
		if _, err := t.startCluster(scenario{followers: 2}); err != nil {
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
		return t.beside(t.keyspaces.urls[0], "--target etcd "+busyFlags+spread, func() (sample, error) {
			return t.runLoad(light, "--target etcd "+lightPuts+spread, 10)
		})
	}
	return scenario{
		followers: 2, args: "--cores 1", control: secondCluster, controlArgs: "--cores 1", keyspaces: true,
		load: load, pause: 2,
		rows: []row{{name: "neighbour-" + name, title: "100 puts a second beside " + name, cost: costP99, run: run}},
	}
}

// beside measures calls during a run of loadgen.
func (t *trial) beside(urls []string, flags string, measure func() (sample, error)) (sample, error) {
	l, err := t.startLoad(urls, flags+" --duration 1h", 0)
	if err != nil {
		return sample{}, err
	}
	sleep(t.ctx, t.span(1))
	s, err := measure()
	busy, busyErr := t.stopLoad(l)
	// The CPU time is that of the other load.
	s.CPU = 0
	s.Note = fmt.Sprintf("beside %s, CPU %s, longest %s", busy.Note, formatTime(busy.CPU), formatTime(busy.Longest))
	return s, cmp.Or(err, busyErr)
}
