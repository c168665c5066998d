// The soak: one cluster under load and kills for hours, with tenants, an archiver and a mirror.

package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	soakTenants = 10

	// The caches fill within minutes, and the log reuses its segments.
	soakMemoryMiB = 128
	soakProfile   = "[node]\nsegment_bytes = \"16MiB\"\nspin_us = 0\n"

	// The time limit of the setup and the final checks together.
	soakOvertime = 40 * time.Minute
)

// The names of the checks that run during the load.
const (
	checkWrites    = "no acknowledged write is lost"
	checkWatchers  = "watchers miss nothing"
	checkAnswers   = "every call succeeds within two minutes"
	checkProcesses = "no process ends by itself"
)

type soak struct {
	*trial
	tenants  []*tenant // the first has the keyspace etcd
	standby  *trial    // a cluster of one node, which mirrors the first created keyspace
	archiver daemon
	follower daemon // `kvctl mirror run`
	verdicts verdicts
	meter    meter
	ledger   ledger     // empty without placement
	killed   []*process // since the last restart

	increments int // the acknowledged ones of the native counter
}

// A daemon is a command of kvctl that is started again after a kill.
type daemon struct {
	*process
	command func() *exec.Cmd
}

// verdicts collects the results of all checks, so that one failure hides no other.
type verdicts struct {
	mutex    sync.Mutex
	names    []string
	failures map[string][]error
}

func (v *verdicts) record(check string, err error) {
	const loggedMax = 20
	v.mutex.Lock()
	defer v.mutex.Unlock()
	if !slices.Contains(v.names, check) {
		v.names = append(v.names, check)
	}
	if err == nil {
		return
	}
	v.failures[check] = append(v.failures[check], err)
	if len(v.failures[check]) <= loggedMax {
		log.Printf("FAILED: %s: %v", check, err)
	}
}

func (v *verdicts) report() error {
	v.mutex.Lock()
	defer v.mutex.Unlock()
	for _, check := range v.names {
		if failures := v.failures[check]; len(failures) > 0 {
			fmt.Printf("FAILED  %s (%d times): %v\n", check, len(failures), failures[0])
		} else {
			fmt.Printf("ok      %s\n", check)
		}
	}
	if len(v.failures) > 0 {
		return fmt.Errorf("%d of %d checks failed", len(v.failures), len(v.names))
	}
	return nil
}

// runSoak keeps the data and the logs of a run that fails.
func runSoak(ctx context.Context, opts *options) error {
	ctx, cancel := context.WithTimeout(ctx, opts.soak+soakOvertime)
	defer cancel()
	s := &soak{trial: &trial{opts: opts, server: opts.servers[0], ctx: ctx}}
	s.verdicts.failures = map[string][]error{}
	s.meter.series = map[string][]float64{}
	defer s.close()
	err := s.setUp()
	if s.ledger.clerk != nil {
		defer s.ledger.clerk.Close()
	}
	if err == nil {
		s.loadAndKill()
		if ctx.Err() == nil {
			s.checkEnd()
		}
		s.meter.printWindows()
		s.meter.judge(&s.verdicts, float64(opts.soakRate))
		err = errors.Join(s.verdicts.report(), context.Cause(ctx))
	}
	if err != nil {
		log.Printf("the data and the logs stay in %s", s.dir)
		s.dir = ""
	}
	return err
}

func (s *soak) setUp() (err error) {
	if s.dir, err = os.MkdirTemp("", "soak-"); err != nil {
		return err
	}
	profile := filepath.Join(s.dir, "profile.toml")
	s.archive.url = filepath.Join(s.dir, "archive")
	err = cmp.Or(os.WriteFile(profile, []byte(soakProfile), 0o600), os.Mkdir(s.archive.url, 0o700))
	if err != nil {
		return err
	}
	s.server.args = append([]string{"--profile", profile}, s.server.args...)
	shape := scenario{followers: 2, memoryMiB: soakMemoryMiB, isSecure: true, keyspaces: true}
	if s.opts.soakPlacement {
		shape.followers, shape.hasZones = placedSoakNodes-1, true
	}
	if s.cluster, err = s.startCluster(shape); err != nil {
		return err
	}
	s.standby = &trial{opts: s.opts, server: s.server, ctx: s.ctx}
	shape.followers, shape.keyspaces = 0, false
	if s.standby.cluster, err = s.startCluster(shape); err != nil {
		return err
	}
	if err := cmp.Or(s.enableAccessControl(), s.standby.enableAccessControl()); err != nil {
		return err
	}
	if s.opts.soakPlacement {
		if err := s.place(); err != nil {
			return err
		}
	}
	if err := s.createTenants(); err != nil {
		return err
	}
	return s.startDaemons()
}

