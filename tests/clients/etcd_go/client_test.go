// Package clients tests etcd's Go client against the kvserver at -endpoint, and against an embedded etcd.
// A case that fails against etcd as well is itself wrong.
package clients

import (
	"context"
	"errors"
	"flag"
	"net/url"
	"reflect"
	"strconv"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
)

const waitMax = 30 * time.Second

var endpoint = flag.String("endpoint", "", "address of a running kvserver")

// A scene is the environment of one case. Only this case uses keys with the prefix key.
type scene struct {
	*testing.T
	ctx    context.Context
	client *clientv3.Client
	key    string
}

var cases = map[string]func(scene){
	"kv": keys, "txn": txn, "watch": watch, "compaction": compaction, "lease": lease,
	"mutex": mutex, "election": election, "stm": stm,
}

func TestKvserver(t *testing.T) {
	if *endpoint == "" {
		t.Fatal("set -endpoint to the address of a kvserver, or use tests/clients/run")
	}
	runCases(t, *endpoint)
}

func TestControl(t *testing.T) {
	anyPort := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	config := embed.NewConfig()
	config.Dir, config.LogLevel, config.UnsafeNoFsync = t.TempDir(), "fatal", true
	config.ListenClientUrls, config.AdvertiseClientUrls = anyPort, anyPort
	config.ListenPeerUrls, config.AdvertisePeerUrls = anyPort, anyPort
	config.InitialCluster = config.InitialClusterFromName(config.Name)
	config.EnableGRPCGateway = false
	server := must(embed.StartEtcd(config))(t)
	defer server.Close()
	select {
	case <-server.Server.ReadyNotify():
	case <-time.After(waitMax):
		t.Fatal("etcd does not start")
	}
	runCases(t, server.Clients[0].Addr().String())
}

func runCases(t *testing.T, address string) {
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()}))(t)
	defer client.Close()
	for name, run := range cases {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), waitMax)
			defer cancel()
			run(scene{t, ctx, client, name + strconv.FormatInt(time.Now().UnixNano(), 10)})
		})
	}
}

// must takes the results of a call. The returned function ends the test if the call has failed.
func must[T any](value T, err error) func(testing.TB) T {
	return func(t testing.TB) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

func (s scene) equal(got, want any) {
	s.Helper()
	if !reflect.DeepEqual(got, want) {
		s.Fatalf("got %v, want %v", got, want)
	}
}

// put returns the new revision.
func (s scene) put(key, value string, options ...clientv3.OpOption) int64 {
	s.Helper()
	return must(s.client.Put(s.ctx, key, value, options...))(s).Header.Revision
}

func (s scene) values(options ...clientv3.OpOption) []string {
	s.Helper()
	values := []string{}
	for _, pair := range must(s.client.Get(s.ctx, s.key, options...))(s).Kvs {
		values = append(values, string(pair.Value))
	}
	return values
}

func (s scene) session() *concurrency.Session {
	s.Helper()
	session := must(concurrency.NewSession(s.client))(s)
	s.Cleanup(func() { session.Close() })
	return session
}

func keys(s scene) {
	prefix, descending := clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)
	first := s.put(s.key+"/a", "1")
	s.put(s.key+"/b", "2")
	s.put(s.key+"/a", "3")
	s.equal(s.values(prefix), []string{"3", "2"})
	s.equal(s.values(prefix, descending, clientv3.WithLimit(1)), []string{"2"})
	s.equal(s.values(prefix, clientv3.WithRev(first)), []string{"1"})
	s.equal(must(s.client.Delete(s.ctx, s.key, prefix))(s).Deleted, int64(2))
	s.equal(s.values(prefix), []string{})
}

