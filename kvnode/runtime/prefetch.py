"""Loads the store's uncached pages before they are read, so that the event loop does not wait (ADR 33).

While a part of the store is not cached, a request or a log entry first probes the rows that it will read. If
all their pages are cached, it continues at once. Otherwise it waits while other work runs.

Prefetching only delays reads, and never changes their results. Every prefetch ends, even if its pages cannot
be read or are evicted again.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final

from kvnode import rules
from kvnode.codec.messages import Command
from kvnode.errors import KvnodeError
from kvnode.runtime.driver import Driver
from kvnode.runtime.waiters import resolve
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.budget import WorkMeter
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import RowSet
from kvnode.shard.row_spans import depends_on_state, rows_of
from kvnode.storage.memtable import Table
from kvnode.storage.store import Row, Store
from kvnode.types import Extent, Index, Seconds, Shard, Span, Term, Tree

JOBS_MAX: Final = 8
"""The jobs in flight. A WAL write queues behind no more reads than theirs."""
JOB_PAGES_MAX: Final = 4
JOB_SIZE_BYTES: Final = 128 * 1024
"""A job has only a few pages, so that small requests take turns with large ones."""
PROBE_COST: Final = 10
"""Descending the tree takes about as long as reading this many rows."""
ROUNDS_MAX: Final = 24
"""A probe cannot see behind a missing page, so each level of the tree may take one round."""
COLD_SHARE: Final = 0.02
SAMPLES_AVERAGED: Final = 16
"""Single samples would often exceed `COLD_SHARE` by chance in a store that is almost completely cached."""
COLD_FOR: Final[Seconds] = 10.0
"""Rows are probed for this long after the average sample has had `COLD_SHARE` of its pages uncached."""
LOOKAHEAD_ENTRIES: Final = 256
LOOKAHEAD_ROWS: Final = 512
SCAN_WORK_MIN: Final = 256
"""The least that a scan loads at once. Much more would stall a transfer on a slow disk."""


class Prefetcher:
    """Finds missing pages, and loads them in turns."""

    def __init__(
        self,
        driver: Driver,
        store: Store,
        tables: Mapping[Shard, Table],
        meter: WorkMeter,
        scheduler: Scheduler,
        load_pages: Callable[[list[Extent]], asyncio.Future[None]],
    ) -> None:
        self.is_cold = False
        """True while reads must be probed. Otherwise the whole store is assumed to be cached."""
        self.loaded_bytes = 0
        self._driver = driver
        self._store = store
        self._tables = tables
        self._meter = meter
        self._scheduler = scheduler
        self._load_pages = load_pages
        self._context = contextvars.copy_context()
        self._cold_until: Seconds = -math.inf
        self._uncached_share = 0.0
        self._busy: dict[asyncio.Future[None], Seconds] = {}
        """The time at which each job began, oldest first."""
        self._warming: asyncio.Future[None] | None = None
        self._is_stopped = False
        self._urgent: OrderedDict[Prefetch, None] = OrderedDict()
        self._normal: OrderedDict[Prefetch, None] = OrderedDict()
        self._running: dict[Prefetch, None] = {}
        self.tick()

    @property
    def disk_wait(self) -> Seconds:
        """The age of the oldest read in flight, or 0 if there is none."""
        return self._driver.time() - next(iter(self._busy.values())) if self._busy else 0.0

    def tick(self) -> None:
        """Sample the page cache, and end the prefetches whose time is up."""
        now = self._driver.time()
        self._uncached_share += (self._store.uncached_share() - self._uncached_share) / SAMPLES_AVERAGED
        if self._uncached_share >= COLD_SHARE:
            self._uncached_share = 0.0
            self._cold_until = now + COLD_FOR
        self.is_cold = now < self._cold_until or len(self._running) > 0
        for replica in self._driver.replicas.values():
            if not self.is_cold and replica.lookahead is not None:
                replica.lookahead = None
            elif self.is_cold and replica.lookahead is None:
                replica.lookahead = _Lookahead(self, replica, partial(self._driver.wake, replica.shard))
        for prefetch in [each for each in self._running if each.until <= now]:
            prefetch.finish()
        self._warm_cache()

    def _warm_cache(self) -> None:
        """Load a page that no request needs. Otherwise unused pages would keep the probes on forever."""
        if self._is_stopped or self._busy or (self._warming is not None and not self._warming.done()):
            return
        if pages := self._store.pages_to_warm():
            self._warming = self._load_pages(pages)

    def stop(self) -> None:
        """Ignore the loads that end from now on, because the store is about to be closed."""
        self._is_stopped = True

    def load(self, wanted: Mapping[Shard, RowSet]) -> asyncio.Future[None]:
        """Return a future that completes when the rows may be read."""
        loaded: asyncio.Future[None] = self._driver.loop.create_future()
        if not self.is_cold or Prefetch(self, partial(resolve, loaded, None)).is_ready(wanted):
            loaded.set_result(None)
        return loaded

    def probe(self, wanted: Mapping[Shard, RowSet]) -> tuple[list[Extent], dict[Shard, RowSet]]:
        """Return the missing pages of the rows, and the rows to probe again when those pages are loaded."""
        pages: list[Extent] = []
        remaining: dict[Shard, RowSet] = {}
        work_left = rules.ENTRY_WORK_MAX
        for shard, rows in wanted.items():
            todo = list(rows)
            referred_max = 0
            at = 0
            while at < len(todo) and work_left > 0:
                each = todo[at]
                at += 1
                missing, work = self._store.missing_pages(shard, each, work_left)
                work_left -= work
                if missing:
                    pages.extend(missing)
                    remaining.setdefault(shard, []).append(each)
                elif isinstance(each, Span) and each.refers_to is not None:
                    # The indexes of one entry share its limit on deleted keys.
                    referred_max = max(referred_max, len(rows) + 2 * each.rows_max)
                    todo.extend(self._referred(shard, each, min(each.rows_max, referred_max - len(todo))))
            self._meter.total += PROBE_COST * at
            if pages and at < len(todo):
                remaining.setdefault(shard, []).extend(todo[at:])
        self._meter.total += rules.ENTRY_WORK_MAX - work_left
        return sorted(dict.fromkeys(pages)), remaining

    def _referred(self, shard: Shard, index: Span, count_max: int) -> list[bytes]:
        table = self._tables.get(shard)
        refers_to = index.refers_to
        if table is None or refers_to is None:
            return []
        try:
            return [refers_to(key) for key, _ in islice(table.scan(index.start, index.end), count_max)]
        except KvnodeError:  # Applying the entry reports the corrupt row.
            return []

    def enqueue(self, prefetch: Prefetch) -> None:
        """Load the pages of a prefetch, in turns with the others."""
        self._running[prefetch] = None
        (self._urgent if prefetch.is_urgent else self._normal)[prefetch] = None
        self._dispatch()

    def forget(self, prefetch: Prefetch) -> None:
        """Stop tracking a prefetch that has ended."""
        self._running.pop(prefetch, None)
        (self._urgent if prefetch.is_urgent else self._normal).pop(prefetch, None)

    def _dispatch(self) -> None:
        while len(self._busy) < JOBS_MAX and (self._urgent or self._normal):
            queue = self._urgent or self._normal
            prefetch = queue.popitem(last=False)[0]
            job = prefetch.take_job()
            if prefetch.pages:
                queue[prefetch] = None
            self.loaded_bytes += sum([size_bytes for _, size_bytes in job])
            loaded = self._load_pages(job)
            self._busy[loaded] = self._driver.time()
            loaded.add_done_callback(
                partial(self._driver.run, self._on_job_done, prefetch), context=self._context
            )

    def _on_job_done(self, prefetch: Prefetch, job: asyncio.Future[None]) -> None:
        if job.cancelled() or self._is_stopped:
            return
        job.result()
        del self._busy[job]
        self._dispatch()
        if self._scheduler.has_work_budget:
            prefetch.on_job_done()
        else:  # The next probe may be as much work as the read.
            self._scheduler.defer("", "Prefetch", partial(self._on_turn, prefetch))

    def _on_turn(self, prefetch: Prefetch) -> None:
        if not self._is_stopped:
            self._driver.run(prefetch.on_job_done)


class Prefetch:
    """Loads the rows of one reader, one step at a time. `on_end` is called when the reader may continue."""

    def __init__(
        self,
        prefetcher: Prefetcher,
        on_end: Callable[[], None],
        until: Seconds = math.inf,
        is_urgent: bool = False,
    ) -> None:
        self._prefetcher = prefetcher
        self._on_end = on_end
        self.until = until
        """The time at which the prefetch ends even if pages are still missing."""
        self.is_urgent = is_urgent
        self.is_running = False
        self.pages: deque[Extent] = deque()
        """The missing pages that are in no job yet."""
        self._remaining: dict[Shard, RowSet] = {}
        self._jobs = 0
        self._rounds = 0
        self._has_ended = False

    def is_ready(self, wanted: Mapping[Shard, RowSet]) -> bool:
        """Return True if the rows may be read now. Otherwise load them, unless that has already begun.

        The first call after `on_end` returns True without a probe, so that every reader makes progress.
        """
        if self.is_running:
            return False
        if self._has_ended:
            self._has_ended = False
            return True
        self._rounds = 0
        return not self._begin_round(wanted)

    def cancel(self) -> None:
        """Stop loading, without calling `on_end`."""
        self.is_running = False
        self.pages.clear()
        self._prefetcher.forget(self)

    def finish(self) -> None:
        """Stop loading, and let the reader continue."""
        if self.is_running:
            self.cancel()
            self._has_ended = True
            self._on_end()

    def take_job(self) -> list[Extent]:
        """Remove the pages of the next job, and return them."""
        count = min(JOB_PAGES_MAX, 1 + len(self.pages) // JOBS_MAX)
        job: list[Extent] = []
        size_bytes = 0
        while self.pages and len(job) < count and size_bytes < JOB_SIZE_BYTES:
            job.append(self.pages.popleft())
            size_bytes += job[-1][1]
        self._jobs += 1
        return job

    def on_job_done(self) -> None:
        """Probe again once all pages of the round are loaded."""
        self._jobs -= 1
        if self.is_running and not self._jobs and not self.pages:
            if self._rounds >= ROUNDS_MAX or not self._begin_round(self._remaining):
                self.finish()

    def _begin_round(self, wanted: Mapping[Shard, RowSet]) -> bool:
        pages, self._remaining = self._prefetcher.probe(wanted)
        if pages:
            self._rounds += 1
            self.is_running = True
            self.pages.extend(pages)
            self._prefetcher.enqueue(self)
        return len(pages) > 0


class ScanPrefetch:
    """Loads the rows ahead of a scan of a whole shard, which reads one version of the store in steps."""

    def __init__(self, prefetcher: Prefetcher, shard: Shard, tree: Tree) -> None:
        self._prefetcher = prefetcher
        self._shard = shard
        self._tree = tree
        self._last = b""
        self._step_work = 0
        self._loaded_work = 0
        """The work of the rows after `_last` that have been loaded."""

    def follow(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield the rows of the scan, and record its position."""
        for row in rows:
            self._last = row[0]
            self._step_work += 1 + (len(row[1]) >> 10)
            yield row

    def before_step(self) -> asyncio.Future[None]:
        """Return a future that completes when the next step, at twice the last one's size, is loaded."""
        step_work = self._step_work
        self._step_work = 0
        self._loaded_work -= step_work
        if self._loaded_work > 2 * step_work:
            return self._prefetcher.load({})
        work = max(SCAN_WORK_MIN, 4 * step_work)
        self._loaded_work = work
        span = Span(self._last + b"\0", b"\xff", work, work)
        span.tree = self._tree
        return self._prefetcher.load({self._shard: [span]})


