// The Markdown tables, and the list of rows.

package main

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
)

// A comparison has the results of one row at one size. One of them may be nil.
type comparison struct {
	row        row
	size       int
	ours, etcd *result
}

func compare(scenarios []scenario, all results, sizeChoice string) []comparison {
	var lines []comparison
	for _, s := range scenarios {
		for _, r := range s.rows {
			for _, size := range s.sizes(sizeChoice) {
				c := comparison{r, size, all.find(r.name, size, oursName), all.find(r.name, size, etcdName)}
				if c.ours != nil || c.etcd != nil {
					lines = append(lines, c)
				}
			}
		}
	}
	return lines
}

// ratio returns our cost divided by etcd's, if both have one.
func (c comparison) ratio() (float64, bool) {
	for _, r := range []*result{c.ours, c.etcd} {
		if r == nil || r.Failure != "" || c.row.cost.of(r.sample) == 0 {
			return 0, false
		}
	}
	return float64(c.row.cost.of(c.ours.sample)) / float64(c.row.cost.of(c.etcd.sample)), true
}

func printList(scenarios []scenario) {
	for _, s := range scenarios {
		for _, r := range s.rows {
			fmt.Printf("%-22s %-8s %s\n", r.name, r.cost, r.titleAt(s.size))
		}
	}
}

func printTables(lines []comparison) {
	var costs, limits [][]string
	for _, c := range lines {
		cells := []string{"`" + c.row.name + "`", c.row.titleAt(c.size)}
		ours := costCell(c.ours, c.row.cost)
		etcd := costCell(c.etcd, c.row.cost)
		if c.row.cost == costNone {
			limits = append(limits, append(cells, ours, usageCell(c.ours), etcd, usageCell(c.etcd)))
			continue
		}
		cells = append(cells, string(c.row.cost), ours, etcd, ratioCell(c))
		costs = append(costs, append(cells, callCell(c.ours), callCell(c.etcd)))
	}
	const call = ": CPU; median; p99"
	const usage = "CPU; time; peak RSS"
	printTable(costs, "row", "workload", "cost", oursName, etcdName, "ratio", oursName+call, etcdName+call)
	printTable(limits, "row", "case", oursName, usage, etcdName, usage)
}

func printTable(lines [][]string, header ...string) {
	if len(lines) == 0 {
		return
	}
	fmt.Printf("| %s |\n%s|\n", strings.Join(header, " | "), strings.Repeat("|---", len(header)))
	for _, cells := range lines {
		fmt.Printf("| %s |\n", strings.Join(cells, " | "))
	}
	fmt.Println()
}

func costCell(r *result, c cost) string {
	switch {
	case r == nil:
		return ""
	case r.Failure != "":
		return "failed: " + strings.ReplaceAll(strings.Join(strings.Fields(r.Failure), " "), "|", `\|`)
	case c == costNone:
		return "ok"
	case c == costMemory || c == costDisk:
		return formatBytes(r.Bytes)
	default:
		return formatTime(time.Duration(c.of(r.sample)))
	}
}

func ratioCell(c comparison) string {
	ratio, ok := c.ratio()
	switch {
	case !ok:
		return ""
	case ratio > 1:
		return "**" + formatNumber(ratio) + "**"
	default:
		return formatNumber(ratio)
	}
}

func callCell(r *result) string {
	if r == nil || r.Calls == 0 || r.Failure != "" {
		return ""
	}
	return formatTime(r.CPU) + "; " + formatTime(r.Median) + "; " + formatTime(r.P99)
}

func usageCell(r *result) string {
	if r == nil || r.Calls == 0 {
		return ""
	}
	return formatTime(r.CPU) + "; " + formatTime(r.Longest) + "; " + formatBytes(r.PeakRSS)
}

// formatNumber prints at least two significant digits, without an exponent.
func formatNumber(number float64) string {
	if number <= 0 {
		return "0"
	}
	return strconv.FormatFloat(number, 'f', max(0, 1-int(math.Floor(math.Log10(number)))), 64)
}

func formatTime(d time.Duration) string {
	switch {
	case d >= time.Second:
		return formatNumber(d.Seconds()) + " s"
	case d >= time.Millisecond:
		return formatNumber(d.Seconds()*1e3) + " ms"
	default:
		return formatNumber(d.Seconds()*1e6) + " µs"
	}
}

func formatBytes(bytes int64) string {
	if bytes < 1<<20 {
		return fmt.Sprint(bytes>>10, " KiB")
	}
	return formatCount(int(bytes>>20)) + " MiB"
}

func formatCount(count int) string {
	if count < 1000 {
		return strconv.Itoa(count)
	}
	return fmt.Sprintf("%s,%03d", formatCount(count/1000), count%1000)
}
