"""Tests the summary of `make bench` and the refresh of the marked sections in the documentation."""

from __future__ import annotations

import json
from typing import Any

import pytest

from benchmarks.results import (
    RESULTS,
    Figure,
    geometric_mean,
    pages,
    ratio,
    refresh,
    rounded,
    sections,
    summary_rows,
)
from tests.support.source_files import ROOT


def rounds(*rates: float, **more: Any) -> list[dict[str, Any]]:
    defaults = {"p50_ms": 1.0, "p99_ms": 5.0, "failed": 0, "cpu_us": 100.0, "anonymous_mib": [50.0] * 3}
    return [defaults | {"per_second": rate} | more for rate in rates]


def row(name: str, ours: list[Any], theirs: list[Any] | None, **more: Any) -> dict[str, Any]:
    found = {"name": name, "group": "core", "cluster": "kvnode", "baseline": theirs and "etcd"} | more
    return found | {"rounds": {found["cluster"]: ours} | ({found["baseline"]: theirs} if theirs else {})}


def results(*rows: dict[str, Any], **more: Any) -> dict[str, Any]:
    run = {"day": "2030-01-02", "commit": "abc", "kvnode": "compiled", "etcd": "3.5", "cores": 2}
    return run | {"rounds": 3, "seconds": 1.5, "rows": rows} | more


def generate(*rows: dict[str, Any]) -> dict[str, str]:
    return sections(results(*rows))


def test_ratio_divides_medians_and_takes_spread_from_paired_rounds() -> None:
    assert ratio(row("put", rounds(100, 300, 200), rounds(200, 100, 50))) == Figure(2.0, 0.5, 4.0)


def test_geometric_mean_covers_only_core_workloads() -> None:
    rows = [
        row("put", rounds(800), rounds(100)),
        row("get", rounds(50), rounds(100)),
        row("batch", rounds(1), rounds(100), group="further"),
    ]
    assert geometric_mean(rows) == pytest.approx((2, 2, 2))


@pytest.mark.parametrize(
    ("value", "text"), [(0.114, "0.11"), (1.5, "1.50"), (9.996, "10.0"), (355.4, "355"), (25_852, "25,900")]
)
def test_figures_have_at_most_three_significant_digits(value: float, text: str) -> None:
    assert rounded(value) == text


def test_list_names_only_workloads_in_which_etcd_is_faster() -> None:
    generated = generate(
        row("put", rounds(200), rounds(100)),
        row("get", rounds(200, p99_ms=15.0), rounds(100)),
        row("range", rounds(50), rounds(100)),
        row("put, TLS", rounds(50), rounds(100), group="tls", cluster="tls", baseline="etcd-tls"),
    )
    assert generated["etcd-faster"].splitlines() == [
        "- **range**: kvnode has ×0.50 (0.50–0.50) of etcd's throughput.",
        "- **get**: kvnode has ×3.00 (3.00–3.00) of etcd's p99 latency.",
    ]


def test_row_without_baseline_shows_its_spread_and_total_failures() -> None:
    table = generate(row("increment", rounds(30, 10, 20, failed=2), None, group="further"))["further"]
    assert table.splitlines()[-1] == "| increment | – | 20.0 (10.0–30.0) | – | 100 (100–100) | 6 | – |"


def test_variant_has_its_own_ratio_and_its_failures_count() -> None:
    put = row("put", rounds(200), rounds(100))
    put["rounds"]["sharded"] = rounds(50, failed=3)
    secured = row("put, TLS", rounds(150), rounds(50), group="tls", cluster="tls", baseline="etcd-tls")
    secured["rounds"]["kvnode"] = rounds(200)
    generated = generate(put, secured)
    cells = generated["core"].splitlines()[-1].split(" | ")
    assert (cells[1], cells[2], cells[-2]) == ("×2.00 (2.00–2.00)", "×0.50 (0.50–0.50)", "3")
    assert "| ×3.00 (3.00–3.00) | ×0.75 (0.75–0.75) |" in generated["tls"]


def test_transaction_latency_is_relative_to_put_of_one_caller() -> None:
    generated = generate(
        row("put, one caller", rounds(1, p50_ms=2.0), rounds(1), group="single"),
        row("transaction, two keys, one caller", rounds(1, p50_ms=5.0), rounds(1), group="single"),
    )
    assert "×2.50" in generated["transaction-latency"]


def test_refresh_replaces_only_marked_text() -> None:
    page = "A\n<!-- bench: one -->\nold\n<!-- /bench -->\nB\n<!-- bench: two -->\n<!-- /bench -->\nC"
    assert refresh(page, {"one": "1", "two": "2"}) == (
        "A\n<!-- bench: one -->\n\n1\n\n<!-- /bench -->\nB\n<!-- bench: two -->\n\n2\n\n<!-- /bench -->\nC"
    )


def test_refresh_rejects_missing_end_marker_instead_of_deleting_prose() -> None:
    page = "<!-- bench: one -->\nProse.\n<!-- bench: two -->\n<!-- /bench -->"
    with pytest.raises(ValueError, match="must mark"):
        refresh(page, {"one": "1", "two": "2"})


def test_readme_shows_put_and_the_worst_workloads() -> None:
    rows = [
        row("best", rounds(300), rounds(100)),
        row("worst", rounds(10), rounds(100), group="grpcio", cluster="grpcio"),
        row("put", rounds(200), rounds(100)),
        row("second core", rounds(60), rounds(100)),
        row("first core", rounds(50), rounds(100)),
        row("second further", rounds(30), rounds(100), group="further"),
        row("first further", rounds(20), rounds(100), group="further"),
        row("not beside etcd", rounds(1), rounds(100), group="tls", cluster="tls", baseline="etcd-tls"),
    ]
    chosen = [one["name"] for one in summary_rows(rows)]
    assert chosen == ["put", "first core", "first further", "worst"]


def test_readme_has_rows_only_for_the_scenarios_that_were_measured() -> None:
    failover = {"kvnode": {"outage_s": [0.4, 0.5, 0.9]}, "etcd": {"outage_s": [1.0, 1.2, 2.0]}}
    put = row("put", rounds(200), rounds(100, anonymous_mib=[70]))
    put["rounds"]["sharded"] = rounds(150, anonymous_mib=[60])
    measured = results(put, scenarios={"failover": failover})
    table, note = pages(measured)["README.md"]["summary"].split("\n\n")
    assert table.splitlines() == [
        "| Measurement | kvnode | kvnode, 8 shards | etcd 3.5 |",
        "| --- | ---: | ---: | ---: |",
        "| Requests/s: put | 200 (×2.00) | 150 (×1.50) | 100 |",
        "| Failover after `kill -9`, s | 0.50 | – | 1.20 |",
        "| Memory per node: under load, MiB | 50.0 | 60.0 | 70.0 |",
    ]
    assert "in 0 of 1 workloads" in note


@pytest.mark.parametrize("name", ["README.md", "docs/performance.md"])
def test_page_shows_the_saved_results(name: str) -> None:
    generated = pages(json.loads(RESULTS.read_text(encoding="utf-8")))[name]
    page = (ROOT / name).read_text(encoding="utf-8")
    assert page == refresh(page, generated), 'run make bench ARGS="compare --redraw"'
