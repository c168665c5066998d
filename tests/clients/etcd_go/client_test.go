// Package clients tests etcd's Go client against the kvserver at -endpoint, and against an embedded etcd.
// A case that fails against etcd as well is itself wrong.
package clients

import (
	"context"
	"flag"
	"net/url"
	"reflect"
	"strconv"
	"testing"
	"time"

	"distribkv/tests/clients/wait"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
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
	"session": session, "mutex": mutex, "mutex_contention": mutexContention, "election": election,
	"stm": stm, "stm_conflict": stmConflict,
	"range_stream": rangeStream, "range_stream_revision": rangeStreamRevision,
	"range_stream_errors": rangeStreamErrors,
	"status":              memberStatus, "hash_kv": hashKV, "snapshot": snapshot,
	"watch_negative_revision": watchNegativeRevision, "lease_order": leaseOrder,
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

// eventually waits until the deadline of the case.
func (s scene) eventually(what string, observe func() (any, bool)) {
	s.Helper()
	if err := wait.For(s.ctx, what, observe); err != nil {
		s.Fatal(err)
	}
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

func watchNegativeRevision(s scene) {
	stream := must(pb.NewWatchClient(s.client.ActiveConnection()).Watch(s.ctx))(s)
	create := func(revision int64) *pb.WatchResponse {
		request := &pb.WatchCreateRequest{Key: []byte(s.key), StartRevision: revision}
		union := &pb.WatchRequest_CreateRequest{CreateRequest: request}
		s.equal(stream.Send(&pb.WatchRequest{RequestUnion: union}), nil)
		return must(stream.Recv())(s)
	}
	refused := create(-1)
	s.equal([]any{refused.Created, refused.Canceled, refused.WatchId}, []any{true, true, int64(-1)})
	s.equal(refused.CancelReason, rpctypes.ErrCompacted.Error())
	// The stream stays open, and the refused watcher has taken no id.
	accepted := create(0)
	s.equal([]any{accepted.Created, accepted.Canceled, accepted.WatchId}, []any{true, false, int64(0)})

	changes := s.client.Watch(s.ctx, s.key, clientv3.WithRev(-1))
	response := <-changes
	s.equal(response.Err(), rpctypes.ErrCompacted)
	_, isOpen := <-changes
	s.equal(isOpen, false)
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

// leaseOrder grants leases so that the order of expiry is neither that of the ids nor that of the grants.
func leaseOrder(s scene) {
	leases, base := pb.NewLeaseClient(s.client.ActiveConnection()), time.Now().UnixNano()
	for number, ttl := range []int64{300, 100, 500, 200, 400} {
		id := base + int64(number)
		must(leases.LeaseGrant(s.ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttl}))(s)
		defer s.client.Revoke(s.ctx, clientv3.LeaseID(id))
	}
	var numbers []int64
	for _, listed := range must(s.client.Leases(s.ctx))(s).Leases {
		if number := int64(listed.ID) - base; number >= 0 && number < 5 {
			numbers = append(numbers, number)
		}
	}
	s.equal(numbers, []int64{1, 3, 0, 4, 2})
}
