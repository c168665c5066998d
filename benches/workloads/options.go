// The command line.

package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

type options struct {
	servers    []server
	tools      string
	python     string
	savedFiles []string

	noControls    bool
	otherCheckout string
	otherLoadgen  string

	rows     string
	size     string
	scale    float64
	pairs    int
	list     bool
	jsonFile string
	during   string

	chartFile      string
	nodesChartFile string

	duration time.Duration
	idle     time.Duration
	timeout  time.Duration

	soak             time.Duration
	soakKillInterval time.Duration
	soakRate         int
	soakPlacement    bool

	pause    bool
	dataSets string
	loadOnly bool

	archiveDir string
	weed       string

	snapshotKeys       int
	snapshotValueBytes int
	snapshotMemoryMiB  int
}

const usage = `Usage: workloads [FLAGS] [SAVED.json ...]

Runs the rows on the given servers, with data in $TMPDIR, and prints a Markdown table. Saved results are
merged in: a later file overrides an earlier one, and this run overrides all files.

`

func parseOptions() (*options, error) {
	o := &options{}
	kvserver := flag.String("kvserver", "", "`path` of kvserver")
	kvserverArgs := flag.String("kvserver-args", "", "more `flags` for kvserver, separated by spaces")
	baseline := flag.String("baseline", "", "`path` of another kvserver to compare with")
	baselineArgs := flag.String("baseline-args", "", "more `flags` for the baseline")
	flag.BoolVar(&o.noControls, "no-controls", false,
		"compare with the baseline in the rows that otherwise have a control, such as neighbour-*")
	etcd := flag.String("etcd", "", "`path` of etcd")
	valkeyPath := flag.String("valkey", "", "`path` of valkey-server, for the rows with other stores")
	zooKeeperJars := flag.String("zookeeper", "", "`directory` of ZooKeeper's jars, likewise; needs java")
	flag.StringVar(&o.tools, "tools", "", "`directory` of kvctl and loadgen (default that of kvserver)")
	flag.StringVar(&o.python, "python", "python3", "`path` of a Python with grpcio and grpcio-tools")
	flag.StringVar(&o.rows, "rows", ordinarySet, "sets, or `globs` of row names, separated by commas")
	flag.StringVar(&o.size, "size", "both", "small (a tenth), large, or both for the rows that compare sizes")
	flag.Float64Var(&o.scale, "scale", 1, "`factor` of all sizes, at most 1")
	flag.IntVar(&o.pairs, "pairs", 1, "`number` of alternating runs on each server")
	flag.BoolVar(&o.list, "list", false, "list all rows with their sets")
	flag.StringVar(&o.jsonFile, "json", "", "save the merged results in this `file`")
	o.addChartFlags()
	flag.StringVar(&o.during, "during", "",
		"shell `command` that runs during each row and then gets SIGINT; it has $PID, $SERVER, $ROW, $SIZE")
	flag.DurationVar(&o.duration, "duration", 0,
		"a row runs for a fixed multiple of this time (default 1s, and 2.5s with --chart)")
	flag.DurationVar(&o.idle, "idle", 5*time.Second, "idle time before disk-left measures")
	flag.DurationVar(&o.timeout, "timeout", 2*time.Minute,
		"time limit of a row, 15 times it in large, beyond, archive, mirror, expiry, placement; "+
			"a load gets 5 times that")
	o.addDataSetFlags()
	o.addCheckoutFlags()
	flag.StringVar(&o.archiveDir, "archive-dir", "", "parent `directory` of archives (default $TMPDIR)")
	flag.StringVar(&o.weed, "weed", "", "`path` of SeaweedFS, to archive to S3 on loopback instead")
	flag.IntVar(&o.snapshotKeys, "snapshot-keys", 5_000_000, "keys in limit-save and limit-restore")
	flag.IntVar(&o.snapshotValueBytes, "snapshot-value-bytes", smallBytes, "value size in those rows")
	flag.IntVar(&o.snapshotMemoryMiB, "snapshot-memory-mib", 2048, "memory of kvserver in those rows")
	o.addSoakFlags()
	flag.Usage = func() {
		fmt.Fprint(flag.CommandLine.Output(), usage)
		flag.PrintDefaults()
	}
	flag.Parse()
	// The flag package stops at the first file name, but flags may follow it.
	for flag.NArg() > 0 {
		o.savedFiles = append(o.savedFiles, flag.Arg(0))
		if err := flag.CommandLine.Parse(flag.Args()[1:]); err != nil {
			return nil, err
		}
	}
	if !slices.Contains([]string{"small", "large", "both"}, o.size) {
		return nil, fmt.Errorf("--size is %q, expected small, large or both", o.size)
	}
	if o.snapshotKeys < 10 || o.snapshotValueBytes < 1 || o.snapshotMemoryMiB < 1 || o.duration < 0 {
		return nil, errors.New("--duration and --snapshot-* must be positive, with at least 10 keys")
	}
	if o.pairs < 1 || !(o.scale > 0 && o.scale <= 1) {
		return nil, errors.New("--pairs and --scale must be positive, and --scale at most 1")
	}
	if err := o.applyCharts(); err != nil {
		return nil, err
	}
	o.duration = cmp.Or(o.duration, time.Second)
	if o.soak < 0 || o.soakRate < 1 || o.soakKillInterval < 10*time.Second || o.soak > 0 && *kvserver == "" {
		return nil, errors.New("--soak needs --kvserver, a positive time and rate, and 10s between kills")
	}
	if o.loadOnly && (o.dataSets == "" || *kvserver == "") {
		return nil, errors.New("--load-only needs --data-sets and --kvserver")
	}
	if o.noControls && *etcd != "" {
		return nil, errors.New("etcd cannot run the rows with a control: omit --no-controls or --etcd")
	}
	o.tools = cmp.Or(o.tools, filepath.Dir(*kvserver))
	java := ""
	if *zooKeeperJars != "" {
		java = "java"
	}
	return o, o.addServers([]server{
		{name: oursName, path: *kvserver, args: strings.Fields(*kvserverArgs)},
		{name: baselineName, path: *baseline, args: strings.Fields(*baselineArgs)},
		{name: etcdName, path: *etcd, args: []string{"--quota-backend-bytes", fmt.Sprint(64 << 30)}},
		{name: valkeyName, path: *valkeyPath},
		{name: zooKeeperName, path: java, args: []string{"-cp", filepath.Join(*zooKeeperJars, "*")}},
	})
}

