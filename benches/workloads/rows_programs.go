// Loads that are modelled on programs that use etcd. A call is one operation of the program.

package main

import (
	"cmp"
	"fmt"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	patroniMembers   = 3
	serviceRecords   = 4
	secretsPerFolder = 100
	documentBytes    = 1024
	gateways         = 20
	// A prime that scatters consecutive calls over the keys.
	stride = 7919
)

var programScenarios = []scenario{
	{size: 300, rows: []row{
		{name: "app-patroni", title: "Patroni: a member's cycle, # members", cost: costCPU, run: patroni},
	}},
	{size: 100, rows: []row{
		{name: "app-mutex", title: "Mutex: a handover, # contenders", cost: costCPU, run: mutex},
	}},
	{size: 20_000, load: loadItems(smallBytes), rows: []row{
		{name: "app-coredns", title: "CoreDNS: a lookup, # records", cost: costCPU, run: coreDNS},
	}},
	{size: 20_000, load: loadItems(documentBytes), rows: []row{
		{name: "app-vault", title: "Vault: a storage call, # secrets", cost: costCPU, run: vault},
		{name: "app-apisix", title: "APISIX: a change to 20 gateways, # routes", cost: costCPU, run: apisix},
	}},
}

// patroni runs 300 cycles a second. A member renews its lease, reads its cluster, and writes its state.
// Each member also watches its cluster.
func patroni(t *trial) (sample, error) {
	scope := func(member int) string { return key("/service/", member/patroniMembers) + "/members/" }
	leases := make([]clientv3.LeaseID, t.size)
	report := func(member, cycle int) error {
		name := key(scope(member), member%patroniMembers)
		_, err := t.client().Put(t.ctx, name, value(cycle, smallBytes), clientv3.WithLease(leases[member]))
		return err
	}
	err := parallel(t.size, 16, func(member int) error {
		lease, err := t.client().Grant(t.ctx, 600)
		if err != nil {
			return err
		}
		leases[member] = lease.ID
		_, err = t.watch(scope(member), clientv3.WithPrefix())
		return cmp.Or(err, report(member, 0))
	})
	if err != nil {
		return sample{}, err
	}
	t.cluster.settle(t.ctx)
	return t.atRate(300, t.size, t.opts.duration, func(i int) error {
		member := i % t.size
		if _, err := t.client().KeepAliveOnce(t.ctx, leases[member]); err != nil {
			return err
		}
		members := listing{length: patroniMembers, key: func(i int) string { return key(scope(member), i) }}
		return cmp.Or(t.list(scope(member), members), report(member, i))
	})
}

// mutex lets sessions contend for one concurrency.Mutex. The holder writes a key. The number of handovers is
// fixed, because each one leaves a tombstone that later ones may pay for.
func mutex(t *trial) (sample, error) {
	idle := make(chan *concurrency.Mutex, t.size)
	for range t.size {
		session, err := concurrency.NewSession(t.client(), concurrency.WithContext(t.ctx))
		if err != nil {
			return sample{}, err
		}
		defer session.Orphan()
		idle <- concurrency.NewMutex(session, "/lock")
	}
	var holders atomic.Int32
	hold := func() error {
		lock := <-idle
		defer func() { idle <- lock }()
		if err := lock.Lock(t.ctx); err != nil {
			return err
		}
		err := cmp.Or(expect("number of holders", holders.Add(1), 1), t.put("/holder", lock.Key()))
		holders.Add(-1)
		return cmp.Or(err, lock.Unlock(t.ctx))
	}
	return t.measure(func(w *stopwatch) error {
		return parallel(300, t.size, func(int) error { return w.time(hold) })
	})
}

// coreDNS runs 2,000 lookups a second. A lookup lists the records of a name. One name in five is unknown,
// and is then also tried as a single key.
func coreDNS(t *trial) (sample, error) {
	return t.atRate(2000, 32, t.opts.duration, func(i int) error {
		first := i * stride % (t.size / serviceRecords) * serviceRecords
		if i%5 == 0 {
			unknown := key(items, first) + "-unknown"
			return cmp.Or(t.list(unknown+"/", listing{}), t.get(t.client(), unknown, listing{}))
		}
		end := clientv3.WithRange(key(items, first+serviceRecords))
		return t.get(t.client(), key(items, first), filled(first, 1, serviceRecords, smallBytes), end)
	})
}

// vault runs 1,000 calls a second. Of ten calls, seven get a secret, one lists a folder, one stores a
// token, and one deletes that token.
func vault(t *trial) (sample, error) {
	const workers = 11
	return t.atRate(1000, workers, t.opts.duration, func(i int) error {
		secret := i * stride % t.size
		switch {
		case i%10 == 0:
			return t.put(key("/token/", i), value(i, documentBytes))
		case i%10 == 1 && i >= workers:
			// The previous call of this worker has stored the token.
			response, err := t.client().Delete(t.ctx, key("/token/", i-workers))
			if err != nil {
				return err
			}
			return expect("deleted", response.Deleted, 1)
		case i%10 == 2:
			folder := secret / secretsPerFolder
			want := filled(folder*secretsPerFolder, 1, secretsPerFolder, 0)
			return t.list(fmt.Sprintf("%s%06d", items, folder), want, clientv3.WithKeysOnly())
		default:
			return t.get(t.client(), key(items, secret), oneItem(secret, documentBytes))
		}
	})
}

// apisix changes 100 routes a second, which all gateways watch. Once a second, a gateway reloads all routes.
func apisix(t *trial) (sample, error) {
	const perSecond = 100
	watchers, err := t.watchMany(gateways, items)
	if err != nil {
		return sample{}, err
	}
	return t.atRate(perSecond, 1, t.opts.duration, func(i int) error {
		route := i * stride % t.size
		err := t.publish(key(items, route), value(route, documentBytes), watchers...)
		if err == nil && i%perSecond == perSecond-1 {
			return t.list(items, filled(0, 1, t.size, documentBytes))
		}
		return err
	})
}
