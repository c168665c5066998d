// Saves and restores snapshots with little memory.

package main

import (
	"bufio"
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func snapshotScenarios(opts *options) []scenario {
	memory := fmt.Sprintf(" with %s MiB", formatCount(opts.snapshotMemoryMiB))
	return []scenario{
		{size: 500_000, memoryMiB: 512, load: loadItems(smallBytes), rows: []row{
			{name: "limit-snapshot-half", title: "save # keys with 512 MiB", run: attempt(save)},
		}},
		{size: 1_000_000, memoryMiB: 512, load: loadItems(smallBytes), rows: []row{
			{name: "limit-snapshot", title: "save # keys with 512 MiB, beside large Ranges",
				run: attempt(saveBesideRanges)},
		}},
		{
			size: opts.snapshotKeys, memoryMiB: opts.snapshotMemoryMiB,
			load: loadItems(opts.snapshotValueBytes),
			rows: []row{
				{name: "limit-save", title: "save # keys during compactions" + memory,
					run: attempt(saveDuringCompactions)},
				// The binary of etcd cannot restore.
				{name: "limit-restore", title: "restore # keys" + memory,
					oursOnly: true, prepare: saveIfMissing, run: restore},
			},
		},
	}
}

func snapshotPath(t *trial) string {
	return filepath.Join(t.dir, "snapshot.db")
}

// save creates snapshotPath only if the snapshot is complete.
func save(t *trial) error {
	file, err := os.Create(snapshotPath(t) + ".part")
	if err != nil {
		return err
	}
	defer file.Close()
	if err := copySnapshot(t, file); err != nil {
		return err
	}
	return os.Rename(file.Name(), snapshotPath(t))
}

// copySnapshot checks that a snapshot ends with the SHA-256 of its other bytes.
func copySnapshot(t *trial, to io.Writer) error {
	response, err := t.client().SnapshotWithVersion(t.ctx)
	if err != nil {
		return err
	}
	defer response.Snapshot.Close()
	hash, reader := sha256.New(), bufio.NewReaderSize(io.TeeReader(response.Snapshot, to), 1<<20)
	for {
		unread, err := reader.Peek(reader.Size())
		// The last bytes may be the checksum, so they stay in the reader.
		length := max(0, len(unread)-sha256.Size)
		hash.Write(unread[:length])
		switch {
		case err == nil:
			_, _ = reader.Discard(length) // They are buffered.
		case err != io.EOF:
			return err
		case bytes.Equal(hash.Sum(nil), unread[length:]):
			return nil
		default:
			return errors.New("wrong checksum of the snapshot")
		}
	}
}

func saveBesideRanges(t *trial) error {
	want := filled(0, 1, t.size/20, smallBytes)
	stop := background(time.Second, func(int) error {
		return t.get(withoutRetries(t.client()), items, want, clientv3.WithRange(key(items, want.length)))
	})
	return cmp.Or(save(t), stop())
}

// saveDuringCompactions rewrites 100 items a second, and compacts every 2 s, first after 0.1 s.
func saveDuringCompactions(t *trial) error {
	stop := background(10*time.Millisecond, func(i int) error {
		if i%200 == 10 {
			return t.compact()
		}
		item := i * stride % t.size
		return t.put(key(items, item), value(item, t.opts.snapshotValueBytes))
	})
	return cmp.Or(save(t), stop())
}

func saveIfMissing(t *trial) error {
	if _, err := os.Stat(snapshotPath(t)); err == nil {
		return nil
	}
	return save(t)
}

// restore replaces the node's data with the snapshot. It measures the process of `kvserver restore`.
func restore(t *trial) (sample, error) {
	t.cluster.stop()
	n := t.cluster.nodes[0]
	if err := os.RemoveAll(n.dataDir); err != nil {
		return sample{}, err
	}
	start := time.Now()
	if err := n.start("restore", "--from", snapshotPath(t)); err != nil {
		return sample{}, err
	}
	s := sample{Calls: 1}
	// The peak in the resource usage of a child includes the memory of its parent, so this polls.
	for n.process.isRunning() {
		s.PeakRSS = max(s.PeakRSS, n.process.memory("VmHWM"))
		if !sleep(t.ctx, 10*time.Millisecond) {
			return s, t.ctx.Err()
		}
	}
	state := n.process.cmd.ProcessState
	s.CPU = state.UserTime() + state.SystemTime()
	s.Longest = time.Since(start)
	if !state.Success() {
		return s, n.process.exitError()
	}
	if err := t.cluster.start(t.ctx); err != nil {
		return s, err
	}
	t.reconnect()
	err := parallel(1000, 8, func(i int) error {
		item := i * stride % t.size
		return t.get(t.client(), key(items, item), oneItem(item, t.opts.snapshotValueBytes))
	})
	return s, cmp.Or(err, t.countItems(t.size), t.checkMemory(s))
}
