package distribkv

import (
	"context"
	"fmt"
	"sync"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	itemBytesMax = 32 << 10
	// A node withholds a larger answer to reads.
	itemAnswerBytesMax = 64 << 10
	// itemEnvelopeBytes bounds the tag and the timeout of an item, and gRPC's prefix of its message.
	itemEnvelopeBytes = 32
	// Envoy ends a stream after 15 s, and nginx after a request of 1 MiB.
	streamAgeMax       = 10 * time.Second
	streamSentBytesMax = 512 << 10
	// gRPC's SendMsg blocks only while 64 KiB of a stream wait for the socket.
	unreadBytesMax = 60 << 10
	// A stream opens at the second attempt within this time.
	streamDemandWindow = time.Second
	// streamPause is the time without streams after one has failed.
	streamPause = 30 * time.Second
	// checkIntervalMax is the longest time between two runs of a stream's timer.
	checkIntervalMax = time.Second
)

// An item is one attempt of a ShardBatch on a stream.
type item struct {
	// done gets the result exactly once, on a goroutine of the stream. It must not block.
	done   func(wire.Message, *failure)
	sentAt time.Duration // on the clock of the socket
	end    int           // the bytes of the stream up to the end of this item
}

// streams opens and replaces the streams of one connection. Its times are on the clock of the socket.
type streams struct {
	mu          sync.Mutex // also guards each stream
	current     *stream    // nil, or not retired
	token       *string    // of the latest attempt
	demandUntil time.Duration
	pausedUntil time.Duration
}

// A stream is one call of KV.Exchange. It takes items from the answer to its probe until it is retired.
//
// Invariants:
//   - An item without an answer of its own is lost, whatever the status of the stream.
//   - gRPC replays no item, because it retries a stream only before its first response.
//   - One goroutine at a time sends, and a caller only if that cannot block.
type stream struct {
	conn   *connection
	token  *string
	cancel context.CancelFunc
	call   grpc.ClientStream // set before isAnswered
	mu     *sync.Mutex

	timer      *time.Timer
	items      map[uint64]*item // sent and not answered, by tag
	lastTag    uint64
	unsent     wire.Message // the next ExchangeRequest
	sentBytes  int          // including unsent
	readBytes  int          // the end of the latest item that the node has answered
	isAnswered bool
	isRetired  bool
	isSending  bool // stays true after the half-close

	openedAt      time.Duration
	receivedAt    time.Duration
	answeredStart time.Duration // sentAt of the newest answered item
}

// readyStream counts an attempt that may use a stream, and returns one if it takes items now. It opens one in
// the background, which lasts no longer than ctx.
func (c *connection) readyStream(ctx context.Context) *stream {
	all := &c.streams
	all.mu.Lock()
	defer all.mu.Unlock()
	if token := c.latestToken(); token != all.token {
		if all.current != nil {
			all.current.retire()
		}
		all.token, all.pausedUntil = token, 0
	}
	now := c.socket.now()
	isInDemand := now < all.demandUntil
	all.demandUntil = now + streamDemandWindow
	if all.current == nil && all.token != nil && isInDemand && now >= all.pausedUntil {
		all.current = openStream(ctx, c, all.token)
	}
	if all.current == nil || !all.current.isAnswered {
		return nil
	}
	return all.current
}

// openStream needs the lock.
func openStream(ctx context.Context, conn *connection, token *string) *stream {
	s := &stream{conn: conn, token: token, mu: &conn.streams.mu, items: map[uint64]*item{}}
	s.openedAt = conn.socket.now()
	s.timer = time.AfterFunc(min(conn.config.AttemptTimeout, checkIntervalMax), s.check)
	ctx, s.cancel = context.WithCancel(conn.withMetadata(ctx, *token))
	go func() { s.end(s.receive(ctx)) }()
	return s
}

// send returns false if the stream takes no more items. It never blocks.
func (s *stream) send(it *item, body wire.Message) bool {
	size := len(body) + itemEnvelopeBytes
	s.mu.Lock()
	if s.sentBytes+size >= streamSentBytesMax {
		s.retire()
	}
	if s.isRetired {
		s.mu.Unlock()
		return false
	}
	s.lastTag++
	s.sentBytes += size
	s.items[s.lastTag] = it
	it.sentAt, it.end = s.conn.socket.now(), s.sentBytes
	if s.unsent == nil {
		s.unsent = make(wire.Message, 0, size)
	}
	s.unsent = s.unsent.AddNested(wire.ExchangeRequest_Items, func(m wire.Message) wire.Message {
		return m.AddUint(wire.ExchangeItem_Tag, s.lastTag).
			AddUint(wire.ExchangeItem_TimeoutMs, milliseconds(s.conn.config.AttemptTimeout)).
			AddBytes(wire.ExchangeItem_Request, body)
	})
	if !s.isSending && s.sentBytes-s.readBytes <= unreadBytesMax {
		s.isSending = true
		s.sendUnsent()
		s.isSending = false
	}
	s.flushInBackground()
	s.mu.Unlock()
	return true
}

// sendUnsent releases the lock while it sends. Items that arrive meanwhile share the next message.
func (s *stream) sendUnsent() {
	message := s.unsent
	s.unsent = nil
	s.mu.Unlock()
	// RecvMsg reports the error too.
	_ = s.call.SendMsg(message)
	s.mu.Lock()
}

// flushInBackground sends the remaining items, and the half-close of a retired stream. It needs the lock.
func (s *stream) flushInBackground() {
	if s.isSending || (s.unsent == nil && !s.isRetired) {
		return
	}
	s.isSending = true
	go func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		for s.unsent != nil {
			s.sendUnsent()
		}
		if s.isSending = s.isRetired; s.isRetired {
			_ = s.call.CloseSend()
		}
	}()
}

