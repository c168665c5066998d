package distribkv

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"strconv"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	connectTimeoutMin = time.Second
	answerBytesMax    = 8 << 20
	// scanBytesMax ends a Scan call after the page that reaches it.
	scanBytesMax = 1 << 20
	// windowBytes is fixed, because gRPC's estimate of the window costs a ping for each answer.
	windowBytes = 4 << 20
	// pingInterval is the shortest that gRPC allows.
	pingInterval = 10 * time.Second
	pingTimeout  = 8 * time.Second
)

// An identity distinguishes a cluster from all others, also from itself before a wipe or a restore.
type identity struct {
	clusterID, instance, keyspaceID uint64
}

// A connection is one TCP connection. It never reconnects, because another server may then have its address.
type connection struct {
	config    *Config
	address   string
	cluster   identity
	nodeID    uint64
	channel   *grpc.ClientConn
	socket    *socket
	login     login
	streams   streams
	users     int         // the attempts in progress; the lock of the pool guards it
	hasServed atomic.Bool // a shard has answered on it
	// certificate has the credential of requests without a token, if the server has asked for one.
	certificate atomic.Value
}

type request struct {
	method  string
	body    wire.Message
	timeout time.Duration
}

// connect returns a connection whose server has reported its identity. It sends no password and no key.
func (d dialer) connect(ctx context.Context, ip string) (*connection, *failure) {
	address, config := d.address, d.config
	timeout := max(config.AttemptTimeout, connectTimeoutMin)
	tcp, err := (&net.Dialer{Timeout: timeout}).DialContext(ctx, "tcp", ip)
	if err != nil {
		return nil, unavailable("%v", err)
	}
	c := &connection{config: config, address: address, socket: &socket{Conn: tcp, openedAt: time.Now()}}
	c.login.turn = make(chan struct{}, 1)
	if c.channel, err = d.newChannel(c.socket, c.tlsConfig()); err != nil {
		tcp.Close()
		return nil, unavailable("%s: %v", address, err)
	}
	timeout <<= min(d.timeouts, dialDoublingsMax)
	answer, f := c.invoke(ctx, request{wire.Cluster_Identify, nil, timeout}, "")
	c.nodeID, c.cluster = answer.Uint(wire.IdentifyResponse_NodeId), decodeIdentity(answer)
	if c.cluster.instance != 0 {
		return c, nil
	}
	c.close()
	switch {
	case f == nil:
		f = unavailable("%s: the node has not joined its cluster yet", address)
	case f.kind == ErrNotFinalized:
	case f.code == codes.DeadlineExceeded:
		// The code gives the next dial more time.
		f = &failure{kind: ErrUnavailable, code: f.code, text: f.text}
	case f.code == codes.Unavailable && c.certificate.Load() == anonymous:
		// In TLS 1.3 the refusal follows the handshake, so it may appear as a broken pipe.
		f = unavailable("%s; the server asked for a client certificate, and Config.TLS has no match", f.text)
	default:
		f = unavailable("%s", f.text)
	}
	f.method = wire.Cluster_Identify
	return nil, f
}

func decodeIdentity(answer wire.Message) identity {
	return identity{
		clusterID:  answer.Uint(wire.IdentifyResponse_ClusterId),
		instance:   answer.Uint(wire.IdentifyResponse_Instance),
		keyspaceID: answer.Uint(wire.IdentifyResponse_KeyspaceId),
	}
}

func (d dialer) newChannel(socket *socket, config *tls.Config) (*grpc.ClientConn, error) {
	security := insecure.NewCredentials()
	if config != nil {
		security = credentials.NewTLS(config)
	}
	var isUsed atomic.Bool
	options := []grpc.DialOption{
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			if isUsed.Swap(true) {
				return nil, errors.New("the connection has ended")
			}
			return socket, nil
		}),
		grpc.WithTransportCredentials(goAwayCredentials{security, socket}),
		grpc.WithIdleTimeout(0),
		grpc.WithStaticStreamWindowSize(windowBytes),
		grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(grpc.ForceCodecV2(wire.Codec{}), grpc.MaxCallRecvMsgSize(answerBytesMax)),
	}
	if d.sendsPings {
		pings := keepalive.ClientParameters{Time: pingInterval, Timeout: pingTimeout}
		options = append(options, grpc.WithKeepaliveParams(pings))
	}
	return grpc.NewClient("passthrough:///"+url.PathEscape(d.address), options...)
}

