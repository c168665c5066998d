// Runs kvctl, loadgen and other programs beside the servers.

package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"
)

// These flags give loadgen as many connections to three nodes as the pool has.
const spread = " --connections 4"

// environment omits the variables that would change a program's settings.
func environment() []string {
	return slices.DeleteFunc(os.Environ(), func(variable string) bool {
		prefix, _, _ := strings.Cut(variable, "_")
		return slices.Contains([]string{"ETCD", "KVCTL", "AWS"}, prefix)
	})
}

// tool returns a command of kvctl or loadgen. The flags are separated by spaces.
func (t *trial) tool(name string, urls []string, flags string) *exec.Cmd {
	dir := t.opts.tools
	// The Clerk is a part of the measured version, so the baseline uses the loadgen beside its kvserver.
	if t.server.name == baselineName && strings.Contains(flags, "--target clerk") {
		dir = filepath.Dir(t.server.path)
	}
	path, _ := filepath.Abs(filepath.Join(dir, name)) // Without it, the start fails.
	if t.server.name == checkoutName && name == "loadgen" {
		path, _ = filepath.Abs(cmp.Or(t.opts.otherLoadgen, t.checkout("target/release/loadgen")))
	}
	args := []string{"--endpoints", strings.Join(urls, ","), "--output", "json"}
	if name == "kvctl" && t.user != "" {
		args = append(args, "--cacert", t.cluster.caFile, "--user", "root:root", "--timeout", "2m")
	}
	if name == "loadgen" && t.user != "" {
		args = append(args, "--cacert", t.cluster.caFile, "--user", t.user+":"+t.user)
	}
	cmd := exec.Command(path, append(args, strings.Fields(flags)...)...)
	cmd.Env = environment()
	return cmd
}

// spawn starts a program that ends with the trial at the latest.
func (t *trial) spawn(cmd *exec.Cmd) (*process, error) {
	p, err := startLogged(cmd, filepath.Join(t.dir, fmt.Sprint("program-", t.turn.Add(1))))
	if err == nil {
		t.mutex.Lock()
		defer t.mutex.Unlock()
		t.programs = append(t.programs, p)
	}
	return p, err
}

// wait returns the standard output of a program that succeeds.
func (t *trial) wait(p *process) ([]byte, error) {
	select {
	case <-p.exited:
	case <-t.ctx.Done():
		p.kill()
	}
	if !p.cmd.ProcessState.Success() {
		return nil, cmp.Or(t.ctx.Err(), p.exitError())
	}
	return os.ReadFile(p.logPath + ".out")
}

func (t *trial) run(cmd *exec.Cmd) ([]byte, error) {
	p, err := t.spawn(cmd)
	if err != nil {
		return nil, err
	}
	return t.wait(p)
}

// await polls a condition that a running program brings about.
func (t *trial) await(p *process, interval time.Duration, isMet func() bool) error {
	for {
		wasRunning := p.isRunning()
		switch {
		case isMet():
			return nil
		case !wasRunning:
			return p.exitError()
		case !sleep(t.ctx, interval):
			return t.ctx.Err()
		}
	}
}

// The calls of loadgen begin after one of these lines. The phase "learn" of Kubernetes' load is not measured.
var (
	connectedLine = regexp.MustCompile(`\n  connected `)
	phaseLine     = regexp.MustCompile(`\n(create|update|get|list-\d+|keys): started`)
)

// A load is a run of loadgen.
type load struct {
	*process
	cpuBefore     time.Duration
	writtenBefore int64
}

// startLoad returns when loadgen begins its calls. In the flags, # stands for the size. The load runs for a
// multiple of --duration; with 0, the flags decide.
func (t *trial) startLoad(urls []string, flags string, multiple int) (load, error) {
	flags = strings.ReplaceAll(flags, "#", fmt.Sprint(t.size))
	if multiple > 0 {
		flags += fmt.Sprintf(" --duration %dms", t.span(multiple).Milliseconds())
	}
	firstLine := connectedLine
	if strings.Contains(flags, "kubernetes") {
		firstLine = phaseLine
	} else if !strings.Contains(flags, "--load") {
		flags += " --warmup 0"
	}
	return t.startClient(t.tool("loadgen", urls, flags), firstLine)
}

