"""Checks that the alerts, the dashboard and the docs agree with the metric definitions."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvnode.metrics.definitions import FAMILIES
from tools import dashboard, doc_tables

ROOT = Path(__file__).resolve().parents[3]
ALERTS = ROOT / "monitoring/prometheus/alerts.yml"
SCRAPES = ROOT / "monitoring/prometheus/prometheus.yml"
DASHBOARD = ROOT / "monitoring/grafana/kvnode.json"
BUILTIN_METRICS = {
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
    "process_virtual_memory_bytes",
    "process_open_fds",
    "process_max_fds",
    "process_start_time_seconds",
    "up",
    "python_gc_collections_total",
    "python_gc_objects_collected_total",
    "python_gc_objects_uncollectable_total",
}
"""Metrics that Prometheus and its client library add."""
NAME = re.compile(r"(?<![\w:])(?:kvnode|process|python)_[a-z_]+|(?<![\w:])up(?=\{)")


def names_of_samples() -> set[str]:
    """Return every sample name that a query may use."""
    found = set(BUILTIN_METRICS)
    for family in FAMILIES:
        suffixes = {"counter": ["_total"], "info": ["_info"], "histogram": ["_bucket", "_count", "_sum"]}.get(
            family.kind, [""]
        )
        found.update(family.name + suffix for suffix in suffixes)
    return found


def labels_of(name: str) -> set[str]:
    """Return the labels of a sample, including those that Prometheus adds when it scrapes."""
    bare = re.sub(r"_(total|info|bucket|count|sum)$", "", name)
    family = next((family for family in FAMILIES if bare == family.name or name == family.name), None)
    return {
        "job",
        "instance",
        *(family.labels if family else ()),
        *(("le",) if name.endswith("_bucket") else ()),
    }


RUNBOOKS = (
    "docs/operations/alerts.md",
    "docs/operations/backups.md",
    "docs/operations/disk_space.md",
    "docs/latency.md",
    "docs/partial_failures.md",
)


def rules() -> list[dict[str, Any]]:
    """Return all rules in alerts.yml."""
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def panels() -> list[dict[str, Any]]:
    """Return all panels of the dashboard."""
    found: list[dict[str, Any]] = json.loads(DASHBOARD.read_text())["panels"]
    return found


def expressions() -> Iterator[tuple[str, str]]:
    """Yield every PromQL expression with the name of its rule, panel or variable."""
    for rule in rules():
        yield rule.get("alert") or rule["record"], rule["expr"]
    for panel in panels():
        for target in panel.get("targets", ()):
            yield panel["title"], target["expr"]
    for variable in json.loads(DASHBOARD.read_text())["templating"]["list"]:
        yield variable["name"], variable.get("definition", "")


def test_expressions_use_existing_metrics() -> None:
    known = names_of_samples()
    recorded = {rule["record"] for rule in rules() if "record" in rule}
    for where, expression in expressions():
        for name in NAME.findall(expression):
            assert name in known, f"{where}: {name}"
        for name in re.findall(r"kvnode:\w+:\w+", expression):
            assert name in recorded, f"{where}: {name}"
        assert where in ("datasource",) or NAME.search(expression) or "kvnode:" in expression, where


def test_expressions_select_by_existing_labels() -> None:
    """A selector with an unknown label silently matches nothing."""
    for where, expression in expressions():
        for name, selector in re.findall(r"((?:kvnode|process)_[a-z_]+)\{([^}]*)\}", expression):
            for label in re.findall(r"(\w+)\s*(?:=~|!~|!=|=)", selector):
                assert label in labels_of(name), f"{where}: {name} has no label {label}"


def test_every_alert_has_severity_summary_description_and_runbook() -> None:
    alerts = [rule for rule in rules() if "alert" in rule]
    assert len(alerts) >= 15
    assert len({alert["alert"] for alert in alerts}) == len(alerts)
    for alert in alerts:
        assert alert["alert"].startswith("Kvnode")
        assert alert["labels"]["severity"] in ("critical", "warning")
        assert set(alert["annotations"]) == {"summary", "description", "runbook"}
        assert len(alert["annotations"]["description"]) > 60
        assert alert["annotations"]["runbook"].partition("#")[0] in RUNBOOKS


def test_dashboard_file_is_up_to_date() -> None:
    """If this test fails, run `python tools/dashboard.py`."""
    assert DASHBOARD.read_text() == dashboard.text()


def test_alerts_count_every_kind_of_request() -> None:
    """If the selectors are out of date, run `python tools/dashboard.py`."""
    assert dashboard.main(["--check"]) == 0
    selectors = re.findall(r'operation=~"([^"]+)"', ALERTS.read_text())
    assert selectors
    for selector in selectors:
        assert {"put", "increment", "grant", "etcd_put"} <= set(selector.split("|"))
        assert "batch" not in selector


def test_dashboard_is_valid_for_grafana() -> None:
    """Grafana 10 needs a schema version, variables, and non-overlapping panels with a data source."""
    document = json.loads(DASHBOARD.read_text())
    assert document["schemaVersion"] >= 39
    assert document.get("id") is None
    assert [variable["name"] for variable in document["templating"]["list"]] == [
        "datasource",
        "job",
        "instance",
    ]
    taken: set[tuple[int, int]] = set()
    for panel in document["panels"]:
        position = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(position["x"], position["x"] + position["w"])
            for y in range(position["y"], position["y"] + position["h"])
        }
        assert not cells & taken, panel["title"]
        assert max(x for x, _ in cells) < 24
        taken |= cells
        if panel["type"] == "row":
            continue
        assert panel["description"]
        assert panel["datasource"]["uid"] == "${datasource}"
        assert panel["targets"]
        assert all(
            target["datasource"]["uid"] == "${datasource}" and target["refId"] for target in panel["targets"]
        )
    assert len({panel["id"] for panel in document["panels"]}) == len(document["panels"])


def test_docs_list_exactly_the_defined_metrics() -> None:
    """If this test fails, run `python tools/doc_tables.py`."""
    text = doc_tables.METRICS_PAGE.read_text()
    assert doc_tables.update_page(text) == text
    known = names_of_samples() | {doc_tables.query_name(family) for family in FAMILIES}
    named = set(NAME.findall(text))
    assert named <= known
    assert {doc_tables.query_name(family) for family in FAMILIES} <= named
    assert BUILTIN_METRICS - {"up"} <= named


def test_example_prometheus_config_loads_alerts_and_scrapes_their_job() -> None:
    example = yaml.safe_load(SCRAPES.read_text())
    assert example["rule_files"] == [ALERTS.name]
    assert [job["job_name"] for job in example["scrape_configs"]] == ["kvnode"]
    assert any('up{job="kvnode"}' in expression for _, expression in expressions())


@pytest.fixture
def promtool() -> str:
    """Return the path of promtool, or skip the test if it is not installed."""
    found = shutil.which("promtool")
    if found is None:
        pytest.skip("promtool is not installed: on Debian, apt-get install prometheus")
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "check rules alerts.yml",
        "test rules alerts.test.yml alerts.hours.test.yml",
        "check config prometheus.yml",
    ],
    ids=lambda each: each[:10],
)
def test_promtool_accepts_rules_and_config(promtool: str, command: str) -> None:
    done = subprocess.run([promtool, *command.split()], cwd=ALERTS.parent, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
