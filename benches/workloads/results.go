// Results, and their JSON files.

package main

import (
	"encoding/json"
	"fmt"
	"os"
	"time"
)

type sample struct {
	Calls   int           `json:"calls,omitempty"`
	CPU     time.Duration `json:"cpu_ns,omitempty"` // of one node for one call
	Median  time.Duration `json:"median_ns,omitempty"`
	P99     time.Duration `json:"p99_ns,omitempty"`
	Longest time.Duration `json:"longest_ns,omitempty"`
	PeakRSS int64         `json:"peak_rss_bytes,omitempty"`
	Bytes   int64         `json:"bytes,omitempty"` // memory or disk space
}

// A cost names the figure of a sample that a row compares.
type cost string

const (
	costNone    cost = ""
	costCPU     cost = "CPU"
	costMedian  cost = "latency"
	costLongest cost = "stall"
	costMemory  cost = "memory"
	costDisk    cost = "disk"
)

// of returns nanoseconds or bytes.
func (c cost) of(s sample) int64 {
	switch c {
	case costMedian:
		return int64(s.Median)
	case costLongest:
		return int64(s.Longest)
	case costMemory, costDisk:
		return s.Bytes
	default:
		return int64(s.CPU)
	}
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

func (all results) find(row string, size int, server string) *result {
	for i, r := range all {
		if r.Row == row && r.Size == size && r.Server == server {
			return &all[i]
		}
	}
	return nil
}

// merge replaces the results with the same row, size and server, and appends the others.
func (all *results) merge(newer results) {
	for _, r := range newer {
		if old := all.find(r.Row, r.Size, r.Server); old != nil {
			*old = r
		} else {
			*all = append(*all, r)
		}
	}
}
