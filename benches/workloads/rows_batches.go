// Clients with many operations in flight: the Clerk, Batch, Python, Txns of the etcd API, and other stores.
// All rows have three nodes, most have values of 256 B, and their figures are for one key.

package main

import (
	"cmp"
	"fmt"
	"os/exec"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	pipelineName = "Pipeline"
	unaryName    = "unary"

	// One Pipeline has at most 1,024 operations in flight, so this needs several for each node.
	deepPipeline = "--target pipeline --in-flight 4096" + spread
	deepClerk    = "--target clerk --in-flight 4096"
	megabyte     = " --value-size 1048576"
	// Numbers of calls in flight.
	deep, shallow = 4096, 256
	// The length of a run, as a multiple of --duration.
	batchSpans = 4
)

var batchScenarios = []scenario{
	batchScenario(scenario{control: pipelineName, load: loadNative},
		putsAndGets("clerk-%s", "%ss of the Clerk, 1,024 in flight", againstPipeline("clerk")),
		putsAndGets("batch-%s", "%ss in Batches of 100, 1,024 in flight", againstPipeline("batch"))),
	batchScenario(scenario{control: pipelineName, load: loadNative, isSecure: true},
		putsAndGets("clerk-%s-secure", "%ss of the Clerk, TLS and a login", againstPipeline("clerk"))),
	batchScenario(scenario{load: loadNative}, []row{
		{name: "clerk-lone", title: "a lone put of the Clerk", cost: costMedian,
			moreCosts: []cost{costCPU, costClient}, oursOnly: true, run: lonePuts},
	},
		oursOnly(putsAndGets("lone-%s", "unary native %ss, one in flight", native("kv", 1))),
		oursOnly(putsAndGets("few-%s", "%ss of the Clerk, 32 in flight", native("clerk", 32)))),
	batchScenario(scenario{control: unaryName, load: loadNative},
		putsAndGets("python-%s", "%ss of Python in Batches of 100", runPython)),
	batchScenario(scenario{load: txnDriver.load},
		putsAndGets("txn-%s", "%ss of the etcd API in Txns of 100", runTxns)),
	batchScenario(scenario{load: loadOwnAPI, peers: []string{valkeyName, zooKeeperName}},
		putsAndGets("program-%s", "%ss of the Clerk, 4,096 in flight", againstPeers("clerk", deep)),
		putsAndGets("shallow-%s", "%ss of the Clerk, 256 in flight", againstPeers("clerk", shallow)),
		[]row{{name: "program-get-many", title: "get_many of 128 keys, 4,096 keys in flight, # keys",
			cost: costRate, moreCosts: []cost{costCPU, costClient}, oursOnly: true, run: getMany}},
		putsAndGets("peers-%s", "%ss in Pipelines, 4,096 in flight", againstPeers("pipeline"+spread, deep))),
	batchScenario(scenario{load: loadNative}, []row{
		{name: "sustained-put", title: "native puts with flushes and merges, then a kill", cost: costRate,
			moreCosts: []cost{costCPU, costPeak, costRestart}, oursOnly: true, run: sustainedPuts},
	}),
	{size: 32, followers: 2, load: preload("--keys # --target clerk" + megabyte), keepsServers: true, pause: 2,
		rows: oursOnly(putsAndGets("megabyte-%s", "%ss of the Clerk, 1 MiB, 8 in flight",
			native("clerk"+megabyte, 8)))},
	{size: 300_000, followers: 2, settings: "block_cache_bytes = 1048576", load: loadFlushed,
		keepsServers: true, rows: oursOnly([]row{
			rateRow("uncached-get", "gets of the Clerk, 4,096 in flight, # keys, 1 MiB of cache", deepGets),
		})},
}

func batchScenario(s scenario, rows ...[]row) scenario {
	s.size, s.followers, s.keepsServers, s.pause = 100_000, 2, true, 2
	s.rows = slices.Concat(rows...)
	return s
}

// putsAndGets returns two rows. In the name and the title, %s stands for the verb.
func putsAndGets(name, title string, run func(t *trial, verb string) (sample, error)) (rows []row) {
	for _, verb := range []string{"put", "get"} {
		rows = append(rows, row{
			name: fmt.Sprintf(name, verb), title: fmt.Sprintf(title, verb) + ", # keys",
			cost: costRate, moreCosts: []cost{costCPU, costClient},
			run: func(t *trial) (sample, error) { return run(t, verb) },
		})
	}
	return rows
}

// oursOnly marks rows that etcd cannot run.
func oursOnly(rows []row) []row {
	for i := range rows {
		rows[i].oursOnly = true
	}
	return rows
}

