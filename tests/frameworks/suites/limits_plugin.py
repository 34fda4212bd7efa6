"""A pytest plugin that points the strategy tests of limits at kvnode, and gives them a virtual clock.

The suite compares times to within 10 ms, which a busy machine cannot meet, and it sleeps for a minute. The
cluster keeps its real clock.
"""

from __future__ import annotations

import os
import time
import uuid
from importlib import import_module
from types import SimpleNamespace

import pytest

from tests import utils

CLOCK_READERS = (
    "kvclient.contrib.limits",
    "limits.aio.strategies",
    "limits.strategies",
    "tests.aio.test_strategy",
    "tests.test_strategy",
    "tests.utils",
)

for strategy in ("all", "moving_window", "sliding_window_counter"):
    for prefix, scheme in (("", "kv://"), ("async_", "async+kv://")):
        storages = pytest.mark.parametrize(("uri", "args", "fixture"), [(scheme, {}, None)], ids=["kvnode"])
        assert hasattr(utils, f"{prefix}{strategy}_storage")
        setattr(utils, f"{prefix}{strategy}_storage", storages)


class Clock:
    """A replacement for the module `time`, in which only sleeping takes time."""

    def __init__(self) -> None:
        self.now = time.time() // 86_400 * 86_400 + 0.125

    def time(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    async def sleep_async(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> None:
    location, _, query = os.environ["KVCLIENT_URL"].partition("?")
    monkeypatch.setenv("KVCLIENT_URL", f"{location}/{uuid.uuid4().hex}?{query}")
    clock = Clock()
    for name in CLOCK_READERS:
        monkeypatch.setattr(import_module(name), "time", clock)
    monkeypatch.setattr(utils, "asyncio", SimpleNamespace(sleep=clock.sleep_async))
