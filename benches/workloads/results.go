// Results, and their JSON files.

package main

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"time"
)

type sample struct {
	Calls   int           `json:"calls,omitempty"`
	CPU     time.Duration `json:"cpu_ns,omitempty"` // of one node for one call
	Median  time.Duration `json:"median_ns,omitempty"`
	P99     time.Duration `json:"p99_ns,omitempty"`
	Longest time.Duration `json:"longest_ns,omitempty"`
	PeakRSS int64         `json:"peak_rss_bytes,omitempty"`
	Bytes   int64         `json:"bytes,omitempty"`      // memory, disk space, or those written for one call
	Share   float64       `json:"core_share,omitempty"` // of one node
	Rate    float64       `json:"rate_per_s,omitempty"`
	Lanes   int           `json:"lanes,omitempty"`
	Note    string        `json:"note,omitempty"` // further figures, as text

	ClientCPU time.Duration `json:"client_cpu_ns,omitempty"` // for one call
	Restart   time.Duration `json:"restart_ns,omitempty"`
	Reads     float64       `json:"disk_reads,omitempty"` // of all nodes for one call
	PeerBytes float64       `json:"peer_bytes,omitempty"` // that one node sends and receives for one call
	Series    []float64     `json:"series,omitempty"`     // the calls in each second
}

// A cost names the figure of a sample that a row compares.
type cost string

const (
	costNone      cost = ""
	costCPU       cost = "CPU"
	costMedian    cost = "latency"
	costP99       cost = "p99"
	costLongest   cost = "stall"
	costMemory    cost = "memory"
	costDisk      cost = "disk"
	costShare     cost = "core"
	costRate      cost = "rate"
	costLanes     cost = "lanes"
	costClient    cost = "client's CPU"
	costPeak      cost = "peak RSS"
	costRestart   cost = "restart"
	costReads     cost = "disk reads"
	costPeer      cost = "peer bytes"
	costBytesRate cost = "throughput"
)

// of returns times in nanoseconds, and sizes in bytes.
func (c cost) of(s sample) float64 {
	switch c {
	case costMedian:
		return float64(s.Median)
	case costP99:
		return float64(s.P99)
	case costLongest:
		return float64(s.Longest)
	case costMemory, costDisk:
		return float64(s.Bytes)
	case costShare:
		return s.Share
	case costRate, costBytesRate:
		return s.Rate
	case costLanes:
		return float64(s.Lanes)
	case costClient:
		return float64(s.ClientCPU)
	case costPeak:
		return float64(s.PeakRSS)
	case costRestart:
		return float64(s.Restart)
	case costReads:
		return s.Reads
	case costPeer:
		return s.PeerBytes
	default:
		return float64(s.CPU)
	}
}

func (c cost) isHigherBetter() bool {
	return c == costRate || c == costBytesRate || c == costLanes
}

type result struct {
	Row     string `json:"row"`
	Size    int    `json:"size"`
	Server  string `json:"server"`
	Failure string `json:"failure,omitempty"`
	sample
}

type results []result

func readResults(files []string) (results, error) {
	var all results
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			return nil, err
		}
		var saved results
		if err := json.Unmarshal(text, &saved); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
		all.merge(saved)
	}
	return all, nil
}

func (all results) write(file string) error {
	text, err := json.MarshalIndent(all, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(file, append(text, '\n'), 0o644)
}

// find returns one result for each pair, in the order of the runs.
func (all results) find(row string, size int, server string) results {
	return slices.DeleteFunc(slices.Clone(all), func(r result) bool {
		return r.Row != row || r.Size != size || r.Server != server
	})
}

// merge replaces the results with the same row, size and server, and appends the others.
func (all *results) merge(newer results) {
	isReplaced := func(r result) bool { return len(newer.find(r.Row, r.Size, r.Server)) > 0 }
	*all = append(slices.DeleteFunc(*all, isReplaced), newer...)
}
