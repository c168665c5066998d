// The entries of native keys in an archive: their cost, the age of the newest point, and their replay.

package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

const (
	nativeValueBytes = 256
	nativePutRate    = 2000
	// Multiples of --duration. The second one has a dozen uploads.
	saturatedArchiveSpans = 10
	steadyArchiveSpans    = 60
)

var nativeArchiveScenarios = []scenario{
	{size: 20_000_000, followers: 2, memoryMiB: 4096, control: noArchiver, load: loadNativeBase, rows: []row{
		{name: "native-archive-steady", title: "2,000 puts a second to # archived keys", cost: costP99,
			moreCosts: []cost{costCPU}, run: steadyArchivedPuts},
		{name: "native-archive-hour", title: "restore # archived keys and the puts of an hour", cost: costLongest,
			moreCosts: []cost{costCPU, costPeak}, oursOnly: true, run: restoreHourOfPuts},
		{name: "native-archive-saturated", title: "saturating puts to # archived keys", cost: costCPU,
			moreCosts: []cost{costRate}, run: func(t *trial) (sample, error) {
				return t.runLoad(t.cluster.urls(), t.nativeKeys()+" --workload put --timeout 60s", saturatedArchiveSpans)
			}},
	}},
	{size: 20_000_000, pause: 1, rows: []row{
		{name: "native-replay", title: "replay # puts of new keys on an empty backup", cost: costCPU,
			moreCosts: []cost{costLongest, costPeak}, oursOnly: true, run: replayNativePuts},
	}},
}

func (t *trial) nativeKeys() string {
	return fmt.Sprintf("%s --keys %d --value-size %d", deepClerk, t.size, nativeValueBytes)
}

func loadNativeBase(t *trial) error {
	if err := preload(t.nativeKeys())(t); err != nil || t.server.name == noArchiver {
		return err
	}
	return t.followNativeKeys("")
}

// followNativeKeys starts an archiver, and waits for its first base.
func (t *trial) followNativeKeys(flags string) (err error) {
	a := &t.archive
	if a.url, err = os.MkdirTemp(t.opts.archiveDir, "archive-"); err != nil {
		return err
	}
	t.leftovers = append(t.leftovers, a.url)
	urls, err := freeURLs(1)
	if err != nil {
		return err
	}
	a.metricsURL = urls[0]
	cmd := t.tool("kvctl", t.cluster.urls(), "archive run "+flags+" --listen-metrics")
	cmd.Args = append(cmd.Args, strings.TrimPrefix(a.metricsURL, "http://"), a.url)
	if a.archiver, err = t.spawn(cmd); err != nil {
		return err
	}
	return t.await(a.archiver, 250*time.Millisecond, func() bool {
		return t.cluster.metric(a.metricsURL, "distribkv_archive_native_log_active") == 1
	})
}

// steadyArchivedPuts notes the highest age of the newest point, which is what a disaster would lose.
func steadyArchivedPuts(t *trial) (sample, error) {
	a, flags := &t.archive, fmt.Sprintf("%s --workload put --rate %d", t.nativeKeys(), nativePutRate)
	if t.server.name == noArchiver {
		return t.runLoad(t.cluster.urls(), flags, steadyArchiveSpans)
	}
	uploaded := func() float64 { return t.cluster.metric(a.metricsURL, "distribkv_archive_uploaded_bytes_total") }
	var ageMax, bytesPerSecond float64
	s, err := t.duringLoad(t.cluster.urls(), flags, func() error {
		start, before := time.Now(), uploaded()
		return t.await(a.archiver, 100*time.Millisecond, func() bool {
			age := t.cluster.metric(a.metricsURL, "distribkv_archive_native_restorable_age_seconds")
			ageMax, bytesPerSecond = max(ageMax, age), (uploaded()-before)/time.Since(start).Seconds()
			return time.Since(start) > t.span(steadyArchiveSpans)
		})
	})
	if err != nil {
		return s, err
	}
	restored, err := t.restoreNativeKeys()
	s.Note += fmt.Sprintf(", age up to %.1f s, %.2f archived bytes for a byte of a value, restored in %s", ageMax,
		bytesPerSecond/nativePutRate/nativeValueBytes, formatTime(restored.Longest))
	return s, err
}

// restoreHourOfPuts sends the steady row's puts of an hour at full speed, so its log has fewer, larger entries.
func restoreHourOfPuts(t *trial) (sample, error) {
	puts := min(t.size, int(time.Hour.Seconds())*nativePutRate)
	flags := fmt.Sprintf("%s --keys %d --value-size %d", deepClerk, puts, nativeValueBytes)
	if err := preload(flags)(t); err != nil {
		return sample{}, err
	}
	a, end := &t.archive, time.Now()
	isArchived := func() bool {
		age := t.cluster.metric(a.metricsURL, "distribkv_archive_native_restorable_age_seconds")
		return age < time.Since(end).Seconds()
	}
	if err := t.await(a.archiver, time.Second, isArchived); err != nil {
		return sample{}, err
	}
	t.cluster.settle(t.ctx)
	return t.restoreNativeKeys()
}

// replayNativePuts notes the CPU time that the node itself has taken for a put, with its log and its merges.
func replayNativePuts(t *trial) (sample, error) {
	if err := t.followNativeKeys("--native-interval 1d"); err != nil {
		return sample{}, err
	}
	before := t.cluster.cpuTime()
	if err := preload(t.nativeKeys())(t); err != nil {
		return sample{}, err
	}
	t.archive.archiver.signal(syscall.SIGTERM)
	if _, err := t.wait(t.archive.archiver); err != nil {
		return sample{}, err
	}
	t.cluster.settle(t.ctx)
	own := (t.cluster.cpuTime() - before) / time.Duration(t.size)
	s, err := t.restoreNativeKeys()
	s.CPU, s.Note = s.CPU/time.Duration(t.size), "the node took "+formatTime(own)+" for a put"
	return s, err
}

// restoreNativeKeys restores the newest point, which must have all keys and come from entries.
func (t *trial) restoreNativeKeys() (sample, error) {
	n, dir := t.cluster.nodes[0], filepath.Join(t.dir, "restored")
	defer os.RemoveAll(dir)
	cmd := exec.Command(n.path, "restore", "--from", t.archive.url, "--id", "1", "--peers", n.url,
		"--data-dir", dir)
	cmd.Env = environment()
	start := time.Now()
	output, err := cmd.CombinedOutput()
	if err != nil || !strings.Contains(string(output), fmt.Sprintf("native keys: %d with all writes", t.size)) {
		return sample{}, fmt.Errorf("the restore has not replayed all keys: %v: %s", err, output)
	}
	state := cmd.ProcessState
	return sample{Calls: 1, Longest: time.Since(start), CPU: state.UserTime() + state.SystemTime(),
		PeakRSS: state.SysUsage().(*syscall.Rusage).Maxrss << 10}, nil
}
