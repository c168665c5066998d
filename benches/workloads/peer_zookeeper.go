// ZooKeeper with three servers. A put is synced on a quorum. The leader answers a get from its memory.

package main

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Netty costs less CPU time than the default transport.
const javaFlags = "-Xms1500m -Xmx1500m -XX:+UseParallelGC -XX:+AlwaysPreTouch -XX:-UsePerfData " +
	"-Dzookeeper.serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory"

// These settings favor throughput: rare snapshots, large batches, and no ACLs, digests or metrics.
const zooKeeperSettings = `tickTime=2000
initLimit=20
syncLimit=10
clientPortAddress=127.0.0.1
admin.enableServer=false
forceSync=yes
snapCount=1000000
globalOutstandingLimit=20000
commitProcessor.maxCommitBatchSize=1000
commitProcessor.numWorkerThreads=0
skipACL=yes
digest.enabled=false
metricsProvider.className=org.apache.zookeeper.metrics.impl.NullMetricsProvider
`

// The constants of ZooKeeper's protocol. Its integers are big-endian, and a length precedes each message.
const (
	zooCreate  = 1
	zooGetData = 4
	zooSetData = 5

	zooAnyVersion     = 1<<32 - 1
	zooAllPermissions = 31
	// An answer begins with the id of its request, a transaction id, and an error code.
	zooErrorOffset  = 12
	zooHeaderBytes  = 16
	zooSessionMilli = 40_000
)

var (
	zooKeeper = peer{
		configure: configureZooKeeper, load: loadZooKeeper,
		isReady: func(n *node) bool { return strings.Contains(n.ask("srvr"), "Mode: ") },
		run: func(t *trial, verb string, inFlight, spans int) (sample, error) {
			return pipelined(connectZooKeeper, inFlight).run(t, verb, t.span(spans))
		},
	}
	zooKeeperDriver = pipelined(connectZooKeeper, deep)
)

func configureZooKeeper(s server, nodes []*node) error {
	urls, err := freeURLs(2 * len(nodes))
	if err != nil {
		return err
	}
	settings := zooKeeperSettings
	for i := range nodes {
		quorum, election := node{url: urls[2*i]}, node{url: urls[2*i+1]}
		settings += fmt.Sprintf("server.%d=%s:%s\n", i+1, quorum.address(), election.port())
	}
	for i, n := range nodes {
		file := n.dataDir + ".cfg"
		own := fmt.Sprintf("dataDir=%s\nclientPort=%s\n", n.dataDir, n.port())
		err = cmp.Or(err, os.WriteFile(file, []byte(settings+own), 0o600),
			os.WriteFile(filepath.Join(n.dataDir, "myid"), fmt.Append(nil, i+1), 0o600))
		n.args = slices.Concat(strings.Fields(javaFlags), s.args,
			[]string{"org.apache.zookeeper.server.quorum.QuorumPeerMain", file})
	}
	return err
}

// loadZooKeeper also warms up the JVMs. Their compilers need this time, whatever --duration is.
func loadZooKeeper(t *trial) error {
	if err := zooKeeperDriver.load(t); err != nil {
		return err
	}
	warmUp := func(verb string, duration time.Duration) error {
		_, err := zooKeeperDriver.run(t, verb, time.Duration(float64(duration)*t.opts.scale))
		return err
	}
	return cmp.Or(warmUp("put", 30*time.Second), warmUp("get", 10*time.Second))
}

type zooKeeperSender struct {
	*peerConn
	lastID uint32
}

// connectZooKeeper opens a session at the leader, which saves a hop.
func connectZooKeeper(t *trial) (sender, error) {
	leads := func(n *node) bool { return strings.Contains(n.ask("srvr"), "Mode: leader") }
	leader := slices.IndexFunc(t.cluster.nodes, leads)
	if leader < 0 {
		return nil, errors.New("no node leads")
	}
	conn, err := dialPeer(t.cluster.nodes[leader])
	if err != nil {
		return nil, err
	}
	s := &zooKeeperSender{peerConn: conn}
	// The version, the last transaction id in two halves, the timeout, the session id in two, and a password.
	request := appendSized(appendInts(nil, 0, 0, 0, zooSessionMilli, 0, 0), make([]byte, 16))
	if err = s.write(appendSized(nil, request)); err == nil {
		_, err = s.receive()
	}
	return s, err
}

func (s *zooKeeperSender) send(verb string, keys []string) error {
	requests := s.requests[:0]
	var request []byte
	for _, key := range keys {
		s.lastID++
		request = appendZooKeeperRequest(appendInts(request[:0], s.lastID), verb, key)
		requests = appendSized(requests, request)
	}
	if err := s.write(requests); err != nil {
		return err
	}
	for _, key := range keys {
		answer, err := s.receive()
		if err != nil {
			return err
		}
		if code := int32(binary.BigEndian.Uint32(answer[zooErrorOffset:])); code != 0 {
			return fmt.Errorf("%s of %s: error %d", verb, key, code)
		}
		if verb == "get" && len(answer) < zooHeaderBytes+smallBytes {
			return fmt.Errorf("no value of %s", key)
		}
	}
	return nil
}

func appendZooKeeperRequest(request []byte, verb, key string) []byte {
	begin := func(operation uint32) []byte { return appendSized(appendInts(request, operation), "/"+key) }
	switch verb {
	case "get":
		const noWatch = 0
		return append(begin(zooGetData), noWatch)
	case "put":
		return appendInts(appendSized(begin(zooSetData), randomValue()), zooAnyVersion)
	default:
		const aclEntries, persistent = 1, 0
		request = appendInts(appendSized(begin(zooCreate), randomValue()), aclEntries, zooAllPermissions)
		return appendInts(appendSized(appendSized(request, "world"), "anyone"), persistent)
	}
}

// receive returns a message of at least zooHeaderBytes, which is valid until the next read.
func (s *zooKeeperSender) receive() ([]byte, error) {
	prefix, err := s.reader.Peek(4)
	if err != nil {
		return nil, err
	}
	message, err := s.reader.Peek(4 + int(binary.BigEndian.Uint32(prefix)))
	if err != nil || len(message) < 4+zooHeaderBytes {
		return nil, cmp.Or(err, io.ErrUnexpectedEOF)
	}
	_, err = s.reader.Discard(len(message))
	return message[4:], err
}

func appendInts(message []byte, numbers ...uint32) []byte {
	for _, number := range numbers {
		message = binary.BigEndian.AppendUint32(message, number)
	}
	return message
}

func appendSized[T string | []byte](message []byte, content T) []byte {
	return append(appendInts(message, uint32(len(content))), content...)
}
