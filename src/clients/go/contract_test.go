package distribkv

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// cases returns one list of the cases that all Clerks pass.
func cases[T any](t *testing.T, list string) (all []T) {
	text, err := os.ReadFile("../../../proto/clerk-cases.json")
	wantError(t, err, nil)
	var lists map[string]json.RawMessage
	wantError(t, json.Unmarshal(text, &lists), nil)
	wantError(t, json.Unmarshal(lists[list], &all), nil)
	want(t, len(all) > 0, true)
	return all
}

func fromHex(t *testing.T, text string) string {
	decoded, err := hex.DecodeString(text)
	wantError(t, err, nil)
	return string(decoded)
}

func TestContractStatuses(t *testing.T) {
	t.Parallel()
	kinds := map[string]error{
		"unavailable": ErrUnavailable, "overloaded": ErrOverloaded, "no_space": ErrNoSpace,
		"invalid_request": ErrInvalidRequest, "limit_exceeded": ErrLimitExceeded,
		"cross_shard": ErrCrossShard, "outcome_unknown": ErrOutcomeUnknown, "not_finalized": ErrNotFinalized,
		"unauthenticated": ErrUnauthenticated, "permission_denied": ErrPermissionDenied,
	}
	for _, c := range cases[struct {
		Name, Next, Error string
		Code              codes.Code
		Trailer           *string
	}](t, "statuses") {
		t.Run(c.Name, func(t *testing.T) {
			f, clerk := newFakeWithClerk(t, Config{})
			refused, trailer := status.Error(c.Code, "refused"), metadata.MD{}
			if c.Trailer != nil {
				trailer.Set(errorTrailer, fromHex(t, *c.Trailer))
			}
			f.inject(func(ctx context.Context, _ execution) (wire.Message, error) {
				grpc.SetTrailer(ctx, trailer)
				return nil, refused
			})
			err := add(t.Context(), clerk, "a", "x")
			attempts := f.received(wire.KV_ShardBatch)
			if c.Next == "fail" {
				wantError(t, err, kinds[c.Error])
				want(t, len(attempts), 1)
				return
			}
			wantError(t, err, nil)
			want(t, len(f.received(wire.Session_Open)) == 2, c.Next == "new_session")
			// Only a write in doubt keeps its request id.
			isInDoubt := string(attempts[0]) == string(attempts[1])
			last := failureOfStatus(refused, trailer)
			wantError(t, interrupted(context.DeadlineExceeded, last, isInDoubt), kinds[c.Error])
		})
	}
}

func TestContractStatusesOfItems(t *testing.T) {
	s := &stream{conn: &connection{socket: &socket{}}}
	for _, c := range cases[struct {
		Code    codes.Code
		Trailer *string
	}](t, "statuses") {
		if c.Trailer == nil {
			continue
		}
		trailer := fromHex(t, *c.Trailer)
		if codes.Code(wire.Message(trailer).Uint(wire.Error_Code)) != c.Code {
			// An item has only the code of the trailer.
			continue
		}
		unary := failureOfStatus(status.Error(c.Code, "refused"), metadata.Pairs(errorTrailer, trailer))
		_, f := s.decodeAnswer(wire.Message{}.AddText(wire.ExchangeAnswer_Error, trailer))
		want(t, f, s.conn.describe(unary, wire.KV_ShardBatch))
	}
}

func TestContractItems(t *testing.T) {
	t.Parallel()
	for _, c := range cases[struct {
		Name, Operation, Answer, Next string
		Code                          codes.Code
	}](t, "items") {
		t.Run(c.Name, func(t *testing.T) {
			f, clerk, log := newStreamingClerk(t, Config{User: "app", Password: "secret"})
			s, before := f.openedStreams()[0], f.items()
			f.inject(func(ctx context.Context, _ execution) (wire.Message, error) {
				tag := f.received(wire.KV_Exchange)[before].Uint(wire.ExchangeItem_Tag)
				m := wire.Message{}.AddUint(wire.ExchangeAnswer_Tag, tag).
					AddUintIf(c.Answer == "withheld", wire.ExchangeAnswer_WithheldBytes, 1<<20)
				if c.Answer == "error" {
					m = m.AddBytes(wire.ExchangeAnswer_Error, refusal{code: c.Code}.encode())
				}
				if c.Answer == "" {
					s.end(status.Error(c.Code, "ended"))
				} else {
					s.respond(wire.Message{}.AddBytes(wire.ExchangeResponse_Answers, m))
				}
				return staySilent(ctx, nil)
			}, refuse(codes.InvalidArgument, wire.Reason_Limit))
			op := map[string]Op{"read": OpGet("a"), "write": OpAppend("a", nil)}[c.Operation]
			_, err := clerk.Do(t.Context(), op)
			if c.Next == "outcome_unknown" {
				wantError(t, err, ErrOutcomeUnknown)
			} else {
				wantError(t, err, ErrLimitExceeded)
			}
			want(t, f.items(), before+1)
			want(t, strings.Contains(log.take(), "retrying"), c.Next != "unary")
		})
	}
}

