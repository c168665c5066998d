package distribkv

import (
	"context"
	"encoding/binary"
	"net"

	"google.golang.org/grpc/credentials"
)

// The layout of HTTP/2 frames (RFC 9113, sections 4.1 and 6.8).
const (
	frameHeaderBytes = 9
	frameTypeOffset  = 3
	goAwayType       = 7
	goAwayCodeOffset = frameHeaderBytes + 4
	goAwayBytes      = goAwayCodeOffset + 4
)

// goAwayCredentials put a goAwayReader above TLS.
type goAwayCredentials struct {
	credentials.TransportCredentials
	socket *socket
}

func (c goAwayCredentials) Clone() credentials.TransportCredentials {
	return goAwayCredentials{c.TransportCredentials.Clone(), c.socket}
}

func (c goAwayCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &goAwayReader{Conn: conn, socket: c.socket}, info, nil
}

// A goAwayReader marks its socket as draining at a GOAWAY without an error. gRPC reports that frame like a
// broken connection, but nginx sends it after each 1,000 requests.
type goAwayReader struct {
	net.Conn
	socket *socket
	head   [goAwayBytes]byte // the start of the current frame
	filled int
	rest   int // the bytes to skip before the next frame
}

func (r *goAwayReader) Read(buffer []byte) (int, error) {
	count, err := r.Conn.Read(buffer)
	for data := buffer[:count]; len(data) > 0; {
		data = data[r.consume(data):]
	}
	return count, err
}

// consume returns the number of bytes that it has used.
func (r *goAwayReader) consume(data []byte) int {
	if r.rest > 0 {
		skipped := min(r.rest, len(data))
		r.rest -= skipped
		return skipped
	}
	copied := copy(r.head[r.filled:r.headBytes()], data)
	if r.filled += copied; r.filled < r.headBytes() {
		return copied
	}
	if r.filled == goAwayBytes && binary.BigEndian.Uint32(r.head[goAwayCodeOffset:]) == 0 {
		r.socket.isDraining.Store(true)
	}
	payloadBytes := int(binary.BigEndian.Uint32(r.head[:]) >> 8)
	r.rest, r.filled = frameHeaderBytes+payloadBytes-r.filled, 0
	return copied
}

func (r *goAwayReader) headBytes() int {
	if r.filled >= frameHeaderBytes && r.head[frameTypeOffset] == goAwayType {
		return goAwayBytes
	}
	return frameHeaderBytes
}
