// Racers runs writers, lock holders and watchers against one address, whose cluster may be switched.
//
// The input line "burst" lets the writers run without pauses, until a fence refuses one. After any other line,
// it waits until all clients have made progress, and prints "ok". At the end of the input it checks their
// records, and prints its counts as JSON. Any violation ends it with status 1.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"distribkv/tests/clients/wait"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	runMax      = 10 * time.Minute
	progressMax = time.Minute
	callMax     = 3 * time.Second
	pause       = 10 * time.Millisecond
	restMax     = 500 * time.Millisecond
	burstMax    = time.Second
	writerCount = 4
)

// race has the state that all clients share.
type race struct {
	endpoint, prefix string
	begin            chan struct{}
	stopped, isBurst atomic.Bool
	running          sync.WaitGroup
	// The successful steps of each client.
	steps map[string]*atomic.Int64

	mutex    sync.Mutex
	writes   []write
	holdings []holding
}

func main() {
	r := &race{begin: make(chan struct{}), steps: map[string]*atomic.Int64{}}
	flag.StringVar(&r.endpoint, "endpoint", "", "the address of a proxy")
	flag.StringVar(&r.prefix, "prefix", "", "a prefix without keys")
	flag.Parse()
	time.AfterFunc(runMax, func() { log.Fatal("the input has not ended in time") })

	first := r.readAll(r.connect())
	watchers := []*watcher{r.watch(first.Header.Revision + 1), r.watch(first.Header.Revision + 1)}
	for index := range writerCount {
		r.start(fmt.Sprint("writer", index), r.writer)
	}
	for index := range 2 {
		r.start(fmt.Sprint("brief", index), r.contender("brief", 5*pause, true))
		r.start(fmt.Sprint("long", index), r.contender("long", 2*lockTTL, false))
	}
	r.start("mutex", r.mutexOwner())
	close(r.begin)
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		if input.Text() == "burst" {
			r.isBurst.Store(true)
			time.AfterFunc(burstMax, func() { r.isBurst.Store(false) })
		} else {
			r.awaitProgress()
			fmt.Println("ok")
		}
	}
	r.stopped.Store(true)
	r.running.Wait()

	last := r.readAll(r.connect())
	counts := map[string]int{"holdings": r.checkHoldings()}
	for _, w := range watchers {
		events := w.eventsUpTo(last.Header.Revision)
		checkEvents(first, events, last)
		counts["events"] += len(events)
		counts["acknowledged"], counts["refused"], counts["unknown"] = r.checkWrites(events)
	}
	if err := json.NewEncoder(os.Stdout).Encode(counts); err != nil {
		log.Fatal(err)
	}
}

// connect returns a client with its own connection, which it soon opens again after a failure.
func (r *race) connect() *clientv3.Client {
	delays := backoff.Config{BaseDelay: 5 * pause, Multiplier: 1, MaxDelay: 5 * pause}
	quick := grpc.WithConnectParams(grpc.ConnectParams{Backoff: delays, MinConnectTimeout: callMax})
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{r.endpoint}, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{quick},
	})
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// A step makes a few calls, and returns whether the client has made progress.
type step func(client *clientv3.Client, name string) bool

func (r *race) start(name string, next step) {
	client, steps := r.connect(), new(atomic.Int64)
	r.steps[name] = steps
	isWriter := strings.HasPrefix(name, "writer")
	r.running.Go(func() {
		<-r.begin
		for ; !r.stopped.Load(); r.rest(isWriter) {
			if next(client, name) {
				steps.Add(1)
			}
		}
	})
}

// rest pauses for a random time, so that the clients meet each stage of a switch in another order.
func (r *race) rest(isWriter bool) {
	for end := time.Now().Add(rand.N(restMax)); time.Now().Before(end); time.Sleep(min(time.Until(end), 3*pause)) {
		if isWriter && r.isBurst.Load() {
			return
		}
	}
}

// awaitProgress waits for a step of each client.
func (r *race) awaitProgress() {
	wanted := map[string]int64{}
	for name, steps := range r.steps {
		wanted[name] = steps.Load() + 1
	}
	for name, steps := range r.steps {
		await("progress of "+name, func() (any, bool) { return steps.Load(), steps.Load() >= wanted[name] })
	}
}

func (r *race) readAll(client *clientv3.Client) *clientv3.GetResponse {
	return insist("a read", func(ctx context.Context) (*clientv3.GetResponse, error) {
		return client.Get(ctx, "", clientv3.WithPrefix())
	})
}

func await(subject string, observe func() (any, bool)) {
	ctx, cancel := context.WithTimeout(context.Background(), progressMax)
	defer cancel()
	if err := wait.For(ctx, subject, observe); err != nil {
		log.Fatal(err)
	}
}

func attempt[T any](call func(context.Context) (T, error)) (T, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callMax)
	defer cancel()
	return call(ctx)
}

// insist repeats a call until it succeeds.
func insist[T any](subject string, call func(context.Context) (T, error)) (answer T) {
	await(subject, func() (any, bool) {
		var err error
		answer, err = attempt(call)
		return err, err == nil
	})
	return answer
}
