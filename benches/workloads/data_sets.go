// Data sets that are loaded once, kept in --data-sets, and cloned for each cluster.
//
// A clone shares the tables of its set through hard links. A node never changes a finished table, and
// truncates a removed one only if it has no other link. All other files are copied.

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

const (
	// This file of a set lists the peer URLs of its members.
	peersFile = "peer-urls"
	// Members of a set listen here, so that no other connection takes their ports before the next clone.
	dataSetHost = "127.0.0.2"
	loadTimeMax = 4 * time.Hour
)

type dataSet struct {
	name   string
	values string   // --value-size of loadgen
	parent *dataSet // the state before fill; nil for an empty cluster
	// The nodes are killed as soon as fill returns.
	fill func(*trial) error
}

// loadDataSets implements --load-only.
func loadDataSets(ctx context.Context, scenarios []scenario, opts *options) error {
	ctx, cancel := context.WithTimeout(ctx, loadTimeMax)
	defer cancel()
	for _, s := range scenarios {
		if s.data == nil {
			continue
		}
		t := &trial{opts: opts, server: s.servers(opts)[0], size: s.sizes(opts.size)[0], ctx: ctx}
		dir, err := s.data.ensure(t, s)
		if err != nil {
			return err
		}
		log.Print(dir, " is ready")
	}
	return nil
}

// loadClone leaves the start of the nodes to the scenario.
func (t *trial) loadClone(s scenario) (err error) {
	t.data = s.data
	// Hard links need the file system of the set.
	if t.dir, err = os.MkdirTemp(t.opts.dataSets, "clone-"); err != nil {
		return err
	}
	if err := t.clone(s.data, s); err != nil || s.load == nil {
		return err
	}
	return s.load(t)
}

// ensure returns the directory of the set. It loads a missing set with the baseline, if there is one.
func (d *dataSet) ensure(user *trial, shape scenario) (string, error) {
	opts := user.opts
	dir := filepath.Join(opts.dataSets, fmt.Sprint(d.name, "-", user.size))
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return dir, err
	}
	log.Print("loading ", dir)
	t := &trial{opts: opts, server: user.server, size: user.size, ctx: user.ctx, data: d}
	for _, srv := range shape.servers(opts) {
		if srv.name == baselineName {
			t.server = srv
		}
	}
	var err error
	if t.dir, err = os.MkdirTemp(opts.dataSets, "loading-"); err != nil {
		return "", err
	}
	defer t.close()
	shape.memoryMiB = beyondMemoryMiB
	if err := t.clone(d.parent, shape); err != nil {
		return "", err
	}
	if err := t.cluster.start(t.ctx); err != nil {
		return "", err
	}
	if err := d.fill(t); err != nil {
		return "", err
	}
	t.cluster.stop()
	var urls []string
	for _, n := range t.cluster.nodes {
		urls = append(urls, n.peerURL)
	}
	text := []byte(strings.Join(urls, "\n"))
	if err := os.WriteFile(filepath.Join(t.dir, peersFile), text, 0o644); err != nil {
		return "", err
	}
	return dir, os.Rename(t.dir, dir)
}

// clone gives the trial a stopped cluster at the peer URLs of the set. Without a set, the cluster is empty.
func (t *trial) clone(d *dataSet, shape scenario) (err error) {
	if t.cluster, err = newCluster(t.server, t.dir, shape); err != nil {
		return err
	}
	c := t.cluster
	t.clusters = append(t.clusters, c)
	if d == nil {
		for _, n := range c.nodes {
			c.setPeerURL(n, strings.Replace(n.peerURL, "127.0.0.1", dataSetHost, 1))
		}
		return nil
	}
	dir, err := d.ensure(t, shape)
	if err != nil {
		return err
	}
	text, err := os.ReadFile(filepath.Join(dir, peersFile))
	urls := strings.Fields(string(text))
	if err := cmp.Or(err, expect("the number of nodes in "+dir, len(urls), len(c.nodes))); err != nil {
		return err
	}
	for i, n := range c.nodes {
		c.setPeerURL(n, urls[i])
		if err := cloneTree(filepath.Join(dir, filepath.Base(n.dataDir)), n.dataDir); err != nil {
			return err
		}
	}
	return nil
}

func cloneTree(from, to string) error {
	return fs.WalkDir(os.DirFS(from), ".", func(path string, entry fs.DirEntry, err error) error {
		source, target := filepath.Join(from, path), filepath.Join(to, path)
		switch {
		case err != nil:
			return err
		case entry.IsDir():
			return os.Mkdir(target, 0o700)
		case filepath.Ext(path) == ".tab":
			return os.Link(source, target)
		default:
			return copyFile(source, target)
		}
	})
}

// copyFile syncs the copy, so that its writeback slows down no row.
func copyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return cmp.Or(err, target.Sync(), target.Close())
}

// setPeerURL changes the flags of the next start.
func (c *cluster) setPeerURL(moved *node, url string) {
	for _, n := range c.nodes {
		for i := range n.args {
			n.args[i] = strings.ReplaceAll(n.args[i], moved.peerURL, url)
		}
	}
	moved.peerURL = url
}

// moveMembers restarts each node at a new peer URL, so that another clone can run beside this one.
func (t *trial) moveMembers() error {
	c := t.cluster
	for _, n := range c.nodes {
		urls, err := freeURLs(1)
		if err != nil {
			return err
		}
		if _, err := t.kvctl("member update %s --peer-urls %s", filepath.Base(n.dataDir), urls[0]); err != nil {
			return err
		}
		n.process.signal(syscall.SIGTERM)
		if _, err := t.wait(n.process); err != nil {
			return err
		}
		c.setPeerURL(n, urls[0])
		if err := c.start(t.ctx); err != nil {
			return err
		}
	}
	return nil
}

// loadAndMerge leaves one run in each replica, and no log to replay. No command merges a native shard, but an
// idle one merges itself if a sixteenth of its data is obsolete. So a tenth of the keys are written again.
func loadAndMerge(t *trial) error {
	const idleTime, attemptsMax = 35 * time.Second, 4
	c := t.cluster
	write := func(keys int) error {
		flags := fmt.Sprintf("%s --keys %d --value-size %s --load --timeout 10m", deepClerk, keys, t.data.values)
		_, err := t.runLoad(c.urls(), flags, 0)
		return cmp.Or(err, t.retry(func() error {
			_, err := t.kvctl("snapshot --timeout 10m")
			return err
		}))
	}
	isUnmerged := func(n *node) bool {
		gauge := func(name string) int { return int(c.metric(n.url, "distribkv_"+name+hashedLabel)) }
		return gauge("store_keys") != t.size || gauge("table_runs") != gauge("server_groups")
	}
	if err := write(t.size); err != nil {
		return err
	}
	for range attemptsMax {
		log.Print("merging")
		if err := write(max(1, t.size/10)); err != nil {
			return err
		}
		for quietSince := time.Now(); time.Since(quietSince) < idleTime && t.ctx.Err() == nil; {
			start := time.Now()
			c.awaitQuietDisks(t.ctx)
			if !slices.ContainsFunc(c.nodes, isUnmerged) {
				return nil
			}
			if wasWriting := time.Since(start) >= 2*time.Second; wasWriting {
				quietSince = time.Now()
			}
		}
	}
	return errors.New("some replicas still have several runs")
}
