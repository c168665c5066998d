// Workloads compares distribKV with other stores, another kvserver, or itself under other conditions.
//
//	go run . --kvserver PATH --etcd PATH                  # the ordinary rows, at both sizes
//	go run . --kvserver PATH --baseline PATH --pairs 5    # compare two versions
//	go run . --etcd PATH --json etcd.json                 # save etcd's half
//	go run . --kvserver PATH --rows 'queue-*' etcd.json   # compare some rows with it
//	go run . etcd.json ours.json                          # report without a run
//	go run . --chart chart.svg etcd.json ours.json ...    # draw without a run
//	go run . --kvserver PATH --soak 2h                    # look for lost writes and leaks
//
// A scenario starts fresh servers, loads data, and runs its rows on them. Each row checks its answers. The
// table goes to standard output, and the progress to standard error.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"runtime/debug"
	"slices"
	"syscall"
)

func main() {
	log.SetFlags(log.Ltime)
	// The client shares the CPUs with the server, so it trades memory for fewer collections.
	debug.SetGCPercent(400)
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "workloads:", err)
		os.Exit(1)
	}
}

func run() error {
	opts, err := parseOptions()
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if opts.soak > 0 {
		return runSoak(ctx, opts)
	}
	scenarios, err := selectScenarios(opts)
	if err != nil {
		return err
	}
	if opts.list {
		printList(scenarios)
		return nil
	}
	if len(opts.servers) == 0 && len(opts.savedFiles) == 0 {
		return errors.New("give --kvserver, --etcd or a file with saved results; see --help")
	}
	if opts.dataSets == "" && slices.ContainsFunc(scenarios, func(s scenario) bool { return s.data != nil }) {
		opts.dataSets, err = os.MkdirTemp("", "workloads-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(opts.dataSets)
	}
	if opts.loadOnly {
		return loadDataSets(ctx, scenarios, opts)
	}
	all, err := readResults(opts.savedFiles)
	if err != nil {
		return err
	}
	all.merge(runPairs(ctx, scenarios, opts))
	printTable(compare(scenarios, all, opts.size))
	if opts.jsonFile != "" {
		err = all.write(opts.jsonFile)
	}
	if opts.chartFile != "" {
		err = errors.Join(err, writeChart(opts, all))
	}
	if opts.nodesChartFile != "" {
		err = errors.Join(err, writeNodesChart(opts, all))
	}
	return errors.Join(err, context.Cause(ctx))
}

// runPairs reverses the order of the servers in each pair, so that a drift of the host affects all alike.
func runPairs(ctx context.Context, scenarios []scenario, opts *options) (done results) {
	for _, s := range scenarios {
		for _, size := range s.sizes(opts.size) {
			servers := s.servers(opts)
			kept := keptTrials{}
			for range opts.pairs {
				for _, srv := range servers {
					t := &trial{opts: opts, server: srv, size: size}
					if s.keepsServers {
						t = kept.reuse(s, t)
						done = append(done, runScenario(ctx, s, t)...)
						if (opts.pause || s.data != nil) && s.control == "" && len(servers) > 1 {
							t.suspend()
						}
					} else {
						done = append(done, runScenario(ctx, s, t)...)
						t.close()
					}
				}
				slices.Reverse(servers)
			}
			kept.close()
		}
	}
	return done
}
