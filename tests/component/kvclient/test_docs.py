"""Runs the examples in docs/sdk.md, on the first page of the site and in docs/concepts/."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.doc_examples import Example, examples
from tests.support.fake_cluster import running_cluster

PAGES = ("sdk.md", "index.md", "concepts/shards.md", "concepts/transactions.md")
EXAMPLES = [example for page in PAGES for example in examples(page)]


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES, ids=str)
def test_sdk_page_example_runs(example: Example, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with running_cluster() as (cluster, _):
        example.run(cluster.uri)


def test_tracing_example_writes_otlp_json_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With every trace sampled, each operation in the file has its stages as child spans."""
    monkeypatch.chdir(tmp_path)
    (example,) = [example for example in EXAMPLES if "JsonLinesExporter" in example.code]
    code = example.code.replace("ParentBasedTraceIdRatio(0.01)", "ParentBasedTraceIdRatio(1.0)")
    with running_cluster() as (cluster, _):
        example._replace(code=code.replace("range(200)", "range(10)")).run(cluster.uri)
    (path,) = tmp_path.iterdir()
    resources = [
        resource
        for line in path.read_text(encoding="utf-8").splitlines()
        for resource in json.loads(line)["resourceSpans"]
    ]
    assert {"key": "service.name", "value": {"stringValue": "shop"}} in resources[0]["resource"]["attributes"]
    spans = [span for resource in resources for scope in resource["scopeSpans"] for span in scope["spans"]]
    children: dict[str, list[str]] = {span["spanId"]: [] for span in spans if span["name"] == "Put"}
    assert len(children) == 10
    for span in spans:
        if "parentSpanId" in span:
            children[span["parentSpanId"]].append(span["name"])
    assert all(sorted(names) == ["client.call", "client.queue"] for names in children.values())


def test_sdk_page_has_examples() -> None:
    """The example tests would pass vacuously if no examples were extracted."""
    assert len(EXAMPLES) >= 10
    assert len({example.page for example in EXAMPLES}) == len(PAGES)
