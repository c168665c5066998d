// A move from three members of etcd with `kvctl mirror`, under the load of Kubernetes.

package main

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	mirrorLeases   = 10_000
	mirrorLagSpans = 30
	// A switch follows this many fences that are undone, because each promotion costs a new load.
	undoneFences = 3
)

var mirrorScenarios = []scenario{
	{size: 250_000, bothSizes: true, followers: 2, load: loadSource, rows: []row{
		{name: "mirror-load", title: "load # objects from etcd, amid 500 updates a second",
			cost: costLongest, oursOnly: true, run: loadMirror},
		{name: "mirror-lag", title: "from an update in etcd to the mirror's event, # objects",
			cost: costP99, oursOnly: true, prepare: ensureMirror, run: mirrorLag},
		{name: "mirror-switch", title: "pause of writes in a switch, # objects",
			cost: costLongest, oursOnly: true, prepare: ensureMirror, run: switchToMirror},
		{name: "mirror-switch-leases", title: "pause of writes in a switch, # objects and 10,000 leases",
			cost: costLongest, oursOnly: true, prepare: grantInSource, run: switchToMirror},
	}},
}

type mirror struct {
	source *trial
	runner *process // the latest `kvctl mirror run`
}

func loadSource(t *trial) error {
	at := slices.IndexFunc(t.opts.servers, func(s server) bool { return s.name == etcdName })
	if at < 0 {
		return errors.New("give --etcd, which is the source")
	}
	t.mirror.source = &trial{opts: t.opts, server: t.opts.servers[at], size: t.size}
	if err := t.mirror.source.load(t.ctx, scenario{followers: 2, load: loadItems(objectBytes)}); err != nil {
		return err
	}
	t.source().cluster.settle(t.ctx)
	return nil
}

// source returns the trial of etcd, with the time limit of the current row.
func (t *trial) source() *trial {
	t.mirror.source.ctx = t.ctx
	return t.mirror.source
}

// spawnMirror starts a subcommand of `kvctl mirror` on the source.
func (t *trial) spawnMirror(command string) (*process, error) {
	source := strings.Join(t.mirror.source.cluster.urls(), ",")
	return t.spawn(t.tool("kvctl", t.cluster.urls(), "mirror "+command+" "+source))
}

func (t *trial) runMirror(command string) error {
	p, err := t.spawnMirror(command)
	if err == nil {
		_, err = t.wait(p)
	}
	return err
}

// ensureMirror returns when the nodes follow the source. After a switch, it starts again with empty ones.
func ensureMirror(t *trial) (err error) {
	m := &t.mirror
	if m.runner != nil && m.runner.isRunning() {
		return nil
	}
	if m.runner != nil {
		t.cluster.stop()
		_, err = t.source().client().AlarmDisarm(t.ctx, &clientv3.AlarmMember{})
		for _, n := range t.cluster.nodes {
			err = cmp.Or(err, os.RemoveAll(n.dataDir))
		}
		if err := cmp.Or(err, restartNodes(t)); err != nil {
			return err
		}
	}
	if m.runner, err = t.spawnMirror("run"); err != nil {
		return err
	}
	return t.await(m.runner, 25*time.Millisecond, func() bool {
		return strings.Contains(m.runner.log(), "following the source")
	})
}

// grantInSource gives each lease one key. A trial with fewer objects gets fewer leases.
func grantInSource(t *trial) error {
	if err := ensureMirror(t); err != nil {
		return err
	}
	source := t.source()
	err := parallel(min(mirrorLeases, t.size), 256, func(i int) error {
		lease, err := source.client().Grant(t.ctx, 3600)
		if err == nil {
			_, err = source.client().Put(t.ctx, key("/leases/", i), "", clientv3.WithLease(lease.ID))
		}
		return err
	})
	if err != nil {
		return err
	}
	// A fence refuses a mirror that lags.
	return t.await(t.mirror.runner, 100*time.Millisecond, func() bool {
		last, err := t.client().Get(t.ctx, "/leases/", clientv3.WithPrefix(), clientv3.WithCountOnly(),
			clientv3.WithSerializable())
		return err == nil && int(last.Count) == min(mirrorLeases, t.size)
	})
}

// duringUpdates sends up to 500 updates a second to the source, also while it is fenced. It returns the
// time of each acknowledged revision.
func (t *trial) duringUpdates(action func() error) (map[int64]time.Time, error) {
	const writers = 50
	const interval = 100 * time.Millisecond
	source, acknowledged := t.source(), map[int64]time.Time{}
	var mutex sync.Mutex
	var stops []func() error
	for writer := range writers {
		stops = append(stops, background(interval, func(i int) error {
			name := key(items, (i*writers+writer)*restartStride%t.size)
			exists := clientv3.Compare(clientv3.ModRevision(name), ">", 0)
			put := clientv3.OpPut(name, value(-i, objectBytes))
			response, err := source.client().Txn(t.ctx).If(exists).Then(put).Commit()
			if err == nil {
				mutex.Lock()
				defer mutex.Unlock()
				acknowledged[response.Header.Revision] = time.Now()
			} else if errors.Is(err, rpctypes.ErrCorrupt) {
				return nil
			}
			return err
		}))
		sleep(t.ctx, interval/writers)
	}
	err := action()
	return acknowledged, cmp.Or(err, allAtOnce(writers, func(i int) error { return stops[i]() }))
}

