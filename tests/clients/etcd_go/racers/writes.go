package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const sharedKeyCount = 8

// write is one attempt to store a value that no other write has.
type write struct {
	value    string
	revision int64
	err      error
}

// writer makes a put, a put with a lease that soon expires, or a transaction that also deletes a key.
func (r *race) writer(client *clientv3.Client, name string) bool {
	index := rand.N(sharedKeyCount)
	key, other := fmt.Sprint(r.prefix, index), fmt.Sprint(r.prefix, (index+1)%sharedKeyCount)
	w := write{value: fmt.Sprint(name, "-", rand.Uint64())}
	operations := []clientv3.Op{clientv3.OpPut(key, w.value)}
	switch rand.N(8) {
	case 0:
		lease, err := grant(client, 1)
		if err != nil {
			return false
		}
		operations[0] = clientv3.OpPut(r.prefix+w.value, w.value, clientv3.WithLease(lease))
	case 1, 2:
		operations = append(operations, clientv3.OpDelete(other))
	}
	w.revision, w.err = attempt(func(ctx context.Context) (int64, error) { return apply(ctx, client, operations) })
	if w.err != nil {
		r.isBurst.Store(false)
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.writes = append(r.writes, w)
	return w.err == nil
}

func apply(ctx context.Context, client *clientv3.Client, operations []clientv3.Op) (int64, error) {
	if len(operations) == 1 {
		answer, err := client.Do(ctx, operations[0])
		if err != nil {
			return 0, err
		}
		return answer.Put().Header.Revision, nil
	}
	answer, err := client.Txn(ctx).Then(operations...).Commit()
	if err != nil {
		return 0, err
	}
	return answer.Header.Revision, nil
}

// checkWrites requires each acknowledged write at its revision, and none that the fence has refused.
func (r *race) checkWrites(events []*clientv3.Event) (acknowledged, refused, unknown int) {
	revisions := map[string][]int64{}
	for _, event := range events {
		revisions[string(event.Kv.Value)] = append(revisions[string(event.Kv.Value)], event.Kv.ModRevision)
	}
	for _, w := range r.writes {
		found := revisions[w.value]
		isRight := len(found) <= 1
		switch {
		case w.err == nil:
			acknowledged++
			isRight = len(found) == 1 && found[0] == w.revision
		case errors.Is(w.err, rpctypes.ErrCorrupt):
			refused++
			isRight = len(found) == 0
		default:
			unknown++
		}
		if !isRight {
			log.Fatalf("the write %s (revision %d, error %v) has events at %v", w.value, w.revision, w.err, found)
		}
	}
	return acknowledged, refused, unknown
}

// watcher has the events of one watch of all keys. Only the client library resumes it.
type watcher struct {
	mutex  sync.Mutex
	events []*clientv3.Event
}

func (r *race) watch(revision int64) *watcher {
	w := new(watcher)
	answers := r.connect().Watch(context.Background(), "", clientv3.WithPrefix(), clientv3.WithRev(revision))
	go func() {
		for answer := range answers {
			if answer.Err() != nil {
				log.Fatalf("a watch has failed: %v", answer.Err())
			}
			w.mutex.Lock()
			w.events = append(w.events, answer.Events...)
			w.mutex.Unlock()
		}
		log.Fatal("a watch has ended")
	}()
	return w
}

func (w *watcher) eventsUpTo(revision int64) (events []*clientv3.Event) {
	await(fmt.Sprint("the events of revision ", revision), func() (any, bool) {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		if events = w.events; len(events) == 0 {
			return "no event", false
		}
		last := events[len(events)-1].Kv.ModRevision
		return last, last >= revision
	})
	for events[len(events)-1].Kv.ModRevision > revision {
		events = events[:len(events)-1]
	}
	return events
}

type version struct {
	value                           string
	created, modified, count, lease int64
}

func versionOf(kv *mvccpb.KeyValue) version {
	return version{string(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease}
}

func versionsOf(read *clientv3.GetResponse) map[string]version {
	versions := map[string]version{}
	for _, kv := range read.Kvs {
		versions[string(kv.Key)] = versionOf(kv)
	}
	return versions
}

// checkEvents requires that the events lead from the first read to the last, through every revision.
func checkEvents(first *clientv3.GetResponse, events []*clientv3.Event, last *clientv3.GetResponse) {
	keys, revision := versionsOf(first), first.Header.Revision
	for _, event := range events {
		key, next := string(event.Kv.Key), versionOf(event.Kv)
		if next.modified != revision && next.modified != revision+1 {
			log.Fatalf("revision %d follows revision %d", next.modified, revision)
		}
		revision = next.modified
		previous, exists := keys[key]
		switch {
		case event.Type == clientv3.EventTypeDelete && exists:
			delete(keys, key)
		case event.Type == clientv3.EventTypePut && next.count == previous.count+1:
			keys[key] = next
		default:
			log.Fatalf("the event %v does not follow %+v", event, previous)
		}
	}
	if !maps.Equal(keys, versionsOf(last)) {
		log.Fatalf("the events lead to %v, but the keys are %v", keys, versionsOf(last))
	}
}
