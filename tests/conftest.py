"""Shared hooks and fixtures that isolate each test from the environment and from earlier logging settings."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Generator, Iterator

import pytest
import structlog
from hypothesis import HealthCheck, settings

from tests.support.loggers import reset_loggers

settings.register_profile(
    "tests", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile(
    "random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("tests")
# urllib and grpcio honor proxy variables, so exempt the local servers that the tests start.
os.environ["no_proxy"] = ",".join(filter(None, (os.environ.get("no_proxy"), "127.0.0.1", "localhost")))
# Under nohup, the programs that the tests start would ignore SIGHUP too. They do not inherit a handler.
if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--half", type=int, choices=(1, 2), help="run only this half of the selected tests")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep every second file with `--half`, because the tests of a file may share a cluster.

    The simulator's tests alternate one by one, because a single file has most of its seeds.
    """
    if half := config.getoption("half"):
        units = {item: item.nodeid if item.nodeid.startswith("tests/sim/") else item.path for item in items}
        kept = set(list(dict.fromkeys(units.values()))[half - 1 :: 2])
        config.hook.pytest_deselected(items=[item for item in items if units[item] not in kept])
        items[:] = [item for item in items if units[item] in kept]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turn skips into failures if the environment variable NO_SKIPS is set."""
    report = yield
    if report.skipped and os.environ.get("NO_SKIPS") and isinstance(report.longrepr, tuple):
        report.outcome = "failed"
        report.longrepr = f"NO_SKIPS is set: {report.longrepr[2]}"
    return report


@pytest.fixture(autouse=True)
def _clear_kvnode_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("KVNODE_", "OTEL_", "KVCLIENT_URL"))]:
        monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def _reset_logging() -> Iterator[None]:
    yield
    if structlog.is_configured():
        reset_loggers()


def pytest_collection_finish() -> None:
    """Reduce the cost of garbage collection, which takes over a tenth of the CPU time by default.

    Imported modules and collected tests live for the whole run, so they are frozen.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000, 20, 50)
