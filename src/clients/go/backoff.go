package distribkv

import (
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	firstDelay          = 5 * time.Millisecond
	delayDoublingsMax   = 7
	timeoutDoublingsMax = 3
	// drainedRetriesMax bounds the attempts of a request that follow a GOAWAY without a pause.
	drainedRetriesMax = 3
	retryAfterMax     = 10 * time.Second

	pollPauseMin = 10 * time.Millisecond
	pollPauseMax = 250 * time.Millisecond

	overloadPauseMin = 250 * time.Millisecond
	overloadPauseMax = 8 * time.Second
)

// A backoff paces the attempts of one request.
type backoff struct {
	failures, timeouts int
}

// timeout doubles after each attempt that timed out, so that a slow cluster can answer.
func (b *backoff) timeout(config *Config) time.Duration {
	return config.AttemptTimeout << min(b.timeouts, timeoutDoublingsMax)
}

// delay counts a failure, and returns the pause before the next attempt.
func (b *backoff) delay(f *failure) time.Duration {
	longest := firstDelay << min(b.failures, delayDoublingsMax)
	b.failures++
	if f.isDrained && b.failures <= drainedRetriesMax {
		return f.retryAfter
	}
	if f.code == codes.DeadlineExceeded {
		b.timeouts++
	}
	return max(longest/2+rand.N(longest/2), f.retryAfter)
}

func (b *backoff) wait(ctx context.Context, f *failure) { sleep(ctx, b.delay(f)) }

// A pollPause grows with each use.
type pollPause struct{ longest time.Duration }

func (p *pollPause) wait(ctx context.Context) {
	p.longest = min(max(2*p.longest, pollPauseMin), pollPauseMax)
	sleep(ctx, p.longest/2+rand.N(p.longest/2))
}

// waitRefusals paces one waiter while nodes refuse its waits for overload.
type waitRefusals struct {
	longest     time.Duration
	pausedUntil time.Time
}

func (r *waitRefusals) add(f *failure) {
	r.longest = min(max(2*r.longest, overloadPauseMin), overloadPauseMax)
	r.pausedUntil = time.Now().Add(max(r.longest/2+rand.N(r.longest/2), f.retryAfter))
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
}
