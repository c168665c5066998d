// The cost of `kvctl archive run` under the load of Kubernetes, and restores from its archive.

package main

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	noArchiver      = "no archiver"
	archivedUpdates = kubernetes + "--phases update --rate 2000"
	// This is about as long as a routine snapshot, so that both meet as many merges.
	archiveSpans = 55
)

var archiveScenarios = []scenario{
	{size: 250_000, followers: 2, control: noArchiver, load: loadArchived, pause: 1, rows: []row{
		archiveRow("archive-first", "the first snapshot", false, true),
		archiveRow("archive-events", "archived events", true, false),
		archiveRow("archive-routine", "a routine snapshot", true, true),
	}},
	{size: 2_500_000, control: noArchiver, load: loadArchived, pause: 1, rows: []row{
		archiveRow("archive-10gb-first", "the first snapshot", false, true),
		archiveRow("archive-10gb-events", "archived events", true, false),
	}},
	{size: 250_000, followers: 2, load: loadTwoSnapshots, pause: 1, rows: []row{
		{name: "archive-restore", title: "restore a snapshot of # objects", cost: costLongest, oursOnly: true,
			run: func(t *trial) (sample, error) { return restoreArchive(t, 0) }},
		{name: "archive-replay", title: "restore a snapshot of # objects, and as many events",
			cost: costLongest, oursOnly: true,
			run: func(t *trial) (sample, error) { return restoreArchive(t, t.size) }},
	}},
}

type archive struct {
	url        string
	variables  []string // of its clients
	archiver   *process // the latest one
	metricsURL string
	earlierLog string
	ageMax     float64 // of the newest point, in seconds
}

var storedSnapshot = regexp.MustCompile(`stored a snapshot of revision (\d+)`)

// snapshots returns their revisions.
func (a *archive) snapshots() (revisions []int) {
	if a.archiver == nil {
		return nil
	}
	for _, match := range storedSnapshot.FindAllStringSubmatch(a.earlierLog+a.archiver.log(), -1) {
		revision, _ := strconv.Atoi(match[1]) // These are digits.
		revisions = append(revisions, revision)
	}
	return revisions
}

// loadArchived ends with updates, which run during the merges that the creates have left.
func loadArchived(t *trial) (err error) {
	if t.opts.weed != "" {
		err = t.startS3()
	} else {
		t.archive.url, err = os.MkdirTemp(t.opts.archiveDir, "archive-")
		t.leftovers = append(t.leftovers, t.archive.url)
	}
	if err != nil {
		return err
	}
	if err := createObjects("")(t); err != nil {
		return err
	}
	_, err = t.runLoad(t.cluster.urls(), archivedUpdates, archiveSpans)
	return err
}

// snapshot starts a new archiver, and waits for its snapshot. Only the first one of an archive is not paced.
func (t *trial) snapshot() error {
	a := &t.archive
	if a.archiver != nil {
		a.archiver.signal(syscall.SIGTERM)
		_, _ = t.wait(a.archiver) // The next one continues after any exit.
	}
	before := len(a.snapshots())
	urls, err := freeURLs(1)
	if err != nil {
		return err
	}
	cmd := t.tool("kvctl", t.cluster.urls(), "archive run --snapshot-now --listen-metrics")
	cmd.Args = append(cmd.Args, strings.TrimPrefix(urls[0], "http://"), a.url)
	cmd.Env = append(cmd.Env, a.variables...)
	archiver, err := t.spawn(cmd)
	if err != nil {
		return err
	}
	if a.archiver != nil {
		a.earlierLog += a.archiver.log()
	}
	a.archiver, a.metricsURL = archiver, urls[0]
	return t.watchArchiver(func() bool { return len(a.snapshots()) > before })
}

// watchArchiver notes the age of the newest point, once there is one.
func (t *trial) watchArchiver(isDone func() bool) error {
	a := &t.archive
	return t.await(a.archiver, 250*time.Millisecond, func() bool {
		if len(a.snapshots()) > 0 {
			age := t.cluster.metric(a.metricsURL, "distribkv_archive_restorable_age_seconds")
			a.ageMax = max(a.ageMax, age)
		}
		return isDone()
	})
}

