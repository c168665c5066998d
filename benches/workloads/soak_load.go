// The soak's load on one keyspace. It resembles that of Kubernetes, and knows what the keyspace must contain.

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	registry     = "/registry/"
	leasedEvents = registry + "events/"
	pageObjects  = 500

	// Of this many writes, one creates an event. The others update objects.
	writesPerEvent = 5
	writesPerList  = 500
	eventTTL       = 60
	leaseReuse     = 15 * time.Second

	attemptTimeout = 10 * time.Second
	patience       = 2 * time.Minute
)

type tenant struct {
	*soak
	name     string
	urls     []string
	rate     float64 // writes a second
	writer   *clientv3.Client
	operator *clientv3.Client
	watchers []*soakWatcher

	// The last acknowledged state of each object. Only one loop writes an object.
	objects []atomic.Pointer[objectState]

	grants sync.Map // the time at which each lease was requested

	mutex        sync.Mutex
	acknowledged map[int64]uint64 // the fingerprint of the put at each revision
}

type objectState struct {
	version, revision int64
}

func (k *tenant) objectValue(i int, version int64) string {
	return value(i+len(k.objects)*int(version-1), objectBytes)
}

// setUp creates a user and the objects, and starts a watcher on each of the given nodes.
func (k *tenant) setUp(objects int, watchedURLs []string) (err error) {
	if k.operator, err = k.login("root", k.urls); err != nil {
		return err
	}
	if k.name != "etcd" {
		if err := k.addUser(k.operator, k.user); err != nil {
			return err
		}
	}
	if k.writer, err = k.login(k.user, k.urls); err != nil {
		return err
	}
	k.objects, k.acknowledged = make([]atomic.Pointer[objectState], objects), map[int64]uint64{}
	var revision int64
	for first := 0; first < objects; first += txnOpsMax {
		var puts []clientv3.Op
		for i := first; i < min(objects, first+txnOpsMax); i++ {
			puts = append(puts, clientv3.OpPut(key(items, i), k.objectValue(i, 1)))
		}
		response, err := k.writer.Txn(k.ctx).Then(puts...).Commit()
		if err != nil {
			return err
		}
		revision = response.Header.Revision
		for i := range puts {
			k.objects[first+i].Store(&objectState{1, revision})
		}
	}
	for _, url := range watchedURLs {
		if err := k.startWatcher(url, revision); err != nil {
			return err
		}
	}
	return nil
}

// login returns a client that the trial closes.
func (k *tenant) login(user string, urls []string) (client *clientv3.Client, err error) {
	err = k.retry(func(context.Context) error {
		client, err = k.connectAs(user, urls)
		return err
	})
	if err == nil {
		k.pool = append(k.pool, client)
	}
	return client, err
}

// retry repeats a call until it succeeds or the run ends. The call must be idempotent.
func (k *tenant) retry(call func(context.Context) error) error {
	for since := time.Now(); ; {
		ctx, cancel := context.WithTimeout(k.ctx, attemptTimeout)
		err := call(ctx)
		cancel()
		if err == nil || !sleep(k.ctx, 200*time.Millisecond) {
			return err
		}
		k.meter.countRetry(err)
		if time.Since(since) > patience {
			k.verdicts.record(checkAnswers, fmt.Errorf("%s: %w", k.name, err))
			since = time.Now()
		}
	}
}

// startLoad starts loops that end with the context, after their current call.
func (k *tenant) startLoad(ctx context.Context, loops *sync.WaitGroup) {
	every := func(seconds float64, check string, call func(i int) error) {
		interval := time.Duration(seconds * float64(time.Second))
		loops.Go(func() {
			wait := rand.N(interval)
			for i := 0; sleep(ctx, wait); i++ {
				start := time.Now()
				if err := call(i); err != nil && k.ctx.Err() == nil {
					k.verdicts.record(check, fmt.Errorf("%s: %w", k.name, err))
				}
				wait = interval - time.Since(start)
			}
		})
	}
	// Each updater sends a call in about two seconds, so that slow answers rarely lower the rate.
	updateRate := k.rate * (writesPerEvent - 1) / writesPerEvent
	updaters := min(len(k.objects), 1+int(2*updateRate))
	for updater := range updaters {
		every(float64(updaters)/updateRate, checkWrites, func(int) error {
			return k.update(rand.N(len(k.objects)/updaters)*updaters + updater)
		})
	}
	every(writesPerEvent/k.rate, checkWrites, k.eventWriter())
	every(writesPerList/k.rate, checkWrites, func(i int) error {
		return k.checkPage(k.writer, i*pageObjects%len(k.objects))
	})
	every(k.opts.soakKillInterval.Seconds(), checkAnswers, k.compactor())
}