// createTenants gives half of the rate to the keyspace etcd, which has a watcher on each node.
func (s *soak) createTenants() error {
	first, err := freePorts(len(s.cluster.nodes) * keyspacesMax)
	if err != nil {
		return err
	}
	rate := float64(s.opts.soakRate) / 2
	s.tenants = []*tenant{{soak: s, name: "etcd", urls: s.cluster.urls(), rate: rate}}
	if err := s.tenants[0].setUp(20*pageObjects, s.cluster.urls()); err != nil {
		return err
	}
	for i := range soakTenants {
		k := &tenant{soak: s, name: fmt.Sprint("tenant-", i), rate: rate / soakTenants}
		s.tenants = append(s.tenants, k)
		if k.urls, err = s.createKeyspace(k.name, first+i); err != nil {
			return err
		}
		if err := k.setUp(pageObjects, []string{k.urls[i%len(k.urls)]}); err != nil {
			return fmt.Errorf("%s: %w", k.name, err)
		}
	}
	return nil
}

// kvctl returns a function that builds a command for the cluster of a trial.
func kvctl(t *trial, flags string) func() *exec.Cmd {
	return func() *exec.Cmd { return t.tool("kvctl", t.cluster.urls(), flags) }
}

func (s *soak) mirrorCommand(name string) func() *exec.Cmd {
	return kvctl(s.standby, fmt.Sprintf(
		"--keyspace standby mirror %s %s --source-keyspace %s --source-user root:root --source-cacert %s",
		name, strings.Join(s.cluster.urls(), ","), s.tenants[1].name, s.cluster.caFile))
}

// startDaemons returns when both follow the cluster. The archive reaches its full size after five kills.
func (s *soak) startDaemons() (err error) {
	if _, err := s.run(kvctl(s.standby, "keyspace create standby")()); err != nil {
		return err
	}
	interval := s.opts.soakKillInterval.Milliseconds()
	s.follower.command = s.mirrorCommand("run")
	s.archiver.command = kvctl(s.trial, fmt.Sprintf(
		"archive run %s --all-keyspaces --snapshot-interval %dms --retention %dms",
		s.archive.url, 2*interval, 3*interval))
	if s.follower.process, err = s.spawn(s.follower.command()); err != nil {
		return err
	}
	isFollowing := func() bool { return strings.Contains(s.follower.log(), "following the source") }
	if err := s.await(s.follower.process, 100*time.Millisecond, isFollowing); err != nil {
		return err
	}
	if s.archiver.process, err = s.spawn(s.archiver.command()); err != nil {
		return err
	}
	return s.await(s.archiver.process, 100*time.Millisecond, func() bool {
		return len(storedSnapshot.FindAllString(s.archiver.log(), -1)) >= len(s.tenants)
	})
}

// loadAndKill returns when each write has a known outcome, and all processes run.
func (s *soak) loadAndKill() {
	checks := []string{checkWrites, checkWatchers, checkAnswers, checkProcesses, checkEarly, checkSums}
	for _, check := range checks {
		s.verdicts.record(check, nil)
	}
	log.Printf("%d writes a second for %s, in %s", s.opts.soakRate, s.opts.soak, s.dir)
	ctx, cancel := context.WithTimeout(s.ctx, s.opts.soak)
	defer cancel()
	var loops sync.WaitGroup
	for _, k := range s.tenants {
		k.startLoad(ctx, &loops)
	}
	loops.Go(func() { s.verdicts.record(checkAnswers, s.loadNativeKeys(ctx)) })
	if s.opts.soakPlacement {
		s.startLedgerLoad(ctx, &loops)
	}
	// A kill falls between two samples, and its victims are back before the next one.
	step := s.opts.soakKillInterval / samplesPerKill
	start := time.Now()
	for i := 1; sleep(ctx, time.Until(start.Add(time.Duration(i)*step))); i++ {
		s.meter.sample(s, time.Since(start))
		s.restart()
		if i%samplesPerKill != 0 {
			continue
		}
		if victim := s.kill(i / samplesPerKill); s.opts.soakPlacement {
			s.healAndReturn(victim)
		} else {
			sleep(ctx, step/2)
			s.restart()
		}
	}
	loops.Wait()
	s.restart()
}

// kill spares the first node, so that its leaks add up. Each kill also hits one other process.
func (s *soak) kill(round int) *node {
	n := s.cluster.nodes[1+round%2]
	if s.opts.soakPlacement {
		n = s.placedVictim(round)
	}
	victims := filepath.Base(n.dataDir)
	switch round % 3 {
	case 0:
		s.killProcesses(n.process, s.standby.cluster.nodes[0].process)
		victims += " and the standby"
	case 1:
		s.killProcesses(n.process, s.archiver.process)
		victims += " and the archiver"
	case 2:
		s.killProcesses(n.process, s.follower.process)
		victims += " and the mirror"
	}
	log.Print("killed ", victims)
	return n
}