func TestContractEndpoints(t *testing.T) {
	type endpoints struct {
		Text      string
		Addresses []string
		TLS       bool
	}
	ofDial := endpoints{":1,[a]:1,a:+80,a:https", []string{":1", "a:1", "a:+80", "a:https"}, false}
	for _, c := range append(cases[endpoints](t, "endpoints"), ofDial) {
		t.Run(c.Text, func(t *testing.T) {
			// Neither a Clerk nor a channel connects before its first call.
			clerk, err := New(Config{Endpoints: []string{c.Text}})
			if c.Addresses == nil {
				wantError(t, err, ErrInvalidRequest)
				return
			}
			wantError(t, err, nil)
			defer clerk.Close()
			want(t, endpoints{c.Text, clerk.config.Endpoints, clerk.config.TLS != nil}, c)
			channel, err := dialer{address: c.Addresses[0]}.newChannel(nil, nil)
			wantError(t, err, nil)
			channel.Close()
		})
	}
}

func TestContractSlots(t *testing.T) {
	for _, c := range cases[struct {
		Key  string
		Slot uint32
	}](t, "slots") {
		want(t, slotOf(fromHex(t, c.Key)), c.Slot)
	}
}

func TestContractTimes(t *testing.T) {
	const nodeTTLMsMax = 3_155_760_000_000
	for _, c := range cases[struct {
		Microseconds time.Duration
		TTLMs        uint64 `json:"ttl_ms"`
	}](t, "times") {
		op := OpSetTTL("a", c.Microseconds*time.Microsecond)
		body, err := op.encode()
		request := body.Bytes(wire.ShardBatchRequest_Operations).Bytes(wire.ShardOperation_SetTtl)
		switch sent := request.Uint(wire.SetTtlRequest_TtlMs); {
		case c.Microseconds < 1000:
			wantError(t, err, ErrInvalidRequest)
		case c.TTLMs == 0:
			want(t, sent > nodeTTLMsMax, true)
		default:
			want(t, sent, c.TTLMs)
		}
	}
}

func TestContractPauses(t *testing.T) {
	for _, c := range cases[map[string]uint64](t, "pauses") {
		trailer := wire.Message{}.AddUint(wire.Error_RetryAfterMs, c["retry_after_ms"])
		refused := status.Error(codes.ResourceExhausted, "refused")
		pause := new(backoff).delay(failureOfStatus(refused, metadata.Pairs(errorTrailer, string(trailer))))
		want(t, max(pause, firstDelay), max(time.Duration(c["pause_ms"])*time.Millisecond, firstDelay))
	}
}

// proxyWithout returns the address of an HTTP/2 proxy that answers 404 for one method.
func proxyWithout(t *testing.T, f *fake, method string) string {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: f.address})
	forward.Transport = &http.Transport{Protocols: &protocols}
	routes := http.NewServeMux()
	routes.Handle("/", forward)
	routes.HandleFunc(method, http.NotFound)
	listener := listen(t)
	go (&http.Server{Handler: routes, Protocols: &protocols}).Serve(listener)
	return listener.Addr().String()
}

func TestUnservedMethodFailsAtOnceWithItsName(t *testing.T) {
	f, direct := newFakeWithClerk(t, Config{})
	for _, method := range []string{
		wire.KV_ShardBatch, wire.Session_Open, wire.Cluster_Shards, wire.Cluster_Identify,
	} {
		err := add(t.Context(), newClerk(t, Config{}, proxyWithout(t, f, method)), "a", "x")
		wantError(t, err, ErrNotFinalized)
		wantText(t, err, method)
		want(t, strings.Contains(err.Error(), "finalize"), false)
		want(t, errors.Is(err, context.DeadlineExceeded), false)
	}
	f.inject(refuse(codes.Unimplemented, wire.Reason_Unspecified))
	err := add(t.Context(), direct, "a", "x")
	wantText(t, err, wire.KV_ShardBatch)
	wantText(t, err, "finalize")
}

func TestEndpointWithoutIdentifyDoesNotHideASlowOne(t *testing.T) {
	t.Parallel()
	f := newFake(t)
	slow := f.named(hostRecord{[]byte{1}, 3 * connectWaitMax})
	clerk := newClerk(t, Config{}, proxyWithout(t, f, wire.Cluster_Identify), slow)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
}

func TestMissingRouteOfAnOldDialFailsNoCall(t *testing.T) {
	t.Parallel()
	endpoint := newFake(t).named(hostRecord{[]byte{1}, 3 * connectWaitMax})
	clerk := newClerk(t, Config{}, endpoint)
	clerk.pool.dialFailure = failureOfStatus(status.Error(codes.Unimplemented, "404"), nil)
	clerk.pool.targets[endpoint].isUnserved = true
	clerk.pool.targets[endpoint].missedAt = time.Now().Add(-time.Minute)
	wantError(t, add(t.Context(), clerk, "a", "x"), nil)
}
