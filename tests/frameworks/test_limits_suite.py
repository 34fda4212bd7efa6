"""Runs the strategy tests of limits against three nodes."""

from __future__ import annotations

import re

import pytest

from kvtesting import Cluster
from tests.frameworks.upstream import run_suite, upstream_tests


@pytest.mark.parametrize(("module", "count"), [("test_strategy.py", 18), ("aio/test_strategy.py", 19)])
def test_limits_suite_passes(kvnode_cluster: Cluster, module: str, count: int) -> None:
    """The suite's conftest.py is left out, because it needs Docker and the clients of other databases."""
    tests = upstream_tests("limits")
    options = ["-q", "-c", "/dev/null", "--rootdir=.", "--noconftest", "--asyncio-mode=auto"]
    plugins = ["-p", "pytest_asyncio.plugin", "-p", "limits_plugin"]
    arguments = ["-m", "pytest", *options, *plugins, str(tests / module)]
    output = run_suite(arguments, tests.parent, f"{kvnode_cluster.new_namespace_url()}?timeout=30")
    assert re.search(rf"^{count} passed(, \d+ warnings?)? in ", output, re.MULTILINE), output
