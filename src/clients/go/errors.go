package distribkv

import (
	"errors"
	"fmt"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Each error of a call matches exactly one of these kinds with [errors.Is]. If a timeout or the context ended
// the call, it also matches [context.DeadlineExceeded] or [context.Canceled]. A wait for a change may match
// only the latter two.
var (
	// ErrOutcomeUnknown means that a write may have been executed. All other kinds guarantee that it was not.
	ErrOutcomeUnknown = errors.New("distribkv: the write may have been executed")
	// ErrUnavailable means that no node executed the call in time.
	ErrUnavailable = errors.New("distribkv: unavailable")
	// ErrOverloaded means that the cluster or the Clerk had no room for the call in time.
	ErrOverloaded = errors.New("distribkv: overloaded")
	// ErrNoSpace means that the disks are full.
	ErrNoSpace = errors.New("distribkv: no space")
	// ErrUnauthenticated means that the credentials are missing or wrong.
	ErrUnauthenticated = errors.New("distribkv: not authenticated")
	// ErrPermissionDenied means that the user lacks a permission.
	ErrPermissionDenied = errors.New("distribkv: not permitted")
	// ErrLimitExceeded means that a size or a count exceeds its limit, or that an increment overflows.
	ErrLimitExceeded = errors.New("distribkv: limit exceeded")
	// ErrCrossShard means that the keys of a transaction belong to several shards.
	ErrCrossShard = errors.New("distribkv: keys of several shards")
	// ErrNotAnInteger means that Increment found a value that is no decimal 64-bit integer.
	ErrNotAnInteger = errors.New("distribkv: not an integer")
	// ErrInvalidRequest means that the call or the Config is invalid in another way.
	ErrInvalidRequest = errors.New("distribkv: invalid request")
	// ErrNotFinalized means that the cluster runs an older version, or that its upgrade is not finalized.
	// It is also the kind if a proxy has no route for a method.
	ErrNotFinalized = errors.New("distribkv: upgrade the cluster, and run `kvctl cluster finalize`")
	// ErrClosed means that the Clerk was closed.
	ErrClosed = errors.New("distribkv: the Clerk is closed")
)

const errorTrailer = "distribkv-error-bin"

func invalid(format string, values ...any) error {
	return fmt.Errorf("%w: %s", ErrInvalidRequest, fmt.Sprintf(format, values...))
}

// A failure describes one attempt.
type failure struct {
	kind       error
	text       string
	address    string
	method     string
	isLost     bool // the attempt may have been executed, or may be executed later
	isCanceled bool // the Clerk no longer needed the answer
	isUnrouted bool // a proxy does not know the method
	isDrained  bool // the attempt met a routine GOAWAY
	isCut      bool // the stream of an item has ended; a unary call may still work
	isWithheld bool // the answer to an item is too large for its stream
	code       codes.Code
	reason     uint64
	leader     uint64
	retryAfter time.Duration
}

// unavailable is the failure of an attempt that was not sent.
func unavailable(format string, values ...any) *failure {
	return &failure{kind: ErrUnavailable, code: codes.Unavailable, text: fmt.Sprintf(format, values...)}
}

// lost is the failure of an attempt without a usable answer of a node.
func lost(code codes.Code, text string) *failure {
	return &failure{kind: ErrUnavailable, code: code, text: text, isLost: true}
}

// failureOfStatus applies the rules at the top of kv.proto. Only a node sends the trailer.
func failureOfStatus(err error, trailer metadata.MD) *failure {
	code, text := status.Code(err), status.Convert(err).Message()
	if values := trailer.Get(errorTrailer); len(values) == 1 && wire.Message(values[0]).IsValid() {
		return decodeFailure(code, wire.Message(values[0]))
	}
	if code == codes.Unimplemented {
		return &failure{kind: ErrNotFinalized, code: code, text: text, isUnrouted: true}
	}
	return lost(code, text)
}

// refusalKinds has the codes with which a node guarantees that it did not execute an attempt.
var refusalKinds = map[codes.Code]error{
	codes.Unavailable:        ErrUnavailable,
	codes.ResourceExhausted:  ErrOverloaded,
	codes.InvalidArgument:    ErrInvalidRequest,
	codes.FailedPrecondition: ErrInvalidRequest,
	codes.Unauthenticated:    ErrUnauthenticated,
	codes.PermissionDenied:   ErrPermissionDenied,
	codes.Unimplemented:      ErrNotFinalized,
}

func decodeFailure(code codes.Code, m wire.Message) *failure {
	retryAfterMs := min(m.Uint(wire.Error_RetryAfterMs), milliseconds(retryAfterMax))
	f := &failure{
		text:       string(m.Bytes(wire.Error_Message)),
		code:       code,
		reason:     m.Uint(wire.Error_Reason),
		leader:     m.Uint(wire.Error_Leader),
		retryAfter: time.Duration(retryAfterMs) * time.Millisecond,
	}
	f.kind = refusalKinds[f.code]
	switch {
	case f.kind == nil, f.reason == wire.Reason_OutcomeUnknown:
		f.kind, f.isLost = ErrUnavailable, true
	case f.reason == wire.Reason_SequenceForgotten:
		f.isLost = true
	case f.reason == wire.Reason_SessionExpired:
		f.kind = ErrUnavailable
	case f.reason == wire.Reason_DiskFull:
		f.kind = ErrNoSpace
	case f.reason == wire.Reason_Limit:
		f.kind = ErrLimitExceeded
	case f.reason == wire.Reason_CrossShard:
		f.kind = ErrCrossShard
	}
	return f
}

func (f *failure) isTransient() bool { return f.kind == ErrUnavailable || f.kind == ErrOverloaded }

// endsSession excludes the code UNAVAILABLE, with which a node of another cluster gives the same reason.
func (f *failure) endsSession() bool {
	return f.code == codes.FailedPrecondition && f.reason == wire.Reason_SessionExpired
}

// blamesNode reports whether another node, or another connection through a proxy, may do better.
func (f *failure) blamesNode() bool {
	if f.isUnrouted {
		return true
	}
	if f.isDrained || f.isCut {
		return false
	}
	if f.reason == wire.Reason_OutcomeUnknown {
		return f.code == codes.DeadlineExceeded
	}
	return f.kind == ErrUnavailable && f.reason != wire.Reason_NotLeader && !f.endsSession() && !f.isCanceled
}

// unroutedError matches ErrNotFinalized, but omits its advice.
type unroutedError string

func (e unroutedError) Error() string { return "distribkv: " + string(e) }
func (e unroutedError) Unwrap() error { return ErrNotFinalized }

func (f *failure) toError(mayBeExecuted bool) error {
	if mayBeExecuted {
		return fmt.Errorf("%w: %s", ErrOutcomeUnknown, f.text)
	}
	if f.isUnrouted {
		return unroutedError(f.text)
	}
	return fmt.Errorf("%w: %s", f.kind, f.text)
}

// interrupted is the error of a call whose context has ended. last is the latest failed attempt, or nil.
func interrupted(cause error, last *failure, mayBeExecuted bool) error {
	if last == nil {
		last = unavailable("no answer yet")
	}
	return fmt.Errorf("%w (%w)", last.toError(mayBeExecuted), cause)
}