// isBroken reports whether the connection takes no further calls.
func (c *connection) isBroken() bool {
	return c.socket.isDraining.Load() || c.channel.GetState() != connectivity.Ready
}

// isWornOut reports a routine GOAWAY. That excludes a server which ends each new connection at once.
func (c *connection) isWornOut() bool {
	return c.socket.isDraining.Load() && (c.hasServed.Load() || c.socket.now() > retirePause)
}

// close ends the socket first, because gRPC would wait to write to a silent node.
func (c *connection) close() {
	c.socket.Close()
	c.channel.Close()
}

func (c *connection) withMetadata(ctx context.Context, token string) context.Context {
	if c.cluster.instance != 0 {
		// An HTTP/2 proxy can keep the connection while the cluster behind it is replaced.
		instance := strconv.FormatUint(c.cluster.instance, 10)
		ctx = metadata.AppendToOutgoingContext(ctx, "distribkv-instance", instance)
	}
	if token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	return ctx
}

// invoke makes one attempt.
func (c *connection) invoke(ctx context.Context, r request, token string) (wire.Message, *failure) {
	watch := newWatchdog(c.withMetadata(ctx, token), c.socket, r)
	defer watch.stop()
	answer, f := c.transfer(watch, r)
	if f == nil {
		watch.answered()
		if r.method == wire.KV_ShardBatch || r.method == wire.KV_Scan || r.method == wire.Session_Open {
			c.hasServed.Store(true)
		}
		return answer, nil
	}
	if watch.Err() != nil && ctx.Err() == nil && f.kind == ErrUnavailable {
		f.code, f.text = codes.DeadlineExceeded, fmt.Sprintf("no answer within %v", r.timeout)
	}
	f.isCanceled = ctx.Err() != nil
	return nil, c.describe(f, r.method)
}

// describe adds the connection and the method to the failure of an attempt.
func (c *connection) describe(f *failure, method string) *failure {
	if f.isUnrouted {
		f.text = fmt.Sprintf("a proxy or another server has no route for %s: %s", method, f.text)
	} else if f.kind == ErrNotFinalized {
		f.text = fmt.Sprintf("the node does not serve %s: %s", method, f.text)
	}
	f.address, f.method = c.address, method
	f.text = c.address + ": " + f.text
	f.isDrained = f.code == codes.Unavailable && f.reason == wire.Reason_Unspecified && c.isWornOut()
	return f
}

// transfer returns the concatenated messages of the answer, which protobuf reads as one message.
func (c *connection) transfer(watch *watchdog, r request) (wire.Message, *failure) {
	isStream := r.method == wire.KV_Scan
	var body any = r.body
	var options []grpc.CallOption
	if len(r.body) >= uploadBytes {
		body = wire.Upload{Message: r.body, OnProgress: watch.sent}
		options = append(options, grpc.MaxRetryRPCBufferSize(0))
	}
	stream, err := c.channel.NewStream(watch, &grpc.StreamDesc{ServerStreams: isStream}, r.method, options...)
	if err != nil {
		return nil, unavailable("%s", status.Convert(err).Message())
	}
	if err := stream.SendMsg(body); err != nil && err != io.EOF {
		return nil, failureOfStatus(err, nil)
	}
	// RecvMsg reports the error too.
	if _, err := stream.Header(); err == nil {
		watch.isTransferring.Store(true)
	}
	var answer wire.Message
	for hasMore := true; hasMore; hasMore = isStream && len(answer) < scanBytesMax {
		if err := stream.RecvMsg(&answer); err == io.EOF && isStream {
			break
		} else if err != nil {
			return nil, failureOfStatus(err, stream.Trailer())
		}
	}
	return answer, nil
}