// retire lets the stream end after the answers to its items. It needs the lock.
func (s *stream) retire() {
	if s.isRetired {
		return
	}
	s.isRetired, s.conn.streams.current = true, nil
	if s.isAnswered {
		s.flushInBackground()
	} else {
		s.pause()
		s.cancel()
	}
}

// pause keeps the calls of the connection unary for a while, or until a new login. It needs the lock.
func (s *stream) pause() {
	if all := &s.conn.streams; all.token == s.token {
		all.pausedUntil = s.conn.socket.now() + streamPause
	}
}

// receive sends the probe, and passes on the answers until the stream ends.
func (s *stream) receive(ctx context.Context) (err error) {
	description := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	if s.call, err = s.conn.channel.NewStream(ctx, description, wire.KV_Exchange); err != nil {
		return err
	}
	_ = s.call.SendMsg(wire.Message{})
	for {
		// The callers keep parts of a response, so each needs its own buffer.
		var response wire.Message
		if err := s.call.RecvMsg(&response); err != nil {
			return err
		}
		s.noteResponse(response.Bool(wire.ExchangeResponse_Closing))
		for field, answer := range response.Fields {
			if field != wire.ExchangeResponse_Answers {
				continue
			}
			if it := s.takeAnswered(answer.Bytes.Uint(wire.ExchangeAnswer_Tag)); it != nil {
				it.done(s.decodeAnswer(answer.Bytes))
			}
		}
	}
}

func (s *stream) noteResponse(isClosing bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if isClosing {
		// At the probe this causes a pause, so that a stopping node gets no series of streams.
		s.retire()
	}
	s.isAnswered, s.receivedAt = true, s.conn.socket.now()
}

// takeAnswered returns nil for a late answer.
func (s *stream) takeAnswered(tag uint64) *item {
	s.mu.Lock()
	defer s.mu.Unlock()
	it := s.items[tag]
	if it != nil {
		delete(s.items, tag)
		s.readBytes, s.answeredStart = max(s.readBytes, it.end), max(s.answeredStart, it.sentAt)
		s.conn.socket.answeredStart.Store(int64(it.sentAt))
	}
	return it
}

func (s *stream) decodeAnswer(answer wire.Message) (wire.Message, *failure) {
	if response := answer.Bytes(wire.ExchangeAnswer_Response); response != nil && response.IsValid() {
		s.conn.hasServed.Store(true)
		return response, nil
	}
	f := lost(codes.Internal, "the answer is malformed")
	if refused := answer.Bytes(wire.ExchangeAnswer_Error); refused != nil && refused.IsValid() {
		f = decodeFailure(codes.Code(refused.Uint(wire.Error_Code)), refused)
	} else if answer.Uint(wire.ExchangeAnswer_WithheldBytes) > 0 {
		f = lost(codes.Internal, "the node has withheld the answer")
		f.isWithheld = true
	}
	return nil, s.conn.describe(f, wire.KV_ShardBatch)
}

// check ends the items that have timed out, and the stream at its age. The timer runs it at least once in
// each timeout, so a new item needs no change of the timer.
func (s *stream) check() {
	timeout := s.conn.config.AttemptTimeout
	var expired []*item
	s.mu.Lock()
	now, wait := s.conn.socket.now(), min(timeout, checkIntervalMax)
	if s.isRetired && len(s.items) == 0 {
		// The node has not ended the stream after the half-close, or only owes late answers.
		s.mu.Unlock()
		s.cancel()
		return
	}
	if rest := s.openedAt + streamAgeMax - now; rest > 0 {
		wait = min(wait, rest)
	} else {
		s.retire()
	}
	for tag, it := range s.items {
		if rest := s.timeLeft(it, now); rest > 0 {
			wait = min(wait, rest)
			continue
		}
		delete(s.items, tag)
		expired = append(expired, it)
		if s.receivedAt <= it.sentAt {
			s.pause()
			s.retire()
		}
	}
	s.timer.Reset(wait)
	s.mu.Unlock()
	for _, it := range expired {
		f := lost(codes.DeadlineExceeded, fmt.Sprintf("no answer within %v", timeout))
		it.done(nil, s.conn.describe(f, wire.KV_ShardBatch))
	}
}

// timeLeft has the rules of a watchdog: an item outlasts its timeout only if a slow link explains the delay.
func (s *stream) timeLeft(it *item, now time.Duration) time.Duration {
	timeout, socket := s.conn.config.AttemptTimeout, s.conn.socket
	if rest := it.sentAt + timeout - now; rest > 0 {
		return rest
	}
	if s.answeredStart-it.sentAt > timeout/2 {
		return 0
	}
	silence := now - time.Duration(socket.readAt.Load())
	if time.Duration(socket.answeredStart.Load())-it.sentAt > timeout/2 {
		// Other calls also overtake a stream with a backlog, so only its own responses show progress.
		silence = now - s.receivedAt
	}
	return min(timeout-silence, it.sentAt+timeoutsMax*timeout-now)
}

// end reports all unanswered items as lost.
func (s *stream) end(err error) {
	s.cancel()
	s.mu.Lock()
	if !s.isRetired {
		s.pause()
		s.retire()
	}
	s.timer.Stop()
	items := s.items
	s.items = nil
	s.mu.Unlock()
	for _, it := range items {
		f := lost(codes.Unavailable, "the stream has ended: "+status.Convert(err).Message())
		f.isCut = true
		it.done(nil, s.conn.describe(f, wire.KV_ShardBatch))
	}
}
