"""Tests what the threads of a batch receive if the thread that runs it fails."""

from __future__ import annotations

import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from kvclient import Unavailable
from kvclient.contrib import _combining


def outcomes_of_a_failed_batch(error: Exception, monkeypatch: pytest.MonkeyPatch) -> list[Future[int]]:
    """Let two threads form a batch behind a running one, and raise `error` when that batch is run."""
    running = threading.Event()
    joined = threading.Semaphore(0)
    join = _combining._Queue.join

    def join_and_report(queue: _combining._Queue, item: int, new: _combining._Batch) -> object:
        place = join(queue, item, new)
        joined.release()
        return place

    def run(items: list[int]) -> list[int]:
        if items == [0]:
            running.set()
            for _ in range(3):
                joined.acquire()
        elif len(items) == 2:
            raise error
        return items

    monkeypatch.setattr(_combining._Queue, "join", join_and_report)
    with ThreadPoolExecutor(3) as threads:
        threads.submit(_combining.combine, "key", 0, run)
        running.wait()
        return [threads.submit(_combining.combine, "key", item, run) for item in (1, 2)]


def test_error_of_the_cluster_reaches_every_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = outcomes_of_a_failed_batch(Unavailable("no node responds"), monkeypatch)
    assert [type(outcome.exception()) for outcome in outcomes] == [Unavailable, Unavailable]


def test_interruption_reaches_only_its_own_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    time_limit = RuntimeError("raised by a signal handler")
    outcomes = outcomes_of_a_failed_batch(time_limit, monkeypatch)
    assert [outcome.exception() or outcome.result() for outcome in outcomes] in (
        [time_limit, 2],
        [1, time_limit],
    )
