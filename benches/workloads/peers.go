// Valkey and ZooKeeper as the other side of native puts and gets.

package main

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"time"
)

const (
	valkeyName    = "Valkey"
	zooKeeperName = "ZooKeeper"

	peerBufferBytes = 1 << 18
	peerTimeout     = 20 * time.Second
)

// A peer is a store that has neither API of distribKV.
type peer struct {
	// configure sets the arguments of the nodes, and writes their files.
	configure func(s server, nodes []*node) error
	isReady   func(*node) bool
	load      func(*trial) error
	run       func(t *trial, verb string, inFlight, spans int) (sample, error)
}

var peers = map[string]*peer{valkeyName: &valkey, zooKeeperName: &zooKeeper}

func (p *peer) newCluster(s server, dir string, shape scenario) (*cluster, error) {
	urls, err := freeURLs(1 + shape.followers)
	if err != nil {
		return nil, err
	}
	c := &cluster{isReady: p.isReady}
	for _, url := range urls {
		n := &node{path: s.path, url: url}
		n.dataDir = filepath.Join(dir, "node-"+n.port())
		if err := os.Mkdir(n.dataDir, 0o700); err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, n)
	}
	return c, p.configure(s, c.nodes)
}

// loadOwnAPI writes the keys of loadgen to etcd, or to the native keys of kvserver.
func loadOwnAPI(t *trial) error {
	if t.server.name == etcdName {
		return txnDriver.load(t)
	}
	return loadNative(t)
}

// againstPeers takes loadgen's target for kvserver. Other stores get one call for each key in their own API.
func againstPeers(target string, inFlight int) func(*trial, string) (sample, error) {
	flags := fmt.Sprintf("--in-flight %d --target ", inFlight)
	return func(t *trial, verb string) (sample, error) {
		spans := batchSpans
		if verb == "get" {
			// Gets have no flushes or merges to include.
			spans /= 2
		}
		if p := peers[t.server.name]; p != nil {
			return p.run(t, verb, inFlight, spans)
		}
		if t.server.name == etcdName {
			start := time.Now()
			// Under this load etcd at times refuses calls. The rate omits them, and the note has their number.
			s, err := t.runNative(flags+"etcd --errors-max-percent 20"+spread, verb, spans)
			// A call can take a second, and loadgen's rate omits those that end after its window.
			s.Rate, s.Note = max(s.Rate, float64(s.Calls)/time.Since(start).Seconds()), "within the window "+s.Note
			return s, err
		}
		return t.runNative(flags+target, verb, spans)
	}
}

// pipelined uses few connections with long pipelines, which save system calls: 4 of 64 calls, or 16 of 256.
func pipelined(connect func(*trial) (sender, error), inFlight int) driver {
	senders := max(4, inFlight/256)
	return driver{senders: senders, keysPerSend: inFlight / senders, connect: connect}
}

// ask returns all that a node sends before it closes the connection, or nothing after a failure.
func (n *node) ask(request string) string {
	conn, err := dialPeer(n)
	if err != nil {
		return ""
	}
	defer conn.Close()
	if conn.write([]byte(request)) != nil {
		return ""
	}
	answer, _ := io.ReadAll(conn.reader)
	return string(answer)
}

type peerConn struct {
	net.Conn
	reader   *bufio.Reader
	requests []byte // reused by each send
}

func dialPeer(n *node) (*peerConn, error) {
	conn, err := net.DialTimeout("tcp", n.address(), peerTimeout)
	if err != nil {
		return nil, err
	}
	return &peerConn{Conn: conn, reader: bufio.NewReaderSize(conn, peerBufferBytes)}, nil
}

// write also sets the deadline for the answers.
func (c *peerConn) write(requests []byte) error {
	c.requests = requests
	if err := c.SetDeadline(time.Now().Add(peerTimeout)); err != nil {
		return err
	}
	_, err := c.Write(requests)
	return err
}
