"""Runs Celery's own canvas and task tests on kvnode and on Redis, and compares their outcomes.

The suite waits for about 25 minutes, so pytest collects this file only by its name: `make celery-suite`.
"""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from xml.etree import ElementTree

import pytest

from kvctl.playground.daemons import free_base_port
from kvtesting import Cluster
from tests.frameworks.adapter_support import patient
from tests.frameworks.upstream import run_suite, upstream_tests
from tests.support.programs import program
from tests.support.source_files import ROOT

REPORTS = ROOT / "build" / "test-results"
ATTEMPTS = 6
"""Several tests depend on timing, so Celery's own CI repeats failed tests too."""
DIFFERENCES = {
    "test_chord::test_chord_on_error": ("passed", "failed"),
    "test_chord::test_error_propagates_from_chord": ("xfailed", "failed"),
    "test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": ("passed", "failed"),
    "test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": ("passed", "failed"),
}
"""The outcomes on Redis and on kvnode wherever they differ. docs/frameworks/celery.md explains each one."""


def outcomes(name: str, tests: Path, backend_url: str | None) -> dict[str, str]:
    """Run the suite with its own Redis server as the broker, which is also the backend by default."""
    port = str(free_base_port(1))
    redis_url = f"redis://127.0.0.1:{port}"
    options = ["-c", "/dev/null", "--rootdir=.", "-o", "python_classes=test_*"]
    options += ["-o", "python_files=test_canvas.py test_tasks.py", "-o", f"cache_dir=.cache-{name}"]
    plugins = ["-p", "celery.contrib.pytest", "-p", "pytest_timeout", "-p", "celery_plugin"]
    command = [program("redis-server"), "--bind", "127.0.0.1", "--port", port, "--save", ""]
    variables = {
        "TEST_BROKER": redis_url,
        "TEST_BACKEND": backend_url or redis_url,
        "WORKER_LOGLEVEL": "INFO",
    }
    variables |= {"REDIS_HOST": "127.0.0.1", "REDIS_PORT": port}
    expected_failures = set(DIFFERENCES if backend_url else ())
    found: dict[str, str] = {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert any("Ready to accept connections" in line for line in server.stdout)
            for attempt in range(ATTEMPTS):
                report = REPORTS / f"celery-suite-{name}-{attempt}.xml"
                selection = ["--last-failed" if attempt else "--cache-clear", f"--junitxml={report}"]
                arguments = ["-m", "pytest", *options, *plugins, *selection, "t/integration"]
                run_suite(arguments, tests.parent, "", **variables)
                found |= dict(map(outcome_of, ElementTree.parse(report).iter("testcase")))
                if {test for test in found if found[test] == "failed"} <= expected_failures:
                    break
        finally:
            server.kill()
    return found


def outcome_of(case: ElementTree.Element) -> tuple[str, str]:
    """Return the name and the outcome of a test in a JUnit report."""
    name = f"{case.attrib['classname'].rpartition('.')[2]}::{case.attrib['name']}"
    if case.find("failure") is not None or case.find("error") is not None:
        return name, "failed"
    if (skipped := case.find("skipped")) is not None:
        return name, "xfailed" if skipped.get("type") == "pytest.xfail" else "skipped"
    return name, "passed"


@pytest.mark.timeout(5_400)
def test_celery_suite_differs_from_redis_only_as_documented(kvnode_cluster: Cluster) -> None:
    tests = upstream_tests("celery", "t")
    url = f"rediskv+{patient(kvnode_cluster.new_namespace_url())}"
    with ThreadPoolExecutor() as pool:
        redis, kvnode = pool.map(outcomes, ("redis", "kvnode"), (tests, tests), (None, url))
    assert len(redis) >= 300
    differences = {name: (redis[name], kvnode[name]) for name in redis if redis[name] != kvnode[name]}
    assert differences == DIFFERENCES
    assert "failed" not in redis.values()
