// CPU quotas, with cgroups of either version. They need root, or a delegated cgroup.

package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	cgroupMount = "/sys/fs/cgroup"
	// A node waits for the next period when it has used its quota. The default of 100 ms would let these
	// waits limit the rate.
	quotaPeriodMicros = 20_000
	quotaPercent      = 10
)

// withQuota gives each node quotaPercent of a core while it measures.
func (t *trial) withQuota(measure func() (sample, error)) (sample, error) {
	parent, isV1, err := cpuCgroup()
	if err != nil {
		return sample{}, err
	}
	const micros = quotaPeriodMicros * quotaPercent / 100
	write := func(dir, file string, values ...any) error {
		return os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, values...), 0)
	}
	for _, n := range t.cluster.nodes {
		dir := filepath.Join(parent, fmt.Sprint("distribkv-workloads-", n.process.pid()))
		if !slices.Contains(t.leftovers, dir) {
			if err := os.Mkdir(dir, 0o755); err != nil {
				return sample{}, fmt.Errorf("a CPU quota needs the right to create cgroups: %w", err)
			}
			t.leftovers = append(t.leftovers, dir)
		}
		if isV1 {
			err = cmp.Or(write(dir, "cpu.cfs_period_us", quotaPeriodMicros),
				write(dir, "cpu.cfs_quota_us", micros))
			defer write(dir, "cpu.cfs_quota_us", -1)
		} else {
			err = write(dir, "cpu.max", micros, quotaPeriodMicros)
			defer write(dir, "cpu.max", "max")
		}
		if err := cmp.Or(err, write(dir, "cgroup.procs", n.process.pid())); err != nil {
			return sample{}, err
		}
	}
	return measure()
}

// cpuCgroup returns the nearest cgroup around this process whose children can have a CPU quota.
func cpuCgroup() (dir string, isV1 bool, err error) {
	text, err := os.ReadFile("/proc/self/cgroup")
	for line := range strings.Lines(string(text)) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, path, _ := strings.Cut(rest, ":")
		if slices.Contains(strings.Split(controllers, ","), "cpu") {
			return filepath.Join(cgroupMount, "cpu", path), true, nil
		}
		if controllers == "" {
			dir = filepath.Join(cgroupMount, path)
		}
	}
	// In version 2, only the root can both hold processes and pass controllers on.
	for ; strings.HasPrefix(dir, cgroupMount); dir = filepath.Dir(dir) {
		passed, _ := os.ReadFile(filepath.Join(dir, "cgroup.subtree_control"))
		if slices.Contains(strings.Fields(string(passed)), "cpu") {
			return dir, false, nil
		}
	}
	return "", false, cmp.Or(err, errors.New("no cgroup has the controller cpu"))
}