func txn(s scene) {
	create := func(value string) *clientv3.TxnResponse {
		absent := s.client.Txn(s.ctx).If(clientv3.Compare(clientv3.CreateRevision(s.key), "=", 0))
		return must(absent.Then(clientv3.OpPut(s.key, value)).Else(clientv3.OpGet(s.key)).Commit())(s)
	}
	s.equal(create("1").Succeeded, true)
	second := create("2")
	s.equal(second.Succeeded, false)
	s.equal(string(second.Responses[0].GetResponseRange().Kvs[0].Value), "1")
}

func watch(s scene) {
	changes := s.client.Watch(s.ctx, s.key, clientv3.WithRev(s.put(s.key, "1")), clientv3.WithPrevKV())
	s.put(s.key, "2")
	must(s.client.Delete(s.ctx, s.key))(s)
	var events []string
	for response := range changes {
		s.equal(response.Err(), nil)
		for _, event := range response.Events {
			before, after := string(event.PrevKv.GetValue()), string(event.Kv.Value)
			events = append(events, event.Type.String()+" "+before+">"+after)
		}
		if len(events) >= 3 {
			break
		}
	}
	s.equal(events, []string{"PUT >1", "PUT 1>2", "DELETE 2>"})
}

func compaction(s scene) {
	old, current := s.put(s.key, "1"), s.put(s.key, "2")
	must(s.client.Compact(s.ctx, current))(s)
	_, err := s.client.Get(s.ctx, s.key, clientv3.WithRev(old))
	s.equal(err, rpctypes.ErrCompacted)
	s.equal((<-s.client.Watch(s.ctx, s.key, clientv3.WithRev(old))).CompactRevision, current)
}

func lease(s scene) {
	id := must(s.client.Grant(s.ctx, 60))(s).ID
	s.put(s.key, "1", clientv3.WithLease(id))
	s.equal(must(s.client.KeepAliveOnce(s.ctx, id))(s).TTL, int64(60))
	s.equal(must(s.client.TimeToLive(s.ctx, id, clientv3.WithAttachedKeys()))(s).Keys, [][]byte{[]byte(s.key)})
	must(s.client.Revoke(s.ctx, id))(s)
	s.equal(s.values(), []string{})
	_, err := s.client.KeepAliveOnce(s.ctx, id)
	s.equal(err, rpctypes.ErrLeaseNotFound)
}

func mutex(s scene) {
	holder := s.session()
	first, second := concurrency.NewMutex(holder, s.key), concurrency.NewMutex(s.session(), s.key)
	s.equal(first.Lock(s.ctx), nil)
	s.equal(second.TryLock(s.ctx), concurrency.ErrLocked)
	locked := make(chan error, 1)
	go func() { locked <- second.Lock(s.ctx) }()
	s.equal(holder.Close(), nil)
	s.equal(<-locked, nil)
	s.equal(second.Unlock(s.ctx), nil)
}

func election(s scene) {
	first, second := concurrency.NewElection(s.session(), s.key), concurrency.NewElection(s.session(), s.key)
	leader := func() string { return string(must(second.Leader(s.ctx))(s).Kvs[0].Value) }
	s.equal(first.Campaign(s.ctx, "first"), nil)
	elected := make(chan error, 1)
	go func() { elected <- second.Campaign(s.ctx, "second") }()
	s.equal(leader(), "first")
	s.equal(first.Resign(s.ctx), nil)
	s.equal(<-elected, nil)
	s.equal(leader(), "second")
}

// stm appends concurrently in software transactions, which retry after a conflict.
func stm(s scene) {
	appendOne := func(memory concurrency.STM) error {
		memory.Put(s.key, memory.Get(s.key)+"x")
		return nil
	}
	var writers sync.WaitGroup
	failures := make([]error, 8)
	for number := range failures {
		writers.Go(func() {
			_, failures[number] = concurrency.NewSTM(s.client, appendOne, concurrency.WithAbortContext(s.ctx))
		})
	}
	writers.Wait()
	s.equal(errors.Join(failures...), nil)
	s.equal(s.values(), []string{"xxxxxxxx"})
}
