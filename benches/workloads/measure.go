// Measures CPU time, latency and peak memory.

package main

import (
	"fmt"
	"slices"
	"sync"
	"time"
)

// A stopwatch collects the latencies of concurrent calls.
type stopwatch struct {
	mutex     sync.Mutex
	latencies []time.Duration
}

func (w *stopwatch) time(call func() error) error {
	start := time.Now()
	err := call()
	w.add(time.Since(start))
	return err
}

func (w *stopwatch) add(latency time.Duration) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.latencies = append(w.latencies, latency)
}

func (w *stopwatch) sample() sample {
	s := sample{Calls: len(w.latencies)}
	if s.Calls > 0 {
		slices.Sort(w.latencies)
		s.Median = w.latencies[s.Calls/2]
		s.P99 = w.latencies[s.Calls*99/100]
		s.Longest = w.latencies[s.Calls-1]
	}
	return s
}

// usage waits, and returns the share of a core and the memory of one node of each cluster together. The pages
// of a program count once, however many nodes map them.
func (t *trial) usage(duration time.Duration) (s sample) {
	cpuTime := func() (sum time.Duration) {
		for _, c := range t.clusters {
			sum += c.cpuTime()
		}
		return sum
	}
	start, before := time.Now(), cpuTime()
	sleep(t.ctx, duration)
	s.Share = float64(cpuTime()-before) / float64(time.Since(start))
	for _, c := range t.clusters {
		for _, n := range c.nodes {
			s.Bytes += n.process.counter("smaps_rollup", "Pss") << 10 / int64(len(c.nodes))
		}
	}
	s.Note = formatBytes(s.Bytes)
	return s
}

// measure divides all CPU time of a node during the phase by the number of timed calls.
func (t *trial) measure(phase func(*stopwatch) error) (sample, error) {
	first := t.cluster.nodes[0].process
	if err := first.resetPeak(); err != nil {
		return sample{}, err
	}
	var w stopwatch
	before := t.cluster.cpuTime()
	err := phase(&w)
	// The kernel updates the time of a running thread only at a tick, or when the thread sleeps.
	time.Sleep(2 * time.Millisecond)
	s := w.sample()
	s.CPU = (t.cluster.cpuTime() - before) / time.Duration(max(1, s.Calls))
	s.PeakRSS = first.memory("VmHWM")
	if err == nil {
		err = t.checkMemory(s)
	}
	return s, err
}

// checkMemory fails if a container with the node's memory_bytes would have been too small.
func (t *trial) checkMemory(s sample) error {
	if limit := t.cluster.memoryMax; limit > 0 && s.PeakRSS > limit {
		return fmt.Errorf("peak RSS above the limit of %s", formatBytes(limit))
	}
	return nil
}

func (t *trial) once(call func() error) (sample, error) {
	return t.measure(func(w *stopwatch) error { return w.time(call) })
}

// repeat measures sequential calls for --duration.
func (t *trial) repeat(call func(i int) error) (sample, error) {
	return t.repeatFor(t.opts.duration, call)
}

func (t *trial) repeatFor(duration time.Duration, call func(i int) error) (sample, error) {
	return t.measure(func(w *stopwatch) error {
		return loopFor(duration, func(i int) error {
			return w.time(func() error { return call(i) })
		})
	})
}

// atRate measures calls that start at a fixed rate. Each of the workers has one call in flight at most.
func (t *trial) atRate(perSecond, workers int, duration time.Duration, call func(int) error) (sample, error) {
	interval := time.Second / time.Duration(perSecond)
	calls := max(1, int(duration/interval))
	return t.measure(func(w *stopwatch) error {
		start := time.Now()
		return parallel(workers, workers, func(worker int) error {
			for i := worker; i < calls; i += workers {
				sleep(t.ctx, time.Until(start.Add(time.Duration(i)*interval)))
				if err := w.time(func() error { return call(i) }); err != nil {
					return err
				}
			}
			return nil
		})
	})
}
