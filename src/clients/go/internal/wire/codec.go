package wire

import (
	"errors"
	"slices"

	"google.golang.org/grpc/mem"
)

// Codec passes a [Message] through gRPC.
type Codec struct{}

// Name is empty, so that the content type is plain application/grpc.
func (Codec) Name() string { return "" }

// Marshal takes a Message, which must not change afterwards.
func (Codec) Marshal(message any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(message.(Message))}, nil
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
