"""Draws the panel that it reads as JSON from its input into the file that its argument names."""

import json
import sys
from typing import Any

from matplotlib import rc_context
from matplotlib.figure import Figure

# The background is transparent, so each color must contrast with both white and black.
TEXT, ORBIT, OTHERS = "#747c86", "#2f81f7", "#959da5"
STYLE = {"font.size": 11, "text.color": TEXT, "xtick.color": TEXT, "ytick.color": TEXT, "svg.hashsalt": "compare"}


def draw_bars(panel: dict[str, Any]) -> Figure:
    names, values, is_orbit = zip(*panel["bars"], strict=True)
    figure = Figure(figsize=(6.4, 0.8 + 0.28 * len(names)), layout="constrained")
    axes = figure.add_subplot()
    bars = axes.barh(names, values, height=0.7, color=[ORBIT if own else OTHERS for own in is_orbit])
    axes.bar_label(bars, [f"{value:,.{panel['decimals']}f}" for value in values], padding=4)
    axes.set_title(panel["title"], loc="left", fontsize=11, fontweight="bold")
    axes.set(xticks=[], xlim=(0, max(values) * 1.15), frame_on=False)
    axes.tick_params(left=False)
    axes.invert_yaxis()
    return figure


def draw_lines(panel: dict[str, Any]) -> Figure:
    figure = Figure(figsize=(6.4, 3.8), layout="constrained")
    axes = figure.add_subplot()
    for name, points, is_orbit in panel["lines"]:
        copies, rates = zip(*points, strict=True)
        axes.plot(copies, rates, "o-" if is_orbit else "s--", color=ORBIT if is_orbit else OTHERS, label=name)
        axes.set_xticks(copies)
    axes.set_title(panel["title"], loc="left", fontsize=11, fontweight="bold")
    axes.set_xlabel(panel["axis"], color=TEXT)
    axes.set(ylim=(0, None), frame_on=False)
    axes.grid(axis="y", color=OTHERS, alpha=0.3)
    axes.legend(frameon=False, loc="upper left")
    return figure


if __name__ == "__main__":
    with rc_context(STYLE):
        [given] = json.load(sys.stdin)
        chart = draw_lines(given) if "lines" in given else draw_bars(given)
        chart.savefig(sys.argv[1], transparent=True, metadata={"Date": None, "Creator": None})
