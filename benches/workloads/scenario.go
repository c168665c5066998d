// Scenarios, their rows, and the selection of both.

package main

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path"
	"slices"
	"strings"
	"time"
)

const ordinarySet = "ordinary"

var errNoCheckout = errors.New("the rows checkout-* need an --other-checkout that has src/clients")

// A scenario is a list of rows that share fresh servers and their data.
type scenario struct {
	set       string
	size      int  // the large size; 0 if the rows have no size
	bothSizes bool // the ordinary set implies it
	followers int
	memoryMiB int      // memory_bytes of kvserver; etcd has no such setting
	args      string   // more flags for kvserver
	settings  string   // lines for the table [node] of kvserver
	hasZones  bool     // the nodes take turns in three zones
	isSecure  bool     // TLS for clients and peers, and access control
	keyspaces bool     // the load creates some, so it needs their ports
	peers     []string // the names of those that run it too
	only      string   // the name of the only server that runs it
	// The name of a second run of --kvserver, which replaces etcd and the baseline, and its flags.
	control, controlArgs string
	load                 func(*trial) error
	// The servers and their data last for all pairs. A control is then another client of the same servers.
	keepsServers bool
	// The multiple of --duration to wait after the load. With 0, each row waits until the nodes are idle.
	pause int
	// The nodes get a clone of this set, and the load starts them. No row waits for idle nodes.
	data *dataSet
	rows []row
}

// A row is one measurement. It must also work if the other rows of its scenario are not selected.
type row struct {
	name      string
	title     string // # stands for the size
	cost      cost
	moreCosts []cost             // each gets a further line in the table
	against   string             // another row of distribKV to compare with
	oursOnly  bool               // etcd cannot run it
	prepare   func(*trial) error // not measured
	run       func(*trial) (sample, error)
}

func (r row) titleAt(size int) string {
	return strings.ReplaceAll(r.title, "#", formatCount(size))
}

func (s scenario) sizes(choice string) []int {
	small := max(1, s.size/10)
	switch {
	case s.size == 0:
		return []int{0}
	case choice == "small":
		return []int{small}
	case choice == "both" && (s.bothSizes || s.set == ordinarySet):
		return []int{small, s.size}
	default:
		return []int{s.size}
	}
}

func (s scenario) timeout(opts *options) time.Duration {
	if slices.Contains([]string{"large", "beyond", "archive", "mirror", "expiry", "placement"}, s.set) {
		return 15 * opts.timeout
	}
	return opts.timeout
}

// servers returns the sides of the comparison, with the flags of the scenario.
func (s scenario) servers(opts *options) (sides []server) {
	for _, srv := range opts.servers {
		with := func(name, args string) server {
			return server{name, srv.path, slices.Concat(srv.args, strings.Fields(args))}
		}
		switch {
		case s.only != "" && srv.name != s.only, s.data != nil && srv.name == etcdName:
			continue
		case peers[srv.name] != nil && !slices.Contains(s.peers, srv.name):
			continue
		case s.control == "" && srv.name == etcdName:
			sides = append(sides, srv)
		case s.control == "":
			sides = append(sides, with(srv.name, s.args))
		case srv.name == oursName:
			sides = append(sides, with(oursName, s.args), with(s.control, s.controlArgs))
		}
	}
	return sides
}

func allScenarios(opts *options) (all []scenario) {
	add := func(set string, lists ...[]scenario) {
		for _, s := range slices.Concat(lists...) {
			s.set = set
			s.size = int(math.Ceil(float64(s.size) * opts.scale))
			if opts.noControls {
				s.control = ""
			}
			all = append(all, s)
		}
	}
	add(ordinarySet, historyScenarios, watchScenarios, readScenarios, writeScenarios, footprintScenarios,
		restartScenarios, programScenarios)
	add("limits", readLimitScenarios, snapshotScenarios(opts), sizeLimitScenarios)
	add("cores", coreScenarios, tenantScenarios, clientScenarios)
	add("keyspaces", keyspaceScenarios)
	add("batches", batchScenarios)
	add("clerks", clerkScenarios)
	add("fleets", fleetScenarios)
	add("checkouts", checkoutScenarios("plain", false), checkoutScenarios("secure", true))
	add("waits", waitScenarios)
	add("expiry", expiryScenarios)
	add("groups", groupScenarios)
	add("large", largeScenarios)
	add("beyond", beyondScenarios())
	add("archive", archiveScenarios, nativeArchiveScenarios)
	add("mirror", mirrorScenarios)
	add("placement", placementScenarios)
	return all
}

// selectScenarios returns the scenarios with only the rows that --rows selects.
func selectScenarios(opts *options) ([]scenario, error) {
	all := allScenarios(opts)
	if opts.list {
		return all, nil
	}
	// Without this check, Python would fall back to an installed Clerk.
	_, err := os.Stat(path.Join(opts.otherCheckout, "src/clients"))
	if opts.otherCheckout != "" && err != nil {
		return nil, errNoCheckout
	}
	runnable := slices.DeleteFunc(slices.Clone(all), func(s scenario) bool {
		return s.control == checkoutName && opts.otherCheckout == "" && len(opts.servers) > 0
	})
	globs := strings.Split(opts.rows, ",")
	for _, glob := range globs {
		if len(matching(all, glob)) == 0 {
			return nil, fmt.Errorf("no row matches %q; see --list", glob)
		}
		if len(matching(runnable, glob)) == 0 {
			return nil, errNoCheckout
		}
	}
	return matching(runnable, globs...), nil
}

// matching returns the scenarios with only the rows that a glob or the name of a set selects.
func matching(scenarios []scenario, globs ...string) (selected []scenario) {
	for _, s := range scenarios {
		s.rows = slices.DeleteFunc(slices.Clone(s.rows), func(r row) bool {
			return !slices.Contains(globs, s.set) && !slices.ContainsFunc(globs, r.matches)
		})
		if len(s.rows) > 0 {
			selected = append(selected, s)
		}
	}
	return selected
}

// matches also accepts the released names 10m-* for the rows merged-*.
func (r row) matches(glob string) bool {
	byName, _ := path.Match(glob, r.name)
	byAlias, _ := path.Match(glob, strings.Replace(r.name, "merged-", "10m-", 1))
	return byName || byAlias
}