// startClient starts loadgen, or a program with the same report, and returns when it has logged the line.
func (t *trial) startClient(cmd *exec.Cmd, firstLine *regexp.Regexp) (load, error) {
	p, err := t.spawn(cmd)
	if err != nil {
		return load{}, err
	}
	err = t.await(p, 5*time.Millisecond, func() bool { return firstLine.MatchString(p.log()) })
	first := t.cluster.nodes[0].process
	return load{p, t.cluster.cpuTime(), first.counter("io", "write_bytes")}, cmp.Or(err, first.resetPeak())
}

type loadCalls struct {
	Operations int
	Errors     int
	Latency    struct{ P50, P99, Max float64 } `json:"latency_us"`
}

// finishLoad waits for the report.
func (t *trial) finishLoad(l load) (sample, error) {
	output, err := t.wait(l.process)
	if err != nil {
		return sample{}, err
	}
	return t.sampleOf(l, output)
}

// sampleOf parses a report. The CPU time and the memory are those of the first cluster, until now.
func (t *trial) sampleOf(l load, output []byte) (sample, error) {
	var report struct {
		loadCalls
		Rate   float64 `json:"throughput_per_s"`
		OwnCPU float64 `json:"own_cpu_us_per_op"`
		Series []struct{ Operations float64 }
		Phases []struct {
			Calls   loadCalls
			Objects int
			Errors  int
			Rate    float64 `json:"rate_per_s"`
		}
	}
	if err := json.Unmarshal(output, &report); err != nil {
		return sample{}, fmt.Errorf("report of loadgen: %w", err)
	}
	// Kubernetes' load counts the objects of a list, not its pages.
	for _, phase := range report.Phases {
		report.loadCalls = loadCalls{phase.Objects, phase.Errors, phase.Calls.Latency}
		report.Rate = phase.Rate
	}
	micros := func(count float64) time.Duration { return time.Duration(count * 1e3) }
	first, calls := t.cluster.nodes[0].process, max(1, report.Operations)
	s := sample{
		Calls:   report.Operations,
		Rate:    report.Rate,
		CPU:     (t.cluster.cpuTime() - l.cpuBefore) / time.Duration(calls),
		Median:  micros(report.Latency.P50),
		P99:     micros(report.Latency.P99),
		Longest: micros(report.Latency.Max),
		PeakRSS: first.memory("VmHWM"),
		Bytes:   (first.counter("io", "write_bytes") - l.writtenBefore) / int64(calls),
		Note:    fmt.Sprintf("%s, %d failed", costRate.format(report.Rate), report.Errors),
	}
	s.ClientCPU = micros(report.OwnCPU)
	for _, second := range report.Series {
		s.Series = append(s.Series, second.Operations)
	}
	return s, t.checkMemory(s)
}

func (t *trial) stopLoad(l load) (sample, error) {
	l.signal(syscall.SIGTERM)
	return t.finishLoad(l)
}

func (t *trial) runLoad(urls []string, flags string, multiple int) (sample, error) {
	l, err := t.startLoad(urls, flags, multiple)
	if err != nil {
		return sample{}, err
	}
	return t.finishLoad(l)
}

// duringLoad measures the calls of loadgen until the action ends.
func (t *trial) duringLoad(urls []string, flags string, action func() error) (sample, error) {
	l, err := t.startLoad(urls, flags+" --duration 7d", 0)
	if err != nil {
		return sample{}, err
	}
	actionErr := action()
	s, err := t.stopLoad(l)
	return s, cmp.Or(actionErr, err)
}

// loadRow returns a row's function that runs loadgen on all nodes.
func loadRow(flags string, multiple int) func(*trial) (sample, error) {
	return func(t *trial) (sample, error) {
		return t.runLoad(t.cluster.urls(), flags, multiple)
	}
}

// preload returns a scenario's load that writes every key once.
func preload(flags string) func(*trial) error {
	return func(t *trial) error {
		_, err := t.runLoad(t.cluster.urls(), flags+" --load --timeout 60s", 0)
		return err
	}
}
