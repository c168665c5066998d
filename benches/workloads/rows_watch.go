// Watchers that resume, and the delay of events.

package main

import (
	"cmp"
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	quietKeys = 200
	busyKeys  = 10_000
)

var watchScenarios = []scenario{
	{size: 100_000, load: loadRevisions, rows: []row{
		{name: "watch-resume", title: "200 watchers resume # revisions back", cost: costCPU, run: resume},
		{name: "watch-resume-busy", title: "200 watchers resume # back, amid writes",
			cost: costMedian, run: resumeAmidWrites},
	}},
	{size: 2000, rows: []row{
		{name: "watch-fanout-busy", title: "one event to # watchers, amid writes",
			cost: costMedian, run: fanOutAmidWrites},
	}},
	{size: 10_000, load: loadItems(smallBytes), rows: []row{
		{name: "watch-event", title: "from a put to its event, # keys", cost: costMedian, run: putToEvent},
	}},
}

// quietKey returns keys that are spread evenly among the busy ones.
func quietKey(i int) string {
	return key(items, i*busyKeys/quietKeys) + "/quiet"
}

// loadRevisions ends with a put of each quiet key. Its event shows that a watcher has caught up.
func loadRevisions(t *trial) (err error) {
	if t.revision, err = t.advance(); err != nil {
		return err
	}
	err = parallel(t.size, 256, func(i int) error {
		// One connection batches best.
		_, err := t.pool[0].Put(t.ctx, key(items, i%busyKeys), value(i, smallBytes))
		return err
	})
	if err != nil {
		return err
	}
	return t.batch(quietKeys, tinyBytes, func(i int) clientv3.Op { return clientv3.OpPut(quietKey(i), "up") })
}

// resume counts all watchers of a client as one call.
func resume(t *trial) (sample, error) {
	return t.repeat(func(int) error {
		ctx, cancel := context.WithCancel(t.ctx)
		defer cancel()
		stream := clientv3.NewWatcher(t.client())
		defer stream.Close()
		return allAtOnce(quietKeys, func(i int) error {
			watcher := stream.Watch(ctx, quietKey(i), clientv3.WithRev(t.revision))
			return expectEvent(quietKey(i), "up", watcher)
		})
	})
}

// startWrites starts up to 12,000 puts a second of unwatched keys. A slower server gets fewer of them.
func startWrites(t *trial) (stop func() error) {
	const writers = 48
	const interval = 4 * time.Millisecond
	// The writers have their own connection, so that no event waits behind their calls.
	client, err := t.connect(t.cluster.nodes[0].url)
	if err != nil {
		return func() error { return err }
	}
	var stops []func() error
	for writer := range writers {
		stops = append(stops, background(interval, func(i int) error {
			_, err := client.Put(t.ctx, key(items, (i*writers+writer)%busyKeys), value(i, smallBytes))
			return err
		}))
		sleep(t.ctx, interval/writers)
	}
	sleep(t.ctx, 200*time.Millisecond)
	return func() error {
		defer client.Close()
		return allAtOnce(writers, func(i int) error { return stops[i]() })
	}
}

func resumeAmidWrites(t *trial) (sample, error) {
	stop := startWrites(t)
	s, err := resume(t)
	return s, cmp.Or(err, stop())
}

func fanOutAmidWrites(t *trial) (sample, error) {
	watchers, err := t.watchMany(t.size, "/config")
	if err != nil {
		return sample{}, err
	}
	stop := startWrites(t)
	s, err := t.repeat(func(i int) error { return t.publish("/config", value(i, smallBytes), watchers...) })
	return s, cmp.Or(err, stop())
}

func putToEvent(t *trial) (sample, error) {
	watcher, err := t.watch(items, clientv3.WithPrefix())
	if err != nil {
		return sample{}, err
	}
	return t.repeat(func(i int) error {
		return t.publish(key(items, i%t.size), value(-i, smallBytes), watcher)
	})
}
