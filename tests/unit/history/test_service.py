"""Tests the history of a node whose thread has stopped, as it does on a hanging disk (invariant 41)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvapi.v1 import observability_pb2 as pb
from kvnode.history import service
from kvnode.history.service import QUERIES_MAX, UNSTORED_MAX, History
from kvnode.history.store import HistoryStore
from kvnode.observability.telemetry import Telemetry
from tests.support.histories import START_MS, interval_at


class HeldWorker:
    """A worker that runs its jobs only when the test tells it to."""

    def __init__(self) -> None:
        self.jobs: list[tuple[asyncio.Future[Any], Callable[[], Any]]] = []

    def submit(self, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        self.jobs.append((asyncio.get_running_loop().create_future(), lambda: function(*arguments)))
        return self.jobs[-1][0]

    async def run(self) -> None:
        await asyncio.sleep(0)
        while self.jobs:
            future, job = self.jobs.pop(0)
            future.set_result(job())


class Intervals:
    """A sampler whose intervals all have a slow disk and a contended key."""

    def __init__(self) -> None:
        self.at_s = 0

    def current(self) -> pb.HistoryInterval:
        return interval_at(self.at_s)

    def end_interval(self) -> pb.HistoryInterval:
        interval = self.current()
        self.at_s += 5
        for cause, subject in ((pb.EPISODE_CAUSE_NETWORK, "n2"), (pb.EPISODE_CAUSE_CONTENTION, "secret")):
            interval.episodes.add(
                cause=cause, subject=subject, from_ms=interval.from_ms, to_ms=interval.to_ms
            )
        return interval


def history_on(worker: Any, directory: Path) -> History:
    sampler: Any = Intervals()
    loop = asyncio.get_running_loop()
    history = History(
        loop, lambda: START_MS, sampler, Telemetry(), HistoryStore(directory), worker, lambda: 0
    )
    history._fit()
    return history


async def test_hanging_disk_delays_no_query_for_long_and_its_episodes_are_stored_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "QUERY_TIMEOUT", 0.001)
    worker = HeldWorker()
    history = history_on(worker, tmp_path)
    for _ in range(2 * UNSTORED_MAX):
        history._end_interval()
    for _ in range(2 * QUERIES_MAX):
        response = await history.intervals(pb.HistoryRequest(), has_names=True)
        assert (len(response.intervals), "not available" in response.problem) == (1, True)
    assert len(worker.jobs) == UNSTORED_MAX + QUERIES_MAX
    assert [episode.subject for episode in history.slowness] == ["n2"]
    await worker.run()
    await asyncio.sleep(0)
    monkeypatch.undo()
    response, _ = await asyncio.gather(history.intervals(pb.HistoryRequest(), has_names=True), worker.run())
    assert sum(each.observed_ms for each in response.intervals if each.episodes) == 5000 * (UNSTORED_MAX - 1)


@pytest.mark.parametrize(("has_names", "subjects"), [(True, {"n2", "secret"}), (False, {"n2", ""})])
async def test_keys_are_named_only_on_permission(tmp_path: Path, has_names: bool, subjects: set[str]) -> None:
    worker = HeldWorker()
    history = history_on(worker, tmp_path)
    history._end_interval()
    request = pb.HistoryRequest(to_ms=2**64 - 1)
    response, _ = await asyncio.gather(history.intervals(request, has_names=has_names), worker.run())
    assert {episode.subject for episode in response.intervals[0].episodes} == subjects
