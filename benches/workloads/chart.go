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

// A panel shows one row on several stores.
type panel struct {
	row           string
	title, detail string // in the detail, # stands for the size
	stores        []string
	valkeyRow     string // if set, it has Valkey's runs, and etcd and ZooKeeper are not measured
}

var (
	allStores  = []string{oursName, etcdName, zooKeeperName, valkeyName}
	etcdStores = []string{oursName, etcdName}
)

// The rows are fixed, so that no run chooses its own best ones.
var panels = []panel{
	{"program-put", "Puts", "# keys, 4,096 calls in flight", allStores, ""},
	{"program-get", "Gets", "# keys, 4,096 calls in flight", allStores, ""},
	{"shallow-put", "Puts", "# keys, 256 calls in flight", allStores, ""},
	{"shallow-get", "Gets", "# keys, 256 calls in flight", allStores, ""},
	{"overwritten-put", "Puts", "# keys, 4,096 calls in flight *", allStores, "valkey-put"},
	{"overwritten-get", "Gets", "# keys, 4,096 calls in flight *", allStores, "valkey-get"},
	{"80mb-update", "Updates with the etcd API", "# Kubernetes objects of 4 KiB, 96 in flight", etcdStores, ""},
	{"light-put", "A node's CPU time for a put (less is better)", "etcd API, 1,000 keys, # puts a second", etcdStores, ""},
}

var chartNotes = []string{
	"Servers and client share one host. Values have 256 B. Kubernetes objects compress to half, in distribKV only.",
	"distribKV's Clerk batches concurrent calls. ZooKeeper and Valkey get pipelines of 64 or 256 from minimal clients.",
	"etcd's client does not batch: it sends one request for each key. Txns of many keys are faster.",
	"All sync a put on two servers. Valkey has no consensus. Its gets and ZooKeeper's are not linearizable.",
	"* Not alternating. distribKV has 4 GiB and one executor a node, and runs amid merges. Valkey has all keys in memory.",
}

func chartRows() (names []string) {
	for _, p := range panels {
		names = append(names, p.row, cmp.Or(p.valkeyRow, p.row))
	}
	return names
}

const (
	margin     = 16
	panelWidth = 400
	labelWidth = 80
	barWidth   = 215
	linePitch  = 19

	titleStyle   = `font-size="17" font-weight="bold"`
	headingStyle = `font-weight="bold"`
	noteStyle    = `font-size="12" fill="#59636e"`

	textColor  = "#1f2328"
	oursColor  = "#6aa7ea"
	otherColor = "#c3cad2"
)

type bar struct {
	label, color string
	figures      []float64 // of each run; none if the store is not measured
}

// A chart is drawn on a white card, which is legible on light and dark pages.
type chart struct {
	opts    *options
	results results
	pairs   int
	err     error // the first reason not to write the chart
	svg     strings.Builder
}

func writeChart(opts *options, all results) error {
	c := &chart{opts: opts, results: all}
	y := c.text(margin, 30, titleStyle, "What a program gets from three nodes") + margin
	for pair := range slices.Chunk(panels, 2) {
		y = max(c.panel(margin, y, pair[0]), c.panel(margin+panelWidth, y, pair[1])) + margin
	}
	y = c.text(margin, y, noteStyle, fmt.Sprintf(
		"Medians and ranges of %d alternating runs, without TLS. Each panel has its own scale.",
		c.pairs))
	y = c.text(margin, y, noteStyle, chartNotes...)
	return c.write(opts.chartFile, 2*panelWidth+margin, y)
}

// writeNodesChart shows only ratios, because the CPU quota decides the rates.
func writeNodesChart(opts *options, all results) error {
	c := &chart{opts: opts, results: all}
	smallest := fmt.Sprint(plainScalePrefix, zones)
	base := c.figures(smallest, oursName)
	var bars []bar
	for _, nodes := range scaleNodes {
		ratios := c.figures(fmt.Sprint(plainScalePrefix, nodes), oursName)
		if c.err != nil {
			return c.err
		}
		for i := range ratios {
			ratios[i] /= base[i]
		}
		bars = append(bars, bar{fmt.Sprint(nodes, " nodes"), oursColor, ratios})
	}
	_, size := c.row(smallest)
	y := c.text(margin, 30, titleStyle, "Puts a second, relative to three nodes") + margin/2
	y = c.bars(margin, y, bars, func(ratio float64) string { return formatRatio(ratio) + "×" }) + margin/2
	y = c.text(margin, y, noteStyle,
		fmt.Sprintf("Medians and ranges of %d runs. Three replicas, %s keys.", c.pairs, formatCount(size)),
		fmt.Sprintf("Each node has %d %% of a core and %d calls in flight.", quotaPercent, inFlightPerNode),
		"The shards stay 8, so their batches grow with the nodes.",
		"All nodes share one host and its disk.")
	return c.write(opts.nodesChartFile, panelWidth+2*margin, y)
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
	c.pairs = cmp.Or(c.pairs, len(runs))
	var err error
	switch {
	case len(runs) == 0:
		err = fmt.Errorf("no chart: %s has not run on %s", name, store)
	case len(figures) < max(2, len(runs)):
		err = fmt.Errorf("no chart: %s needs --pairs 2 or more, without a failure", name)
	case len(runs) != c.pairs:
		err = fmt.Errorf("no chart: %s has %d runs on %s, but other rows have %d", name, len(runs), store, c.pairs)
	}
	c.err = cmp.Or(c.err, err)
	return figures
}

// panel, bars and text take the baseline of their first line, and return that of the next line.
func (c *chart) panel(x, y int, p panel) int {
	var bars []bar
	for _, store := range p.stores {
		b := bar{label: store, color: otherColor}
		switch {
		case store == oursName:
			b.figures, b.color = c.figures(p.row, store), oursColor
		case p.valkeyRow == "":
			b.figures = c.figures(p.row, store)
		case store == valkeyName:
			b.figures = c.figures(p.valkeyRow, store)
		}
		bars = append(bars, b)
	}
	r, size := c.row(p.row)
	y = c.text(x, y, headingStyle, p.title)
	c.text(x, y-3, noteStyle, strings.ReplaceAll(p.detail, "#", formatCount(size)))
	return c.bars(x, y+linePitch, bars, r.cost.format)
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
		if len(b.figures) == 0 {
			y = c.text(left, y, noteStyle, "not measured at this size")
			continue
		}
		least, most := left+length(slices.Min(b.figures)), left+length(slices.Max(b.figures))
		c.rect(left, y-12, length(median(b.figures)), 15, b.color)
		c.rect(least, y-5, most-least, 1, textColor)
		c.rect(least, y-8, 1, 7, textColor)
		c.rect(most, y-8, 1, 7, textColor)
		y = c.text(most+8, y, "", format(median(b.figures)))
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
