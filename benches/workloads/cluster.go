// Starts and stops servers on loopback. kvserver and etcd both take etcd's flags.

package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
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
	caFile    string
	isReady   func(*node) bool
	// newMember returns a node that will join, but does not add it.
	newMember func(name string) (*node, error)
}

type node struct {
	name    string
	path    string
	args    []string
	peerURL string
	url     string
	dataDir string
	process *process
}

func newCluster(s server, dir string, shape scenario) (*cluster, error) {
	if p := peers[s.name]; p != nil {
		return p.newCluster(s, dir, shape)
	}
	c := &cluster{}
	c.isReady = func(n *node) bool { return c.answers(n.url + "/health") }
	flags, err := c.configure(s, dir, shape)
	if err != nil {
		return nil, err
	}
	newNode := func(name, url, peerURL string) *node {
		n := &node{name: name, path: s.path, url: url, peerURL: peerURL, dataDir: filepath.Join(dir, name)}
		if shape.isSecure {
			n.url = strings.Replace(url, "http", "https", 1)
			n.peerURL = strings.Replace(peerURL, "http", "https", 1)
		}
		n.args = append([]string{
			"--name", name, "--data-dir", n.dataDir,
			"--listen-client-urls", n.url, "--advertise-client-urls", n.url,
			"--listen-peer-urls", n.peerURL, "--initial-advertise-peer-urls", n.peerURL,
		}, flags...)
		if shape.keyspaces && s.name != etcdName {
			n.args = append(n.args, "--keyspace-port-offset", fmt.Sprint(len(c.nodes)*keyspacesMax))
		}
		if shape.hasZones {
			n.args = append(n.args, "--zone", zoneOf(len(c.nodes)))
		}
		return n
	}
	c.newMember = func(name string) (*node, error) {
		urls, err := freeURLs(2)
		if err != nil {
			return nil, err
		}
		n := newNode(name, urls[0], urls[1])
		n.args = append(n.args, "--join", c.nodes[0].peerURL)
		return n, nil
	}
	nodes := 1 + shape.followers
	urls, err := freeURLs(2 * nodes)
	if err != nil {
		return nil, err
	}
	var members []string
	for i := range nodes {
		n := newNode(fmt.Sprint("node-", i), urls[i], urls[nodes+i])
		c.nodes, members = append(c.nodes, n), append(members, n.name+"="+n.peerURL)
	}
	for _, n := range c.nodes {
		n.args = append(n.args, "--initial-cluster", strings.Join(members, ","))
	}
	return c, nil
}

func zoneOf(position int) string {
	return fmt.Sprint("zone-", position%zones)
}

// configure writes the files that all nodes share, and returns their common flags.
func (c *cluster) configure(s server, dir string, shape scenario) (flags []string, err error) {
	if shape.isSecure {
		if c.tls, flags, err = createCertificates(dir); err != nil {
			return nil, err
		}
		c.caFile = filepath.Join(dir, caName)
	}
	if s.name != etcdName && shape.memoryMiB > 0 {
		c.memoryMax = int64(shape.memoryMiB) << 20
		flags = append(flags, "--memory-bytes", fmt.Sprint(c.memoryMax))
	}
	if shape.settings != "" {
		file := filepath.Join(dir, "settings.toml")
		flags = append(flags, "--config", file)
		err = os.WriteFile(file, []byte("[node]\n"+shape.settings), 0o644)
	}
	return slices.Concat(s.args, flags), err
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
	return c.awaitReady(ctx)
}

func (c *cluster) awaitReady(ctx context.Context) error {
	for _, n := range c.nodes {
		for !c.isReady(n) {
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

func (c *cluster) addresses() (addresses []string) {
	for _, n := range c.nodes {
		addresses = append(addresses, n.address())
	}
	return addresses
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
		if n.process != nil && !n.process.isRunning() {
			return n.process.exitError()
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

// awaitQuietDisks waits until the nodes write almost nothing for a second. A node that preallocates its log
// uses too little CPU time for settle.
func (c *cluster) awaitQuietDisks(ctx context.Context) {
	const quietBytesMax = 1 << 20
	written := func() (sum int64) {
		for _, n := range c.nodes {
			sum += n.process.counter("io", "write_bytes")
		}
		return sum
	}
	for {
		before := written()
		if !sleep(ctx, time.Second) || written()-before < quietBytesMax {
			return
		}
	}
}

func (n *node) address() string {
	_, address, _ := strings.Cut(n.url, "://")
	return address
}

func (n *node) port() string {
	_, port, _ := strings.Cut(n.address(), ":")
	return port
}

func (n *node) start(firstArgs ...string) (err error) {
	cmd := exec.Command(n.path, slices.Concat(firstArgs, n.args)...)
	cmd.Env = environment()
	n.process, err = startLogged(cmd, n.dataDir+".log")
	return err
}

// request sends an HTTP request on a new connection, and returns the body of a successful answer.
func (c *cluster) request(method, url, body string) (string, error) {
	request, err := http.NewRequest(method, url, strings.NewReader(body))
	if err != nil {
		return "", err
	}
	transport := &http.Transport{DisableKeepAlives: true, TLSClientConfig: c.tls.Clone()}
	response, err := (&http.Client{Timeout: 10 * time.Second, Transport: transport}).Do(request)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if response.StatusCode >= http.StatusMultipleChoices {
		return "", fmt.Errorf("%s: %s: %s", url, response.Status, answer)
	}
	return string(answer), err
}

func (c *cluster) answers(url string) bool {
	_, err := c.request("GET", url, "")
	return err == nil
}

func (c *cluster) metric(url, name string) float64 {
	text, _ := c.request("GET", url+"/metrics", "")
	return sumOfMetric(text, name)
}

// sumOfMetric adds the samples of all labels, unless the name has labels. It returns 0 if there is none.
func sumOfMetric(text, name string) (sum float64) {
	for line := range strings.Lines(text) {
		if strings.HasPrefix(line, name+" ") || strings.HasPrefix(line, name+"{") {
			var number float64
			_, _ = fmt.Sscan(line[strings.LastIndex(line, " "):], &number)
			sum += number
		}
	}
	return sum
}
