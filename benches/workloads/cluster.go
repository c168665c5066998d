// Starts and stops servers on loopback. Both servers take etcd's flags.

package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	oursName     = "distribKV"
	baselineName = "baseline"
	etcdName     = "etcd"
)

type server struct {
	name string
	path string
	args []string
}

type cluster struct {
	nodes     []*node
	memoryMax int64       // in bytes; 0 for no limit
	tls       *tls.Config // of clients; nil without TLS
}

type node struct {
	path    string
	args    []string
	url     string
	dataDir string
	process *process
}

func newCluster(s server, dir string, shape scenario) (*cluster, error) {
	c := &cluster{}
	nodes := 1 + shape.followers
	urls, err := freeURLs(2 * nodes)
	if err != nil {
		return nil, err
	}
	if shape.isSecure {
		var flags []string
		if c.tls, flags, err = createCertificates(dir); err != nil {
			return nil, err
		}
		s.args = slices.Concat(s.args, flags)
		for i := range urls {
			urls[i] = strings.Replace(urls[i], "http", "https", 1)
		}
	}
	peerURLs := urls[nodes:]
	var members []string
	for i, url := range peerURLs {
		members = append(members, fmt.Sprintf("node-%d=%s", i, url))
	}
	if s.name != etcdName {
		c.memoryMax = int64(shape.memoryMiB) << 20
	}
	for i := range nodes {
		name := fmt.Sprint("node-", i)
		n := &node{path: s.path, url: urls[i], dataDir: filepath.Join(dir, name)}
		n.args = append([]string{
			"--name", name, "--data-dir", n.dataDir, "--initial-cluster", strings.Join(members, ","),
			"--listen-client-urls", n.url, "--advertise-client-urls", n.url,
			"--listen-peer-urls", peerURLs[i], "--initial-advertise-peer-urls", peerURLs[i],
		}, s.args...)
		if c.memoryMax > 0 {
			n.args = append(n.args, "--memory-bytes", fmt.Sprint(c.memoryMax))
		}
		if shape.keyspaces && s.name != etcdName {
			n.args = append(n.args, "--keyspace-port-offset", fmt.Sprint(i*keyspacesMax))
		}
		c.nodes = append(c.nodes, n)
	}
	return c, nil
}

func freeURLs(count int) ([]string, error) {
	var urls []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		// All listeners stay open until the end, so that their ports differ.
		defer listener.Close()
		urls = append(urls, "http://"+listener.Addr().String())
	}
	return urls, nil
}

// start starts the nodes that do not run, and returns when all are healthy.
func (c *cluster) start(ctx context.Context) error {
	for _, n := range c.nodes {
		if n.process != nil && n.process.isRunning() {
			continue
		}
		if err := n.start(); err != nil {
			return err
		}
	}
	for _, n := range c.nodes {
		for !c.isHealthy(n) {
			if err := c.checkRunning(); err != nil {
				return err
			}
			if !sleep(ctx, 25*time.Millisecond) {
				return fmt.Errorf("%s is not healthy: %w", n.url, ctx.Err())
			}
		}
	}
	return nil
}

func (c *cluster) urls() (urls []string) {
	for _, n := range c.nodes {
		urls = append(urls, n.url)
	}
	return urls
}

func (c *cluster) stop() {
	for _, n := range c.nodes {
		if n.process != nil {
			n.process.kill()
		}
	}
}

func (c *cluster) checkRunning() error {
	for _, n := range c.nodes {
		if !n.process.isRunning() {
			return n.exitError()
		}
	}
	return nil
}

// cpuTime returns the mean of the nodes.
func (c *cluster) cpuTime() (mean time.Duration) {
	for _, n := range c.nodes {
		mean += n.process.cpuTime() / time.Duration(len(c.nodes))
	}
	return mean
}

// settle waits for the end of flushes, merges and compactions: until the nodes use less than 4% of a CPU
// in two consecutive intervals.
func (c *cluster) settle(ctx context.Context) {
	const interval = 150 * time.Millisecond
	const waitMax = 20 * time.Second
	ctx, cancel := context.WithTimeout(ctx, waitMax)
	defer cancel()
	for quiet := 0; quiet < 2; {
		before := c.cpuTime()
		if !sleep(ctx, interval) {
			log.Print("the server is still busy: the next result may be too high")
			return
		}
		quiet++
		if c.cpuTime()-before > interval/25 {
			quiet = 0
		}
	}
}

func (n *node) start(subcommand ...string) error {
	output, err := os.Create(n.dataDir + ".log")
	if err != nil {
		return err
	}
	defer output.Close()
	cmd := exec.Command(n.path, slices.Concat(subcommand, n.args)...)
	cmd.Env = environment()
	cmd.Stdout = output
	cmd.Stderr = output
	n.process, err = startProcess(cmd)
	return err
}

func (c *cluster) isHealthy(n *node) bool {
	transport := &http.Transport{DisableKeepAlives: true, TLSClientConfig: c.tls.Clone()}
	client := http.Client{Timeout: time.Second, Transport: transport}
	response, err := client.Get(n.url + "/health")
	if err != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

// exitError returns the exit status and the end of the log of a node that has ended.
func (n *node) exitError() error {
	text, _ := os.ReadFile(n.dataDir + ".log")
	return fmt.Errorf("server ended (%s): %s", n.process.cmd.ProcessState, text[max(0, len(text)-300):])
}
