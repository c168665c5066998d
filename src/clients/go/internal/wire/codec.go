package wire

import (
	"errors"
	"slices"

	"google.golang.org/grpc/mem"
)

// partBytes is the size of an HTTP/2 frame.
const partBytes = 16 << 10

// An Upload is a message that reports each part that gRPC has sent. Its call must have no buffer for retries,
// which would keep all parts until the answer.
type Upload struct {
	Message    Message
	OnProgress func()
}

// gRPC returns each buffer to its pool when it has sent the last byte.
type progressPool struct {
	mem.NopBufferPool
	onPut func()
}

func (p progressPool) Put(*[]byte) { p.onPut() }

// Codec passes a [Message] through gRPC.
type Codec struct{}

// Name is empty, so that the content type is plain application/grpc.
func (Codec) Name() string { return "" }

// Marshal takes a Message or an Upload, which must not change afterwards.
func (Codec) Marshal(message any) (parts mem.BufferSlice, _ error) {
	upload, isUpload := message.(Upload)
	if !isUpload {
		return mem.BufferSlice{mem.SliceBuffer(message.(Message))}, nil
	}
	for part := range slices.Chunk([]byte(upload.Message), partBytes) {
		parts = append(parts, mem.NewBuffer(&part, progressPool{onPut: upload.OnProgress}))
	}
	return parts, nil
}

// Unmarshal appends to a *Message.
func (Codec) Unmarshal(data mem.BufferSlice, message any) error {
	m := message.(*Message)
	start := len(*m)
	*m = slices.Grow(*m, data.Len())[:start+data.Len()]
	data.CopyTo((*m)[start:])
	if !(*m)[start:].IsValid() {
		return errors.New("malformed protobuf")
	}
	return nil
}
