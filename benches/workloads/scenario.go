// Scenarios, their rows, and the selection of both.

package main

import (
	"fmt"
	"path"
	"slices"
	"strings"
)

// A scenario is a set of rows that share fresh servers and their data.
type scenario struct {
	size      int // the large size; 0 if the rows have no size
	followers int
	memoryMiB int // memory_bytes of kvserver; etcd has no such setting
	load      func(*trial) error
	rows      []row
}

// A row is one measurement. It must also work if the other rows of its scenario are not selected.
type row struct {
	name     string
	title    string // # stands for the size
	cost     cost
	oursOnly bool
	prepare  func(*trial) error // not measured
	run      func(*trial) (sample, error)
}

func (r row) titleAt(size int) string {
	return strings.ReplaceAll(r.title, "#", formatCount(size))
}

// isLimit reports whether the rows test that calls succeed, instead of comparing their cost.
func (s scenario) isLimit() bool {
	return s.rows[0].cost == costNone
}

func (s scenario) sizes(choice string) []int {
	switch {
	case choice == "small":
		return []int{s.size / 10}
	case choice == "large" || s.size == 0 || s.isLimit():
		return []int{s.size}
	default:
		return []int{s.size / 10, s.size}
	}
}

// selectScenarios returns the scenarios with only the rows that --rows selects.
func selectScenarios(opts *options) ([]scenario, error) {
	all := slices.Concat(historyScenarios, watchScenarios, readScenarios, writeScenarios, footprintScenarios,
		programScenarios, readLimitScenarios, snapshotScenarios(opts), sizeLimitScenarios)
	if opts.rows == "" {
		if opts.list {
			return all, nil
		}
		return slices.DeleteFunc(all, scenario.isLimit), nil
	}
	wanted := map[string]bool{}
	for glob := range strings.SplitSeq(opts.rows, ",") {
		found := false
		for _, s := range all {
			for _, r := range s.rows {
				if matches, _ := path.Match(glob, r.name); matches {
					wanted[r.name] = true
					found = true
				}
			}
		}
		if !found {
			return nil, fmt.Errorf("no row matches %q; see --list", glob)
		}
	}
	var selected []scenario
	for _, s := range all {
		s.rows = slices.DeleteFunc(slices.Clone(s.rows), func(r row) bool { return !wanted[r.name] })
		if len(s.rows) > 0 {
			selected = append(selected, s)
		}
	}
	return selected, nil
}
