"""Draw the charts and refresh the marked sections of the documentation from the results of `make bench`.

`compare` does this after a complete run, and with `--redraw`. The output depends only on the results file.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import matplotlib
import matplotlib.figure
from matplotlib.axes import Axes
from matplotlib.ticker import FuncFormatter, LogLocator, NullLocator

from benchmarks.results import (
    LATENCY_CHART,
    RESULTS,
    THROUGHPUT_CHART,
    Figure,
    Row,
    against_etcd,
    geometric_mean,
    pages,
    ratio,
    refresh,
    rounded,
    spread,
    values,
)

ROOT = RESULTS.parents[1]
DOCS = ROOT / "docs"
# The background is transparent, and each color has a contrast of about 4:1 with both white and near-black.
GRAY = "#757d87"
BLUE = "#2f81d6"
ORANGE = "#cc6318"
STYLE = {
    "font.size": 10,
    "text.color": GRAY,
    "axes.edgecolor": GRAY,
    "axes.labelcolor": GRAY,
    "axes.spines.left": False,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "grid.alpha": 0.25,
    "grid.color": GRAY,
    "legend.frameon": False,
    "xtick.color": GRAY,
    "ytick.color": GRAY,
    "ytick.major.size": 0,
    "svg.hashsalt": "kvnode",  # With a fixed salt, the same results give the same file.
}
GROUP_TITLES = {
    "core": "Core workloads",
    "further": "Further workloads",
    "single": "One caller",
    "grpcio": "node.transport=grpcio",
}
WIDTH_INCHES = 8
LINE_INCHES = 0.25


def _label_lines(axes: Axes, lines: Sequence[tuple[str, str]]) -> list[int]:
    """Label the vertical axis with (group, name) pairs under group titles, and return their positions."""
    labels: list[str] = []
    positions = []
    for group, name in lines:
        if GROUP_TITLES[group] not in labels:
            labels.append(GROUP_TITLES[group])
        positions.append(len(labels))
        labels.append(name)
    axes.set_yticks(range(len(labels)), labels)
    axes.set_ylim(len(labels) - 0.4, -0.6)
    for position, label in enumerate(axes.get_yticklabels()):
        label.set_fontweight("normal" if position in positions else "bold")
    axes.figure.set_size_inches(WIDTH_INCHES, 1 + LINE_INCHES * len(labels))
    return positions


def _use_log_scale(axes: Axes, title: str, steps: Sequence[float], prefix: str = "") -> None:
    axes.set_xscale("log")
    axes.xaxis.set_major_locator(LogLocator(subs=steps))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{prefix}{value:g}"))
    axes.set_xlabel(title)
    axes.grid(axis="x")


def _draw_guide(axes: Axes, position: int) -> None:
    axes.axhline(position, color=GRAY, alpha=0.2, linewidth=0.8)


def _plot(axes: Axes, position: float, figure: Figure, color: str, marker: str, label: str = "") -> None:
    axes.plot([figure.low, figure.high], [position, position], color=color, linewidth=1.5)
    axes.plot(figure.value, position, marker, color=color, markersize=5.5, label=label)


def draw_throughput(chart: matplotlib.figure.Figure, rows: Sequence[Row]) -> None:
    """Draw each workload's ratio to etcd with its spread, and the geometric mean."""
    lines = [(row["group"], row["name"], ratio(row)) for row in rows]
    if mean := geometric_mean(rows):
        lines.insert(sum(row["group"] == "core" for row in rows), ("core", "geometric mean", mean))
    axes = chart.subplots()
    positions = _label_lines(axes, [(group, name) for group, name, _ in lines])
    _use_log_scale(axes, "Throughput of kvnode as a multiple of etcd's (log scale)", (1, 2, 5), "×")
    axes.axvline(1, color=GRAY, linewidth=1.5)
    for position, (_, _, figure) in zip(positions, lines, strict=True):
        color = BLUE if figure.value >= 1 else ORANGE
        _draw_guide(axes, position)
        _plot(axes, position, figure, color, "D" if figure is mean else "o")
        axes.text(
            1.01,
            position,
            f"×{rounded(figure.value)}",
            color=color,
            fontweight="bold" if figure is mean else "normal",
            transform=axes.get_yaxis_transform(),
            verticalalignment="center",
        )
    low, high = axes.get_xlim()
    axes.set_xlim(min(low, 0.45), max(high, 2.2))
    axes.set_title("← etcd is faster", loc="left", color=ORANGE, fontsize=10)
    axes.set_title("kvnode is faster →", loc="right", color=BLUE, fontsize=10)


def draw_latency(chart: matplotlib.figure.Figure, rows: Sequence[Row]) -> None:
    """Draw the p50 and the p99 of both systems side by side, each with its spread."""
    panels = chart.subplots(1, 2, sharex=True, sharey=True)
    positions = _label_lines(panels[0], [(row["group"], row["name"]) for row in rows])
    for axes, percentile in zip(panels, ("p50", "p99"), strict=True):
        _use_log_scale(axes, "Latency in ms (log scale)", (1,))
        axes.set_title(f"{percentile} (lower is better)", fontsize=10, fontweight="bold")
        for position, row in zip(positions, rows, strict=True):
            ours, theirs = (
                spread(values(row, name, f"{percentile}_ms")) for name in (row["cluster"], "etcd")
            )
            _draw_guide(axes, position)
            _plot(axes, position - 0.15, ours, BLUE, "o", "kvnode")
            _plot(axes, position + 0.15, theirs, ORANGE, "s", "etcd")
    handles, labels = panels[0].get_legend_handles_labels()
    chart.legend(handles[:2], labels[:2], loc="outside upper right", ncols=2)


def publish(results_path: Path) -> None:
    """Write the charts and refresh README.md and docs/performance.md."""
    results = json.loads(results_path.read_text(encoding="utf-8"))
    for name, generated in pages(results).items():
        page = ROOT / name
        page.write_text(refresh(page.read_text(encoding="utf-8"), generated), encoding="utf-8")
    with matplotlib.rc_context(STYLE):
        for name, draw in ((THROUGHPUT_CHART, draw_throughput), (LATENCY_CHART, draw_latency)):
            chart = matplotlib.figure.Figure(layout="constrained")
            draw(chart, against_etcd(results["rows"]))
            (DOCS / name).parent.mkdir(exist_ok=True)
            chart.savefig(DOCS / name, transparent=True, metadata={"Date": None})
