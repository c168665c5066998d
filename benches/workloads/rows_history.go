// Reads with small answers amid deleted keys and old versions.
//
// Compactions are not physical, like those of Kubernetes. A physical one makes kvserver merge all its runs.

package main

import (
	"bytes"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	queueLength = 10
	leasedKeys  = 10
	listedKeys  = 1000
)

var historyScenarios = []scenario{
	{size: 50_000, load: loadQueue, rows: []row{
		{name: "queue-first", title: "first key of a queue after # deletes", cost: costCPU, run: queueFirst},
	}},
	{size: 100_000, load: loadLease, rows: []row{
		{name: "lease-keys", title: "keys of a lease that once had #", cost: costCPU, run: leaseKeys},
	}},
	{size: 100_000, load: loadSparse, rows: []row{
		{name: "list-back", title: "list one revision back, 1,000 keys left of #",
			cost: costCPU, run: listBack},
	}},
	{size: 300, load: loadVersions, rows: []row{
		{name: "history-list", title: "first old list, 1,000 keys with # versions",
			cost: costCPU, run: historyList},
		{name: "history-count", title: "old count, 1,000 keys with # versions",
			cost: costCPU, prepare: countOld, run: historyCount},
	}},
}

func loadQueue(t *trial) error {
	if err := t.fill(items, t.size+queueLength, smallBytes); err != nil {
		return err
	}
	if err := t.deleteFirst(t.size); err != nil {
		return err
	}
	return t.compact()
}

func queueFirst(t *trial) (sample, error) {
	return t.repeat(func(int) error {
		return t.get(t.client(), items, oneItem(t.size, smallBytes), clientv3.WithFirstKey()...)
	})
}

func loadLease(t *trial) error {
	lease, err := t.client().Grant(t.ctx, 3600)
	if err != nil {
		return err
	}
	if err := t.fill(items, t.size, tinyBytes, clientv3.WithLease(lease.ID)); err != nil {
		return err
	}
	return t.deleteFirst(t.size - leasedKeys)
}

func leaseKeys(t *trial) (sample, error) {
	all, err := t.client().Leases(t.ctx)
	if err != nil {
		return sample{}, err
	}
	if err := expect("number of leases", len(all.Leases), 1); err != nil {
		return sample{}, err
	}
	return t.repeat(func(int) error {
		response, err := t.client().TimeToLive(t.ctx, all.Leases[0].ID, clientv3.WithAttachedKeys())
		if err != nil {
			return err
		}
		if err := expect("number of keys", len(response.Keys), leasedKeys); err != nil {
			return err
		}
		first := slices.MinFunc(response.Keys, bytes.Compare)
		return expect("first key", string(first), key(items, t.size-leasedKeys))
	})
}

// loadSparse does not compact: in an almost empty store, kvserver would drop the tombstones at once.
func loadSparse(t *trial) (err error) {
	if err := t.fill(items, t.size, tinyBytes); err != nil {
		return err
	}
	if err := t.keepEvery(t.size / listedKeys); err != nil {
		return err
	}
	if t.revision, err = t.advance(); err != nil {
		return err
	}
	return t.put(key(items, 1), "too new for the list")
}

func listBack(t *trial) (sample, error) {
	want := filled(0, t.size/listedKeys, listedKeys, tinyBytes)
	return t.repeat(func(int) error { return t.list(items, want, clientv3.WithRev(t.revision)) })
}

// loadVersions notes the revision of the middle version. Only that one has the values that filled expects.
func loadVersions(t *trial) error {
	for version := range t.size {
		err := t.batch(listedKeys, smallBytes, func(i int) clientv3.Op {
			return clientv3.OpPut(key(items, i), value(i+(version-t.size/2)*listedKeys, smallBytes))
		})
		if err == nil && version == t.size/2 {
			t.revision, err = t.advance()
		}
		if err != nil {
			return err
		}
	}
	return t.put(key(items, listedKeys), "too new for the count")
}

func historyList(t *trial) (sample, error) {
	want := filled(0, 1, listedKeys, smallBytes)
	return t.once(func() error { return t.list(items, want, clientv3.WithRev(t.revision)) })
}

func countOld(t *trial) error {
	return t.countItems(listedKeys, clientv3.WithRev(t.revision))
}

func historyCount(t *trial) (sample, error) {
	return t.repeat(func(int) error { return countOld(t) })
}
