// The command of --during.

package main

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// startDuring starts the command. With several nodes, $PID is a list with commas, as perf takes it.
func startDuring(t *trial, r row) (stop func(), err error) {
	var pids []string
	for _, n := range t.cluster.nodes {
		if n.process != nil {
			pids = append(pids, fmt.Sprint(n.process.pid()))
		}
	}
	// With the trap, the shell outlives SIGINT and waits until a profiler has written its file.
	cmd := exec.Command("sh", "-c", "trap exit INT\n"+t.opts.during)
	cmd.Env = append(os.Environ(),
		"PID="+strings.Join(pids, ","), "SERVER="+t.server.name, "ROW="+r.name, fmt.Sprint("SIZE=", t.size))
	cmd.Stdout = os.Stderr
	cmd.Stderr = os.Stderr
	p, err := startProcess(cmd)
	if err != nil {
		return nil, err
	}
	// A profiler needs time to attach.
	sleep(t.ctx, time.Second)
	return func() {
		p.signal(syscall.SIGINT)
		select {
		case <-p.exited:
		case <-time.After(time.Minute):
			p.kill()
		}
	}, nil
}
