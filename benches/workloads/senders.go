// Loads that loadgen cannot send. Their clients encode requests directly and decode little, like loadgen,
// because the CPU time of a client is lost to the servers.

package main

import (
	"crypto/rand"
	"fmt"
	mathrand "math/rand/v2"
	"os"
	"time"
)

const (
	loadgenPrefix   = "key-"
	loadgenKeyBytes = len(loadgenPrefix) + 12
)

// A sender puts or gets keys on one connection, and waits for all answers. The verb "load" is the first put.
type sender interface {
	send(verb string, keys []string) error
	Close() error
}

// A driver describes a closed loop: each of its senders has keysPerSend keys in flight.
type driver struct {
	senders     int
	keysPerSend int
	connect     func(*trial) (sender, error)
}

// randomValues is the source of all values.
var randomValues = func() []byte {
	bytes := make([]byte, 1<<16+smallBytes)
	rand.Read(bytes)
	return bytes
}()

func randomValue() []byte {
	return randomValues[mathrand.IntN(len(randomValues)-smallBytes):][:smallBytes]
}

// A keyList is one string, so that the garbage collector does not visit millions of keys during a run.
type keyList string

// loadgenKeys returns the keys of loadgen in a random order, so that any part has distinct random keys.
func loadgenKeys(count int) keyList {
	keys := make([]byte, 0, count*loadgenKeyBytes)
	for _, i := range mathrand.Perm(count) {
		keys = fmt.Appendf(keys, "%s%012d", loadgenPrefix, i)
	}
	return keyList(keys)
}

// read fills part with consecutive keys.
func (keys keyList) read(part []string, first int) {
	for i := range part {
		part[i] = string(keys[(first+i)*loadgenKeyBytes:][:loadgenKeyBytes])
	}
}

// load writes every key once.
func (d driver) load(t *trial) error {
	keys := loadgenKeys(t.size)
	return parallel(d.senders, d.senders, func(i int) error {
		s, err := d.connect(t)
		if err != nil {
			return err
		}
		defer s.Close()
		for first := i * d.keysPerSend; first < t.size; first += d.senders * d.keysPerSend {
			part := make([]string, min(d.keysPerSend, t.size-first))
			keys.read(part, first)
			if err := s.send("load", part); err != nil {
				return err
			}
		}
		return nil
	})
}

// run returns the CPU times for one key, and the latencies of whole sends.
func (d driver) run(t *trial, verb string, duration time.Duration) (sample, error) {
	keys := loadgenKeys(t.size)
	count := min(d.keysPerSend, t.size)
	var senders []sender
	for range d.senders {
		s, err := d.connect(t)
		if err != nil {
			return sample{}, err
		}
		defer s.Close()
		senders = append(senders, s)
	}
	var elapsed time.Duration
	cpuBefore, _ := cpuTimeOf(os.Getpid())
	s, err := t.measure(func(w *stopwatch) error {
		start := time.Now()
		defer func() { elapsed = time.Since(start) }()
		return parallel(d.senders, d.senders, func(i int) error {
			part := make([]string, count)
			return loopFor(duration, func(int) error {
				if err := t.ctx.Err(); err != nil {
					return err
				}
				keys.read(part, mathrand.IntN(t.size-count+1))
				return w.time(func() error { return senders[i].send(verb, part) })
			})
		})
	})
	cpuAfter, _ := cpuTimeOf(os.Getpid())
	s.Calls *= count
	s.CPU /= time.Duration(count)
	s.ClientCPU = (cpuAfter - cpuBefore) / time.Duration(max(1, s.Calls))
	s.Rate = float64(s.Calls) / elapsed.Seconds()
	return s, err
}

// A caller is a sender of single keys, whose client belongs to its row.
type caller func(key string) error

func (call caller) send(_ string, keys []string) error { return call(keys[0]) }
func (caller) Close() error                            { return nil }

// runCallers repeats a call with random keys in each of count goroutines.
func (t *trial) runCallers(count int, call caller) (sample, error) {
	d := driver{senders: count, keysPerSend: 1, connect: func(*trial) (sender, error) { return call, nil }}
	return d.run(t, "", t.span(batchSpans))
}
