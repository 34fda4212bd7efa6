"""Summarizes the results of `make bench` and formats them for the documentation. It performs no I/O.

The results describe the run and have one row per workload. A row names its `cluster` and its `baseline`,
which is None if it has none. Its `rounds` map these two, and the workload's variant, to the figures of every
round. `scenarios` maps the name of each scenario that was measured to the samples of each system.
"""

from __future__ import annotations

import math
import re
import statistics
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

RESULTS = Path(__file__).resolve().with_name("results.json")
THROUGHPUT_CHART = "images/performance-throughput.svg"
LATENCY_CHART = "images/performance-latency.svg"
GROUPS = ("core", "further", "single", "tls", "grpcio")
SHARDS = 8
"""The shards of the cluster "sharded". Three nodes have one shard by default."""
CLUSTER_LABELS = {
    "kvnode": "kvnode",
    "sharded": f"kvnode with {SHARDS} shards",
    "etcd": "etcd",
    "tls": "kvnode with TLS",
    "grpcio": "kvnode with grpcio",
}
CLOUD_DISK_LABELS = {
    "per_second": "Puts per second",
    "p999_ms": "p99.9, ms",
    "max_ms": "Slowest put, ms",
    "failed": "Failed puts",
    "anonymous_mib": "Anonymous memory per node, MiB",
}
SYSTEMS = ("kvnode", "sharded", "etcd")
README_WORKLOADS = ("put", "get", "transaction, two keys")
_MARKED = re.compile(r"<!-- bench: ([\w-]+) -->\n.*?<!-- /bench -->", re.DOTALL)

Row = Mapping[str, Any]


class Figure(NamedTuple):
    """A typical value and the range around it."""

    value: float
    low: float
    high: float

    def text(self, prefix: str = "") -> str:
        """Format the figure as, for example, "1,230 (1,100–1,310)"."""
        return f"{prefix}{rounded(self.value)} ({rounded(self.low)}–{rounded(self.high)})"


def rounded(value: float) -> str:
    """Format a value with three significant digits, but at most two decimals."""
    value = float(f"{value:.3g}") if value >= 1 else value
    return f"{value:,.{2 - min(2, int(math.log10(max(1, value))))}f}"


def values(row: Row, cluster: str, metric: str) -> list[float]:
    """Return a metric of one cluster for every round."""
    return [one[metric] for one in row["rounds"][cluster]]


def spread(samples: Sequence[float]) -> Figure:
    """Return the median, the minimum and the maximum."""
    return Figure(statistics.median(samples), min(samples), max(samples))


def quotient(dividends: Sequence[float], divisors: Sequence[float]) -> Figure:
    """Return the ratio of the medians, and the lowest and highest ratio within a round."""
    by_round = [dividend / divisor for dividend, divisor in zip(dividends, divisors, strict=True)]
    return Figure(statistics.median(dividends) / statistics.median(divisors), min(by_round), max(by_round))


def ratio(row: Row, metric: str = "per_second") -> Figure:
    """Return a metric of the cluster under test as a multiple of the baseline's."""
    return quotient(values(row, row["cluster"], metric), values(row, row["baseline"], metric))


def against_etcd(rows: Iterable[Row]) -> list[Row]:
    """Return the rows that were measured in turns with etcd."""
    return [row for row in rows if row["baseline"] == "etcd"]


def with_shards(rows: Iterable[Row]) -> list[Row]:
    """Return the rows that were also measured with `SHARDS` shards, with that cluster under test."""
    return [{**row, "cluster": "sharded"} for row in rows if "sharded" in row["rounds"]]


def geometric_mean(rows: Iterable[Row]) -> Figure | None:
    """Return the geometric means of the core workloads' ratios and of their bounds, if there are any."""
    ratios = [ratio(row) for row in against_etcd(rows) if row["group"] == "core"]
    return Figure(*map(statistics.geometric_mean, zip(*ratios, strict=True))) if ratios else None


def progress_line(row: Row) -> str:
    """Format the medians of a row for the terminal."""
    parts = [f"{row['name']:34}"]
    for cluster in row["rounds"]:
        rate, p50, p99, cpu = (
            statistics.median(values(row, cluster, metric))
            for metric in ("per_second", "p50_ms", "p99_ms", "cpu_us")
        )
        failed = sum(values(row, cluster, "failed"))
        parts.append(
            f"{cluster:6} {rate:7,.0f}/s p50 {p50:6.2f} p99 {p99:6.1f} ms {cpu:6,.0f} µs {failed} failed"
        )
    return " | ".join([*parts, ratio(row).text("×")] if row["baseline"] else parts)


