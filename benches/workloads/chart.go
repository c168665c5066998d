// The chart of the README: a few rows, each with the median and the range of its pairs.

package main

import (
	"fmt"
	"html"
	"math"
	"os"
	"slices"
	"strings"
)

type chartRow struct {
	name, against, label string
	detail               string // # stands for the size
}

// The rows are fixed, so that no run chooses its own best ones.
var chartRows = []chartRow{
	{"program-put", etcdName, "Puts a second", "the Clerk; both sync on a quorum"},
	{"program-put", zooKeeperName, "Puts a second", "the Clerk; both sync on a quorum"},
	{"program-put", valkeyName, "Puts a second", "the Clerk; Valkey syncs, but has no consensus"},
	{"program-get", etcdName, "Gets a second", "the Clerk; both are linearizable"},
	{"program-get", zooKeeperName, "Gets a second", "the Clerk; ZooKeeper's are not linearizable"},
	{"program-get", valkeyName, "Gets a second", "the Clerk; Valkey's are not linearizable"},
	{"80mb-update", etcdName, "Updates a second", "etcd API, # Kubernetes objects of 4 KiB"},
	{"light-put", etcdName, "CPU time of a put", "etcd's Go client, # puts a second"},
}

func chartRowNames() string {
	var names []string
	for _, r := range chartRows {
		names = append(names, r.name)
	}
	return strings.Join(names, ",")
}

const (
	chartWidth = 900
	chartLeft  = 16
	oursRight  = 360
	otherRight = 520
	plotLeft   = 545
	plotRight  = 755
	ratioLeft  = 770
	plotTop    = 72
	barPitch   = 44

	textColor  = "#1f2328"
	mutedColor = "#59636e"
	gridColor  = "#d8dee4"
	winColor   = "#6aa7ea"
	lossColor  = "#f0964b"
	tieColor   = "#afb8c1"
)

type bar struct {
	label, detail string
	ours, other   string    // the medians
	advantages    []float64 // of each pair; above 1 if distribKV wins
}

func (b bar) color() string {
	switch {
	case slices.Min(b.advantages) > 1:
		return winColor
	case slices.Max(b.advantages) < 1:
		return lossColor
	default:
		return tieColor
	}
}

// chartBar fails unless all runs of the row have succeeded, because a range must not hide a failure.
func chartBar(r chartRow, lines []comparison) (bar, error) {
	at := slices.IndexFunc(lines, func(c comparison) bool {
		return c.row.name == r.name && c.against == r.against
	})
	if at < 0 {
		return bar{}, fmt.Errorf("no chart: %s has not run on %s", r.name, r.against)
	}
	c := lines[at]
	ratios, by := c.ratios(), c.row.cost
	if len(ratios) < 2 || len(ratios) < max(len(c.ours), len(c.other)) {
		return bar{}, fmt.Errorf("no chart: %s needs --pairs 2 or more, without a failure", r.name)
	}
	if !by.isHigherBetter() {
		for i := range ratios {
			ratios[i] = 1 / ratios[i]
		}
	}
	typical := func(runs results) string {
		var figures []float64
		for _, run := range runs {
			figures = append(figures, by.of(run.sample))
		}
		return by.format(median(figures))
	}
	detail := strings.ReplaceAll(r.detail, "#", formatCount(c.size))
	return bar{r.label, detail, typical(c.ours), r.against + " " + typical(c.other), ratios}, nil
}

func writeChart(file string, lines []comparison) error {
	var bars []bar
	for _, r := range chartRows {
		b, err := chartBar(r, lines)
		if err != nil {
			return err
		}
		bars = append(bars, b)
	}
	return os.WriteFile(file, []byte(drawChart(bars)), 0o644)
}

// drawChart draws on a white card, which is legible on light and dark pages. The scale is logarithmic.
func drawChart(bars []bar) string {
	low, high := -1.0, 1.0
	for _, b := range bars {
		low = min(low, math.Floor(math.Log2(slices.Min(b.advantages))))
		high = max(high, math.Ceil(math.Log2(slices.Max(b.advantages))))
	}
	x := func(ratio float64) int {
		return plotLeft + int((math.Log2(ratio)-low)/(high-low)*(plotRight-plotLeft))
	}
	bottom := plotTop + len(bars)*barPitch

	var svg canvas
	fmt.Fprintf(&svg, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" `+
		`viewBox="0 0 %[1]d %[2]d" font-family="Helvetica, Arial, sans-serif" font-size="13">`+"\n",
		chartWidth, bottom+40)
	svg.rect(0, 0, chartWidth, bottom+40, "#ffffff")
	svg.text(chartLeft, 30, `font-size="17" font-weight="bold"`, textColor, "What a program gets from three nodes")
	svg.text(oursRight, plotTop-8, alignEnd, mutedColor, oursName)
	svg.text(otherRight, plotTop-8, alignEnd, mutedColor, "other store")
	svg.text(plotLeft, plotTop-30, alignStart, mutedColor, "Advantage of distribKV (right is better)")
	svg.text(ratioLeft, plotTop-8, alignStart, mutedColor, "median (range)")
	for exponent := low; exponent <= high; exponent++ {
		ratio := math.Exp2(exponent)
		svg.rect(x(ratio), plotTop, 1, bottom-plotTop, gridColor)
		// Labels at every line would overlap.
		if int(exponent)%2 == 0 {
			svg.text(x(ratio), plotTop-8, alignMiddle, mutedColor, fmt.Sprint(ratio, "×"))
		}
	}
	for i, b := range bars {
		svg.bar(b, plotTop+i*barPitch+barPitch/2, x)
	}
	svg.rect(x(1), plotTop, 1, bottom-plotTop, textColor)
	svg.text(chartLeft, bottom+24, alignStart, mutedColor, fmt.Sprintf(
		"Medians and ranges of %d alternating runs. A gray bar has a range that includes 1.",
		len(bars[0].advantages)))
	return svg.String() + "</svg>\n"
}

const (
	alignStart  = `text-anchor="start"`
	alignMiddle = `text-anchor="middle"`
	alignEnd    = `text-anchor="end"`
)

type canvas struct {
	strings.Builder
}

// bar draws one row around the height y.
func (c *canvas) bar(b bar, y int, x func(float64) int) {
	c.text(chartLeft, y-3, `font-weight="bold"`, textColor, b.label)
	c.text(chartLeft, y+13, `font-size="12"`, mutedColor, b.detail)
	c.text(oursRight, y+4, alignEnd, textColor, b.ours)
	c.text(otherRight, y+4, alignEnd, textColor, b.other)
	c.text(ratioLeft, y+4, alignStart, textColor, formatSpread(b.advantages, formatRatio))
	end, least, most := x(median(b.advantages)), x(slices.Min(b.advantages)), x(slices.Max(b.advantages))
	c.rect(min(end, x(1)), y-10, max(end, x(1))-min(end, x(1)), 21, b.color())
	c.rect(least, y, most-least, 1, textColor)
	c.rect(least, y-4, 1, 9, textColor)
	c.rect(most, y-4, 1, 9, textColor)
}

func (c *canvas) rect(x, y, width, height int, color string) {
	fmt.Fprintf(c, `<rect x="%d" y="%d" width="%d" height="%d" fill="%s"/>`+"\n", x, y, width, height, color)
}

func (c *canvas) text(x, y int, attributes, color, text string) {
	fmt.Fprintf(c, `<text x="%d" y="%d" %s fill="%s">%s</text>`+"\n",
		x, y, attributes, color, html.EscapeString(text))
}
