// Child processes, and their counters in /proc.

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

type process struct {
	cmd     *exec.Cmd
	exited  chan struct{}
	threads map[string]time.Duration // CPU time; keeps threads that have ended, so that sums never fall
}

// startProcess starts a command in its own process group. The kernel kills it if this program dies.
func startProcess(cmd *exec.Cmd) (*process, error) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := &process{cmd: cmd, exited: make(chan struct{}), threads: map[string]time.Duration{}}
	go func() {
		_ = cmd.Wait() // The outcome is in cmd.ProcessState.
		close(p.exited)
	}()
	return p, nil
}

func (p *process) pid() int {
	return p.cmd.Process.Pid
}

func (p *process) isRunning() bool {
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

func (p *process) signal(signal syscall.Signal) {
	if p.isRunning() {
		_ = syscall.Kill(-p.pid(), signal) // It fails only if the group has just ended.
	}
}

func (p *process) kill() {
	p.signal(syscall.SIGKILL)
	<-p.exited
}

// cpuTime returns the sum over all threads.
func (p *process) cpuTime() (sum time.Duration) {
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", p.pid()))
	for _, file := range files {
		text, _ := os.ReadFile(file)
		var used time.Duration
		if _, err := fmt.Sscan(string(text), &used); err == nil {
			p.threads[file] = used
		}
	}
	for _, used := range p.threads {
		sum += used
	}
	return sum
}

// memory returns a field of /proc/PID/status in bytes, or 0 if the process has ended.
func (p *process) memory(field string) int64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.pid()))
	_, rest, _ := strings.Cut(string(text), field+":")
	var kib int64
	if _, err := fmt.Sscan(rest, &kib); err != nil {
		return 0
	}
	return kib << 10
}

// resetPeak sets VmHWM to the current resident memory.
func (p *process) resetPeak() error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", p.pid()), []byte("5"), 0)
}
