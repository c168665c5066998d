package distribkv

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// patience bounds the waits of a test that fails.
const patience = 30 * time.Second

// A fake is a node with sessions, logins, Get and Append. It denies the keys that begin with "denied".
type fake struct {
	address string

	mu          sync.Mutex
	instance    uint64
	shards      uint64
	advertised  string // the address of node 2, which then leads all shards
	password    string
	token       string
	feature     string
	outcomesMax int
	values      map[string]string
	sessions    map[uint64]*fakeSession
	opened      uint64
	requests    map[string][]wire.Message // by method
	faults      []fault                   // one for each of the next batches and scans
	wait        fault                     // serves each KV.Wait
	streams     []*fakeStream
	exchange    func(grpc.ServerStream) error // serves KV.Exchange in place of the node
}

type fakeSession struct {
	shard, acknowledged uint64
	answers             map[uint64]wire.Message
}

type execution = func() (wire.Message, error)

// A fault serves a batch in place of the node, and decides whether and when to execute it.
type fault func(ctx context.Context, execute execution) (wire.Message, error)

// A refusal is a status with the trailer of a node.
type refusal struct {
	code   codes.Code
	reason uint64
}

func (r refusal) Error() string { return r.code.String() }

func (r refusal) encode() wire.Message {
	return wire.Message{}.AddUint(wire.Error_Code, uint64(r.code)).AddUint(wire.Error_Reason, r.reason)
}

func refuse(code codes.Code, reason uint64) fault {
	return func(context.Context, execution) (wire.Message, error) { return nil, refusal{code, reason} }
}

func loseAnswer(_ context.Context, execute execution) (wire.Message, error) {
	_, err := execute()
	return nil, status.Errorf(codes.Unavailable, "a proxy lost the answer, with the error %v", err)
}