func (o *options) addChartFlags() {
	flag.StringVar(&o.chartFile, "chart", "",
		"run the rows of the README's chart, or only --rows, and draw the merged results in this SVG `file`")
	flag.StringVar(&o.nodesChartFile, "nodes-chart", "", "likewise, the `file` of the chart of scale-plain-*")
}

// applyCharts sets the defaults of the requested charts.
func (o *options) applyCharts() error {
	var rows []string
	if o.chartFile != "" {
		rows = chartRows()
		// Runs of puts then last 10 s, and include flushes and merges.
		o.duration = cmp.Or(o.duration, 10*time.Second/batchSpans)
	}
	if o.nodesChartFile != "" {
		rows = append(rows, plainScalePrefix+"*")
	}
	switch {
	case len(rows) == 0:
		return nil
	case o.size == "small", o.rows != ordinarySet && len(o.savedFiles) == 0:
		return errors.New("--chart has its own rows and sizes: omit --rows and --size")
	case o.pairs < 2 && len(o.savedFiles) == 0:
		return errors.New("--chart shows ranges, so it needs --pairs 2 or more")
	case o.rows == ordinarySet:
		o.rows = strings.Join(rows, ",")
	}
	o.size = "large"
	return nil
}

func (o *options) addSoakFlags() {
	flag.DurationVar(&o.soak, "soak", 0, "run no rows, but one cluster under load and kills for this `time`")
	flag.DurationVar(&o.soakKillInterval, "soak-kill-interval", 5*time.Minute,
		"`time` between two kills, and between two compactions")
	flag.IntVar(&o.soakRate, "soak-rate", 60, "`writes` a second, in all keyspaces together")
	flag.BoolVar(&o.soakPlacement, "soak-placement", false,
		"soak six nodes with placement, which replace each killed node")
}

func (o *options) addDataSetFlags() {
	flag.BoolVar(&o.pause, "pause", false, "stop the waiting kvservers of a pair; the set beyond always does")
	flag.StringVar(&o.dataSets, "data-sets", "", "existing `directory` that keeps the data of the set beyond")
	flag.BoolVar(&o.loadOnly, "load-only", false, "run no rows, but load their missing --data-sets")
}

func (o *options) addCheckoutFlags() {
	flag.StringVar(&o.otherCheckout, "other-checkout", "",
		"`directory` of the old Clerks: for the control of checkout-*, and for the baseline in every row\n"+
			"that runs clerk_load or a Python Clerk, such as fleet-* or, with --no-controls, checkout-*")
	flag.StringVar(&o.otherLoadgen, "other-loadgen", "", "`path` of its loadgen (default in target/release)")
}

// addServers adds those that have a path.
func (o *options) addServers(servers []server) error {
	for _, s := range servers {
		if s.path == "" {
			continue
		}
		if _, err := exec.LookPath(s.path); err != nil {
			return err
		}
		o.servers = append(o.servers, s)
	}
	return nil
}
