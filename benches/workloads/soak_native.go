// The soak's load on native keys, through Go's Clerk: keys that expire, and a counter.

package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"distribkv.example/distribkv"
)

const (
	expiringKeys   = "/expiring/"
	nativeTTL      = 10 * time.Second
	nativeInterval = 200 * time.Millisecond
	// It does not divide the interval between kills, so that they hit Clerks of all ages.
	clerkLifetime = 47 * time.Second

	checkEarly = "no native key expires early"
	checkSums  = "the counter is exact"
)

type expiringKey struct {
	name     string
	deadline time.Time // counted from the sending of its put
}

// loadNativeKeys ends with the context, after its current calls. Each Clerk brings new connections, logins
// and sessions, which the nodes must free.
func (s *soak) loadNativeKeys(ctx context.Context) (err error) {
	for err == nil && ctx.Err() == nil {
		err = s.useClerk(ctx)
	}
	return err
}

// useClerk sends calls for the lifetime of one Clerk. Only the Clerk retries.
func (s *soak) useClerk(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, clerkLifetime)
	defer cancel()
	clerk, err := s.newClerk()
	if err != nil {
		return err
	}
	defer clerk.Close()
	var living []expiringKey
	for sleep(ctx, nativeInterval) {
		living = slices.DeleteFunc(living, func(k expiringKey) bool { return time.Now().After(k.deadline) })
		newest := expiringKey{key(expiringKeys, s.increments), time.Now().Add(nativeTTL)}
		living = append(living, newest)
		if err := s.callNative(clerk, newest, living[0]); err != nil {
			return err
		}
	}
	return nil
}

// callNative writes the newest key, reads the oldest just before its deadline, and increments the counter.
func (s *soak) callNative(clerk *distribkv.Clerk, newest, oldest expiringKey) error {
	ctx, cancel := context.WithTimeout(s.ctx, patience)
	defer cancel()
	_, putErr := clerk.Put(ctx, newest.name, randomValue(), distribkv.WithTTL(nativeTTL))
	kv, getErr := clerk.Get(ctx, oldest.name)
	if err := cmp.Or(putErr, getErr); err != nil {
		return err
	}
	if left := time.Until(oldest.deadline); left > 0 && !kv.Exists() {
		s.verdicts.record(checkEarly, fmt.Errorf("%s is missing %s before its deadline", oldest.name, left))
	}
	sum, err := clerk.Increment(ctx, counterKey, 1)
	if err == nil {
		s.increments++
		s.verdicts.record(checkSums, expect("the sum", int(sum), s.increments))
	}
	return err
}

// awaitFreeing waits until the nodes store only three copies of the counter and of the ledger.
func (s *soak) awaitFreeing() error {
	for deadline := time.Now().Add(nativeTTL + patience); ; {
		var sum int
		var err error
		for _, n := range s.cluster.nodes {
			keys, statusErr := s.storedKeys(n)
			sum, err = sum+keys, cmp.Or(err, statusErr)
		}
		err = cmp.Or(err, expect("the number of native keys on all nodes", sum, 3*(1+len(s.ledger.versions))))
		if err == nil || time.Now().After(deadline) || !sleep(s.ctx, time.Second) {
			return err
		}
	}
}
