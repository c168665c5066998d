// Updates at a moderate rate, and large deletes.

package main

import (
	"cmp"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	updatedObjects = 2000
	// This divides updatedObjects, so each object has one writer.
	updateWorkers = 100
)

var writeScenarios = []scenario{
	{size: 1000, followers: 2, load: loadUpdated, rows: []row{
		{name: "update-3-nodes", title: "update at # a second, three nodes", cost: costCPU, run: updates},
	}},
	{size: 1000, load: loadUpdated, rows: []row{
		{name: "update-1-node", title: "update at # a second, one node", cost: costCPU, run: updates},
	}},
	{size: 200_000, load: loadItems(objectBytes), rows: []row{
		{name: "delete-stall", title: "put during a delete of # objects",
			cost: costLongest, run: deleteStall},
	}},
	{size: 20, load: loadItems(hugeBytes), rows: []row{
		{name: "delete-prev-kv", title: "delete with prev_kv, # values of 1 MB",
			cost: costMedian, run: attempt(deleteWithPrevious)},
	}},
}

func loadUpdated(t *trial) error {
	return t.fill(items, updatedObjects, objectBytes)
}

// updates writes like Kubernetes: a Txn compares the revision, and each node has a watcher with prev_kv.
func updates(t *trial) (sample, error) {
	objects, err := t.client().Get(t.ctx, items, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return sample{}, err
	}
	if err := filled(0, 1, updatedObjects, 0).check(objects.Kvs); err != nil {
		return sample{}, err
	}
	watchers, err := t.watchMany(len(t.cluster.nodes), items, clientv3.WithPrevKV())
	if err != nil {
		return sample{}, err
	}
	s, err := t.atRate(t.size, updateWorkers, 2*t.opts.duration, func(i int) error {
		object := objects.Kvs[i%updatedObjects]
		name := string(object.Key)
		response, err := t.client().Txn(t.ctx).
			If(clientv3.Compare(clientv3.ModRevision(name), "=", object.ModRevision)).
			Then(clientv3.OpPut(name, value(-i, objectBytes))).
			Else(clientv3.OpGet(name)).
			Commit()
		if err != nil {
			return err
		}
		object.ModRevision = response.Header.Revision
		return expect("success of the Txn", response.Succeeded, true)
	})
	if err != nil {
		return s, err
	}
	// The client has buffered the events meanwhile.
	return s, allAtOnce(len(watchers), func(i int) error { return expectUpdates(watchers[i], s.Calls) })
}

func expectUpdates(watcher clientv3.WatchChan, count int) error {
	received := 0
	for received < count {
		events, err := nextEvents(watcher)
		if err != nil {
			return err
		}
		for _, event := range events {
			if err := expect("previous version", event.PrevKv.GetVersion(), event.Kv.Version-1); err != nil {
				return err
			}
		}
		received += len(events)
	}
	return expect("number of events", received, count)
}

func deleteStall(t *trial) (sample, error) {
	s, err := t.measure(func(w *stopwatch) error {
		stop := background(2*time.Millisecond, func(i int) error {
			return w.time(func() error { return t.put("/other", value(i, smallBytes)) })
		})
		err := t.deleteItems(listing{})
		// A server may defer work until after its answer.
		sleep(t.ctx, t.opts.duration)
		return cmp.Or(err, stop())
	})
	return s, cmp.Or(err, t.countItems(0))
}