// runnerNote has the rate of the updates, and what kvctl has used since it had this CPU time.
func (m *mirror) runnerNote(updates int, start time.Time, cpuBefore time.Duration) string {
	seconds, cpu := time.Since(start).Seconds(), m.runner.cpuTime()-cpuBefore
	return fmt.Sprintf("%s; kvctl: CPU %s, %s of a core, %s", costRate.format(float64(updates)/seconds),
		formatTime(cpu), costShare.format(cpu.Seconds()/seconds), formatBytes(m.runner.memory("VmHWM")))
}

// loadMirror includes the snapshot, the comparison, and the events from that time.
func loadMirror(t *trial) (s sample, err error) {
	start := time.Now()
	updates, err := t.duringUpdates(func() (err error) {
		s, err = t.once(func() error { return ensureMirror(t) })
		return err
	})
	if err != nil {
		return s, err
	}
	s.Note = t.mirror.runnerNote(len(updates), start, 0)
	return s, t.countItems(t.size, clientv3.WithSerializable())
}

func mirrorLag(t *trial) (sample, error) {
	watcher, err := t.watch(items, clientv3.WithPrefix())
	if err := cmp.Or(err, t.mirror.runner.resetPeak()); err != nil {
		return sample{}, err
	}
	start, cpuBefore, arrived := time.Now(), t.mirror.runner.cpuTime(), map[int64]time.Time{}
	s, err := t.measure(func(w *stopwatch) error {
		updates, err := t.duringUpdates(func() error {
			for end := time.After(t.span(mirrorLagSpans)); ; {
				select {
				case <-end:
					return nil
				case <-t.mirror.runner.exited:
					return t.mirror.runner.exitError()
				case response := <-watcher:
					if err := cmp.Or(t.ctx.Err(), response.Err()); err != nil {
						return err
					}
					for _, event := range response.Events {
						arrived[event.Kv.ModRevision] = time.Now()
					}
				}
			}
		})
		for revision, at := range updates {
			// An update that is still on its way counts with its age. An event may overtake its answer.
			w.latencies = append(w.latencies, max(0, cmp.Or(arrived[revision], time.Now()).Sub(at)))
		}
		return err
	})
	s.Note = t.mirror.runnerNote(s.Calls, start, cpuBefore)
	return s, err
}

// fenceSource runs the action right after a fence amid updates. It returns the last acknowledged revision,
// its time, and the time from then until the end of the fence.
func (t *trial) fenceSource(action func() error) (last int64, at time.Time, fence time.Duration, err error) {
	var fenced time.Time
	updates, err := t.duringUpdates(func() error {
		sleep(t.ctx, t.span(1))
		if err := t.runMirror("fence --yes"); err != nil {
			return err
		}
		fenced = time.Now()
		return action()
	})
	if err != nil || len(updates) == 0 {
		return 0, at, 0, cmp.Or(err, errors.New("etcd has acknowledged no update"))
	}
	at = slices.MaxFunc(slices.Collect(maps.Values(updates)), time.Time.Compare)
	return slices.Max(slices.Collect(maps.Keys(updates))), at, fenced.Sub(at), nil
}

// switchToMirror measures from etcd's last acknowledged write to the first one of the nodes. That is sent
// after the fence, as through a proxy that is switched then.
func switchToMirror(t *trial) (sample, error) {
	var fences []float64
	for range undoneFences {
		_, _, fence, err := t.fenceSource(func() error { return nil })
		if err := cmp.Or(err, t.runMirror("unfence")); err != nil {
			return sample{}, err
		}
		fences = append(fences, float64(fence))
	}
	var first int64
	var written time.Time
	last, at, fence, err := t.fenceSource(func() error {
		return allAtOnce(2, func(i int) (err error) {
			if i == 0 {
				return t.runMirror("promote --clients-moved")
			}
			first, err = t.advance()
			written = time.Now()
			return err
		})
	})
	if err != nil {
		return sample{}, err
	}
	s := sample{Longest: written.Sub(at), Note: fmt.Sprintf("fence %s, promotion %s; undone fences %s",
		formatTime(fence), formatTime(written.Sub(at)-fence), formatSpread(fences, costLongest.format))}
	_, err = t.wait(t.mirror.runner)
	return s, cmp.Or(err, expect("the first revision after the switch", first, last+1), t.countItems(t.size))
}
