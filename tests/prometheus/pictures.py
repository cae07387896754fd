"""Pictures of the dashboards' panels, drawn from the series that a real Prometheus has. Grafana shows the same series with the
same titles, units and places; these are made without it, and say so.

Needs matplotlib (with Pillow), which nothing else here does.
"""

import io
import json
import math
import pathlib
import re
import time

import matplotlib

matplotlib.use("Agg")
from matplotlib import pyplot
from matplotlib.ticker import FixedLocator, FuncFormatter, MaxNLocator
from PIL import Image

BOARDS = pathlib.Path(__file__).resolve().parents[2] / "grafana" / "dashboards"
# Of these boards, these rows.
SHOWN = {"internals": ["Siblings", "Hints", "Repair"]}
INK, FAINT, GRID, PAPER = "#24292f", "#6e7781", "#e4e7eb", "#ffffff"
LINES = ["#1f77b4", "#e07b00", "#2e9e5b", "#c23b3b", "#8c62b8", "#8a6d3b", "#d667a8", "#5f6b7a", "#b5a400", "#17a2b8"]
COLOURS = {"green": "#2e9e5b", "orange": "#d97706", "red": "#c23b3b", "text": INK}
DPI, UNIT_WIDTH, UNIT_HEIGHT = 100, 0.58, 0.33
MOST_NAMES = 8


def draw(prometheus, directory):
    directory.mkdir(parents=True, exist_ok=True)
    for name, rows in SHOWN.items():
        board = json.loads((BOARDS / f"{name}.json").read_text())
        save(picture(prometheus, board, rows), directory / f"{name}.png")


def picture(prometheus, board, rows):
    panels, bottom = chosen(board["panels"], rows)
    figure = pyplot.figure(figsize=(24 * UNIT_WIDTH, (bottom + 1.6) * UNIT_HEIGHT), dpi=DPI, facecolor=PAPER)
    height = bottom + 1.6
    note = "drawn with matplotlib from the series of a real cluster, not by Grafana"
    figure.text(0.008, 1 - 0.8 / height, board["title"], size=13, weight="bold", color=INK, va="center")
    figure.text(0.992, 1 - 0.8 / height, note, size=8, color=FAINT, va="center", ha="right")
    marks = [point for _, points in prometheus.since_the_start(asked(board["annotations"]["list"][1]["target"]["expr"])) for point in begins(points)]
    for panel in panels:
        place = panel["gridPos"]
        top = 1 - (place["y"] + 1.6) / height
        if panel["type"] == "row":
            figure.text(0.008, top - 0.5 / height, panel["title"], size=10, weight="bold", color=FAINT, va="center")
            continue
        left, width = place["x"] / 24, place["w"] / 24
        # Room for the title above, and for times and names below.
        over, under, aside = (1.1, 0.3, 0.006) if panel["type"] == "stat" else (1.2, 2.2, 0.036)
        box = [left + aside, top - (place["h"] - under) / height, width - aside - 0.01, (place["h"] - over - under) / height]
        figure.text(left + 0.008, top - 0.6 / height, panel["title"], size=8.5, color=INK, va="center")
        axes = figure.add_axes(box)
        (stat if panel["type"] == "stat" else graph)(axes, panel, list(series_of(prometheus, panel)), prometheus.began, marks)
    return figure


def chosen(panels, titles):
    """The panels of these rows, one row below the other, and where they end."""
    shown, bottom, start, wanted = [], 0, 0, False
    for panel in panels:
        if panel["type"] == "row":
            wanted, start, top = panel["title"] in titles, panel["gridPos"]["y"], bottom
        if wanted:
            place = {**panel["gridPos"], "y": panel["gridPos"]["y"] - start + top}
            shown.append({**panel, "gridPos": place})
            bottom = max(bottom, place["y"] + place["h"])
    return shown, bottom


def begins(points):
    """When something began that is above 0 while it lasts."""
    return [at for (_, before), (at, value) in zip([(0, 0), *points], points) if before <= 0 < value]


def asked(expr):
    for name, value in (("$__rate_interval", "20s"), ("$job", ".+"), ("$instance", ".+")):
        expr = expr.replace(name, value)
    return expr


def series_of(prometheus, panel):
    for target in panel["targets"]:
        for labels, points in prometheus.since_the_start(asked(target["expr"])):
            labels = {**labels, "instance": node(labels.get("instance", ""))}
            legend = target["legendFormat"]
            yield re.sub(r"{{(\w+)}}", lambda found: labels.get(found[1], ""), "" if legend == "__auto" else legend), points


