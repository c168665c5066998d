// The Markdown table, and the list of rows.

package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A comparison has the runs of one row at one size, on distribKV and on another side. One may have none.
type comparison struct {
	row         row
	size        int
	against     string
	ours, other results
}

func compare(scenarios []scenario, all results, sizeChoice string) []comparison {
	var lines []comparison
	for _, s := range scenarios {
		sides := []string{etcdName, baselineName, valkeyName, zooKeeperName, s.control}
		for _, r := range s.rows {
			for _, size := range s.sizes(sizeChoice) {
				ours := all.find(r.name, size, oursName)
				before := len(lines)
				for _, against := range sides {
					if other := all.find(r.name, size, against); len(other) > 0 {
						lines = append(lines, comparison{r, size, against, ours, other})
					}
				}
				if other := all.find(r.against, size, oursName); len(other) > 0 {
					lines = append(lines, comparison{r, size, r.against, ours, other})
				}
				if len(lines) == before && len(ours) > 0 {
					lines = append(lines, comparison{row: r, size: size, ours: ours})
				}
			}
		}
	}
	return lines
}

// ratios returns our figure divided by the other, for each pair in which both have one.
func (c comparison) ratios() (ratios []float64) {
	for i := range min(len(c.ours), len(c.other)) {
		ours, other := c.row.cost.of(c.ours[i].sample), c.row.cost.of(c.other[i].sample)
		if c.row.cost != costNone && c.ours[i].Failure+c.other[i].Failure == "" && ours > 0 && other > 0 {
			ratios = append(ratios, ours/other)
		}
	}
	return ratios
}

func median(numbers []float64) float64 {
	sorted := slices.Sorted(slices.Values(numbers))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

func printList(scenarios []scenario) {
	for _, s := range scenarios {
		for _, r := range s.rows {
			fmt.Printf("%-9s %-24s %-8s %s\n", s.set, r.name, r.cost, r.titleAt(s.size))
		}
	}
}

func printTable(lines []comparison) {
	const calls = "CPU; median; p99; longest; peak RSS"
	printLine := func(cells ...string) { fmt.Printf("| %s |\n", strings.Join(cells, " | ")) }
	header := []string{"row", "workload", "cost", oursName, "against", "other", "ratio",
		oursName + ": " + calls, "other: " + calls}
	printLine(header...)
	fmt.Println(strings.Repeat("|---", len(header)) + "|")
	for _, c := range lines {
		by := c.row.cost
		printLine("`"+c.row.name+"`", c.row.titleAt(c.size), string(by), costCell(c.ours, by), c.against,
			costCell(c.other, by), ratioCell(c), detailCell(c.ours, by), detailCell(c.other, by))
		for _, by := range c.row.moreCosts {
			c.row.cost = by
			printLine("", "", string(by), costCell(c.ours, by), c.against,
				costCell(c.other, by), ratioCell(c), "", "")
		}
	}
}

// costCell has the figure of the successful runs, and the last failure.
func costCell(runs results, c cost) string {
	var figures []float64
	var failure string
	for _, r := range runs {
		if r.Failure == "" {
			figures = append(figures, c.of(r.sample))
		} else {
			failure = strings.ReplaceAll(strings.Join(strings.Fields(r.Failure), " "), "|", `\|`)
		}
	}
	switch {
	case failure != "" && len(figures) == 0:
		return "failed: " + failure
	case failure != "":
		failed := len(runs) - len(figures)
		return fmt.Sprintf("%s; %d failed: %s", formatSpread(figures, c.format), failed, failure)
	default:
		return formatSpread(figures, c.format)
	}
}

// ratioCell is bold if the other side wins.
func ratioCell(c comparison) string {
	ratios := c.ratios()
	text := formatSpread(ratios, formatRatio)
	if len(ratios) > 0 && median(ratios) != 1 && median(ratios) < 1 == c.row.cost.isHigherBetter() {
		return "**" + text + "**"
	}
	return text
}

// detailCell describes the run with the median figure.
func detailCell(runs results, c cost) string {
	if len(runs) == 0 {
		return ""
	}
	byCost := func(a, b result) int { return cmp.Compare(c.of(a.sample), c.of(b.sample)) }
	r := slices.SortedFunc(slices.Values(runs), byCost)[len(runs)/2]
	if r.Calls == 0 {
		return r.Note
	}
	text := fmt.Sprintf("%s; %s; %s; %s; %s; %s", formatTime(r.CPU), formatTime(r.Median), formatTime(r.P99),
		formatTime(r.Longest), formatBytes(r.PeakRSS), r.Note)
	return strings.TrimSuffix(text, "; ")
}

// formatSpread prints the median, and the range if there is one.
func formatSpread(numbers []float64, format func(float64) string) string {
	if len(numbers) == 0 {
		return ""
	}
	low, high := format(slices.Min(numbers)), format(slices.Max(numbers))
	if low == high {
		return low
	}
	return fmt.Sprintf("%s (%s to %s)", format(median(numbers)), low, high)
}

func (c cost) format(figure float64) string {
	switch c {
	case costNone:
		return "ok"
	case costMemory, costDisk, costPeak:
		return formatBytes(int64(figure))
	case costShare:
		return formatNumber(100*figure) + " %"
	case costRate:
		return formatCount(int(math.Round(figure))) + "/s"
	case costBytesRate:
		return formatBytes(int64(figure)) + "/s"
	case costReads, costPeer:
		return formatNumber(figure)
	case costLanes:
		return fmt.Sprint(figure)
	default:
		return formatTime(time.Duration(figure))
	}
}

// formatNumber prints at least two significant digits, without an exponent.
func formatNumber(number float64) string {
	if number <= 0 {
		return "0"
	}
	return strconv.FormatFloat(number, 'f', max(0, 1-int(math.Floor(math.Log10(number)))), 64)
}

// formatRatio keeps two decimals near 1, where a few percent matter.
func formatRatio(ratio float64) string {
	if ratio >= 1 && ratio < 10 {
		return fmt.Sprintf("%.2f", ratio)
	}
	return formatNumber(ratio)
}

func formatTime(d time.Duration) string {
	switch {
	case d == 0:
		return "-"
	case d >= time.Second:
		return formatNumber(d.Seconds()) + " s"
	case d >= time.Millisecond:
		return formatNumber(d.Seconds()*1e3) + " ms"
	default:
		return formatNumber(d.Seconds()*1e6) + " µs"
	}
}

func formatBytes(bytes int64) string {
	if bytes == 0 {
		return "-"
	}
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