// archiveRow measures updates during a snapshot, or for a fixed time. The control always takes that time.
// A row that follows the first snapshot takes it beforehand, unless an earlier row did.
func archiveRow(name, title string, follows, isSnapshot bool) row {
	prepare := func(t *trial) error {
		if !follows || t.server.name == noArchiver {
			return nil
		}
		if t.archive.archiver == nil {
			if err := t.snapshot(); err != nil {
				return err
			}
		}
		if !isSnapshot {
			return nil
		}
		// The pace of a snapshot follows from the time since the last one.
		_, err := t.runLoad(t.cluster.urls(), archivedUpdates, archiveSpans)
		return err
	}
	run := func(t *trial) (sample, error) {
		if t.server.name == noArchiver {
			return t.runLoad(t.cluster.urls(), archivedUpdates, archiveSpans)
		}
		a := &t.archive
		var start time.Time
		var cpuBefore time.Duration
		a.ageMax = 0
		stolenBefore := stolenTime()
		s, err := t.duringLoad(t.cluster.urls(), archivedUpdates, func() error {
			start = time.Now()
			if isSnapshot {
				return t.snapshot()
			}
			cpuBefore = a.archiver.cpuTime()
			return t.watchArchiver(func() bool { return time.Since(start) > t.span(archiveSpans) })
		})
		if err != nil {
			return s, err
		}
		s.Note += fmt.Sprintf(", for %s, %s of CPU stolen; archiver: CPU %s, %s, age up to %.1f s",
			formatTime(time.Since(start)), formatTime(stolenTime()-stolenBefore),
			formatTime((a.archiver.cpuTime()-cpuBefore)/time.Duration(max(1, s.Calls))),
			formatBytes(a.archiver.memory("VmHWM")), a.ageMax)
		return s, nil
	}
	title = "2,000 updates a second of # objects, during " + title
	return row{name: name, title: title, cost: costP99, prepare: prepare, run: run}
}

// stolenTime returns the CPU time that the hypervisor has withheld. A p99 means little while it grows.
func stolenTime() time.Duration {
	text, _ := os.ReadFile("/proc/stat")
	ticks, _ := strconv.Atoi(strings.Fields(string(text))[8])
	return time.Duration(ticks) * 10 * time.Millisecond
}

// loadTwoSnapshots takes the second snapshot only to know that all events before it are archived.
func loadTwoSnapshots(t *trial) error {
	if err := loadArchived(t); err != nil {
		return err
	}
	if err := t.snapshot(); err != nil {
		return err
	}
	if _, err := t.runLoad(t.cluster.urls(), archivedUpdates+" --updates-per-key 1", 1); err != nil {
		return err
	}
	return t.snapshot()
}

// restoreArchive restores the first snapshot, and at most the events before the second one.
func restoreArchive(t *trial, events int) (sample, error) {
	revisions := t.archive.snapshots()
	events = min(events, revisions[1]-1-revisions[0])
	n := t.cluster.nodes[0]
	cmd := exec.Command(n.path, "restore", "--from", t.archive.url, "--id", "1", "--peers", n.url,
		"--to-revision", fmt.Sprint(revisions[0]+events),
		"--data-dir", filepath.Join(t.dir, fmt.Sprint("restored-", events)))
	cmd.Env = append(environment(), t.archive.variables...)
	var w stopwatch
	err := w.time(func() error {
		_, err := t.run(cmd)
		return err
	})
	s := w.sample()
	s.Note = formatCount(events) + " events"
	return s, err
}

// startS3 serves a bucket on loopback. With static keys, no client asks a metadata server.
func (t *trial) startS3() error {
	port, err := freePorts(8)
	weed, pathErr := filepath.Abs(t.opts.weed)
	if err := cmp.Or(err, pathErr); err != nil {
		return err
	}
	cmd := exec.Command(weed, strings.Fields(`-logtostderr server -dir=. -s3 -s3.port.iceberg=0
		-volume.max=100 -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none
		-s3.localSocket=s3.sock -filer.localSocket=filer.sock`)...)
	urls := map[string]string{}
	for _, part := range []string{"master", "volume", "filer", "s3"} {
		urls[part] = fmt.Sprint("http://127.0.0.1:", port)
		cmd.Args = append(cmd.Args,
			fmt.Sprintf("-%s.port=%d", part, port), fmt.Sprintf("-%s.port.grpc=%d", part, port+1))
		t.leftovers = append(t.leftovers, fmt.Sprintf("/tmp/seaweedfs-%s-grpc-%d.sock", part, port+1))
		port += 2
	}
	cmd.Dir = t.dir
	cmd.Env = []string{"AWS_ACCESS_KEY_ID=" + rand.Text(), "AWS_SECRET_ACCESS_KEY=" + rand.Text()}
	t.archive.url = "s3://bench/archive"
	t.archive.variables = append(cmd.Env, "AWS_ENDPOINT_URL="+urls["s3"], "AWS_EC2_METADATA_DISABLED=true")
	s3, err := t.spawn(cmd)
	if err != nil {
		return err
	}
	return t.await(s3, 500*time.Millisecond, func() bool {
		_, err := t.cluster.request("PUT", urls["filer"]+"/buckets/bench/ready", "ready")
		return err == nil && t.cluster.answers(urls["s3"]+"/healthz")
	})
}