def node(instance):
    """As the nodes of the test are called."""
    return re.sub(r"^10\.78\.0\.(\d+):\d+$", r"node-\1", instance)


def stat(axes, panel, series, *_):
    points = next((points for _, points in series), [(0, 0.0)])
    value, unit = points[-1][1], panel["fieldConfig"]["defaults"]["unit"]
    steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
    colour = COLOURS[[step["color"] for step in steps if step["value"] is None or value >= step["value"]][-1]]
    axes.fill_between([at for at, _ in points], [value for _, value in points], color=colour, alpha=0.12, linewidth=0)
    axes.plot([at for at, _ in points], [value for _, value in points], color=colour, linewidth=0.8, alpha=0.6)
    axes.set_ylim(0, max(1e-9, *(value * 1.6 for _, value in points)))
    axes.margins(x=0)
    axes.text(0.5, 0.5, short(value, unit), transform=axes.transAxes, size=20, weight="bold", color=colour, ha="center", va="center")
    axes.axis("off")


def graph(axes, panel, series, began, marks):
    defaults = panel["fieldConfig"]["defaults"]
    series = sorted(series, key=lambda one: one[0])
    if "stacking" in defaults["custom"]:
        stack(axes, series)
    else:
        for at, (name, points) in enumerate(series):
            axes.plot([at for at, _ in points], [value for _, value in points], color=LINES[at % len(LINES)], linewidth=1, label=name)
    for mark in marks:
        axes.axvline(mark, color=COLOURS["red"], linewidth=0.8, linestyle=":")
    if defaults.get("min") == 0:
        axes.set_ylim(bottom=0)
    if not any(value for _, points in series for _, value in points):
        axes.set_ylim(0, 1)
    axes.set_xlim(began, time.time())
    minutes = math.ceil((time.time() - began) / 60)
    axes.xaxis.set_major_locator(FixedLocator([began + 60 * minute for minute in range(0, minutes, math.ceil(minutes / 5))]))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda at, _: f"{(at - began) / 60:.0f} min"))
    axes.yaxis.set_major_locator(MaxNLocator(4))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: short(value, defaults["unit"])))
    axes.tick_params(labelsize=6.5, colors=FAINT, length=0)
    axes.grid(color=GRID, linewidth=0.6)
    axes.set_axisbelow(True)
    for side in axes.spines.values():
        side.set_visible(False)
    handles, names = axes.get_legend_handles_labels()
    if any(names):
        axes.legend(handles[:MOST_NAMES], names[:MOST_NAMES], loc="upper center", bbox_to_anchor=(0.5, -0.13), ncols=4, fontsize=6, frameon=False, labelcolor=INK,
                    handlelength=1, columnspacing=1, borderaxespad=0)


def stack(axes, series):
    times = sorted({at for _, points in series for at, _ in points})
    values = [[dict(points).get(at, 0.0) for at in times] for _, points in series]
    if times:
        colours = [LINES[at % len(LINES)] for at in range(len(series))]
        axes.stackplot(times, values, labels=[name for name, _ in series], colors=colours, alpha=0.55, linewidth=0)


def short(value, unit):
    """A number as Grafana shows it in this unit."""
    if unit == "percentunit":
        return f"{value * 100:.3g} %"
    if unit == "s":
        for factor, name in ((1, "s"), (1e3, "ms"), (1e6, "µs")):
            if abs(value) * factor >= 1 or name == "µs":
                return f"{value * factor:.3g} {name}" if value else "0 s"
    step, names = (1024, ["B", "KiB", "MiB", "GiB", "TiB"]) if unit in ("bytes", "Bps") else (1000, ["", "K", "M", "G", "T"])
    at = 0
    while abs(value) >= step and at < len(names) - 1:
        value, at = value / step, at + 1
    after = {"Bps": "/s", "ops": "/s", "cps": "/s"}.get(unit, "")
    return f"{value:.3g} {names[at]}".strip() + after


def save(figure, path):
    """With few colours, so that it is small."""
    whole = io.BytesIO()
    figure.savefig(whole, facecolor=PAPER)
    pyplot.close(figure)
    Image.open(whole).convert("RGB").quantize(200, dither=Image.Dither.NONE).save(path, optimize=True)
