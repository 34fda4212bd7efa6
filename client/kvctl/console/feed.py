"""Polls one kind of data in the background, so that no page waits for a node that does not respond."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, replace
from functools import partial

from kvctl.cli.errors import CliError, ExitCode

IDLE_AFTER_S = 10.0
"""A feed stops polling when no page has read it for this long."""
WAIT_S_MAX = 0.4
"""The longest time for which a page waits for a feed that was idle."""
FEEDS_MAX = 16
OVERDUE_S = 5.0
"""A value is stale if its successor is this late."""


@dataclass(frozen=True, slots=True)
class Reading[Value]:
    """The latest value of a feed, and the error of the latest attempt if that attempt failed."""

    value: Value | None = None
    at_s: float = 0.0
    """The Unix time at which `value` was fetched."""
    error: CliError | None = None
    is_stale: bool = False
    is_loading: bool = False
    """True if a feed without an interval is being refreshed."""


class Feed[Value]:
    """The latest result of a function, shared by all pages. A thread calls it while pages read the feed."""

    def __init__(self, fetch: Callable[[], Value], interval_s: float | None) -> None:
        """Create an idle feed. Without `interval_s`, only `refresh` fetches a value."""
        self._fetch = fetch
        self._interval_s = interval_s
        self._mutex = threading.Lock()
        self._reading: Reading[Value] = Reading()
        self._thread: threading.Thread | None = None
        self._wanted_until = 0.0
        self._has_fetched = threading.Event()
        """Set once the current thread has finished its first attempt."""
        self._is_closed = threading.Event()

    def refresh(self) -> None:
        """Start to fetch if the feed is idle, and keep it from becoming idle. This does not wait."""
        with self._mutex:
            self._wanted_until = time.monotonic() + IDLE_AFTER_S
            if self._thread is None and not self._is_closed.is_set():
                self._has_fetched.clear()
                self._thread = threading.Thread(target=self._run, name="console feed", daemon=True)
                self._thread.start()

    def read(self, wait_s: float = WAIT_S_MAX) -> Reading[Value]:
        """Return the latest reading. If the feed was idle, wait up to `wait_s` seconds for a new one."""
        if self._interval_s is not None:
            self.refresh()
        if self._thread is not None:
            self._has_fetched.wait(wait_s)
        with self._mutex:
            reading = self._reading
            is_loading = self._interval_s is None and self._thread is not None
        is_overdue = (
            self._interval_s is not None and time.time() - reading.at_s > self._interval_s + OVERDUE_S
        )
        is_stale = reading.value is not None and (is_overdue or reading.error is not None)
        return replace(reading, is_stale=is_stale, is_loading=is_loading)

    def close(self) -> None:
        """Stop polling, and wait for the attempt in progress."""
        with self._mutex:
            self._is_closed.set()
            thread = self._thread
        if thread is not None:
            thread.join()

    def _run(self) -> None:
        while True:
            reading = self._attempt()
            with self._mutex:
                self._reading = reading
                self._has_fetched.set()
                if self._interval_s is None:
                    self._thread = None
                    return
            is_closed = self._is_closed.wait(self._interval_s)
            with self._mutex:
                if is_closed or time.monotonic() > self._wanted_until:
                    self._thread = None
                    return

    def _attempt(self) -> Reading[Value]:
        try:
            return Reading(self._fetch(), time.time())
        except CliError as error:
            # Data that the user may no longer see is dropped. Other data is better than none in an outage.
            return Reading(error=error) if error.is_denial else replace(self._reading, error=error)
        except Exception as error:  # The page would otherwise show its last value forever.
            defect = CliError(ExitCode.INTERNAL, "DEFECT", f"kvctl failed: {error!r}", "please report this")
            return replace(self._reading, error=defect)


class Feeds[Key: Hashable, Value]:
    """A feed for each of the most recently used arguments of a function."""

    def __init__(self, fetch: Callable[[Key], Value], interval_of: Callable[[Key], float | None]) -> None:
        self._fetch = fetch
        self._interval_of = interval_of
        self._mutex = threading.Lock()
        self._feeds: dict[Key, Feed[Value]] = {}

    def __getitem__(self, key: Key) -> Feed[Value]:
        with self._mutex:
            feed = self._feeds.pop(key, None) or Feed(partial(self._fetch, key), self._interval_of(key))
            self._feeds[key] = feed
            if len(self._feeds) > FEEDS_MAX:  # That feed becomes idle by itself.
                del self._feeds[next(iter(self._feeds))]
            return feed

    def close(self) -> None:
        """Close all feeds."""
        with self._mutex:
            feeds = list(self._feeds.values())
        for feed in feeds:
            feed.close()
