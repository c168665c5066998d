// Calls that check their answers.

package main

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A listing is the expected answer of a Range.
type listing struct {
	length int
	key    func(i int) string
	value  func(i int) string // nil if the values are not checked
}

// filled expects every step-th of the items that fill wrote. With valueBytes 0 it expects only keys.
func filled(first, step, length, valueBytes int) listing {
	return listing{
		length: length,
		key:    func(i int) string { return key(items, first+i*step) },
		value:  func(i int) string { return value(first+i*step, valueBytes) },
	}
}

func oneItem(i, valueBytes int) listing {
	return filled(i, 1, 1, valueBytes)
}

// check compares the length and about 16 pairs, because its time counts as latency.
func (want listing) check(kvs []*mvccpb.KeyValue) error {
	if err := expect("number of keys", len(kvs), want.length); err != nil {
		return err
	}
	for i := len(kvs) - 1; i >= 0; i -= 1 + len(kvs)/16 {
		if err := expect("key", string(kvs[i].Key), want.key(i)); err != nil {
			return err
		}
		if want.value != nil && string(kvs[i].Value) != want.value(i) {
			return fmt.Errorf("wrong value of %s", kvs[i].Key)
		}
	}
	return nil
}

func expect[T comparable](what string, got, want T) error {
	if got != want {
		return fmt.Errorf("%s is %v, expected %v", what, got, want)
	}
	return nil
}

func (t *trial) get(client clientv3.KV, key string, want listing, opts ...clientv3.OpOption) error {
	response, err := client.Get(t.ctx, key, opts...)
	if err != nil {
		return err
	}
	return want.check(response.Kvs)
}

func (t *trial) list(prefix string, want listing, opts ...clientv3.OpOption) error {
	return t.get(t.client(), prefix, want, append(opts, clientv3.WithPrefix())...)
}

func (t *trial) countItems(want int, opts ...clientv3.OpOption) error {
	opts = append(opts, clientv3.WithPrefix(), clientv3.WithCountOnly())
	response, err := t.client().Get(t.ctx, items, opts...)
	if err != nil {
		return err
	}
	return expect("count", int(response.Count), want)
}

// deleteItems deletes all items in one call.
func (t *trial) deleteItems(previous listing, opts ...clientv3.OpOption) error {
	response, err := t.client().Delete(t.ctx, items, append(opts, clientv3.WithPrefix())...)
	if err != nil {
		return err
	}
	return errors.Join(expect("deleted", int(response.Deleted), t.size), previous.check(response.PrevKvs))
}

// watch returns when the server has created the watcher. The watcher ends with the row.
func (t *trial) watch(key string, opts ...clientv3.OpOption) (clientv3.WatchChan, error) {
	watcher := t.client().Watch(t.ctx, key, append(opts, clientv3.WithCreatedNotify())...)
	_, err := nextEvents(watcher)
	return watcher, err
}

func (t *trial) watchMany(count int, prefix string, opts ...clientv3.OpOption) ([]clientv3.WatchChan, error) {
	watchers := make([]clientv3.WatchChan, count)
	for i := range watchers {
		var err error
		if watchers[i], err = t.watch(prefix, append(opts, clientv3.WithPrefix())...); err != nil {
			return nil, err
		}
	}
	return watchers, nil
}

func nextEvents(watcher clientv3.WatchChan) ([]*clientv3.Event, error) {
	response, isOpen := <-watcher
	if !isOpen {
		return nil, errors.New("watcher closed or timed out")
	}
	if err := response.Err(); err != nil {
		return nil, fmt.Errorf("watcher cancelled: %w", err)
	}
	return response.Events, nil
}

// expectEvent waits until each watcher has received this put and nothing else.
func expectEvent(key, value string, watchers ...clientv3.WatchChan) error {
	for _, watcher := range watchers {
		events, err := nextEvents(watcher)
		if err != nil {
			return err
		}
		if len(events) != 1 || string(events[0].Kv.Key) != key || string(events[0].Kv.Value) != value {
			return fmt.Errorf("%d unexpected events instead of the put of %s", len(events), key)
		}
	}
	return nil
}

// publish puts a key, and waits for its event.
func (t *trial) publish(key, value string, watchers ...clientv3.WatchChan) error {
	if err := t.put(key, value); err != nil {
		return err
	}
	return expectEvent(key, value, watchers...)
}
