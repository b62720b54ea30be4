"""Draws the panels that it reads as JSON from its input into the file that its argument names."""

import json
import math
import sys
from typing import Any

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

COLUMNS_MAX = 3
# The background is transparent, so each color must contrast with both white and black.
TEXT, ORBIT, OTHERS = "#747c86", "#2f81f7", "#959da5"
STYLE = {"font.size": 11, "text.color": TEXT, "xtick.color": TEXT, "ytick.color": TEXT, "svg.hashsalt": "compare"}


def draw_bars(panels: list[dict[str, Any]]) -> Figure:
    columns = min(COLUMNS_MAX, len(panels))
    rows = math.ceil(len(panels) / columns)
    row_inches = 0.8 + 0.28 * len(panels[0]["bars"])
    figure = Figure(figsize=(1.8 + 2.7 * columns, rows * row_inches), layout="constrained")
    for index, panel in enumerate(panels):
        draw_panel(figure.add_subplot(rows, columns, index + 1), panel, with_names=index % columns == 0)
    return figure


def draw_panel(axes: Axes, panel: dict[str, Any], *, with_names: bool) -> None:
    names, values, is_orbit = zip(*panel["bars"], strict=True)
    lengths = [value or 0 for value in values]
    labels = ["–" if value is None else f"{value:,.{panel['decimals']}f}" for value in values]
    bars = axes.barh(names, lengths, height=0.7, color=[ORBIT if own else OTHERS for own in is_orbit])
    axes.bar_label(bars, labels, padding=4)
    axes.set_title(panel["title"], loc="left", fontsize=11, fontweight="bold")
    axes.set(xticks=[], xlim=(0, max(lengths) * 1.3), frame_on=False)
    axes.tick_params(left=False, labelleft=with_names)
    axes.invert_yaxis()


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
        given = json.load(sys.stdin)
        chart = draw_lines(given[0]) if "lines" in given[0] else draw_bars(given)
        chart.savefig(sys.argv[1], transparent=True, metadata={"Date": None, "Creator": None})
