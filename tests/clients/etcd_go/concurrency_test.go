package clients

import (
	"errors"
	"strconv"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func (s scene) session() *concurrency.Session {
	s.Helper()
	session := must(concurrency.NewSession(s.client))(s)
	s.Cleanup(func() { session.Close() })
	return session
}

// awaitCandidates waits until a mutex or an election has this number of keys, the owner's included.
func (s scene) awaitCandidates(count int) {
	s.Helper()
	s.eventually(strconv.Itoa(count)+" candidates", func() (any, bool) {
		values := s.values(clientv3.WithPrefix())
		return values, len(values) == count
	})
}

// session checks that keepalives outlast the TTL, and that the lease expires without them.
func session(s scene) {
	const ttl = 3
	kept := must(concurrency.NewSession(s.client, concurrency.WithTTL(ttl)))(s)
	defer kept.Close()
	s.put(s.key+"/kept", "kept", clientv3.WithLease(kept.Lease()))
	orphan := must(concurrency.NewSession(s.client, concurrency.WithTTL(ttl+1)))(s)
	s.put(s.key+"/orphan", "orphan", clientv3.WithLease(orphan.Lease()))
	orphan.Orphan()
	s.eventually("an expiry", func() (any, bool) {
		values := s.values(clientv3.WithPrefix())
		return values, len(values) < 2
	})
	s.equal(s.values(clientv3.WithPrefix()), []string{"kept"})

	must(s.client.Revoke(s.ctx, kept.Lease()))(s)
	select {
	case <-kept.Done():
	case <-s.ctx.Done():
		s.Fatal("the session does not end after its lease is revoked")
	}
}

func mutex(s scene) {
	holder := s.session()
	first, second := concurrency.NewMutex(holder, s.key), concurrency.NewMutex(s.session(), s.key)
	s.equal(first.TryLock(s.ctx), nil)
	s.equal(second.TryLock(s.ctx), concurrency.ErrLocked)
	s.awaitCandidates(1)

	locked := make(chan error, 1)
	go func() { locked <- second.Lock(s.ctx) }()
	s.awaitCandidates(2)
	s.equal(len(locked), 0)
	s.equal(holder.Close(), nil)
	s.equal(<-locked, nil)
	s.equal(must(s.client.Txn(s.ctx).If(second.IsOwner()).Commit())(s).Succeeded, true)
	s.equal(must(s.client.Txn(s.ctx).If(first.IsOwner()).Commit())(s).Succeeded, false)
	s.equal(second.Unlock(s.ctx), nil)
	s.equal(s.values(clientv3.WithPrefix()), []string{})
}

// mutexContention appends with a separate read and write, so two owners at a time lose an update.
func mutexContention(s scene) {
	const writerCount, rounds = 4, 5
	s.put(s.key, "")
	appendOne := func(lock *concurrency.Mutex) error {
		if err := lock.Lock(s.ctx); err != nil {
			return err
		}
		read, err := s.client.Get(s.ctx, s.key)
		if err == nil {
			_, err = s.client.Put(s.ctx, s.key, string(read.Kvs[0].Value)+"x")
		}
		return errors.Join(err, lock.Unlock(s.ctx))
	}
	var writers sync.WaitGroup
	failures := make([]error, writerCount)
	for number := range failures {
		lock := concurrency.NewMutex(s.session(), s.key)
		writers.Go(func() {
			for round := 0; round < rounds && failures[number] == nil; round++ {
				failures[number] = appendOne(lock)
			}
		})
	}
	writers.Wait()
	s.equal(errors.Join(failures...), nil)
	s.equal(len(s.values()[0]), writerCount*rounds)
}

func election(s scene) {
	first, second := concurrency.NewElection(s.session(), s.key), concurrency.NewElection(s.session(), s.key)
	leader := func() string { return string(must(second.Leader(s.ctx))(s).Kvs[0].Value) }
	leaders := concurrency.NewElection(s.session(), s.key).Observe(s.ctx)
	observed := func() string {
		response, isOpen := <-leaders
		if !isOpen {
			s.Fatal("Observe ends before it reports the next leader")
		}
		return string(response.Kvs[0].Value)
	}
	s.equal(first.Campaign(s.ctx, "first"), nil)
	s.equal(observed(), "first")
	elected := make(chan error, 1)
	go func() { elected <- second.Campaign(s.ctx, "second") }()
	s.awaitCandidates(2)
	s.equal(leader(), "first")
	s.equal(first.Proclaim(s.ctx, "still first"), nil)
	s.equal(observed(), "still first")
	s.equal(len(elected), 0)

	s.equal(first.Resign(s.ctx), nil)
	s.equal(<-elected, nil)
	s.equal(leader(), "second")
	s.equal(observed(), "second")
	s.equal(second.Resign(s.ctx), nil)
	_, err := first.Leader(s.ctx)
	s.equal(err, concurrency.ErrElectionNoLeader)
}

// stm appends concurrently in software transactions, which retry after a conflict.
func stm(s scene) {
	appendOne := func(memory concurrency.STM) error {
		memory.Put(s.key, memory.Get(s.key)+"x")
		return nil
	}
	var writers sync.WaitGroup
	failures := make([]error, 8)
	for number := range failures {
		writers.Go(func() {
			_, failures[number] = concurrency.NewSTM(s.client, appendOne, concurrency.WithAbortContext(s.ctx))
		})
	}
	writers.Wait()
	s.equal(errors.Join(failures...), nil)
	s.equal(s.values(), []string{"xxxxxxxx"})
}

// stmConflict changes a key after the first attempt has read it, which forces exactly one retry.
func stmConflict(s scene) {
	levels := []concurrency.Isolation{
		concurrency.SerializableSnapshot, concurrency.Serializable, concurrency.RepeatableReads,
	}
	for _, level := range levels {
		s.put(s.key, "old")
		attempts := 0
		apply := func(memory concurrency.STM) (err error) {
			memory.Put(s.key, memory.Get(s.key)+"x")
			if attempts++; attempts == 1 {
				_, err = s.client.Put(s.ctx, s.key, "new")
			}
			return err
		}
		must(concurrency.NewSTM(s.client, apply, concurrency.WithAbortContext(s.ctx), concurrency.WithIsolation(level)))(s)
		s.equal(attempts, 2)
		s.equal(s.values(), []string{"newx"})
	}
}
