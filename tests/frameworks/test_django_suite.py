"""Runs Django's own cache and session tests against three nodes."""

from __future__ import annotations

import re

import pytest

from kvtesting import Cluster
from tests.frameworks.upstream import run_suite, upstream_tests


@pytest.mark.parametrize(
    ("case", "count_min"),
    [("BlockingCache", 50), ("AsyncCache", 50), ("DjangoSessionEngine", 60), ("KvnodeSessionEngine", 60)],
)
def test_django_suite_passes(kvnode_cluster: Cluster, case: str, count_min: int) -> None:
    """`suites/django_cases.py` names the cases that are deselected. Later versions of Django have more."""
    arguments = ["-m", "django", "test", "--settings=django_settings", f"django_cases.{case}"]
    output = run_suite(
        arguments, upstream_tests("django"), f"{kvnode_cluster.new_namespace_url()}?timeout=30"
    )
    summary = re.search(r"^Ran (\d+) tests in .*\n\nOK$", output, re.MULTILINE)
    assert summary, output
    print(summary[0])
    assert int(summary[1]) >= count_min
