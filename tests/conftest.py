"""Hooks and fixtures of all tests. They isolate each test from the caller's environment and from earlier logging settings."""

from __future__ import annotations

import gc
import os
from collections.abc import Generator, Iterator

import pytest
import structlog
from hypothesis import HealthCheck, settings

from tests.support.loggers import forget_configured_loggers

settings.register_profile(
    "tests", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("tests")
# Where a proxy leads to the web, tests still reach what they start themselves (urllib and grpcio's plain channels obey it).
os.environ["no_proxy"] = ",".join(filter(None, (os.environ.get("no_proxy"), "127.0.0.1", "localhost")))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn skips into failures if the environment variable NO_SKIPS is set."""
    report = yield
    if report.skipped and os.environ.get("NO_SKIPS") and isinstance(report.longrepr, tuple):
        report.outcome = "failed"
        report.longrepr = f"NO_SKIPS is set: {report.longrepr[2]}"
    return report


@pytest.fixture(autouse=True)
def _no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("KVNODE_")]:
        monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def _logging_as_before() -> Iterator[None]:
    yield
    if structlog.is_configured():
        forget_configured_loggers()


def pytest_collection_finish() -> None:
    """What was imported and collected lives as long as the run: no garbage collection looks at it again. There are fewer of
    them, too: with the default threshold they take more than a tenth of the processor's time."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000, 20, 50)
