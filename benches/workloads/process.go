// Child processes, and their counters in /proc.

package main

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

type process struct {
	cmd     *exec.Cmd
	exited  chan struct{}
	logPath string        // has the standard error; with ".out", the standard output
	cpu     time.Duration // the last reading
}

// startProcess starts a command in its own process group. The kernel kills it if this program dies.
func startProcess(cmd *exec.Cmd) (*process, error) {
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	p := &process{cmd: cmd, exited: make(chan struct{})}
	go func() {
		_ = cmd.Wait() // The outcome is in cmd.ProcessState.
		close(p.exited)
	}()
	return p, nil
}

func startLogged(cmd *exec.Cmd, logPath string) (*process, error) {
	stdout, outErr := os.Create(logPath + ".out")
	defer stdout.Close()
	stderr, logErr := os.Create(logPath)
	defer stderr.Close()
	if err := cmp.Or(outErr, logErr); err != nil {
		return nil, err
	}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	p, err := startProcess(cmd)
	if err == nil {
		p.logPath = logPath
	}
	return p, err
}

func (p *process) log() string {
	text, _ := os.ReadFile(p.logPath)
	return string(text)
}

// exitError returns the exit status and the end of the log of a process that has ended.
func (p *process) exitError() error {
	name, text := filepath.Base(p.cmd.Path), p.log()
	return fmt.Errorf("%s ended (%s): %s", name, p.cmd.ProcessState, text[max(0, len(text)-300):])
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

// cpuTime returns the sum over all threads, including those that have ended.
func (p *process) cpuTime() time.Duration {
	if used, err := cpuTimeOf(p.pid()); err == nil {
		p.cpu = used
	}
	return p.cpu
}

func cpuTimeOf(pid int) (time.Duration, error) {
	// This is the result of clock_getcpuclockid(3).
	clock := int32(^pid<<3 | 2)
	var used unix.Timespec
	err := unix.ClockGettime(clock, &used)
	return time.Duration(used.Nano()), err
}

// childrenCPUTime returns the sum over the child processes that have ended.
func (p *process) childrenCPUTime() time.Duration {
	// proc_pid_stat(5) has cutime and cstime at this index after the name, in ticks.
	const cutimeIndex, tick = 13, 10 * time.Millisecond
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", p.pid()))
	_, rest, _ := strings.Cut(string(text), ") ")
	var user, system time.Duration
	if fields := strings.Fields(rest); len(fields) > cutimeIndex {
		_, _ = fmt.Sscan(strings.Join(fields[cutimeIndex:], " "), &user, &system)
	}
	return (user + system) * tick
}

// memory returns a field of /proc/PID/status in bytes, or 0 if the process has ended.
func (p *process) memory(field string) int64 {
	return p.counter("status", field) << 10
}

// counter returns the number after "FIELD:" in a file of /proc/PID, or 0 if the process has ended.
func (p *process) counter(file, field string) int64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/%s", p.pid(), file))
	_, rest, _ := strings.Cut(string(text), field+":")
	var number int64
	if _, err := fmt.Sscan(rest, &number); err != nil {
		return 0
	}
	return number
}

// resetPeak sets VmHWM to the current resident memory.
func (p *process) resetPeak() error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", p.pid()), []byte("5"), 0)
}
