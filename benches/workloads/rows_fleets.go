// Fleets: many programs with a few calls in flight each, through the usual client of each store.
//
// A program is a client with its own connections, sessions and login. All programs share one process: on the
// CPUs of the servers, 64 Go runtimes would mostly measure the kernel's scheduler.

package main

import "fmt"

var fleetShapes = []struct{ programs, callers int }{{1, 1}, {64, 1}, {1, 32}, {8, 32}}

var fleetScenarios = []scenario{
	batchScenario(scenario{load: loadOwnAPI, peers: []string{valkeyName}}, fleetRows("", "")),
	batchScenario(scenario{load: loadNative, isSecure: true},
		oursOnly(fleetRows("-secure", ", TLS and a login"))),
	batchScenario(scenario{load: loadNative, settings: "[cluster]\nlease_reads = true"},
		oursOnly(fleetRows("-lease", ", lease reads"))),
	batchScenario(scenario{load: loadNative}, oursOnly(rustFleetRows())),
}

func rustFleetRows() (rows []row) {
	for _, shape := range fleetShapes {
		run := native(fmt.Sprint("clerk --clients ", shape.programs), shape.programs*shape.callers)
		name := fmt.Sprintf("rust-fleet-%dx%d-%%s", shape.programs, shape.callers)
		title := fmt.Sprintf("%%ss, %d × %d Rust programs × callers", shape.programs, shape.callers)
		rows = append(rows, putsAndGets(name, title, run)...)
	}
	return rows
}

func fleetRows(suffix, condition string) (rows []row) {
	for _, shape := range fleetShapes {
		flags := fmt.Sprintf("--clients %d --callers %d", shape.programs, shape.callers)
		run := func(t *trial, verb string) (sample, error) {
			if t.server.name == valkeyName {
				return t.withRewrites(func() (sample, error) { return t.runClerkLoad(flags, verb) })
			}
			return t.runClerkLoad(flags, verb)
		}
		name := fmt.Sprintf("fleet-%dx%d-%%s%s", shape.programs, shape.callers, suffix)
		title := fmt.Sprintf("%%ss, %d × %d Go programs × callers", shape.programs, shape.callers)
		rows = append(rows, putsAndGets(name, title+condition, run)...)
	}
	return rows
}
