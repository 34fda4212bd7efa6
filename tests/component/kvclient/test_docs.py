"""The examples in docs/sdk.md run as they stand."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvclient import errors
from tests.support.doc_examples import Example, examples
from tests.support.fake_cluster import running_cluster

EXAMPLES = examples("sdk.md")


@pytest.mark.slow
@pytest.mark.parametrize("example", EXAMPLES, ids=str)
def test_sdk_page_example_runs(example: Example, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It raises nothing."""
    monkeypatch.chdir(tmp_path)
    with running_cluster() as (cluster, _):
        example.run(cluster.uri)


def test_sdk_page_tracing_example_writes_what_tools_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With everything sampled: a file of OTLP JSON lines, in which each operation of the application has its stages."""
    monkeypatch.chdir(tmp_path)
    (example,) = [example for example in EXAMPLES if "JsonLinesExporter" in example.code]
    code = example.code.replace("ParentBasedTraceIdRatio(0.01)", "ParentBasedTraceIdRatio(1.0)")
    with running_cluster() as (cluster, _):
        example._replace(code=code.replace("range(200)", "range(10)")).run(cluster.uri)
    (path,) = tmp_path.iterdir()
    resources = [
        one
        for line in path.read_text(encoding="utf-8").splitlines()
        for one in json.loads(line)["resourceSpans"]
    ]
    assert {"key": "service.name", "value": {"stringValue": "shop"}} in resources[0]["resource"]["attributes"]
    spans = [span for one in resources for scope in one["scopeSpans"] for span in scope["spans"]]
    below: dict[str, list[str]] = {span["spanId"]: [] for span in spans if span["name"] == "Put"}
    assert len(below) == 10
    for span in spans:
        if "parentSpanId" in span:
            below[span["parentSpanId"]].append(span["name"])
    assert all(sorted(names) == ["client.call", "client.queue"] for names in below.values())


def test_sdk_page_has_examples() -> None:
    """The pattern above finds them."""
    assert len(EXAMPLES) >= 10


def _below(kind: type[errors.KvError]) -> Iterator[str]:
    for child in kind.__subclasses__():
        if child.__module__ == errors.__name__:
            yield child.__name__
            yield from _below(child)


def test_sdk_page_every_exception_is_in_its_table() -> None:
    """What can be raised can be looked up."""
    page = EXAMPLES[0].page
    table = "".join(
        line for line in page.read_text(encoding="utf-8").splitlines(keepends=True) if line.startswith("| `")
    )
    assert [name for name in _below(errors.KvError) if f"`{name}`" not in table] == []
