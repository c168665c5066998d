// The soak with placement: each killed node is replaced and gets its share again, under one long-lived Clerk.

package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"distribkv.example/distribkv"
)

const (
	placedSoakNodes = 2 * zones

	ledgerPrefix  = "/ledger/"
	ledgerKeys    = 8192
	ledgerWriters = 16

	checkLedger  = "the long-lived Clerk loses no write"
	checkHealing = "a dead node is replaced"
	checkShares  = "a returning node gets its share"
)

// A ledger has native keys that a single Clerk updates from the start to the end of the soak.
type ledger struct {
	clerk    *distribkv.Clerk
	versions []int // the last acknowledged one of each key, which has one writer
}

func ledgerValue(i, version int) string {
	return value(i+ledgerKeys*version, objectBytes)
}

// check reads a key. A lost or repeated write leaves it with another version for good.
func (l *ledger) check(ctx context.Context, i int) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	name, version := key(ledgerPrefix, i), l.versions[i]
	kv, err := l.clerk.Get(ctx, name)
	if err := cmp.Or(err, expect("the version of "+name, int(kv.Version), version)); err != nil {
		return err
	}
	if string(kv.Value) != ledgerValue(i, version) {
		return fmt.Errorf("%s has a wrong value at version %d", name, version)
	}
	return nil
}

func (l *ledger) checkAll(ctx context.Context) error {
	return parallel(len(l.versions), ledgerWriters, func(i int) error { return l.check(ctx, i) })
}

// write puts the next version of a key. Only the Clerk retries.
func (l *ledger) write(ctx context.Context, i int) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	_, err := l.clerk.Put(ctx, key(ledgerPrefix, i), []byte(ledgerValue(i, l.versions[i]+1)))
	if err == nil {
		l.versions[i]++
	}
	return err
}

// place spreads the shards, and writes each key of the ledger.
func (s *soak) place() (err error) {
	deadAfter := max(5*time.Second, s.opts.soakKillInterval/30)
	set := fmt.Sprintf("placement set --replicas %d --dead-after %dms", zones, deadAfter.Milliseconds())
	if err := s.command(set); err != nil {
		return err
	}
	if err := s.awaitView(placementView.isEven); err != nil {
		return err
	}
	if s.ledger.clerk, err = s.newClerk(); err != nil {
		return err
	}
	s.ledger.versions = make([]int, ledgerKeys)
	return parallel(ledgerKeys, 256, func(i int) error { return s.ledger.write(s.ctx, i) })
}

// startLedgerLoad starts loops that end with the context, after their current calls.
func (s *soak) startLedgerLoad(ctx context.Context, loops *sync.WaitGroup) {
	pause := ledgerWriters * time.Second / time.Duration(s.opts.soakRate)
	for writer := range ledgerWriters {
		loops.Go(func() {
			for sleep(ctx, rand.N(2*pause)) {
				i := rand.N(ledgerKeys/ledgerWriters)*ledgerWriters + writer
				s.verdicts.record(checkLedger, s.ledger.check(s.ctx, i))
				s.verdicts.record(checkAnswers, s.ledger.write(s.ctx, i))
			}
		})
	}
}

// A placementView is a part of the output of `kvctl placement`.
type placementView struct {
	Moves   []struct{}
	Members []struct {
		Name     string
		Replicas int
	}
}

func (v placementView) replicasOf(n *node) int {
	for _, member := range v.Members {
		if member.Name == n.name {
			return member.Replicas
		}
	}
	return -1
}

func (v placementView) isEven() bool {
	for _, member := range v.Members {
		if difference := member.Replicas - v.Members[0].Replicas; difference < -1 || difference > 1 {
			return false
		}
	}
	return len(v.Moves) == 0
}

func (s *soak) awaitView(isExpected func(placementView) bool) error {
	for start := time.Now(); ; {
		var view placementView
		output, err := s.tool("kvctl", s.cluster.urls(), "placement").Output()
		if err = cmp.Or(err, json.Unmarshal(output, &view)); err == nil && isExpected(view) {
			return nil
		}
		if time.Since(start) > patience || !sleep(s.ctx, 250*time.Millisecond) {
			return cmp.Or(err, fmt.Errorf("the placement is still %s", output))
		}
	}
}

// placedVictim is the other node of the spared node's zone in every second round. So shards keep arriving at
// the spared node and leaving it.
func (s *soak) placedVictim(round int) *node {
	if round%2 == 1 {
		return s.cluster.nodes[zones]
	}
	return s.anyVictim()
}

func (s *soak) anyVictim() *node {
	return s.cluster.nodes[1+rand.N(len(s.cluster.nodes)-1)]
}

// healAndReturn restarts a killed node when it has lost all its replicas. While they move back, it kills and
// restarts a random node.
func (s *soak) healAndReturn(n *node) {
	start := time.Now()
	s.verdicts.record(checkHealing, s.awaitView(func(v placementView) bool { return v.replicasOf(n) == 0 }))
	healed := time.Since(start)
	s.restart()
	s.verdicts.record(checkShares, s.awaitView(func(v placementView) bool { return v.replicasOf(n) > 0 }))
	second := s.anyVictim()
	s.killProcesses(second.process)
	s.restart()
	s.verdicts.record(checkShares, s.awaitView(placementView.isEven))
	log.Printf("%s was replaced after %s, and had its share after %s, despite a kill of %s",
		n.name, healed.Round(time.Second), time.Since(start).Round(time.Second), second.name)
}

// spreadFlags returns the flags with which a restore writes only the shards of its node.
func (s *soak) spreadFlags() []string {
	var names []string
	for i := range s.cluster.nodes {
		names = append(names, zoneOf(i))
	}
	return []string{"--replicas", fmt.Sprint(zones), "--zones", strings.Join(names, ",")}
}
