// The usual Go clients of Valkey and etcd, without TLS. A build in the module of a Clerk omits this file.

package main

import (
	"context"
	"log"
	"time"

	"github.com/redis/go-redis/v9"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

func init() {
	targets["Valkey"] = connectValkey
	targets["etcd"] = connectEtcd
}

// connectValkey calls the primary, which has the first address. No caller waits for a connection of the pool.
func connectValkey(addresses []string) client {
	options := &redis.Options{Addr: addresses[0], PoolSize: *callers, ReadTimeout: 20 * time.Second}
	ctx, valkey := context.Background(), redis.NewClient(options)
	// These are the commands of the runner's valkeySender, in one write.
	put := func(key string, value []byte) {
		pipeline := valkey.Pipeline()
		pipeline.Set(ctx, key, value, 0)
		pipeline.Do(ctx, "WAIT", 1, 0)
		synced := pipeline.Do(ctx, "WAITAOF", 1, 1, 0)
		must(pipeline.Exec(ctx))
		if counts := must(synced.Int64Slice()); len(counts) != 2 || counts[0] < 1 || counts[1] < 1 {
			log.Fatalf("WAITAOF returned %v, expected the primary and a replica", counts)
		}
	}
	return client{put: put, get: func(key string) int { return len(must(valkey.Get(ctx, key).Bytes())) }}
}

// connectEtcd calls all members in turn, which is the client's default.
func connectEtcd(addresses []string) client {
	config := clientv3.Config{Endpoints: addresses, Logger: zap.NewNop()}
	ctx, etcd := context.Background(), must(clientv3.New(config))
	get := func(key string) int {
		kvs := must(etcd.Get(ctx, key)).Kvs
		if len(kvs) == 0 {
			return 0
		}
		return len(kvs[0].Value)
	}
	return client{put: func(key string, value []byte) { must(etcd.Put(ctx, key, string(value))) }, get: get}
}
