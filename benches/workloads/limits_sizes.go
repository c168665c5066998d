// Large requests, large answers and many connections.

package main

import (
	"cmp"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var sizeLimitScenarios = []scenario{
	{size: 1_000_000, memoryMiB: 1024, load: loadItems(tinyBytes), rows: []row{
		{name: "limit-keys-only", title: "keys_only list of # keys with 1 GiB", run: attempt(listAllKeys)},
	}},
	{size: 100, rows: []row{
		{name: "limit-large-puts", title: "# concurrent puts of 1 MB, one client", run: attempt(largePuts)},
	}},
	{size: 10_000, rows: []row{
		{name: "limit-connections", title: "# connections", run: attempt(manyConnections)},
	}},
	{size: 1100, load: loadItems(hugeBytes), rows: []row{
		{name: "limit-delete-large", title: "delete # values of 1 MB", run: attempt(deleteAll)},
	}},
	{size: 20, load: loadItems(hugeBytes), rows: []row{
		{name: "limit-delete-prev-kv", title: "delete # values of 1 MB with prev_kv",
			run: attempt(deleteWithPrevious)},
	}},
	{size: 2_000_000, load: loadItems(tinyBytes), rows: []row{
		{name: "limit-delete-many", title: "delete # small keys", run: attempt(deleteAll)},
	}},
	{size: 510_000, load: loadItems(tinyBytes), rows: []row{
		{name: "limit-txn-range", title: "Txn with a put and a Range of limit 1 over # keys",
			run: attempt(func(t *trial) error { return putAndGetFirst(t, smallBytes) })},
	}},
}

// attempt returns a row that measures one call.
func attempt(call func(*trial) error) func(*trial) (sample, error) {
	return func(t *trial) (sample, error) {
		return t.once(func() error { return call(t) })
	}
}

func largePuts(t *trial) error {
	client := t.client()
	huge := value(0, hugeBytes)
	err := allAtOnce(t.size, func(i int) error {
		_, err := client.Put(t.ctx, key(items, i), huge)
		return err
	})
	return cmp.Or(err, t.countItems(t.size))
}

func manyConnections(t *trial) error {
	clients, err := t.connectMany(t.size - poolSize)
	closeClients(clients)
	return err
}

func deleteAll(t *trial) error {
	return cmp.Or(t.deleteItems(listing{}), t.countItems(0))
}

func deleteWithPrevious(t *trial) error {
	return t.deleteItems(filled(0, 1, t.size, hugeBytes), clientv3.WithPrevKV())
}
