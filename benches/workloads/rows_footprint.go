// Resident memory and disk space.

package main

import (
	"cmp"
	"errors"
	"io/fs"
	"path/filepath"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var footprintScenarios = []scenario{
	{load: awaitPreallocation, rows: []row{
		{name: "empty-memory", title: "empty node", cost: costMemory, run: residentMemory},
		{name: "empty-disk", title: "empty node", cost: costDisk, run: diskSpace},
	}},
	{size: 8000, rows: []row{
		{name: "idle-connections", title: "# idle connections", cost: costMemory, run: idleConnections},
	}},
	{size: 100_000, load: loadShrunk, rows: []row{
		{name: "disk-left", title: "a tenth left of # objects", cost: costDisk, run: diskLeft},
	}},
}

func awaitPreallocation(t *trial) error {
	sleep(t.ctx, time.Second)
	return t.countItems(0)
}

func residentMemory(t *trial) (sample, error) {
	return sample{Bytes: t.cluster.nodes[0].process.memory("VmRSS")}, nil
}

func diskSpace(t *trial) (sample, error) {
	return t.cluster.nodes[0].diskSpace()
}

func (n *node) diskSpace() (sample, error) {
	bytes, err := allocatedBytes(n.dataDir)
	return sample{Bytes: bytes}, err
}

// allocatedBytes counts blocks, like du.
func allocatedBytes(dir string) (bytes int64, err error) {
	err = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		if err == nil {
			bytes += info.Sys().(*syscall.Stat_t).Blocks * 512
		}
		return err
	})
	return bytes, err
}

func idleConnections(t *trial) (sample, error) {
	clients, err := t.connectMany(t.size - poolSize)
	if err != nil {
		return sample{}, err
	}
	defer closeClients(clients)
	sleep(t.ctx, t.opts.duration)
	return residentMemory(t)
}

// loadShrunk frees space as etcd's manual advises: it compacts and defragments.
func loadShrunk(t *trial) error {
	if err := t.fill(items, t.size, objectBytes); err != nil {
		return err
	}
	if err := t.keepEvery(10); err != nil {
		return err
	}
	if err := t.compact(clientv3.WithCompactPhysical()); err != nil {
		return err
	}
	_, err := t.client().Defragment(t.ctx, t.cluster.nodes[0].url)
	return err
}

func diskLeft(t *trial) (sample, error) {
	sleep(t.ctx, t.opts.idle)
	s, err := diskSpace(t)
	return s, cmp.Or(err, t.list(items, filled(0, 10, t.size/10, objectBytes)))
}
