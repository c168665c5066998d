// Valkey with a primary and two replicas. A put counts when the primary and one replica have synced it.

package main

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

var valkey = peer{
	configure: configureValkey, isReady: isValkeyReady,
	load: pipelined(connectValkey, deep).load, run: runValkey,
}

// configureValkey makes the first node the primary.
func configureValkey(_ server, nodes []*node) error {
	for i, n := range nodes {
		n.args = []string{
			"--bind", "127.0.0.1", "--port", n.port(), "--dir", n.dataDir,
			"--appendonly", "yes", "--appendfsync", "always",
			// No snapshots beside the log, and fewer rewrites of it.
			"--save", "", "--auto-aof-rewrite-min-size", "256mb",
			// The replicas start at once, and a slow one is not disconnected.
			"--repl-diskless-sync-delay", "0", "--client-output-buffer-limit", "replica 0 0 0",
		}
		if i > 0 {
			n.args = append(n.args, "--replicaof", "127.0.0.1", nodes[0].port())
		}
	}
	return nil
}

// isValkeyReady is false while a replica has no link, and while a child process rewrites the log.
func isValkeyReady(n *node) bool {
	info := n.ask("INFO replication persistence\r\nQUIT\r\n")
	return strings.Contains(info, "aof_rewrite_in_progress:0") && !strings.Contains(info, "link_status:down")
}

func runValkey(t *trial, verb string, inFlight, spans int) (sample, error) {
	d := pipelined(connectValkey, inFlight)
	return t.withRewrites(func() (sample, error) { return d.run(t, verb, t.span(spans)) })
}

// withRewrites adds the CPU time of the child processes that rewrite Valkey's logs, and waits for their end.
func (t *trial) withRewrites(run func() (sample, error)) (sample, error) {
	ofChildren := func() (mean time.Duration) {
		for _, n := range t.cluster.nodes {
			mean += n.process.childrenCPUTime() / time.Duration(len(t.cluster.nodes))
		}
		return mean
	}
	before := ofChildren()
	s, err := run()
	if err == nil {
		err = t.cluster.awaitReady(t.ctx)
	}
	s.CPU += (ofChildren() - before) / time.Duration(max(1, s.Calls))
	return s, err
}

type valkeySender struct{ *peerConn }

func connectValkey(t *trial) (sender, error) {
	conn, err := dialPeer(t.cluster.nodes[0])
	return valkeySender{conn}, err
}

func (s valkeySender) send(verb string, keys []string) error {
	if verb == "get" {
		return s.get(keys)
	}
	requests := s.requests[:0]
	for _, key := range keys {
		requests = append(requests, "*3\r\n$3\r\nSET\r\n"...)
		requests = appendBulk(appendBulk(requests, key), randomValue())
	}
	// A replica reports an fsync when it is asked again, or else after a second. WAIT asks the first time.
	if err := s.write(append(requests, "WAIT 1 0\r\nWAITAOF 1 1 0\r\n"...)); err != nil {
		return err
	}
	for range keys {
		if err := s.expect("+OK"); err != nil {
			return err
		}
	}
	// WAIT counts the replicas with the puts. WAITAOF counts the fsyncs of the primary, then of the replicas.
	return cmp.Or(s.expect(":1", ":2"), s.expect("*2"), s.expect(":1"), s.expect(":1", ":2"))
}

func (s valkeySender) get(keys []string) error {
	requests := s.requests[:0]
	for _, key := range keys {
		requests = appendBulk(append(requests, "*2\r\n$3\r\nGET\r\n"...), key)
	}
	if err := s.write(requests); err != nil {
		return err
	}
	header := fmt.Sprintf("$%d", smallBytes)
	for range keys {
		if err := s.expect(header); err != nil {
			return err
		}
		if _, err := s.reader.Discard(smallBytes + len("\r\n")); err != nil {
			return err
		}
	}
	return nil
}

// expect reads a line, which must be one of the given ones.
func (s valkeySender) expect(allowed ...string) error {
	line, err := s.reader.ReadSlice('\n')
	if err == nil && !slices.Contains(allowed, string(bytes.TrimSpace(line))) {
		return fmt.Errorf("the answer is %q, expected one of %q", line, allowed)
	}
	return err
}

func appendBulk[T string | []byte](request []byte, content T) []byte {
	request = strconv.AppendInt(append(request, '$'), int64(len(content)), 10)
	request = append(append(request, "\r\n"...), content...)
	return append(request, "\r\n"...)
}
