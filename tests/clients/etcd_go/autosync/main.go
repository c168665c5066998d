// Autosync reads one key with a client that follows the member list, until it gets SIGTERM.
// It prints one line for each read: "ok" with the id of the member that answered, or "failed" with the cause.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	runMax       = 10 * time.Minute
	readMax      = 5 * time.Second
	readInterval = 20 * time.Millisecond
	syncInterval = 100 * time.Millisecond
)

func main() {
	endpoint := flag.String("endpoint", "", "client URL of one member")
	key := flag.String("key", "", "a key that exists")
	serializable := flag.Bool("serializable", false, "read without a quorum")
	flag.Parse()

	config := clientv3.Config{Endpoints: []string{*endpoint}, AutoSyncInterval: syncInterval, Logger: zap.NewNop()}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	var options []clientv3.OpOption
	if *serializable {
		options = append(options, clientv3.WithSerializable())
	}
	for start := time.Now(); time.Since(start) < runMax; time.Sleep(readInterval) {
		fmt.Println(read(client, *key, options))
	}
}

func read(client *clientv3.Client, key string, options []clientv3.OpOption) string {
	ctx, cancel := context.WithTimeout(context.Background(), readMax)
	defer cancel()
	answer, err := client.Get(ctx, key, options...)
	if err != nil {
		return fmt.Sprintf("failed: %v", err)
	}
	if len(answer.Kvs) != 1 {
		return fmt.Sprintf("failed: member %d does not have the key", answer.Header.MemberId)
	}
	return fmt.Sprintf("ok %d", answer.Header.MemberId)
}