func staySilent(ctx context.Context, _ execution) (wire.Message, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func listen(t *testing.T) net.Listener { return listenAt(t, "127.0.0.1:0") }

func listenAt(t *testing.T, address string) net.Listener {
	listener, err := net.Listen("tcp", address)
	wantError(t, err, nil)
	t.Cleanup(func() { listener.Close() })
	return listener
}

func newFake(t *testing.T) *fake { return newFakeOn(t, listen(t)) }

func newFakeOn(t *testing.T, listener net.Listener) *fake {
	f := &fake{address: listener.Addr().String(), outcomesMax: batchCallsMax}
	f.wipe(1)
	server := grpc.NewServer(grpc.ForceServerCodecV2(wire.Codec{}), grpc.UnknownServiceHandler(f.serve))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return f
}

func (f *fake) locked(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

// wipe replaces the cluster and keeps the connections, as an HTTP/2 proxy does.
func (f *fake) wipe(shards uint64) {
	f.locked(func() {
		f.instance, f.shards, f.opened = f.instance+1, shards, 0
		f.values, f.sessions = map[string]string{}, map[uint64]*fakeSession{}
		f.requests = map[string][]wire.Message{}
	})
}

func (f *fake) inject(faults ...fault) { f.locked(func() { f.faults = append(f.faults, faults...) }) }

func (f *fake) value(key string) (value string) {
	f.locked(func() { value = f.values[key] })
	return value
}

func (f *fake) received(method string) (requests []wire.Message) {
	f.locked(func() { requests = f.requests[method] })
	return requests
}

func (f *fake) serve(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	if method == wire.KV_Exchange {
		return f.serveExchange(stream)
	}
	var body wire.Message
	if err := stream.RecvMsg(&body); err != nil {
		return err
	}
	answer, err := f.answer(stream.Context(), method, body)
	if r, ok := errors.AsType[refusal](err); ok {
		stream.SetTrailer(metadata.Pairs(errorTrailer, string(r.encode())))
		return status.Error(r.code, "refused")
	} else if err != nil {
		return err
	}
	return stream.SendMsg(answer)
}

func (f *fake) answer(ctx context.Context, method string, body wire.Message) (wire.Message, error) {
	headers, _ := metadata.FromIncomingContext(ctx)
	handle := func(_ context.Context, execute execution) (wire.Message, error) { return execute() }
	f.locked(func() {
		f.requests[method] = append(f.requests[method], body)
		if (method == wire.KV_ShardBatch || method == wire.KV_Scan) && len(f.faults) > 0 {
			handle, f.faults = f.faults[0], f.faults[1:]
		} else if method == wire.KV_Wait {
			handle = f.wait
		}
	})
	return handle(ctx, func() (wire.Message, error) { return f.execute(method, headers, body) })
}

func (f *fake) execute(method string, headers metadata.MD, body wire.Message) (m wire.Message, _ error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	isLogin := method == wire.Auth_Authenticate
	switch instance := headers["distribkv-instance"]; {
	case method == wire.Cluster_Identify:
		return m.AddUint(wire.IdentifyResponse_Instance, f.instance).
			AddUint(wire.IdentifyResponse_NodeId, 1), nil
	case instance != nil && instance[0] != fmt.Sprint(f.instance):
		return nil, refusal{codes.Unavailable, wire.Reason_SessionExpired}
	case isLogin && f.password == "":
		return nil, refusal{code: codes.FailedPrecondition}
	case isLogin && string(body.Bytes(wire.AuthenticateRequest_Password)) != f.password:
		return nil, refusal{code: codes.InvalidArgument}
	case isLogin:
		return m.AddText(wire.AuthenticateResponse_Token, f.token), nil
	case f.password != "" && !slices.Contains(headers["token"], f.token):
		return nil, refusal{code: codes.Unauthenticated}
	case method == wire.Cluster_Shards:
		return f.table(), nil
	case method == wire.Cluster_Features:
		return m.AddText(wire.FeaturesResponse_Enabled, f.feature), nil
	case method == wire.KV_Wait:
		return f.read(body.Bytes(wire.WaitRequest_Key)), nil
	case method == wire.KV_Scan:
		return nil, nil
	case method == wire.Session_Open:
		f.opened++
		shard := f.shardOf(string(body.Bytes(wire.OpenSessionRequest_Key)))
		f.sessions[f.opened] = &fakeSession{shard: shard, answers: map[uint64]wire.Message{}}
		return m.AddUint(wire.OpenSessionResponse_Session, f.opened), nil
	case method == wire.Session_KeepAlive:
		id := body.Uint(wire.KeepAliveRequest_Session)
		_, err := f.touch(id, body.Uint(wire.KeepAliveRequest_Acknowledged))
		return nil, err
	case method == wire.Session_Close:
		delete(f.sessions, body.Uint(wire.CloseSessionRequest_Session))
		return nil, nil
	}
	return f.batch(body)
}

// shardOf needs a number of shards that divides the slots.
func (f *fake) shardOf(key string) uint64 { return uint64(slotOf(key)) * f.shards / slots }

func (f *fake) table() (m wire.Message) {
	for i := range f.shards {
		m = m.AddBytes(wire.ShardsResponse_Shards, wire.Message{}.
			AddUint(wire.ShardInfo_FirstSlot, i*slots/f.shards).
			AddUint(wire.ShardInfo_LastSlot, (i+1)*slots/f.shards-1).
			AddUintIf(f.advertised != "", wire.ShardInfo_Leader, 2))
	}
	node := wire.Message{}.AddUint(wire.NodeInfo_NodeId, 2).AddText(wire.NodeInfo_Address, f.advertised)
	return m.AddBytes(wire.ShardsResponse_Nodes, node)
}

func (f *fake) touch(id, acknowledged uint64) (*fakeSession, error) {
	s := f.sessions[id]
	if s == nil {
		return nil, refusal{codes.FailedPrecondition, wire.Reason_SessionExpired}
	}
	s.acknowledged = max(s.acknowledged, acknowledged)
	return s, nil
}

func (f *fake) batch(body wire.Message) (wire.Message, error) {
	ops := body.Repeated(wire.ShardBatchRequest_Operations)
	if len(ops) > 512 || (len(ops) > 1 && len(body) > 64<<10) {
		return nil, status.Error(codes.Internal, "the batch is too large")
	}
	id := body.Bytes(wire.ShardBatchRequest_Id)
	if id == nil {
		return f.apply(ops), nil
	}
	s, err := f.touch(id.Uint(wire.RequestId_Session), id.Uint(wire.RequestId_Acknowledged))
	if err != nil {
		return nil, err
	}
	for _, op := range ops {
		key := string(op.Bytes(wire.ShardOperation_Append).Bytes(wire.AppendRequest_Key))
		if strings.HasPrefix(key, "denied") {
			return nil, refusal{code: codes.PermissionDenied}
		} else if f.shardOf(key) != s.shard {
			return nil, refusal{codes.InvalidArgument, wire.Reason_CrossShard}
		}
	}
	sequence := id.Uint(wire.RequestId_Sequence)
	if sequence <= s.acknowledged {
		return nil, refusal{codes.FailedPrecondition, wire.Reason_SequenceForgotten}
	}
	if s.answers[sequence] == nil {
		s.answers[sequence] = f.apply(ops)
	}
	return s.answers[sequence], nil
}

// read returns a GetResponse. The mod revision is the length of the value.
func (f *fake) read(key []byte) (m wire.Message) {
	value := f.values[string(key)]
	kv := m.AddText(wire.KeyValue_Value, value).AddUint(wire.KeyValue_ModRevision, uint64(len(value)))
	return m.AddBytes(wire.GetResponse_Kv, kv)
}

func (f *fake) apply(ops []wire.Message) (answer wire.Message) {
	for _, op := range ops[:min(len(ops), f.outcomesMax)] {
		var m wire.Message
		if get := op.Bytes(wire.ShardOperation_Get); get != nil {
			m = m.AddBytes(wire.ShardOutcome_Get, f.read(get.Bytes(wire.GetRequest_Key)))
		} else {
			request := op.Bytes(wire.ShardOperation_Append)
			key := string(request.Bytes(wire.AppendRequest_Key))
			f.values[key] += string(request.Bytes(wire.AppendRequest_Value))
			length := uint64(len(f.values[key]))
			m = m.AddBytes(wire.ShardOutcome_Append, m.AddUint(wire.AppendResponse_Length, length))
		}
		answer = answer.AddBytes(wire.ShardBatchResponse_Outcomes, m)
	}
	return answer
}
