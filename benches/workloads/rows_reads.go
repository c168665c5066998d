// Point reads and scans of live keys.

package main

import (
	"cmp"
	"os/exec"
	"runtime"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var readScenarios = []scenario{
	{size: 200_000, load: loadItems(smallBytes), rows: []row{
		{name: "get-other-core", title: "get on the worst connection, # keys",
			cost: costCPU, run: func(t *trial) (sample, error) { return worstGet(t, costCPU) }},
		{name: "get-other-core-busy", title: "get on a busy host, # keys",
			cost: costMedian, run: worstGetOnBusyHost},
		{name: "range-descending", title: "limit 1 of # keys, descending", cost: costCPU, run: lastKey},
		{name: "range-in-txn", title: "limit 1 of # keys, after a put in a Txn",
			cost: costCPU, run: rangeInTxn},
		{name: "put-beside-scan", title: "put beside a scan of # keys", cost: costMedian, run: putBesideScan},
	}},
}

// worstGet measures sequential gets on each connection. On kvserver, the worst one belongs to another core
// than the keyspace.
func worstGet(t *trial, by cost) (worst sample, err error) {
	const hotKeys = 100
	get := func(client clientv3.KV, i int) error {
		item := i % hotKeys * (t.size / hotKeys)
		return t.get(client, key(items, item), oneItem(item, smallBytes))
	}
	// Otherwise the first connection would pay for the cold cache.
	if err := parallel(hotKeys, 1, func(i int) error { return get(t.client(), i) }); err != nil {
		return worst, err
	}
	for _, client := range t.pool {
		s, err := t.repeatFor(t.opts.duration/8, func(i int) error { return get(client, i) })
		if err != nil {
			return s, err
		}
		if by.of(s) > by.of(worst) {
			worst = s
		}
	}
	return worst, nil
}

func worstGetOnBusyHost(t *trial) (sample, error) {
	for range runtime.NumCPU() {
		spinner, err := startProcess(exec.Command("sh", "-c", "while :; do :; done"))
		if err != nil {
			return sample{}, err
		}
		defer spinner.kill()
	}
	return worstGet(t, costMedian)
}

func lastKey(t *trial) (sample, error) {
	return t.repeat(func(int) error {
		return t.get(t.client(), items, oneItem(t.size-1, smallBytes), clientv3.WithLastKey()...)
	})
}

// putAndGetFirst writes a value with this length to the first item, and expects the same Txn to read it.
func putAndGetFirst(t *trial, valueBytes int) error {
	response, err := t.client().Txn(t.ctx).Then(
		clientv3.OpPut(key(items, 0), value(0, valueBytes)),
		clientv3.OpGet(items, clientv3.WithPrefix(), clientv3.WithLimit(1)),
	).Commit()
	if err != nil {
		return err
	}
	if err := expect("number of responses", len(response.Responses), 2); err != nil {
		return err
	}
	got := response.Responses[1].GetResponseRange()
	return cmp.Or(oneItem(0, valueBytes).check(got.GetKvs()), expect("count", int(got.GetCount()), t.size))
}

func rangeInTxn(t *trial) (sample, error) {
	return t.repeat(func(i int) error { return putAndGetFirst(t, tinyBytes+i%2) })
}

// scanItems runs a Range whose filter examines and rejects all items. The empty answer keeps the client idle.
func scanItems(t *trial, client clientv3.KV) error {
	response, err := client.Get(t.ctx, items, clientv3.WithPrefix(), clientv3.WithMaxCreateRev(1))
	if err != nil {
		return err
	}
	return cmp.Or(listing{}.check(response.Kvs), expect("count", int(response.Count), t.size))
}

func putBesideScan(t *trial) (sample, error) {
	stop := background(0, func(int) error { return scanItems(t, t.client()) })
	s, err := t.repeat(func(i int) error { return t.put("/other", value(i, smallBytes)) })
	return s, cmp.Or(err, stop())
}
