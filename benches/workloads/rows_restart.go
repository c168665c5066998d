// Reads right after a restart. etcd maps its file, which the kernel still caches. kvserver reads with direct
// I/O, and starts with an empty cache.

package main

import clientv3 "go.etcd.io/etcd/client/v3"

const (
	restartPageKeys = 500
	// This prime is larger than any size, so its multiples visit each item once, in a scattered order.
	restartStride = 1_000_003
)

var restartScenarios = []scenario{
	{size: 50_000, load: loadItems(objectBytes), rows: []row{
		{name: "restart-get", title: "first get of a key after a restart, # objects",
			cost: costCPU, prepare: restartNodes, run: firstGets},
		{name: "restart-list", title: "first list after a restart, # objects",
			cost: costCPU, prepare: restartNodes, run: firstList},
	}},
}

// restartNodes returns when each connection of the pool has served a call again.
func restartNodes(t *trial) error {
	t.cluster.settle(t.ctx)
	t.cluster.stop()
	if err := t.cluster.start(t.ctx); err != nil {
		return err
	}
	t.reconnect()
	return parallel(poolSize, 1, func(i int) error { return t.get(t.pool[i], "/", listing{}) })
}

// firstGets reads a tenth of the items.
func firstGets(t *trial) (sample, error) {
	return t.measure(func(w *stopwatch) error {
		return parallel(1+t.size/10, poolSize, func(call int) error {
			i := call * restartStride % t.size
			return w.time(func() error { return t.get(t.client(), key(items, i), oneItem(i, objectBytes)) })
		})
	})
}

// firstList reads all items in pages, like Kubernetes.
func firstList(t *trial) (sample, error) {
	opts := []clientv3.OpOption{
		clientv3.WithRange(clientv3.GetPrefixRangeEnd(items)), clientv3.WithLimit(restartPageKeys),
	}
	return t.once(func() error {
		for first := 0; first < t.size; first += restartPageKeys {
			want := filled(first, 1, min(restartPageKeys, t.size-first), objectBytes)
			if err := t.get(t.client(), key(items, first), want, opts...); err != nil {
				return err
			}
		}
		return nil
	})
}
