// The charts of the README. A bar has the median and the range of a row's runs.

package main

import (
	"cmp"
	"fmt"
	"html"
	"os"
	"slices"
	"strings"
)

// A section has the panels of one kind of client. They are drawn in pairs.
type section struct {
	title  string
	panels []panel
}

// A panel shows one row on several stores.
type panel struct {
	row           string
	title, detail string // in the detail, # stands for the size
	stores        []string
	valkeyRow     string // if set, it has Valkey's runs
}

var (
	fleetStores  = []string{oursName, etcdName, valkeyName}
	allStores    = []string{oursName, etcdName, zooKeeperName, valkeyName}
	beyondStores = []string{oursName, valkeyName}
	etcdStores   = []string{oursName, etcdName}
)

// The rows are fixed, so that no run chooses its own best ones.
var sections = []section{
	{"Fleets: many programs with few calls in flight", []panel{
		{"fleet-64x1-put", "Puts", "64 programs × 1 caller, # keys", fleetStores, ""},
		{"fleet-64x1-get", "Gets", "64 programs × 1 caller, # keys", fleetStores, ""},
		{"fleet-8x32-put", "Puts", "8 programs × 32 callers, # keys", fleetStores, ""},
		{"fleet-8x32-get", "Gets", "8 programs × 32 callers, # keys", fleetStores, ""},
	}},
	{"One program with many calls in flight", []panel{
		{"shallow-put", "Puts", "256 in flight, # keys", allStores, ""},
		{"shallow-get", "Gets", "256 in flight, # keys", allStores, ""},
		{"program-put", "Puts", "4,096 in flight, # keys", allStores, ""},
		{"program-get", "Gets", "4,096 in flight, # keys", allStores, ""},
		{"overwritten-put", "Puts", "4,096 in flight, # keys *", beyondStores, "valkey-put"},
		{"overwritten-get", "Gets", "4,096 in flight, # keys *", beyondStores, "valkey-get"},
	}},
	{"The etcd API", []panel{
		{"80mb-update", "Updates", "96 in flight, # Kubernetes objects of 4 KiB", etcdStores, ""},
		{"light-put", "A node's CPU time for a put", "#/s, 1,000 keys; less is better", etcdStores, ""},
	}},
}

var chartNotes = []string{
	"Servers and clients share one host. Values have 256 B. Kubernetes objects compress to half, in distribKV only.",
	"All sync a put on two servers. Valkey has no consensus. Its gets and ZooKeeper's are not linearizable.",
	"Fleets use Go's Clerk, etcd's client and go-redis, all programs in one process. Only the Clerk batches a program's calls.",
	"One program uses Rust's Clerk, which batches. ZooKeeper and Valkey get pipelines of 64 or 256 from minimal clients.",
	"etcd gets one request for each key. Txns of many keys are faster.",
	"* Not alternating. distribKV has 4 GiB and one executor a node, and runs amid merges. Valkey has all keys in memory.",
	"etcd and ZooKeeper are not measured at that size.",
}

func chartRows() (names []string) {
	for _, s := range sections {
		for _, p := range s.panels {
			names = append(names, p.row, cmp.Or(p.valkeyRow, p.row))
		}
	}
	return names
}

const (
	margin     = 16
	panelWidth = 400
	labelWidth = 80
	barWidth   = 215
	linePitch  = 18

	titleStyle   = `font-size="17" font-weight="bold"`
	sectionStyle = `font-size="14" font-weight="bold"`
	headingStyle = `font-weight="bold"`
	noteStyle    = `font-size="12" font-weight="normal" fill="#59636e"`

	textColor  = "#1f2328"
	oursColor  = "#6aa7ea"
	otherColor = "#c3cad2"
)

type bar struct {
	label, color string
	figures      []float64 // of each run
	remark       string    // follows the median
}

// A chart is drawn on a white card, which is legible on light and dark pages.
type chart struct {
	opts    *options
	results results
	runs    []int // the number of runs of each panel
	err     error // the first reason not to write the chart
	svg     strings.Builder
}

func writeChart(opts *options, all results) error {
	c := &chart{opts: opts, results: all}
	y := c.text(margin, 30, titleStyle, "What programs get from three nodes") + margin/2
	for _, s := range sections {
		c.rect(margin, y+6, 2*panelWidth-margin, 1, otherColor)
		y = c.text(margin, y, sectionStyle, s.title) + margin/2
		for pair := range slices.Chunk(s.panels, 2) {
			y = max(c.panel(margin, y, pair[0]), c.panel(margin+panelWidth, y, pair[1])) + margin/2
		}
		y += margin / 2
	}
	y = c.text(margin, y, noteStyle, fmt.Sprintf(
		"Medians and ranges of %s alternating runs, without TLS. Each panel has its own scale.", c.runCount()))
	y = c.text(margin, y, noteStyle, chartNotes...)
	return c.write(opts.chartFile, 2*panelWidth+margin, y)
}