class _Lookahead:
    """Loads the rows of a replica's entries from the moment they are appended. See `Replica.lookahead`.

    The loads overlap with the WAL write and the replication, and go before those of requests.
    """

    def __init__(self, prefetcher: Prefetcher, replica: Replica, wake: Callable[[], None]) -> None:
        self._prefetcher = prefetcher
        self._replica = replica
        self._prefetch = Prefetch(prefetcher, wake, is_urgent=True)
        self._term: Term = replica.raft.term
        self._loaded: Index = 0
        self._loading: Index = 0
        """The last entry of the batch that is being loaded, or 0."""

    @property
    def is_waiting(self) -> bool:
        return self._prefetch.is_running

    def is_cached(self, key: bytes) -> bool:
        return not self._prefetcher.probe({self._replica.shard: [key]})[0]

    def advance(self) -> Index:
        replica = self._replica
        if self._loading and self._prefetch.is_ready({}):
            self._loaded = self._loading
            self._loading = 0
        if not self._loading:
            # A new leader may replace the entries that are not applied yet.
            self._loaded = max(replica.applied, self._loaded if self._term == replica.raft.term else 0)
            self._term = replica.raft.term
            self._load_next()
        return self._loaded

    def _load_next(self) -> None:
        replica = self._replica
        rows: RowSet = []
        last = self._loaded
        end = min(replica.raft.log.last_index, replica.applied + LOOKAHEAD_ENTRIES)
        while last < end and len(rows) < LOOKAHEAD_ROWS:
            try:
                command = Command.decode(replica.raft.log.entry(last + 1).data)
                if last > replica.applied and depends_on_state(command):
                    break
                more = rows_of(replica.machine, command)
            except Exception:  # Applying the entry reports the error, and names the entry.
                more = []
            rows.extend(more)
            last += 1
            if any(isinstance(each, Span) for each in more):  # A probe covers the work of only one entry.
                break
        if not rows or self._prefetch.is_ready({replica.shard: rows}):
            self._loaded = last
        else:
            self._loading = last
