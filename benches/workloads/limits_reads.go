// Readers that must survive compactions and overload.

package main

import (
	"cmp"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var readLimitScenarios = []scenario{
	{size: 5000, rows: []row{
		{name: "limit-quiet-watcher", title: "a quiet watcher, a delete of # objects, and a compaction",
			run: quietWatcher},
	}},
	{size: 1_000_000, load: loadItems(tinyBytes), rows: []row{
		{name: "limit-range-compacted", title: "a list of # keys during frequent compactions",
			run: listDuringCompactions},
		{name: "limit-overload", title: "60 clients scan # keys at once", run: overload},
	}},
}

// withoutRetries returns a client that reports the first failure of a read. Clients otherwise retry it.
func withoutRetries(client *clientv3.Client) clientv3.KV {
	return clientv3.NewKVFromKVClient(etcdserverpb.NewKVClient(client.ActiveConnection()), client)
}

func listAllKeys(t *trial) error {
	want := filled(0, 1, t.size, 0)
	return t.get(withoutRetries(t.client()), items, want, clientv3.WithPrefix(), clientv3.WithKeysOnly())
}

// quietWatcher runs three rounds, because the compaction races with the delivery of events.
func quietWatcher(t *trial) (sample, error) {
	watchers, err := t.watchMany(poolSize, "/quiet", clientv3.WithPrevKV())
	if err != nil {
		return sample{}, err
	}
	round := func(i int) error {
		if err := t.fill(items, t.size, objectBytes); err != nil {
			return err
		}
		t.cluster.settle(t.ctx)
		if err := cmp.Or(t.deleteItems(listing{}), t.compact()); err != nil {
			return err
		}
		return t.publish("/quiet", value(i, tinyBytes), watchers...)
	}
	return t.once(func() error { return parallel(3, 1, round) })
}

func listDuringCompactions(t *trial) (sample, error) {
	stop := background(50*time.Millisecond, func(int) error { return t.compact() })
	s, err := t.once(func() error { return listAllKeys(t) })
	return s, cmp.Or(err, stop())
}

func overload(t *trial) (sample, error) {
	clients, err := t.connectMany(60)
	if err != nil {
		return sample{}, err
	}
	defer closeClients(clients)
	return t.once(func() error {
		return allAtOnce(len(clients), func(i int) error { return scanItems(t, withoutRetries(clients[i])) })
	})
}