// writeNodesChart draws ratios, because the CPU quota decides the rates. The median rate follows each ratio.
func writeNodesChart(opts *options, all results) error {
	c := &chart{opts: opts, results: all}
	var bars []bar
	for _, nodes := range scaleNodes {
		rates := c.figures(fmt.Sprint(plainScalePrefix, nodes), oursName)
		bars = append(bars, bar{label: fmt.Sprint(nodes, " nodes"), color: oursColor, figures: rates})
	}
	c.countRuns(plainScalePrefix+"*", bars)
	if c.err != nil {
		return c.err
	}
	base := slices.Clone(bars[0].figures)
	for i, b := range bars {
		bars[i].remark = costRate.format(median(b.figures))
		for run := range b.figures {
			b.figures[run] /= base[run]
		}
	}
	_, size := c.row(fmt.Sprint(plainScalePrefix, zones))
	y := c.text(margin, 30, titleStyle, "Puts a second, relative to three nodes") + margin/2
	y = c.bars(margin, y, bars, func(ratio float64) string { return formatRatio(ratio) + "×" }) + margin/2
	y = c.text(margin, y, noteStyle,
		fmt.Sprintf("The load grows with the nodes, from %s to %s calls in flight.",
			formatCount(inFlightPerNode*zones), formatCount(inFlightPerNode*slices.Max(scaleNodes))),
		"The batches grow too, because the number of shards stays 8.",
		fmt.Sprintf("Each node has %d %% of a core. All share one host and its disk.", quotaPercent),
		fmt.Sprintf("Medians and ranges of %s runs. Three replicas, %s keys.", c.runCount(), formatCount(size)),
		"A ratio is the median of the runs' ratios, not a ratio of medians.")
	return c.write(opts.nodesChartFile, panelWidth+3*margin, y)
}

func (c *chart) row(name string) (r row, size int) {
	s := matching(allScenarios(c.opts), name)[0]
	return s.rows[0], s.size
}

// figures sets c.err unless all runs of the row have succeeded, because a range must not hide a failure.
func (c *chart) figures(name, store string) (figures []float64) {
	r, size := c.row(name)
	runs := c.results.find(name, size, store)
	for _, run := range runs {
		if figure := r.cost.of(run.sample); run.Failure == "" && figure > 0 {
			figures = append(figures, figure)
		}
	}
	var err error
	switch {
	case len(runs) == 0:
		err = fmt.Errorf("no chart: %s has not run on %s", name, store)
	case len(figures) < max(2, len(runs)):
		err = fmt.Errorf("no chart: %s needs --pairs 2 or more, without a failure", name)
	}
	c.err = cmp.Or(c.err, err)
	return figures
}

// countRuns sets c.err unless the bars have the same number of runs. Panels may differ in it, because they can
// come from several saved files.
func (c *chart) countRuns(name string, bars []bar) {
	first := bars[0]
	c.runs = append(c.runs, len(first.figures))
	for _, b := range bars {
		if len(b.figures) != len(first.figures) {
			c.err = cmp.Or(c.err, fmt.Errorf("no chart: %s has %d runs on %s, but %d on %s",
				name, len(first.figures), first.label, len(b.figures), b.label))
		}
	}
}

func (c *chart) runCount() string {
	least, most := slices.Min(c.runs), slices.Max(c.runs)
	if least == most {
		return fmt.Sprint(least)
	}
	return fmt.Sprint(least, " to ", most)
}

// panel, bars, text and remarked take the baseline of their first line, and return that of the next line.
func (c *chart) panel(x, y int, p panel) int {
	var bars []bar
	for _, store := range p.stores {
		name, color := p.row, otherColor
		switch store {
		case oursName:
			color = oursColor
		case valkeyName:
			name = cmp.Or(p.valkeyRow, p.row)
		}
		bars = append(bars, bar{label: store, color: color, figures: c.figures(name, store)})
	}
	c.countRuns(p.row, bars)
	if c.err != nil {
		return y
	}
	r, size := c.row(p.row)
	y = c.remarked(x, y, headingStyle, p.title, strings.ReplaceAll(p.detail, "#", formatCount(size)))
	return c.bars(x, y, bars, r.cost.format)
}

// bars has a linear scale that starts at zero.
func (c *chart) bars(x, y int, bars []bar, format func(float64) string) int {
	left, largest := x+labelWidth, 0.0
	for _, b := range bars {
		for _, figure := range b.figures {
			largest = max(largest, figure)
		}
	}
	length := func(figure float64) int { return max(1, int(figure/largest*barWidth)) }
	for _, b := range bars {
		c.text(x, y, "", b.label)
		least, most := left+length(slices.Min(b.figures)), left+length(slices.Max(b.figures))
		c.rect(left, y-12, length(median(b.figures)), 15, b.color)
		c.rect(least, y-5, most-least, 1, textColor)
		c.rect(least, y-8, 1, 7, textColor)
		c.rect(most, y-8, 1, 7, textColor)
		y = c.remarked(most+8, y, "", format(median(b.figures)), b.remark)
	}
	return y
}

func (c *chart) text(x, y int, style string, lines ...string) int {
	for _, line := range lines {
		fmt.Fprintf(&c.svg, `<text x="%d" y="%d" %s>%s</text>`+"\n", x, y, style, html.EscapeString(line))
		y += linePitch
	}
	return y
}

// remarked draws a line that ends with a remark in the style of the notes.
func (c *chart) remarked(x, y int, style, line, remark string) int {
	if remark == "" {
		return c.text(x, y, style, line)
	}
	fmt.Fprintf(&c.svg, `<text x="%d" y="%d" %s>%s <tspan dx="4" %s>%s</tspan></text>`+"\n",
		x, y, style, html.EscapeString(line), noteStyle, html.EscapeString(remark))
	return y + linePitch
}

func (c *chart) rect(x, y, width, height int, color string) {
	fmt.Fprintf(&c.svg, `<rect x="%d" y="%d" width="%d" height="%d" fill="%s"/>`+"\n",
		x, y, width, height, color)
}

func (c *chart) write(file string, width, height int) error {
	const card = `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d"
font-family="Helvetica, Arial, sans-serif" font-size="13" fill="%s">
<rect width="100%%" height="100%%" rx="6" fill="#ffffff"/>
%s</svg>
`
	if c.err != nil {
		return c.err
	}
	return os.WriteFile(file, fmt.Appendf(nil, card, width, height, textColor, c.svg.String()), 0o644)
}
