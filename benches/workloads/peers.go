// Valkey and ZooKeeper as the other side of native puts and gets.

package main

import (
	"bufio"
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
	run       func(t *trial, verb string) (sample, error)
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

// againstPeers takes loadgen's flags for kvserver. Each other store gets one call for each key in its own API.
func againstPeers(flags string) func(*trial, string) (sample, error) {
	return func(t *trial, verb string) (sample, error) {
		if p := peers[t.server.name]; p != nil {
			return p.run(t, verb)
		}
		if t.server.name == etcdName {
			return t.runNative(deepEtcd, verb, batchSpans)
		}
		return t.runNative(flags, verb, batchSpans)
	}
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