func (s *soak) killProcesses(victims ...*process) {
	for _, p := range victims {
		if p.isRunning() {
			p.kill()
			s.killed = append(s.killed, p)
		}
	}
}

// restart starts each process that has ended. One that was not killed fails the run.
func (s *soak) restart() {
	killed := s.killed
	s.killed = nil
	onEnded := func(p *process) {
		if !slices.Contains(killed, p) {
			s.verdicts.record(checkProcesses, p.exitError())
		}
	}
	for _, n := range slices.Concat(s.cluster.nodes, s.standby.cluster.nodes) {
		if !n.process.isRunning() {
			onEnded(n.process)
			s.verdicts.record(checkProcesses, cmp.Or(n.keepLog(), n.start()))
		}
	}
	for _, d := range []*daemon{&s.archiver, &s.follower} {
		if !d.isRunning() {
			onEnded(d.process)
			p, err := s.spawn(d.command())
			d.process = cmp.Or(p, d.process)
			s.verdicts.record(checkProcesses, err)
		}
	}
}

// keepLog renames the log of an ended process, which the next start would overwrite.
func (n *node) keepLog() error {
	return os.Rename(n.process.logPath, fmt.Sprint(n.process.logPath, ".", n.process.pid()))
}

func (s *soak) checkEnd() {
	log.Print("the load has ended; waiting for its leases to expire")
	for _, c := range s.clusters {
		s.verdicts.record("all nodes are healthy", c.start(s.ctx))
	}
	s.verdicts.record("leases expire", s.eachTenant((*tenant).awaitExpiry))
	s.verdicts.record("expired native keys are freed", s.awaitFreeing())
	s.verdicts.record(checkSums, s.checkCounter(s.increments))
	s.verdicts.record(checkWrites, s.eachTenant((*tenant).checkReplicas))
	if s.opts.soakPlacement {
		s.verdicts.record(checkLedger, s.ledger.checkAll(s.ctx))
	}
	s.verdicts.record(checkWatchers, s.eachTenant((*tenant).checkWatchers))
	s.verdicts.record("mirror verify", s.checkMirror())
	s.follower.kill()
	s.archiver.signal(syscall.SIGTERM)
	_, err := s.wait(s.archiver.process)
	s.verdicts.record("the archiver stores the last changes", err)
	s.verdicts.record("archive verify", s.checkArchive())
	s.verdicts.record("a restore has every acknowledged write", s.checkRestore())
}

func (s *soak) eachTenant(check func(*tenant) error) (err error) {
	for _, k := range s.tenants {
		if failure := check(k); failure != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", k.name, failure))
		}
	}
	return err
}

// runAndLog returns all output of a command.
func (s *soak) runAndLog(command func() *exec.Cmd) (string, error) {
	p, err := s.spawn(command())
	if err != nil {
		return "", err
	}
	_, err = s.wait(p)
	output, _ := os.ReadFile(p.logPath + ".out") // The exit status decides.
	log.Printf("%s", output)
	return string(output) + p.log(), err
}

// checkMirror also detects a mirror that has stopped following, because `verify` compares at the mirror's revision.
func (s *soak) checkMirror() error {
	_, revision, err := s.tenants[1].countEvents()
	if err != nil {
		return err
	}
	for start := time.Now(); time.Since(start) < patience; sleep(s.ctx, time.Second) {
		output, err := s.runAndLog(s.mirrorCommand("verify"))
		var compared struct{ Revision int64 }
		err = cmp.Or(err, json.NewDecoder(strings.NewReader(output)).Decode(&compared))
		if err != nil || compared.Revision == revision {
			return err
		}
	}
	return fmt.Errorf("the mirror has not reached revision %d", revision)
}

// checkArchive also fails for a gap before the retention, of which `verify` only prints a note.
func (s *soak) checkArchive() error {
	output, err := s.runAndLog(kvctl(s.trial, "archive verify "+s.archive.url))
	if err == nil && strings.Contains(output, "a gap follows it") {
		return errors.New("the archive has had a gap")
	}
	return err
}

// checkRestore replaces all nodes with the newest point of the archive.
func (s *soak) checkRestore() error {
	s.cluster.stop()
	restore := []string{"restore", "--from", s.archive.url}
	if s.opts.soakPlacement {
		restore = append(restore, s.spreadFlags()...)
	}
	for _, n := range s.cluster.nodes {
		err := cmp.Or(n.keepLog(), os.Rename(n.dataDir, n.dataDir+".old"), n.start(restore...))
		if err != nil {
			return err
		}
		if _, err := s.wait(n.process); err != nil {
			return err
		}
	}
	if err := s.cluster.start(s.ctx); err != nil {
		return err
	}
	return errors.Join(s.eachTenant((*tenant).checkReplicas), s.checkCounter(s.increments),
		s.ledger.checkAll(s.ctx))
}
