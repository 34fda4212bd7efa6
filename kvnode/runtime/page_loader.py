"""Loads pages of the store into the page cache without blocking the event loop (ADR 33).

Handing each page to a thread costs more CPU time than the rest of a request. The loader therefore asks the
kernel to read the pages in the background, and polls for them. The kernel reports no errors of such a read,
and may skip it, so a thread reads the pages that do not arrive in time.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

from kvnode.runtime.worker import Worker
from kvnode.types import Extent, Seconds

POLL_INTERVAL: Seconds = 0.001
PATIENCE: Seconds = 0.15
"""The time after which a thread takes over. A volume that has used up its operations pauses for 0.1 s."""


class Pages(Protocol):
    """The file that holds the pages. `LmdbStore` implements it."""

    def request(self, pages: list[Extent]) -> bool:
        """Start to read the pages in the background. Return False if they need `load`."""

    def has(self, pages: list[Extent]) -> bool:
        """Return True if all the pages are cached."""

    def load(self, pages: list[Extent]) -> None:
        """Read the pages, and wait for them. An error is left for the read that needs them to report."""


class _Job(NamedTuple):
    pages: list[Extent]
    until: Seconds
    loaded: asyncio.Future[None]


class PageLoader:
    """Loads any number of jobs at once. Threads start on demand, and no stop waits for them."""

    def __init__(
        self, file: Pages, loop: asyncio.AbstractEventLoop, new_worker: Callable[[], Worker]
    ) -> None:
        self._file = file
        self._loop = loop
        self._new_worker = new_worker
        self._context = contextvars.copy_context()
        self._polled: list[_Job] = []
        self._idle: list[Worker] = []

    def load(self, pages: list[Extent]) -> asyncio.Future[None]:
        """Return a future that completes when the pages have been read, or their read has failed."""
        job = _Job(pages, self._loop.time() + PATIENCE, self._loop.create_future())
        if not self._file.request(pages):
            self._load_on_thread(job)
            return job.loaded
        if not self._polled:  # A fast disk may have answered by the next iteration.
            self._loop.call_soon(self._poll, context=self._context)
        self._polled.append(job)
        return job.loaded

    def _poll(self) -> None:
        now = self._loop.time()
        jobs = self._polled
        self._polled = []
        for job in jobs:
            if self._file.has(job.pages):
                job.loaded.set_result(None)
            elif now >= job.until:
                self._load_on_thread(job)
            else:
                self._polled.append(job)
        if self._polled:
            self._loop.call_later(POLL_INTERVAL, self._poll, context=self._context)

    def _load_on_thread(self, job: _Job) -> None:
        worker = self._idle.pop() if self._idle else self._new_worker()
        worker.submit(self._file.load, job.pages).add_done_callback(partial(self._on_read, worker, job))

    def _on_read(self, worker: Worker, job: _Job, _: asyncio.Future[None]) -> None:
        self._idle.append(worker)
        job.loaded.set_result(None)
