// Clerk_load sends puts or gets through Go's Clerk, and reports like loadgen. It is a program of its own, so
// that this file alone can be built with the Clerk of another checkout. It ends at the first failed call.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	mathrand "math/rand/v2"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"distribkv.example/distribkv"
)

const (
	valueBytes = 256
	// Each client makes at least this many calls before the run.
	warmupCalls = 50
)

var (
	endpoints = flag.String("endpoints", "", "HOST:PORT,...")
	target    = flag.String("target", "clerk", "clerk, or a client of peers.go")
	workload  = flag.String("workload", "get", "put or get")
	keyCount  = flag.Int("keys", 1, "the number of loadgen's keys")
	seconds   = flag.Float64("seconds", 1, "the length of the run")
	clients   = flag.Int("clients", 1, "independent clients, each with its own connections")
	callers   = flag.Int("callers", 1, "goroutines of each client")
	caFile    = flag.String("cacert", "", "use TLS with this authority")
	user      = flag.String("user", "", "the name and also the password of the login")
)

type client struct {
	put func(key string, value []byte)
	get func(key string) (valueBytes int)
	// close ends the sessions. It is nil for a store without them.
	close func() error
}

var targets = map[string]func(addresses []string) client{"clerk": connectClerk}

func connectClerk(addresses []string) client {
	config := distribkv.Config{Endpoints: addresses, User: *user, Password: *user}
	if *caFile != "" {
		config.TLS = must(distribkv.LoadTLS(*caFile, "", ""))
	}
	ctx, clerk := context.Background(), must(distribkv.New(config))
	return client{
		put:   func(key string, value []byte) { must(clerk.Put(ctx, key, value)) },
		get:   func(key string) int { return len(must(clerk.Get(ctx, key)).Value) },
		close: clerk.Close,
	}
}

func main() {
	flag.Parse()
	connect := targets[*target]
	if connect == nil {
		log.Fatalf("this build has no --target %q", *target)
	}
	keys := make([]string, *keyCount)
	for i := range keys {
		keys[i] = fmt.Sprintf("key-%012d", i)
	}
	value := make([]byte, valueBytes)
	rand.Read(value)
	call := func(c client) {
		if key := keys[mathrand.IntN(len(keys))]; *workload == "put" {
			c.put(key, value)
		} else if length := c.get(key); length != valueBytes {
			log.Fatalf("%s has %d bytes", key, length)
		}
	}
	fleet := make([]client, *clients)
	for i := range fleet {
		fleet[i] = connect(strings.Split(*endpoints, ","))
	}
	// The connections, logins and sessions of all shards are not measured.
	eachCaller(fleet, func(_ int, c client) {
		for range 1 + warmupCalls / *callers {
			call(c)
		}
	})
	log.Printf("\n  connected %d up", len(fleet))

	latencies := make([][]time.Duration, len(fleet)**callers)
	start, cpuBefore := time.Now(), cpuMicroseconds()
	eachCaller(fleet, func(caller int, c client) {
		for before := time.Since(start); len(latencies[caller]) == 0 || before.Seconds() < *seconds; {
			call(c)
			after := time.Since(start)
			latencies[caller] = append(latencies[caller], after-before)
			before = after
		}
	})
	elapsed, cpu := time.Since(start), cpuMicroseconds()-cpuBefore
	report(slices.Concat(latencies...), elapsed, cpu)
	closeAtSignal(fleet)
}

// closeAtSignal lets the runner read the nodes' CPU time first. Open sessions would expire in a later row.
func closeAtSignal(fleet []client) {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM, os.Interrupt)
	log.Print("\n  reported; SIGTERM or Ctrl-C closes the clients")
	<-signals
	for _, c := range fleet {
		if c.close != nil {
			must(0, c.close())
		}
	}
}

// eachCaller runs a function in all goroutines of all clients, and waits for them.
func eachCaller(fleet []client, run func(caller int, c client)) {
	var running sync.WaitGroup
	for caller := range len(fleet) * *callers {
		running.Go(func() { run(caller, fleet[caller%len(fleet)]) })
	}
	running.Wait()
}

func report(latencies []time.Duration, elapsed time.Duration, cpuMicroseconds float64) {
	slices.Sort(latencies)
	percentile := func(percent int) int64 { return latencies[(len(latencies)-1)*percent/100].Microseconds() }
	count := float64(len(latencies))
	fmt.Printf(`{"operations": %.0f, "throughput_per_s": %f, "own_cpu_us_per_op": %f, `,
		count, count/elapsed.Seconds(), cpuMicroseconds/count)
	fmt.Printf(`"latency_us": {"p50": %d, "p99": %d, "max": %d}}`+"\n",
		percentile(50), percentile(99), percentile(100))
}

func cpuMicroseconds() float64 {
	var usage syscall.Rusage
	must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return float64(usage.Utime.Nano()+usage.Stime.Nano()) / 1e3
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
