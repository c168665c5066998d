// Checks the Go of proto/recipes.md. test_recipes.py saves the page's code beside this file.
package recipes

import (
	"bytes"
	"context"
	"errors"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"distribkv.example/distribkv"
)

// No check needs a key with the short time to be alive, or one with the long time to expire.
const short, long = time.Millisecond, time.Hour
const goroutines = 8

// No window of this length ends before the year 2049.
const decades = 40 * 365 * 24 * time.Hour

var ctx = context.Background()
var clerk = must(distribkv.New(distribkv.Config{
	Endpoints: []string{"localhost:10001"},
	TLS:       must(distribkv.LoadTLS("../data/tls/ca.crt", "../data/tls/client.crt", "../data/tls/client.key")),
	User:      "app",
	Password:  os.Getenv("PASSWORD"),
	Timeout:   time.Minute,
}))

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func concurrently(work func(int)) {
	var group sync.WaitGroup
	for i := range goroutines {
		group.Go(func() { work(i) })
	}
	group.Wait()
}

func eventually(attempt func() bool) {
	for start := time.Now(); !attempt(); time.Sleep(50 * time.Millisecond) {
		if time.Since(start) > 2*time.Minute {
			panic("no success within 120 s")
		}
	}
}

func whenFree[T any](attempt func() (T, error)) (value T) {
	var err error
	eventually(func() bool {
		value, err = attempt()
		return !errors.Is(err, ErrBusy)
	})
	return must(value, err)
}

func hoursLeft(key string) int {
	return int(must(clerk.GetTTL(ctx, key)).TTL.Round(time.Hour).Hours())
}

func TestTheClerkIsLoggedIn(t *testing.T) {
	_, err := clerk.Get(ctx, "invoices/1")
	equal(t, errors.Is(err, distribkv.ErrPermissionDenied), true)
}

func TestSessions(t *testing.T) {
	id := must(CreateSession(ctx, clerk, []byte("a"), long))
	equal(t, string(must(UseSession(ctx, clerk, id, 2*long)).Value), "a")
	equal(t, hoursLeft("sessions/"+id), 2)
	equal(t, must(SaveSession(ctx, clerk, id, []byte("b"), long)), true)
	equal(t, hoursLeft("sessions/"+id), 1)
	equal(t, string(must(UseSession(ctx, clerk, id, long)).Value), "b")
	concurrently(func(i int) {
		if i == 0 {
			equal(t, EndSession(ctx, clerk, id), nil)
		}
		must(SaveSession(ctx, clerk, id, []byte("c"), long))
	})
	equal(t, must(UseSession(ctx, clerk, id, long)).Exists(), false)

	idle := must(CreateSession(ctx, clerk, nil, short))
	eventually(func() bool { return !must(clerk.Get(ctx, "sessions/"+idle)).Exists() })
	equal(t, must(SaveSession(ctx, clerk, idle, nil, long)), false)
	equal(t, must(UseSession(ctx, clerk, idle, long)).Exists(), false)
}

func TestIdempotencyKeys(t *testing.T) {
	var runs atomic.Int64
	work := func() []byte {
		runs.Add(1)
		_, err := Once(ctx, clerk, "pay", long, nil)
		equal(t, err, ErrBusy)
		return []byte("paid")
	}
	concurrently(func(int) {
		answer := whenFree(func() ([]byte, error) { return Once(ctx, clerk, "pay", long, work) })
		equal(t, string(answer), "paid")
	})
	equal(t, runs.Load(), 1)
	equal(t, hoursLeft("requests/pay"), 1)
	must(Once(ctx, clerk, "empty", long, func() []byte { return nil }))
	equal(t, len(must(Once(ctx, clerk, "empty", long, nil))), 0)
}

func TestAnExpiredClaimStoresNoAnswer(t *testing.T) {
	second := func() []byte { return []byte("second") }
	must(Once(ctx, clerk, "slow", short, func() []byte {
		whenFree(func() ([]byte, error) { return Once(ctx, clerk, "slow", long, second) })
		return []byte("first")
	}))
	equal(t, string(must(Once(ctx, clerk, "slow", long, nil))), "second")
}

func TestRateLimiter(t *testing.T) {
	var allowed atomic.Int64
	concurrently(func(int) {
		if must(Allow(ctx, clerk, "alice", 5, decades)) {
			allowed.Add(1)
		}
	})
	equal(t, allowed.Load(), 5)
	// A window ends although its counter has not expired yet.
	for range 5 {
		equal(t, must(Allow(ctx, clerk, "bob", 1, short)), true)
		time.Sleep(2 * short)
	}
}

func TestNewest(t *testing.T) {
	const feed = "feeds/{alice}"
	newest := func(n int) []byte { return bytes.Join(must(Newest(ctx, clerk, feed, n)), nil) }
	equal(t, Publish(ctx, clerk, feed, []byte("old"), short), nil)
	eventually(func() bool { return len(newest(1)) == 0 })
	concurrently(func(i int) { equal(t, Publish(ctx, clerk, feed, []byte{'0' + byte(i)}, long), nil) })
	equal(t, string(slices.Sorted(slices.Values(newest(100)))), "01234567")
	for _, entry := range []byte("abcd") {
		equal(t, Publish(ctx, clerk, feed, []byte{entry}, long), nil)
	}
	equal(t, string(newest(3)), "dcb")
}

func TestConfiguration(t *testing.T) {
	const key = "config/go"
	following, cancel := context.WithCancel(ctx)
	values, end := make(chan string), make(chan error)
	go func() { end <- FollowConfig(following, clerk, key, func(value []byte) { values <- string(value) }) }()
	equal(t, <-values, "")
	for _, value := range []string{"a", "b"} {
		must(clerk.Put(ctx, key, []byte(value)))
		equal(t, <-values, value)
	}
	must(clerk.Delete(ctx, key))
	equal(t, <-values, "")
	cancel()
	equal(t, errors.Is(<-end, context.Canceled), true)
}

func TestEachJobRunsOnce(t *testing.T) {
	const queue, jobs = "jobs/{once}", 5
	var runs [jobs * goroutines / 2]atomic.Int64
	concurrently(func(i int) {
		for number := range jobs {
			if i%2 == 1 {
				equal(t, AddJob(ctx, clerk, queue, []byte{byte(jobs*(i/2) + number)}), nil)
			} else {
				equal(t, RunNextJob(ctx, clerk, queue, long, func(job []byte) { runs[job[0]].Add(1) }), nil)
			}
		}
	})
	for i := range runs {
		equal(t, runs[i].Load(), 1)
	}
}

func TestTheJobOfASlowWorkerIsRepeated(t *testing.T) {
	const queue, ttl = "jobs/{slow}", 300 * time.Millisecond
	var repeated string
	equal(t, AddJob(ctx, clerk, queue, []byte("job")), nil)
	equal(t, RunNextJob(ctx, clerk, queue, ttl, func([]byte) {
		equal(t, RunNextJob(ctx, clerk, queue, ttl, func(job []byte) { repeated = string(job) }), nil)
	}), nil)
	equal(t, repeated, "job")
}
