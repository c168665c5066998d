package distribkv

import (
	"context"
	"sync/atomic"
	"time"

	"distribkv.example/distribkv/internal/wire"
	"google.golang.org/grpc/codes"
)

// loginPause is the time for which a failed login also fails the other calls of its connection.
const loginPause = 500 * time.Millisecond

// A login has the token of one connection, so that a silent node delays no login at another one.
type login struct {
	// token is nil before the first login, and empty if access control was off.
	token atomic.Pointer[string]
	// turn is held during a login, and guards the fields below.
	turn     chan struct{}
	failure  *failure
	failedAt time.Time
}

var noToken = new(string)

// A credential is the source from which a node takes the user of a request.
type credential string

const (
	anonymous credential = ""
	loggedIn  credential = "login"
)

// conflictsWith reports whether they may name two users. An anonymous request passes only while access
// control is off.
func (c credential) conflictsWith(other credential) bool {
	return c != other && c != anonymous && other != anonymous
}

func (c *connection) credential(token string) credential {
	if token != "" {
		return loggedIn
	}
	certificate, _ := c.certificate.Load().(credential)
	return certificate
}

// call makes an attempt as the user. If the node refuses the token, it logs in and repeats the request once.
func (c *connection) call(ctx context.Context, r request) (wire.Message, *failure) {
	answer, _, f := c.callWithCredential(ctx, r)
	return answer, f
}

// callWithCredential also returns the credential of the request that the node has answered.
func (c *connection) callWithCredential(ctx context.Context, r request) (wire.Message, credential, *failure) {
	token, f := c.token(ctx, nil, r.timeout)
	if f != nil {
		return nil, anonymous, f
	}
	answer, f := c.invoke(ctx, r, *token)
	if f == nil || !c.needsLogin(f, token) {
		return answer, c.credential(*token), f
	}
	return c.repeatAfterLogin(ctx, r, token)
}

// needsLogin reports whether a new token may cure the failure of an attempt with this one.
func (c *connection) needsLogin(f *failure, token *string) bool {
	// If access control was turned on after the login, the node has used the client's certificate.
	isAnonymous := f.kind == ErrPermissionDenied && *token == ""
	return c.config.User != "" && (f.kind == ErrUnauthenticated || isAnonymous)
}

func (c *connection) repeatAfterLogin(
	ctx context.Context, r request, refused *string,
) (wire.Message, credential, *failure) {
	token, f := c.token(ctx, refused, r.timeout)
	if f != nil {
		return nil, anonymous, f
	}
	answer, f := c.invoke(ctx, r, *token)
	return answer, c.credential(*token), f
}

// latestToken returns nil before the first login.
func (c *connection) latestToken() *string {
	if c.config.User == "" {
		return noToken
	}
	return c.login.token.Load()
}

// token returns the latest token. It logs in if there is none, or if that is the refused one.
func (c *connection) token(ctx context.Context, refused *string, timeout time.Duration) (*string, *failure) {
	if c.config.User == "" {
		return noToken, nil
	}
	l := &c.login
	if token := l.token.Load(); token != refused {
		return token, nil
	}
	select {
	case l.turn <- struct{}{}:
		defer func() { <-l.turn }()
	case <-ctx.Done():
		return nil, &failure{kind: ErrUnavailable, text: "the login was interrupted", isCanceled: true}
	}
	if token := l.token.Load(); token != refused {
		return token, nil
	}
	if l.failure != nil && !l.failure.isCanceled && time.Since(l.failedAt) < loginPause {
		return nil, l.failure
	}
	token, f := c.authenticate(ctx, timeout)
	if f == nil {
		l.failure = nil
		l.token.Store(&token)
		return &token, nil
	}
	// A node throttles a wrong password. The password is then still the cause.
	isThrottled := f.kind == ErrOverloaded && l.failure != nil && l.failure.kind == ErrUnauthenticated
	if !isThrottled {
		l.failure = f
	}
	l.failedAt = time.Now()
	return nil, l.failure
}

func (c *connection) authenticate(ctx context.Context, timeout time.Duration) (string, *failure) {
	body := wire.Message{}.
		AddText(wire.AuthenticateRequest_Name, c.config.User).
		AddText(wire.AuthenticateRequest_Password, c.config.Password)
	answer, f := c.invoke(ctx, request{wire.Auth_Authenticate, body, timeout}, "")
	switch {
	case f == nil:
		return string(answer.Bytes(wire.AuthenticateResponse_Token)), nil
	case f.code == codes.FailedPrecondition:
		// Access control is off.
		return "", nil
	case f.code == codes.InvalidArgument:
		f.kind = ErrUnauthenticated
	}
	// The request that needs the token was not executed, even if the login was lost.
	f.isLost = false
	return "", f
}