// putIf writes a key if it has this revision, and returns the new one. An attempt without an answer is
// repeated: if it was applied, the next one reads its result.
func (k *tenant) putIf(revision int64, name, content string, lease clientv3.LeaseID) (int64, error) {
	var response *clientv3.TxnResponse
	var refusal error
	err := k.meter.time(func() error {
		return k.retry(func(ctx context.Context) (err error) {
			response, err = k.writer.Txn(ctx).
				If(clientv3.Compare(clientv3.ModRevision(name), "=", revision)).
				Then(clientv3.OpPut(name, content, clientv3.WithLease(lease))).
				Else(clientv3.OpGet(name)).
				Commit()
			if errors.Is(err, rpctypes.ErrLeaseNotFound) {
				refusal, err = err, nil
			}
			return err
		})
	})
	if err := cmp.Or(err, refusal); err != nil {
		return 0, err
	}
	stored := &mvccpb.KeyValue{Value: []byte(content), ModRevision: response.Header.Revision}
	if !response.Succeeded {
		found := response.Responses[0].GetResponseRange().Kvs
		if len(found) == 0 {
			return 0, fmt.Errorf("%s is missing, but was written at revision %d", name, revision)
		}
		stored = found[0]
	}
	if string(stored.Value) != content {
		return 0, fmt.Errorf("%s has revision %d, but was written at %d", name, stored.ModRevision, revision)
	}
	k.mutex.Lock()
	defer k.mutex.Unlock()
	if _, isTaken := k.acknowledged[stored.ModRevision]; isTaken {
		return 0, fmt.Errorf("two writes were acknowledged with revision %d", stored.ModRevision)
	}
	k.acknowledged[stored.ModRevision] = fingerprint([]byte(name), stored.Value)
	return stored.ModRevision, nil
}

func (k *tenant) update(i int) error {
	before := k.objects[i].Load()
	content := k.objectValue(i, before.version+1)
	revision, err := k.putIf(before.revision, key(items, i), content, clientv3.NoLease)
	if err == nil {
		k.objects[i].Store(&objectState{before.version + 1, revision})
	}
	return err
}

// eventWriter returns a call that creates an event. Events share a lease for some seconds.
func (k *tenant) eventWriter() func(int) error {
	var lease clientv3.LeaseID
	var asked time.Time
	return func(i int) error {
		if time.Since(asked) > leaseReuse {
			err := k.retry(func(ctx context.Context) error {
				asked = time.Now()
				granted, err := k.writer.Grant(ctx, eventTTL)
				if err == nil {
					lease = granted.ID
					k.grants.Store(lease, asked)
				}
				return err
			})
			if err != nil {
				return err
			}
		}
		_, err := k.putIf(0, key(leasedEvents, i), value(i, 2*smallBytes), lease)
		if errors.Is(err, rpctypes.ErrLeaseNotFound) && time.Since(asked) > eventTTL*time.Second {
			return nil
		}
		return err
	}
}

// compactor returns a call that compacts what all watchers had received at its previous call.
func (k *tenant) compactor() func(int) error {
	var revision int64
	return func(int) error {
		due := revision
		revision = k.watchers[0].revision()
		for _, w := range k.watchers {
			revision = min(revision, w.revision())
		}
		if due == 0 {
			return nil
		}
		return k.retry(func(ctx context.Context) error {
			// A killed archiver reads the changes since its last upload again.
			if archived := k.archivedRevision(); archived < due {
				return fmt.Errorf("the archive ends at revision %d, before the compaction at %d", archived, due)
			}
			if _, err := k.operator.Compact(ctx, due); !errors.Is(err, rpctypes.ErrCompacted) {
				return err
			}
			return nil
		})
	}
}

func (k *tenant) archivedRevision() (revision int64) {
	paths, _ := filepath.Glob(filepath.Join(k.archive.url, k.name, "*", "events-*Z"))
	for _, path := range paths {
		var first, last int64
		_, _ = fmt.Sscanf(filepath.Base(path), "events-%d-%d", &first, &last)
		revision = max(revision, last)
	}
	return revision
}

// checkPage lists objects, which must be at least as new as their writes that were acknowledged before.
func (k *tenant) checkPage(client *clientv3.Client, first int) error {
	var known [pageObjects]*objectState
	for i := range known {
		known[i] = k.objects[first+i].Load()
	}
	var page *clientv3.GetResponse
	err := k.retry(func(ctx context.Context) (err error) {
		page, err = client.Get(ctx, key(items, first), clientv3.WithRange(clientv3.GetPrefixRangeEnd(items)),
			clientv3.WithLimit(pageObjects))
		return err
	})
	if err != nil {
		return err
	}
	if err := expect("the number of objects", first+int(page.Count), len(k.objects)); err != nil {
		return err
	}
	for i, kv := range page.Kvs {
		want := known[i]
		if kv.Version < want.version || kv.Version == want.version && kv.ModRevision != want.revision {
			return fmt.Errorf("%s has version %d at revision %d, but version %d was acknowledged at %d",
				kv.Key, kv.Version, kv.ModRevision, want.version, want.revision)
		}
		if string(kv.Key) != key(items, first+i) || string(kv.Value) != k.objectValue(first+i, kv.Version) {
			return fmt.Errorf("%s has a wrong value or position at version %d", kv.Key, kv.Version)
		}
	}
	return expect("the length of a page", len(page.Kvs), pageObjects)
}

// checkReplicas lists all objects on each node.
func (k *tenant) checkReplicas() error {
	for _, url := range k.urls {
		client, err := k.login(k.user, []string{url})
		for first := 0; first < len(k.objects) && err == nil; first += pageObjects {
			err = k.checkPage(client, first)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", url, err)
		}
	}
	return nil
}

// countEvents also returns the revision of the keyspace.
func (k *tenant) countEvents() (count, revision int64, err error) {
	err = k.retry(func(ctx context.Context) error {
		response, err := k.writer.Get(ctx, leasedEvents, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil {
			count, revision = response.Count, response.Header.Revision
		}
		return err
	})
	return count, revision, err
}

func (k *tenant) awaitExpiry() error {
	for start := time.Now(); ; sleep(k.ctx, time.Second) {
		count, _, err := k.countEvents()
		if err != nil || count == 0 {
			return err
		}
		if time.Since(start) > eventTTL*time.Second+patience {
			return fmt.Errorf("%d events have outlived their leases", count)
		}
	}
}
