// Runs kvctl, loadgen and other programs beside the servers.

package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// These flags give loadgen as many connections to three nodes as the pool has.
const spread = " --connections 4"

type program struct {
	*process
	stdout, stderr string // paths
}

// environment omits the variables that would change a program's settings.
func environment() []string {
	return slices.DeleteFunc(os.Environ(), func(variable string) bool {
		prefix, _, _ := strings.Cut(variable, "_")
		return slices.Contains([]string{"ETCD", "KVCTL", "AWS"}, prefix)
	})
}

// tool returns a command of kvctl or loadgen. The flags are separated by spaces.
func (t *trial) tool(name string, urls []string, flags string) *exec.Cmd {
	path, _ := filepath.Abs(filepath.Join(t.opts.tools, name)) // Without it, the start fails.
	args := []string{"--endpoints", strings.Join(urls, ","), "--output", "json"}
	cmd := exec.Command(path, append(args, strings.Fields(flags)...)...)
	cmd.Env = environment()
	return cmd
}

// spawn starts a program that ends with the trial at the latest.
func (t *trial) spawn(cmd *exec.Cmd) (*program, error) {
	stdout, outErr := os.CreateTemp(t.dir, "stdout-")
	defer stdout.Close()
	stderr, errErr := os.CreateTemp(t.dir, "stderr-")
	defer stderr.Close()
	if err := cmp.Or(outErr, errErr); err != nil {
		return nil, err
	}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	started, err := startProcess(cmd)
	if err != nil {
		return nil, err
	}
	p := &program{started, stdout.Name(), stderr.Name()}
	t.programs = append(t.programs, p)
	return p, nil
}

func (p *program) log() string {
	text, _ := os.ReadFile(p.stderr)
	return string(text)
}

func (p *program) exitError() error {
	text := p.log()
	return fmt.Errorf("%s ended (%s): %s", filepath.Base(p.cmd.Path), p.cmd.ProcessState, text[max(0, len(text)-300):])
}

// wait returns the standard output of a program that succeeds.
func (t *trial) wait(p *program) ([]byte, error) {
	select {
	case <-p.exited:
	case <-t.ctx.Done():
		p.kill()
	}
	if !p.cmd.ProcessState.Success() {
		return nil, cmp.Or(t.ctx.Err(), p.exitError())
	}
	return os.ReadFile(p.stdout)
}

func (t *trial) run(cmd *exec.Cmd) ([]byte, error) {
	p, err := t.spawn(cmd)
	if err != nil {
		return nil, err
	}
	return t.wait(p)
}

// await polls a condition that a running program brings about.
func (t *trial) await(p *program, interval time.Duration, isMet func() bool) error {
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

// A load is a run of loadgen.
type load struct {
	*program
	cpuBefore time.Duration
}

// startLoad returns when loadgen begins its calls. With a multiple of 0, the flags decide when it ends.
func (t *trial) startLoad(urls []string, flags string, multiple int) (load, error) {
	if multiple > 0 {
		flags += fmt.Sprintf(" --duration %dms", t.span(multiple).Milliseconds())
	}
	firstLine := ": started\n"
	if !strings.Contains(flags, "kubernetes") {
		firstLine = "\n  connected "
		if !strings.Contains(flags, "--load") {
			flags += " --warmup 0"
		}
	}
	p, err := t.spawn(t.tool("loadgen", urls, flags))
	if err != nil {
		return load{}, err
	}
	err = t.await(p, 5*time.Millisecond, func() bool { return strings.Contains(p.log(), firstLine) })
	return load{p, t.cluster.cpuTime()}, cmp.Or(err, t.cluster.nodes[0].process.resetPeak())
}

type loadCalls struct {
	Operations int
	Errors     int
	Latency    struct{ P50, P99, Max float64 } `json:"latency_us"`
}

// finishLoad waits for the report. The CPU time and the memory are those of the first cluster.
func (t *trial) finishLoad(l load) (sample, error) {
	output, err := t.wait(l.program)
	if err != nil {
		return sample{}, err
	}
	var report struct {
		loadCalls
		Rate   float64 `json:"throughput_per_s"`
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
		report.loadCalls, report.Rate = loadCalls{phase.Objects, phase.Errors, phase.Calls.Latency}, phase.Rate
	}
	micros := func(count float64) time.Duration { return time.Duration(count * 1e3) }
	s := sample{
		Calls: report.Operations, Rate: report.Rate, PeakRSS: t.cluster.nodes[0].process.memory("VmHWM"),
		Median: micros(report.Latency.P50), P99: micros(report.Latency.P99), Longest: micros(report.Latency.Max),
		CPU:  (t.cluster.cpuTime() - l.cpuBefore) / time.Duration(max(1, report.Operations)),
		Note: fmt.Sprintf("%s, %d failed", costRate.format(report.Rate), report.Errors),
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

// loadRow returns a row's function that runs loadgen on all nodes. In the flags, # stands for the size.
func loadRow(flags string, multiple int) func(*trial) (sample, error) {
	return func(t *trial) (sample, error) {
		return t.runLoad(t.cluster.urls(), strings.ReplaceAll(flags, "#", fmt.Sprint(t.size)), multiple)
	}
}

// unmeasured turns a row's function into a load or a preparation.
func unmeasured(run func(*trial) (sample, error)) func(*trial) error {
	return func(t *trial) error {
		_, err := run(t)
		return err
	}
}
