package main

import (
	"context"
	"errors"
	"log"
	"math/rand/v2"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const lockTTL = 2 * time.Second

// holding is a time in which a client may rely on its lock.
type holding struct {
	lock, owner string
	from, to    time.Time
}

func grant(client *clientv3.Client, seconds int64) (clientv3.LeaseID, error) {
	answer, err := attempt(func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, seconds)
	})
	if err != nil {
		return clientv3.NoLease, err
	}
	return answer.ID, nil
}

// contender takes a lock with a short lease, if it is free. It releases the lock, or lets it expire.
func (r *race) contender(lock string, holdMax time.Duration, releases bool) step {
	key := r.prefix + lock
	return func(client *clientv3.Client, name string) bool {
		read, err := attempt(func(ctx context.Context) (*clientv3.GetResponse, error) { return client.Get(ctx, key) })
		if err != nil || read.Count > 0 {
			return err == nil
		}
		validTo := time.Now().Add(lockTTL)
		lease, err := grant(client, int64(lockTTL.Seconds()))
		if err != nil {
			return false
		}
		taken, err := attempt(func(ctx context.Context) (*clientv3.TxnResponse, error) {
			isFree := clientv3.Compare(clientv3.CreateRevision(key), "=", 0)
			return client.Txn(ctx).If(isFree).Then(clientv3.OpPut(key, name, clientv3.WithLease(lease))).Commit()
		})
		if err != nil || !taken.Succeeded {
			return err == nil
		}
		h := holding{lock: lock, owner: name, from: time.Now()}
		h.to = r.renew(client, name, lease, validTo, h.from.Add(rand.N(holdMax)))
		if releases {
			if now := time.Now(); now.Before(h.to) {
				h.to = now
			}
			// After a failure, the lease expires.
			_, _ = attempt(func(ctx context.Context) (any, error) { return client.Revoke(ctx, lease) })
		}
		r.mutex.Lock()
		defer r.mutex.Unlock()
		r.holdings = append(r.holdings, h)
		return true
	}
}

// renew keeps a lease alive until `end`. It returns the time before which the lease must not expire.
func (r *race) renew(client *clientv3.Client, name string, lease clientv3.LeaseID, validTo, end time.Time) time.Time {
	for ; time.Now().Before(end) && !r.stopped.Load(); r.rest(false) {
		sent := time.Now()
		_, err := attempt(func(ctx context.Context) (any, error) { return client.KeepAliveOnce(ctx, lease) })
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			if time.Now().Before(validTo) {
				log.Fatalf("the lease %x of %s has ended %v early", lease, name, time.Until(validTo))
			}
			break
		} else if err == nil {
			validTo = sent.Add(lockTTL)
			r.steps[name].Add(1)
		}
	}
	return validTo
}

// checkHoldings requires that no lock had two holders, and returns the number of holdings.
func (r *race) checkHoldings() int {
	// An answer may arrive after the lease has run out.
	holdings := slices.DeleteFunc(r.holdings, func(h holding) bool { return !h.from.Before(h.to) })
	slices.SortFunc(holdings, func(a, b holding) int { return a.from.Compare(b.from) })
	latest := map[string]holding{}
	for _, h := range holdings {
		if before := latest[h.lock]; h.from.Before(before.to) {
			log.Fatalf("%s and %s have both held a lock for %v", before.owner, h.owner, before.to.Sub(h.from))
		}
		latest[h.lock] = h
	}
	return len(holdings)
}

// mutexOwner locks a mutex of etcd's library for the whole run. Each step checks that it still owns it.
func (r *race) mutexOwner() step {
	owner := r.connect()
	session := insist("a session", func(context.Context) (*concurrency.Session, error) {
		return concurrency.NewSession(owner)
	})
	mutex := concurrency.NewMutex(session, r.prefix+"mutex")
	insist("the mutex", func(ctx context.Context) (any, error) { return nil, mutex.Lock(ctx) })
	return func(client *clientv3.Client, _ string) bool {
		answer, err := attempt(func(ctx context.Context) (*clientv3.TxnResponse, error) {
			// etcd treats a Txn without operations as serializable, so a follower could still lack the key.
			return client.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpGet(mutex.Key())).Commit()
		})
		if err == nil && !answer.Succeeded {
			log.Fatal("the owner has lost its mutex")
		}
		select {
		case <-session.Done():
			log.Fatal("the session of the mutex has ended")
		default:
		}
		return err == nil
	}
}
