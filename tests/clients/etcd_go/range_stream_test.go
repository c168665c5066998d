package clients

import (
	"crypto/rand"
	"fmt"
	"math"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// The data is larger than the 4 MiB that gRPC clients accept in one message by default.
const (
	streamKeys       = 160
	streamValueBytes = 32 << 10
)

func (s scene) streamKey(number int) string {
	return fmt.Sprintf("%s/%03d", s.key, number)
}

// fill writes the data of a stream, and returns the new revision.
func (s scene) fill() (revision int64) {
	s.Helper()
	const batch = 16
	for first := 0; first < streamKeys; first += batch {
		var puts []clientv3.Op
		for number := first; number < first+batch; number++ {
			value := make([]byte, streamValueBytes)
			rand.Read(value)
			puts = append(puts, clientv3.OpPut(s.streamKey(number), string(value)))
		}
		revision = must(s.client.Txn(s.ctx).Then(puts...).Commit())(s).Header.Revision
	}
	return revision
}

// merge reads the rest of a stream. Only the last part may have a header, `more` and `count`.
func (s scene) merge(stream clientv3.GetStreamChan) (merged *pb.RangeResponse, parts int) {
	s.Helper()
	merged = &pb.RangeResponse{}
	for part := range stream {
		s.equal(part.Err(), nil)
		if merged.Header != nil || merged.More || merged.Count != 0 {
			s.Fatalf("part %d has a header, more or count, but is not the last", parts)
		}
		proto.Merge(merged, part.RangeResponse)
		parts++
	}
	if merged.Header == nil {
		s.Fatal("the last part has no header")
	}
	return merged, parts
}

// equalRanges ignores the revision in the headers, which other clients of the node advance.
func (s scene) equalRanges(got *pb.RangeResponse, want *clientv3.GetResponse) {
	s.Helper()
	s.equal([]any{len(got.Kvs), got.Count, got.More}, []any{len(want.Kvs), want.Count, want.More})
	s.equal([]uint64{got.Header.ClusterId, got.Header.MemberId}, []uint64{want.Header.ClusterId, want.Header.MemberId})
	for index, pair := range got.Kvs {
		if !proto.Equal(pair, want.Kvs[index]) {
			s.Fatalf("pair %d: %q of the stream differs from %q of Range", index, pair.Key, want.Kvs[index].Key)
		}
	}
}

func rangeStream(s scene) {
	type options = []clientv3.OpOption
	prefix := clientv3.WithPrefix()
	defer s.client.Delete(s.ctx, s.key, prefix)
	filled := s.fill()
	must(s.client.Delete(s.ctx, s.streamKey(7)))(s)
	newest := s.put(s.streamKey(150), "changed")
	const live = streamKeys - 1
	requests := []struct {
		name, key string
		options   options
		keys      int
		partsMin  int
	}{
		{"all", s.key, options{prefix}, live, 2},
		{"old_revision", s.key, options{prefix, clientv3.WithRev(filled)}, streamKeys, 2},
		{"limit_1", s.key, options{prefix, clientv3.WithLimit(1)}, 1, 1},
		{"limit_below_count", s.key, options{prefix, clientv3.WithLimit(live - 1)}, live - 1, 2},
		{"limit_at_count", s.key, options{prefix, clientv3.WithLimit(live)}, live, 2},
		{"keys_only", s.key, options{prefix, clientv3.WithKeysOnly()}, live, 1},
		{"keys_only_limit", s.key, options{prefix, clientv3.WithKeysOnly(), clientv3.WithLimit(25)}, 25, 1},
		{"count_only", s.key, options{prefix, clientv3.WithCountOnly()}, 0, 1},
		{"serializable", s.streamKey(20), options{clientv3.WithRange(s.streamKey(50)), clientv3.WithSerializable()}, 30, 1},
		{"one_key", s.streamKey(3), nil, 1, 1},
		{"deleted_key", s.streamKey(7), nil, 0, 1},
	}
	for _, request := range requests {
		s.Run(request.name, func(t *testing.T) {
			s := scene{t, s.ctx, s.client, s.key}
			merged, parts := s.merge(must(s.client.GetStream(s.ctx, request.key, request.options...))(s))
			s.equal(len(merged.Kvs), request.keys)
			s.equalRanges(merged, must(s.client.Get(s.ctx, request.key, request.options...))(s))
			if parts < request.partsMin {
				s.Fatalf("got %d parts, want at least %d", parts, request.partsMin)
			}
			if merged.Header.Revision < newest {
				s.Fatalf("got revision %d in the header, want at least %d", merged.Header.Revision, newest)
			}
		})
	}
}

// rangeStreamRevision changes the end of the range after the first part has arrived.
func rangeStreamRevision(s scene) {
	prefix := clientv3.WithPrefix()
	defer s.client.Delete(s.ctx, s.key, prefix)
	s.fill()
	before := must(s.client.Get(s.ctx, s.key, prefix))(s)
	stream := must(s.client.GetStream(s.ctx, s.key, prefix))(s)
	first := <-stream
	s.equal(first.Err(), nil)
	// In HAProxy 2.6, a stream that is not read blocks the other answers of its connection.
	writer := s
	writer.client = must(clientv3.New(clientv3.Config{Endpoints: s.client.Endpoints(), Logger: zap.NewNop()}))(s)
	defer writer.client.Close()
	changed := writer.put(s.streamKey(streamKeys-1), "changed")
	writer.put(s.streamKey(streamKeys), "added")
	must(writer.client.Delete(s.ctx, s.streamKey(streamKeys-2)))(s)
	merged, _ := s.merge(stream)
	merged.Kvs = append(first.Kvs, merged.Kvs...)
	s.equalRanges(merged, before)
	if merged.Header.Revision >= changed {
		s.Fatalf("got revision %d in the header, want less than %d", merged.Header.Revision, changed)
	}
}

func rangeStreamErrors(s scene) {
	failure := func(key string, options ...clientv3.OpOption) error {
		_, err := clientv3.GetStreamToGetResponse(must(s.client.GetStream(s.ctx, key, options...))(s))
		return err
	}
	s.equal(failure(""), rpctypes.ErrEmptyKey)
	s.equal(failure(s.key, clientv3.WithRev(math.MaxInt64)), rpctypes.ErrFutureRev)
	unsupported := []clientv3.OpOption{
		clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend),
		clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend),
		clientv3.WithMinModRev(1),
		clientv3.WithMaxCreateRev(1),
	}
	for _, option := range unsupported {
		s.equal(status.Code(failure(s.key, clientv3.WithPrefix(), option)), codes.Unimplemented)
	}
}
