// The SVG chart of the ratios.

package main

import (
	"cmp"
	"errors"
	"fmt"
	"html"
	"math"
	"os"
	"slices"
	"strings"
)

const (
	chartWidth = 860
	labelRight = 400
	plotLeft   = 475
	plotRight  = 815
	plotTop    = 60
	barPitch   = 22

	// A bar ends at this power of ten or its inverse, so that one extreme ratio does not flatten the others.
	exponentMax = 2

	textColor = "#1f2328"
	gridColor = "#d8dee4"
	winColor  = "#2f7ed8"
	lossColor = "#e0701a"
)

type bar struct {
	label string
	ratio float64 // infinite if kvserver failed
	text  string
}

func (b bar) exponent() float64 {
	return max(-exponentMax, min(exponentMax, math.Log10(b.ratio)))
}

// chartBars returns the largest size of each row that ran on both servers, best ratio first.
func chartBars(lines []comparison) []bar {
	var bars []bar
	seen := map[string]bool{}
	for _, c := range slices.Backward(lines) {
		if seen[c.row.name] || c.against != etcdName || len(c.ours) == 0 {
			continue
		}
		if c.row.cost == costNone || c.row.cost.isHigherBetter() {
			continue
		}
		seen[c.row.name] = true
		label := fmt.Sprintf("%s (%s)", c.row.titleAt(c.size), c.row.cost)
		if ratios := c.ratios(); len(ratios) > 0 {
			bars = append(bars, bar{label, median(ratios), formatNumber(median(ratios))})
		} else if c.ours[0].Failure != "" {
			bars = append(bars, bar{label, math.Inf(1), "failed"})
		}
	}
	slices.SortStableFunc(bars, func(a, b bar) int { return cmp.Compare(a.ratio, b.ratio) })
	return bars
}

// writeChart draws on a white card, which is legible on light and dark pages.
func writeChart(file string, lines []comparison) error {
	bars := chartBars(lines)
	if len(bars) == 0 {
		return errors.New("no chart: no row has a cost on both servers")
	}
	low := min(-1, math.Floor(bars[0].exponent()))
	high := max(0.3, bars[len(bars)-1].exponent())
	x := func(exponent float64) int { return plotLeft + int((exponent-low)/(high-low)*(plotRight-plotLeft)) }
	bottom := plotTop + len(bars)*barPitch

	var svg canvas
	fmt.Fprintf(&svg, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" `+
		`viewBox="0 0 %[1]d %[2]d" font-family="Helvetica, Arial, sans-serif" font-size="13">`+"\n",
		chartWidth, bottom+16)
	svg.rect(0, 0, chartWidth, bottom+16, "#ffffff")
	svg.text(chartWidth/2, 24, "middle", "Cost of distribKV relative to etcd (log scale, lower is better)")
	for exponent := low; exponent <= high; exponent++ {
		label := fmt.Sprint(math.Pow10(int(exponent)))
		if exponent == 0 {
			label = "etcd = 1"
		}
		svg.rect(x(exponent), plotTop, 1, bottom-plotTop, gridColor)
		svg.text(x(exponent), plotTop-8, "middle", label)
	}
	for i, b := range bars {
		top := plotTop + i*barPitch + 4
		end := x(b.exponent())
		svg.text(labelRight, top+12, "end", b.label)
		if b.ratio <= 1 {
			svg.rect(end, top, x(0)-end, 14, winColor)
			svg.text(end-5, top+12, "end", b.text)
		} else {
			svg.rect(x(0), top, end-x(0), 14, lossColor)
			svg.text(end+5, top+12, "start", b.text)
		}
	}
	svg.rect(x(0), plotTop, 1, bottom-plotTop, textColor)
	return os.WriteFile(file, []byte(svg.String()+"</svg>\n"), 0o644)
}

type canvas struct {
	strings.Builder
}

func (c *canvas) rect(x, y, width, height int, color string) {
	fmt.Fprintf(c, `<rect x="%d" y="%d" width="%d" height="%d" fill="%s"/>`+"\n", x, y, width, height, color)
}

func (c *canvas) text(x, y int, anchor, text string) {
	fmt.Fprintf(c, `<text x="%d" y="%d" text-anchor="%s" fill="%s">%s</text>`+"\n",
		x, y, anchor, textColor, html.EscapeString(text))
}
