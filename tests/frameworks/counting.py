"""Concurrent callers for the tests of the Django and limits adapters."""

from __future__ import annotations

import asyncio
import multiprocessing
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any


class Blocking:
    """Presents the async methods of an object as blocking ones, so that one test covers both kinds."""

    def __init__(self, target: object, runner: asyncio.Runner, prefix: str = "") -> None:
        self._target = target
        self._runner = runner
        self._prefix = prefix

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._target, self._prefix + name)
        return lambda *args, **kwargs: self._runner.run(method(*args, **kwargs))


def in_threads[T](function: Callable[[], T], calls: int) -> list[T]:
    """Call a function from eight threads, and return all results."""
    with ThreadPoolExecutor(8) as threads:
        return list(threads.map(lambda _: function(), range(calls)))


def in_parent_and_children(function: Callable[[], object], children: int) -> None:
    """Call a function here and in forked children at the same time, and check that every call returns."""
    processes = [multiprocessing.get_context("fork").Process(target=function) for _ in range(children)]
    try:
        for process in processes:
            process.start()
        function()
        for process in processes:
            process.join()
        assert [process.exitcode for process in processes] == [0] * children
    finally:
        for process in processes:
            if process.is_alive():
                process.kill()


def during[T](fault: Callable[[], object], function: Callable[[], T]) -> list[T]:
    """Call a function in four threads before, during and after a fault, and return all results."""
    started = threading.Event()
    injected = threading.Event()

    def call() -> list[T]:
        try:
            results = [function()]
        finally:
            started.set()
        while not injected.is_set():
            results.append(function())
        return [*results, function(), function()]

    with ThreadPoolExecutor(4) as threads:
        callers = [threads.submit(call) for _ in range(4)]
        try:
            started.wait()
            fault()
        finally:
            injected.set()
        return [result for caller in callers for result in caller.result()]
