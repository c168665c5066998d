package kubernetes

import (
	"context"
	"flag"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	busyInterval        = 2 * time.Millisecond
	putsPerCompaction   = 100
	neighbourValueBytes = 4 << 10
)

var inKeyspace = flag.Bool("keyspace", false, "use a created keyspace beside a busy one; needs kvctl beside kvserver")

// besideBusyKeyspace creates two keyspaces, keeps one busy until the test ends, and returns the other's address.
func besideBusyKeyspace(t *testing.T, node string) string {
	tested, busy := createKeyspace(t, node, "tested"), createKeyspace(t, node, "busy")
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{busy}, Logger: zap.NewNop()})
	check(t, err)
	check(t, writeAsNeighbour(client))
	ended := make(chan error)
	go func() {
		var err error
		for err == nil && t.Context().Err() == nil {
			time.Sleep(busyInterval)
			err = writeAsNeighbour(client)
		}
		ended <- err
	}()
	t.Cleanup(func() {
		if err := <-ended; err != nil {
			t.Errorf("the busy keyspace: %v", err)
		}
		client.Close()
	})
	return tested
}

// writeAsNeighbour writes and compacts a key that would break the lists and watches of the tested keyspace.
func writeAsNeighbour(client *clientv3.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), startMax)
	defer cancel()
	put, err := client.Put(ctx, filepath.Join(keyPrefix, "test-ns/foo"), strings.Repeat("x", neighbourValueBytes))
	if err == nil && put.Header.Revision%putsPerCompaction == 0 {
		_, err = client.Compact(ctx, put.Header.Revision)
	}
	return err
}

func createKeyspace(t *testing.T, node, name string) string {
	ctx, cancel := context.WithTimeout(t.Context(), startMax)
	defer cancel()
	address, _ := freeAddresses(t)
	_, port, err := net.SplitHostPort(address)
	check(t, err)
	kvctl := filepath.Join(filepath.Dir(*kvserver), "kvctl")
	create := exec.CommandContext(ctx, kvctl, "--endpoints", node, "keyspace", "create", name, "--port", port)
	if output, err := create.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", create, err, output)
	}
	eventually(ctx, t, "the keyspace "+name, func() bool { return isReady(ctx, address) })
	return address
}
