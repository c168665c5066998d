package distribkv

import (
	"errors"
	"io"
	"sync"
	"sync/atomic"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc"
)

// A fakeStream is a call of KV.Exchange. Its items also count as received calls of ShardBatch, and meet their
// faults. A fault with an error other than a refusal ends the stream.
type fakeStream struct {
	grpc.ServerStream
	sending      sync.Mutex
	ended        chan error
	bytes        atomic.Int64
	isHalfClosed atomic.Bool
}

func (f *fake) serveExchange(call grpc.ServerStream) error {
	s := &fakeStream{ServerStream: call, ended: make(chan error, 1)}
	var replacement func(grpc.ServerStream) error
	f.locked(func() { f.streams, replacement = append(f.streams, s), f.exchange })
	if replacement != nil {
		return replacement(call)
	}
	go func() { s.end(f.readItems(s)) }()
	return <-s.ended
}

func (f *fake) readItems(s *fakeStream) error {
	var running sync.WaitGroup
	defer running.Wait()
	for {
		var request wire.Message
		if err := s.RecvMsg(&request); err == io.EOF {
			s.isHalfClosed.Store(true)
			return nil
		} else if err != nil {
			return err
		}
		s.bytes.Add(int64(len(request)))
		if len(request) == 0 {
			s.respond(nil)
		}
		for _, item := range request.Repeated(wire.ExchangeRequest_Items) {
			f.locked(func() { f.requests[wire.KV_Exchange] = append(f.requests[wire.KV_Exchange], item) })
			running.Go(func() { f.answerItem(s, item) })
		}
	}
}

func (f *fake) answerItem(s *fakeStream, item wire.Message) {
	body := item.Bytes(wire.ExchangeItem_Request)
	response, err := f.answer(s.Context(), wire.KV_ShardBatch, body)
	m := wire.Message{}.AddUint(wire.ExchangeAnswer_Tag, item.Uint(wire.ExchangeItem_Tag))
	switch r, isRefusal := errors.AsType[refusal](err); {
	case isRefusal:
		m = m.AddBytes(wire.ExchangeAnswer_Error, r.encode())
	case err != nil:
		s.end(err)
		return
	case len(response) > 64<<10 && body.Bytes(wire.ShardBatchRequest_Id) == nil:
		m = m.AddUint(wire.ExchangeAnswer_WithheldBytes, uint64(len(response)))
	default:
		m = m.AddBytes(wire.ExchangeAnswer_Response, response)
	}
	s.respond(wire.Message{}.AddBytes(wire.ExchangeResponse_Answers, m))
}

func (s *fakeStream) respond(response wire.Message) {
	s.sending.Lock()
	defer s.sending.Unlock()
	s.SendMsg(response)
}

func (s *fakeStream) end(err error) {
	select {
	case s.ended <- err:
	default:
	}
}

func (f *fake) openedStreams() (streams []*fakeStream) {
	f.locked(func() { streams = f.streams })
	return streams
}

func (f *fake) items() int { return len(f.received(wire.KV_Exchange)) }
