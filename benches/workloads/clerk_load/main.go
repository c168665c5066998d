// Clerk_load sends puts or gets through Go's Clerk, and reports like loadgen. It is a program of its own, so
// that it can be built with the Clerk of another checkout. It ends at the first failed call.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	mathrand "math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"distribkv.example/distribkv"
)

const valueBytes = 256

var (
	endpoints = flag.String("endpoints", "", "HOST:PORT,...")
	workload  = flag.String("workload", "get", "put or get")
	keyCount  = flag.Int("keys", 1, "the number of loadgen's keys")
	seconds   = flag.Float64("seconds", 1, "the length of the run")
	inFlight  = flag.Int("in-flight", 1, "goroutines")
	caFile    = flag.String("cacert", "", "use TLS with this authority")
	user      = flag.String("user", "", "the name and also the password of the login")
)

func main() {
	flag.Parse()
	config := distribkv.Config{Endpoints: strings.Split(*endpoints, ","), User: *user, Password: *user}
	if *caFile != "" {
		config.TLS = must(distribkv.LoadTLS(*caFile, "", ""))
	}
	clerk := must(distribkv.New(config))
	defer clerk.Close()
	keys := make([]string, *keyCount)
	for i := range keys {
		keys[i] = fmt.Sprintf("key-%012d", i)
	}
	value := make([]byte, valueBytes)
	rand.Read(value)
	call := func() {
		if key := keys[mathrand.IntN(len(keys))]; *workload == "put" {
			must(clerk.Put(context.Background(), key, value))
		} else if kv := must(clerk.Get(context.Background(), key)); len(kv.Value) != valueBytes {
			log.Fatalf("%s has %d bytes", key, len(kv.Value))
		}
	}
	// The logins and sessions of all shards are not measured.
	for range 100 {
		call()
	}
	log.Print("\n  connected 1 up")

	start, cpuBefore := time.Now(), cpuMicroseconds()
	var calls atomic.Int64
	var callers sync.WaitGroup
	for range *inFlight {
		callers.Go(func() {
			for time.Since(start).Seconds() < *seconds {
				call()
				calls.Add(1)
			}
		})
	}
	callers.Wait()
	count := float64(calls.Load())
	fmt.Printf(`{"operations": %.0f, "throughput_per_s": %f, "own_cpu_us_per_op": %f}`+"\n",
		count, count/time.Since(start).Seconds(), (cpuMicroseconds()-cpuBefore)/count)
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