// loadNative writes the keys of loadgen.
func loadNative(t *trial) error {
	if err := t.grantNativeKeys(); err != nil {
		return err
	}
	return preload("--keys # --target pipeline --in-flight 1024")(t)
}

// loadFlushed leaves no key in a memtable.
func loadFlushed(t *trial) error {
	if err := preload("--keys # " + deepClerk)(t); err != nil {
		return err
	}
	return t.retry(func() error {
		_, err := t.kvctl("snapshot --timeout 1m")
		return err
	})
}

// grantNativeKeys gives the keys of loadgen to the user, if there is one.
func (t *trial) grantNativeKeys() error {
	if t.user == "" {
		return nil
	}
	root, err := t.connectAs("root", t.cluster.urls())
	if err != nil {
		return err
	}
	defer root.Close()
	end := clientv3.GetPrefixRangeEnd(loadgenPrefix)
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	_, err = root.RoleGrantPermission(t.ctx, t.user, loadgenPrefix, end, readWrite)
	return err
}

// runNative gives each run its own seed, so that a short run does not repeat the keys of the previous one.
func (t *trial) runNative(flags, verb string, multiple int) (sample, error) {
	flags += fmt.Sprintf(" --keys # --workload %s --seed %d --timeout 20s", verb, t.turn.Add(1))
	return t.runLoad(t.cluster.urls(), flags, multiple)
}

// native takes a target of loadgen.
func native(target string, inFlight int) func(*trial, string) (sample, error) {
	flags := fmt.Sprintf("--target %s --in-flight %d", target, inFlight)
	return func(t *trial, verb string) (sample, error) { return t.runNative(flags, verb, batchSpans) }
}

// againstPipeline takes a target of loadgen.
func againstPipeline(target string) func(*trial, string) (sample, error) {
	return func(t *trial, verb string) (sample, error) {
		if t.server.name == pipelineName {
			return t.runNative("--in-flight 1024 --target pipeline", verb, batchSpans)
		}
		return t.runNative("--in-flight 1024 --target "+target, verb, batchSpans)
	}
}

// getMany fails on a baseline whose Clerk lacks that method.
func getMany(t *trial) (sample, error) {
	return againstPeers("clerk --batch-size 128", deep)(t, "get")
}

func deepGets(t *trial) (sample, error) {
	return t.runNative(deepClerk, "get", batchSpans)
}

func lonePuts(t *trial) (sample, error) {
	return t.runNative("--in-flight 1 --target clerk", "put", batchSpans)
}

func runPython(t *trial, verb string) (sample, error) {
	return t.runPythonAs("--batch-size 100 --in-flight 8", verb)
}

// runPythonAs takes the script from the source tree, where it finds kv.proto.
func (t *trial) runPythonAs(shape, verb string) (sample, error) {
	if t.server.name == unaryName {
		shape = "--in-flight 256"
	}
	if t.user != "" {
		login, err := t.client().Authenticate(t.ctx, t.user, t.user)
		if err != nil {
			return sample{}, err
		}
		shape += " --token=" + login.Token
	}
	cmd := exec.Command(t.opts.python, sourcePath("benches/workloads/grpcio_load.py"))
	cmd.Args = append(cmd.Args, "--package", t.checkout("src/clients/python"))
	l, err := t.startProgram(cmd, shape, verb)
	if err != nil {
		return sample{}, err
	}
	return t.finishLoad(l)
}

// startProgram starts grpcio_load.py or clerk_load.
func (t *trial) startProgram(cmd *exec.Cmd, shape, verb string) (load, error) {
	if t.user != "" {
		shape += fmt.Sprintf(" --cacert %s --user %s", t.cluster.caFile, t.user)
	}
	endpoints := strings.Join(t.cluster.addresses(), ",")
	flags := fmt.Sprintf("%s --endpoints %s --workload %s --keys %d --seconds %f",
		shape, endpoints, verb, t.size, t.span(batchSpans).Seconds())
	cmd.Args = append(cmd.Args, strings.Fields(flags)...)
	return t.startClient(cmd, connectedLine)
}

func runTxns(t *trial, verb string) (sample, error) {
	return txnDriver.run(t, verb, t.span(batchSpans))
}

// sustainedPuts kills all nodes right after the puts, so that they have a log to replay.
func sustainedPuts(t *trial) (sample, error) {
	s, err := t.runNative(deepPipeline, "put", 20)
	if err != nil {
		return s, err
	}
	s.Note += fmt.Sprintf(", %d B written for each", s.Bytes)
	restarted, err := restart(t)
	s.Restart = restarted.Longest
	t.cluster.awaitQuietDisks(t.ctx)
	return s, cmp.Or(err, t.ctx.Err())
}
