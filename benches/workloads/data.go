// Generates and loads keys and values.

package main

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The prefix of the keys that a scenario loads.
	items = "/registry/items/"

	tinyBytes   = 16
	smallBytes  = 256
	objectBytes = 4096
	hugeBytes   = 1_000_000

	// Both are within the default limits of the servers.
	txnOpsMax   = 125
	txnBytesMax = 1 << 20
)

func key(prefix string, i int) string {
	return fmt.Sprintf("%s%08d", prefix, i)
}

// value returns bytes that depend only on the seed. The first half is incompressible.
func value(seed, length int) string {
	random := rand.NewPCG(uint64(seed), 1)
	bytes := make([]byte, length+8)
	for at := 0; at < length/2; at += 8 {
		binary.LittleEndian.PutUint64(bytes[at:], random.Uint64())
	}
	return string(bytes[:length])
}

// batch applies operations of about opBytes each, in large concurrent Txns.
func (t *trial) batch(count, opBytes int, op func(i int) clientv3.Op) error {
	perTxn := max(1, min(txnOpsMax, txnBytesMax/opBytes))
	return parallel((count+perTxn-1)/perTxn, 16, func(txn int) error {
		var ops []clientv3.Op
		for i := txn * perTxn; i < min(count, (txn+1)*perTxn); i++ {
			ops = append(ops, op(i))
		}
		_, err := t.client().Txn(t.ctx).Then(ops...).Commit()
		return err
	})
}

// fill sets key(prefix, i) to value(i, valueBytes) for each i below count.
func (t *trial) fill(prefix string, count, valueBytes int, opts ...clientv3.OpOption) error {
	return t.batch(count, valueBytes, func(i int) clientv3.Op {
		return clientv3.OpPut(key(prefix, i), value(i, valueBytes), opts...)
	})
}

// loadItems returns a load with as many items as the size of the trial.
func loadItems(valueBytes int) func(*trial) error {
	return func(t *trial) error { return t.fill(items, t.size, valueBytes) }
}

func (t *trial) deleteFirst(count int) error {
	return t.batch(count, tinyBytes, func(i int) clientv3.Op { return clientv3.OpDelete(key(items, i)) })
}

// keepEvery deletes the items whose number is not a multiple of step.
func (t *trial) keepEvery(step int) error {
	return t.batch(t.size/step, tinyBytes, func(i int) clientv3.Op {
		return clientv3.OpDelete(key(items, i*step+1), clientv3.WithRange(key(items, (i+1)*step)))
	})
}

func (t *trial) put(key, value string) error {
	_, err := t.client().Put(t.ctx, key, value)
	return err
}

// advance writes an unrelated key, and returns the new revision.
func (t *trial) advance() (int64, error) {
	response, err := t.client().Put(t.ctx, "/tick", "")
	if err != nil {
		return 0, err
	}
	return response.Header.Revision, nil
}

// compact discards all history.
func (t *trial) compact(opts ...clientv3.CompactOption) error {
	revision, err := t.advance()
	if err != nil {
		return err
	}
	_, err = t.client().Compact(t.ctx, revision, opts...)
	return err
}
