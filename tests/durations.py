"""How long tests take: recorded by `make durations`, so that `make quick` and `make test` can leave out the slow ones.

A pytest plugin (`-p tests.durations`). A test's time is that of all its cases, with their set-up.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

FILE = Path(__file__).with_name("durations.txt")
RECORDED_S_MIN = 0.5


def pytest_addoption(parser: pytest.Parser) -> None:
    """What is done with the record."""
    group = parser.getgroup("durations")
    group.addoption("--within", type=float, metavar="SECONDS", help="leave out tests that took so long")
    group.addoption("--record", action="store_true", help=f"write what takes more than {RECORDED_S_MIN} s to {FILE.name}")


def name_of(nodeid: str) -> str:
    """Of a test with all its cases."""
    return nodeid.partition("[")[0]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave the slow ones out."""
    if within := config.getoption("--within"):
        slow = {name for seconds, name in map(str.split, FILE.read_text().splitlines()) if float(seconds) >= within}
        config.hook.pytest_deselected(items=[item for item in items if name_of(item.nodeid) in slow])
        items[:] = [item for item in items if name_of(item.nodeid) not in slow]


class Recorder:
    """Adds up, where all reports arrive, and writes the slow ones, slowest first."""

    def __init__(self) -> None:
        self.seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """One phase of one case."""
        self.seconds[name_of(report.nodeid)] += report.duration

    def pytest_sessionfinish(self) -> None:
        """All have run."""
        slow = [f"{seconds:6.1f} {name}\n" for name, seconds in self.seconds.most_common() if seconds > RECORDED_S_MIN]
        FILE.write_text("".join(slow))


def pytest_configure(config: pytest.Config) -> None:
    """The record is the controller's: workers see only their own tests."""
    if config.getoption("--record") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())
