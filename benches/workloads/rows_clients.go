// Many clients on one node: their idle connections, and the creation of their watchers.

package main

import (
	"cmp"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var clientScenarios = []scenario{
	{size: 10_000, rows: []row{
		{name: "connections-idle", title: "# idle connections", cost: costShare, run: idleClients},
	}},
	{size: 100_000, rows: []row{
		{name: "watchers-create", title: "one of # new watchers", cost: costCPU, run: createWatchers},
	}},
}

// idleClients measures one cycle of kvserver's keepalive pings.
func idleClients(t *trial) (sample, error) {
	clients, err := t.connectMany(max(0, t.size-poolSize))
	if err != nil {
		return sample{}, err
	}
	defer closeClients(clients)
	sleep(t.ctx, t.span(30))
	return t.usage(t.span(60)), t.ctx.Err()
}

// createWatchers uses one stream for each client of the pool. A client creates one watcher at a time.
func createWatchers(t *trial) (sample, error) {
	watchers := make([]clientv3.WatchChan, t.size)
	s, err := t.measure(func(w *stopwatch) error {
		return parallel(t.size, poolSize, func(i int) error {
			return w.time(func() (err error) {
				watchers[i], err = t.watch(key(items, i))
				return err
			})
		})
	})
	if err != nil {
		return s, err
	}
	last := t.size - 1
	return s, cmp.Or(t.publish(key(items, 0), "first", watchers[0]),
		t.publish(key(items, last), "last", watchers[last]))
}
