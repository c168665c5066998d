// The soak's watchers. Each revision of a keyspace has an event, so a watcher notices any that it misses.

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc64"
	"log"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var crcTable = crc64.MakeTable(crc64.ECMA)

func fingerprint(key, value []byte) uint64 {
	return crc64.Update(crc64.Checksum(key, crcTable), crcTable, value)
}

type soakWatcher struct {
	url string

	mutex      sync.Mutex
	last       int64             // the newest received revision
	history    map[int64]uint64  // the fingerprint of the put at each revision
	cache      map[string]uint64 // the fingerprint of each key
	isFinished bool
}

// startWatcher watches one node, also across its restarts.
func (k *tenant) startWatcher(url string, revision int64) error {
	client, err := k.login(k.user, []string{url})
	if err != nil {
		return err
	}
	w := &soakWatcher{url: url, last: revision, history: map[int64]uint64{}, cache: map[string]uint64{}}
	for i := range k.objects {
		w.cache[key(items, i)] = fingerprint([]byte(key(items, i)), []byte(k.objectValue(i, 1)))
	}
	k.watchers = append(k.watchers, w)
	go func() {
		for !w.isDone() && sleep(k.ctx, 200*time.Millisecond) {
			if err := k.follow(client, w); errors.Is(err, rpctypes.ErrCompacted) && !w.isDone() {
				k.verdicts.record(checkWatchers, fmt.Errorf("%s: %s: %w", k.name, url, err))
				return
			} else if !w.isDone() && k.ctx.Err() == nil {
				log.Printf("%s: %s: watching again after: %v", k.name, url, err)
			}
		}
	}()
	return nil
}

// follow returns when the watch ends. etcd's client gives it up if a login fails while it reconnects.
func (k *tenant) follow(client *clientv3.Client, w *soakWatcher) error {
	ctx, cancel := context.WithCancel(k.ctx)
	defer cancel()
	stream := client.Watch(ctx, registry,
		clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithRev(w.revision()+1))
	for {
		events, err := nextEvents(stream)
		if err != nil {
			return err
		}
		if err := cmp.Or(w.receive(events), k.checkExpiries(events)); err != nil {
			k.verdicts.record(checkWatchers, fmt.Errorf("%s: %s: %w", k.name, w.url, err))
		}
	}
}

// checkExpiries fails for a key that is deleted before the TTL of its lease has passed.
func (k *tenant) checkExpiries(events []*clientv3.Event) error {
	for _, event := range events {
		if event.Type != clientv3.EventTypeDelete || event.PrevKv == nil {
			continue
		}
		asked, isGranted := k.grants.Load(clientv3.LeaseID(event.PrevKv.Lease))
		if !isGranted || time.Since(asked.(time.Time)) < eventTTL*time.Second {
			return fmt.Errorf("%s was deleted too early, at revision %d", event.Kv.Key, event.Kv.ModRevision)
		}
	}
	return nil
}

// receive returns the last fault of the events, and applies all of them.
func (w *soakWatcher) receive(events []*clientv3.Event) (err error) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for _, event := range events {
		name, revision := string(event.Kv.Key), event.Kv.ModRevision
		isPut := event.Type == clientv3.EventTypePut
		var previous uint64
		if event.PrevKv != nil {
			previous = fingerprint(event.PrevKv.Key, event.PrevKv.Value)
		}
		// The keys of a lease are deleted in one revision.
		if revision != w.last+1 && (isPut || revision != w.last) {
			err = fmt.Errorf("revision %d follows %d", revision, w.last)
		} else if previous != w.cache[name] {
			err = fmt.Errorf("%s has a wrong prev_kv at revision %d", name, revision)
		}
		w.last = revision
		delete(w.cache, name)
		if isPut {
			w.cache[name] = fingerprint(event.Kv.Key, event.Kv.Value)
			w.history[revision] = w.cache[name]
		}
	}
	return err
}

func (w *soakWatcher) revision() int64 {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.last
}

func (w *soakWatcher) isDone() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return w.isFinished
}

// checkWatchers compares their events with the acknowledged writes, after all leases have expired.
func (k *tenant) checkWatchers() error {
	_, revision, err := k.countEvents()
	for _, w := range k.watchers {
		for start := time.Now(); w.revision() < revision && time.Since(start) < patience; {
			if !sleep(k.ctx, 100*time.Millisecond) {
				break
			}
		}
		if failure := w.finish(k, revision); failure != nil && err == nil {
			err = fmt.Errorf("%s: %w", w.url, failure)
		}
	}
	return err
}

// finish ends the checks of the watcher, which a restore will cancel.
func (w *soakWatcher) finish(k *tenant, last int64) error {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.isFinished = true
	if err := expect("the last received revision", w.last, last); err != nil {
		return err
	}
	for revision, put := range k.acknowledged {
		if w.history[revision] != put {
			return fmt.Errorf("the acknowledged write of revision %d was not received", revision)
		}
	}
	return expect("the number of keys after all events", len(w.cache), len(k.objects))
}