def pages(results: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the marked sections of each page, by the page's path in the repository."""
    return {"README.md": {"summary": _summary(results)}, "docs/performance.md": sections(results)}


def sections(results: Mapping[str, Any]) -> dict[str, str]:
    """Return the Markdown for each marked section of docs/performance.md."""
    rows = results["rows"]
    return {
        "run": _paragraph(
            f"The figures are from one run on {results['day']}, on {results['cores']} cores, with "
            f"{results['rounds']} rounds of {results['seconds']:g} s per workload and system. kvnode is "
            f"commit `{results['commit']}`, {results['kvnode']}, and etcd is version {results['etcd']}."
        ),
        "throughput-chart": f"![The throughput of kvnode as a multiple of etcd's]({THROUGHPUT_CHART})",
        "latency-chart": f"![The p50 and p99 latency of kvnode and etcd]({LATENCY_CHART})",
        "mean": _means(rows),
        "etcd-faster": _etcd_faster(rows),
        "latency": _latency_table([row for row in rows if row["group"] != "single"]),
        "single-latency": _latency_table([row for row in rows if row["group"] == "single"]),
        "transaction-latency": _transaction_latency(rows),
        "memory": _memory_table(results),
        "failover": _scenario_table(results, "failover", {"outage_s": "Seconds until the next put"}),
        "cloud-disk": _scenario_table(results, "cloud-disk", CLOUD_DISK_LABELS),
    } | {group: _throughput_table([row for row in rows if row["group"] == group]) for group in GROUPS}


def refresh(page: str, generated: Mapping[str, str]) -> str:
    """Replace the text between each `<!-- bench: NAME -->` and the next `<!-- /bench -->`.

    Raises:
        ValueError: The page does not have exactly one marked section for each name.
    """
    marked = sorted(_MARKED.findall(page))
    if marked != sorted(generated):
        raise ValueError(f"the page marks the sections {marked}, but it must mark {sorted(generated)}")

    def section(at: re.Match[str]) -> str:
        return "\n\n".join(filter(None, (f"<!-- bench: {at[1]} -->", generated[at[1]], "<!-- /bench -->")))

    return _MARKED.sub(section, page)


def _paragraph(text: str, indent: str = "") -> str:
    return textwrap.fill(text, 110, subsequent_indent=indent, break_on_hyphens=False)


def _table(heads: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    alignment = ["---", *["---:"] * (len(heads) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (heads, alignment, *lines))


def _cell(row: Row, side: str, metric: str) -> str:
    return spread(values(row, row[side], metric)).text() if row[side] else "–"


def _means(rows: Sequence[Row]) -> str:
    sentences = []
    if mean := geometric_mean(rows):
        sentences.append(f"The geometric mean of the core workloads' ratios is **{mean.text('×')}**.")
    if mean := geometric_mean(with_shards(rows)):
        sentences.append(f"With {SHARDS} shards, it is {mean.text('×')}.")
    return _paragraph(" ".join(sentences))


def _throughput_table(rows: Sequence[Row]) -> str:
    def ratio_of(row: Row, **sides: str) -> str:
        changed = {**row, **sides}
        is_measured = {changed["cluster"], changed["baseline"]} <= row["rounds"].keys()
        return ratio(changed).text("×") if is_measured else "–"

    ratios: dict[str, dict[str, str]] = {"Ratio": {}}
    if with_shards(rows):
        ratios[f"Ratio, {SHARDS} shards"] = {"cluster": "sharded"}
    if any(row["cluster"] == "tls" for row in rows):
        ratios["Ratio to plaintext"] = {"baseline": "kvnode"}
    figures = ["Requests/s, kvnode", "Requests/s, etcd", "CPU µs, kvnode", "Failed, kvnode", "Failed, etcd"]
    return _table(
        ["Workload", *ratios, *figures],
        (
            [
                row["name"],
                *(ratio_of(row, **sides) for sides in ratios.values()),
                _cell(row, "cluster", "per_second"),
                _cell(row, "baseline", "per_second"),
                _cell(row, "cluster", "cpu_us"),
                f"{sum(one['failed'] for name in _kvnodes(row) for one in row['rounds'][name]):,}",
                f"{sum(values(row, row['baseline'], 'failed')):,}" if row["baseline"] else "–",
            ]
            for row in rows
        ),
    )


def _kvnodes(row: Row) -> list[str]:
    return [name for name in row["rounds"] if name != row["baseline"]]


def _latency_table(rows: Sequence[Row]) -> str:
    lines = []
    for row in rows:
        cells = [row["name"]]
        for metric in ("p50_ms", "p99_ms"):
            cells.append(_cell(row, "cluster", metric))
            cells.append(_cell(row, "baseline", metric) if row["baseline"] == "etcd" else "–")
        lines.append(cells)
    return _table(["Workload", "p50 ms, kvnode", "p50 ms, etcd", "p99 ms, kvnode", "p99 ms, etcd"], lines)


def _transaction_latency(rows: Sequence[Row]) -> str:
    by_name = {row["name"]: row for row in rows}
    transaction = by_name.get("transaction, two keys, one caller")
    put = by_name.get("put, one caller")
    if transaction is None or put is None:
        return ""
    factor = quotient(values(transaction, "kvnode", "p50_ms"), values(put, "kvnode", "p50_ms"))
    return (
        f"With one caller, the p50 of kvnode's two-key transaction is **{factor.text('×')}** that of its put."
    )


def _memory_under_load(rows: Sequence[Row]) -> dict[str, list[float]]:
    samples: dict[str, list[float]] = {}
    for row in rows:
        for cluster, rounds in row["rounds"].items():
            if row["group"] == "core" or cluster in ("tls", "grpcio"):
                samples.setdefault(cluster, []).extend(mib for one in rounds for mib in one["anonymous_mib"])
    return samples


def _samples(results: Mapping[str, Any], scenario: str, metric: str) -> dict[str, list[float]]:
    """Return each system's samples of a scenario's metric, or nothing if the scenario was not measured."""
    return {system: found[metric] for system, found in results.get("scenarios", {}).get(scenario, {}).items()}


def _memory_table(results: Mapping[str, Any]) -> str:
    idle = _samples(results, "idle", "anonymous_mib")
    samples = {f"{CLUSTER_LABELS[name]}, empty": found for name, found in idle.items()}
    samples |= {CLUSTER_LABELS[name]: found for name, found in _memory_under_load(results["rows"]).items()}
    lines = ([label, spread(found).text()] for label, found in samples.items())
    return _table(["Cluster", "Anonymous memory per node, MiB"], lines) if samples else ""


def _scenario_table(results: Mapping[str, Any], scenario: str, labels: Mapping[str, str]) -> str:
    def cell(metric: str, found: Sequence[float]) -> str:
        if metric == "failed":
            return f"{sum(found):,}"
        return spread(found).text() if len(found) > 1 else rounded(found[0])

    systems = results.get("scenarios", {}).get(scenario, {})
    lines = (
        [label, *(cell(metric, found[metric]) for found in systems.values())]
        for metric, label in labels.items()
    )
    return _table(["Measurement", *(CLUSTER_LABELS[name] for name in systems)], lines) if systems else ""


def summary_rows(rows: Sequence[Row]) -> list[Row]:
    """Choose the README's workloads, and order them from kvnode's best ratio to its worst.

    They are `README_WORKLOADS`, the worst core workload, the worst with default settings, and the worst.
    """
    worst_first = sorted(against_etcd(rows), key=ratio)
    chosen = [
        *(row for row in worst_first if row["name"] in README_WORKLOADS),
        *[row for row in worst_first if row["group"] == "core"][:1],
        *[row for row in worst_first if row["cluster"] == "kvnode"][:1],
        *worst_first[:1],
    ]
    return [row for row in reversed(worst_first) if row in chosen]


def _summary(results: Mapping[str, Any]) -> str:
    def throughput(row: Row, cluster: str) -> str:
        if cluster not in row["rounds"]:
            return "–"
        ours, theirs = (statistics.median(values(row, name, "per_second")) for name in (cluster, "etcd"))
        return rounded(ours) if cluster == "etcd" else f"{rounded(ours)} (×{rounded(ours / theirs)})"

    lines = []
    for row in summary_rows(results["rows"]):
        label = row["name"].replace(", grpcio", " on the optional grpcio transport")
        cells = [throughput(row, cluster) for cluster in (row["cluster"], "sharded", "etcd")]
        lines.append([f"Requests/s: {label}", *cells])
    for label, samples in {
        "Cloud disk: puts/s": _samples(results, "cloud-disk", "per_second"),
        "Cloud disk: p99.9 latency, ms": _samples(results, "cloud-disk", "p999_ms"),
        "Failover after `kill -9`, s": _samples(results, "failover", "outage_s"),
        "Memory per node: empty, MiB": _samples(results, "idle", "anonymous_mib"),
        "Memory per node: under load, MiB": _memory_under_load(results["rows"]),
    }.items():
        if samples:
            cells = [
                rounded(statistics.median(samples[name])) if name in samples else "–" for name in SYSTEMS
            ]
            lines.append([label, *cells])
    compared = against_etcd(results["rows"])
    lost = sum(ratio(row).value < 1 for row in compared)
    return "\n\n".join(
        [
            _table(["Measurement", "kvnode", f"kvnode, {SHARDS} shards", f"etcd {results['etcd']}"], lines),
            _paragraph(
                f"etcd had a higher throughput than the default of one shard in {lost} of {len(compared)} "
                f"workloads, and the table includes the worst. Commit `{results['commit']}` was measured, "
                f"{results['kvnode']}, with all nodes on one machine with {results['cores']} cores."
            ),
        ]
    )


def _etcd_faster(rows: Sequence[Row]) -> str:
    lines = []
    for row in sorted(against_etcd(rows), key=ratio):
        throughput = ratio(row)
        p99 = ratio(row, "p99_ms")
        findings = []
        if throughput.value < 1:
            findings.append(f"{throughput.text('×')} of etcd's throughput")
        if p99.value > 1:
            findings.append(f"{p99.text('×')} of etcd's p99 latency")
        if findings:
            lines.append(_paragraph(f"- **{row['name']}**: kvnode has {' and '.join(findings)}.", "  "))
    return (
        "\n".join(lines)
        or "In this run, etcd had neither a higher throughput nor a lower p99 in any workload."
    )
