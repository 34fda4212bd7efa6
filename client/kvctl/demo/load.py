"""Generates the demo's open-loop load of puts and gets, and records which writes were acknowledged.

Latency is measured from an operation's scheduled start, so a stall shows up in every operation that it
delayed. This avoids coordinated omission (Tene, "How NOT to Measure Latency"). Every put writes a new key, so
that a lost write cannot be hidden by a later one.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from array import array
from collections import Counter
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from kvclient import AsyncClient, KvError, OutcomeUnknown
from kvcommon.histogram import rank
from kvctl.bench.samples import LATENCY_CODE

IN_FLIGHT_MAX = 1024
"""Operations beyond this number are queued, and the time in the queue counts towards their latency."""
VALUE_SIZE_BYTES = 100
BUSY_TAG = "{busy}"
"""The hash tag that places keys on the same shard, which the demo calls the busy shard."""


class Kind(NamedTuple):
    """An operation type together with its consistency."""

    operation: str
    consistency: Literal["strong", "eventual"]


STRONG_PUT = Kind("put", "strong")
STRONG_GET = Kind("get", "strong")
EVENTUAL_PUT = Kind("put", "eventual")
EVENTUAL_GET = Kind("get", "eventual")
MIX = [STRONG_PUT] * 6 + [STRONG_GET] * 6 + [EVENTUAL_PUT] * 4 + [EVENTUAL_GET] * 4
"""One cycle of twenty operations, which the load shuffles and repeats."""


class Ack(NamedTuple):
    """An acknowledged strong put."""

    at: float
    """The time of the acknowledgement on the monotonic clock, in seconds."""
    shard: int
    busy: bool


class LatencyRow(NamedTuple):
    """One row of the latency table."""

    operation: str
    consistency: str
    operations: int
    failed: int
    average_ms: float
    min_ms: float
    max_ms: float
    p50_ms: float
    p95_ms: float
    p99_ms: float


@dataclass
class Ledger:
    """The outcomes of the load's operations, which the demo verifies at the end."""

    strong: dict[bytes, bytes] = field(default_factory=dict)
    """Acknowledged strong puts."""
    eventual: dict[bytes, bytes] = field(default_factory=dict)
    """Acknowledged eventual puts."""
    unknown: dict[bytes, bytes] = field(default_factory=dict)
    """Strong puts with an unknown outcome, which may or may not have been applied."""
    acks: list[Ack] = field(default_factory=list)
    """Acknowledged strong puts, in order of acknowledgement."""
    failures: Counter[str] = field(default_factory=Counter)
    """Failed operations by reason."""
    stale_strong_reads: list[bytes] = field(default_factory=list)
    """The keys of strong reads that missed an earlier acknowledged put. This list must stay empty."""


class Latencies:
    """The latencies of each kind of operation."""

    def __init__(self) -> None:
        self._latencies_us: dict[Kind, array[int]] = {kind: array(LATENCY_CODE) for kind in MIX}
        self._failed: Counter[Kind] = Counter()

    def record(self, kind: Kind, seconds: float, ok: bool) -> None:
        """Record the latency of an operation. Failures count too, because the caller waited for them."""
        self._latencies_us[kind].append(max(1, round(seconds * 1e6)))
        self._failed[kind] += not ok

    def rows(self) -> list[LatencyRow]:
        """Return one table row for each kind of operation that has been recorded."""
        rows = []
        for kind, latencies_us in self._latencies_us.items():
            if ordered_ms := sorted(latency_us / 1e3 for latency_us in latencies_us):
                count = len(ordered_ms)
                percentiles = (ordered_ms[rank(count, percent) - 1] for percent in (50, 95, 99))
                figures = (sum(ordered_ms) / count, ordered_ms[0], ordered_ms[-1], *percentiles)
                rows.append(LatencyRow(*kind, count, self._failed[kind], *figures))
        return rows


class Load:
    """An open-loop load, which starts operations at a fixed rate even if earlier ones have not completed."""

    def __init__(self, client: AsyncClient, rate: float) -> None:
        """Create a load of `rate` operations per second."""
        self.ledger = Ledger()
        self.latencies = Latencies()
        """The latencies of the current phase."""
        self.rate = rate
        self.issued = 0
        self.in_flight_peak = 0
        self._client = client
        self._slots = asyncio.Semaphore(IN_FLIGHT_MAX)
        self._random = random.Random(1)
        self._running: set[asyncio.Task[None]] = set()
        self._written_keys: list[bytes] = []
        self._stop = asyncio.Event()
        self._strong_puts = 0
        self._error: BaseException | None = None

    async def run(self) -> None:
        """Issue operations until `stop` is called, then wait for those in flight."""
        mix = MIX.copy()
        self._random.shuffle(mix)
        began = time.monotonic()
        while not self._stop.is_set():
            due = began + self.issued / self.rate
            if (delay := due - time.monotonic()) > 0:
                await asyncio.sleep(delay)
            await self._slots.acquire()
            kind = mix[self.issued % len(mix)]
            task = asyncio.create_task(self._run_operation(kind, self.issued, due, self.latencies))
            self._running.add(task)
            task.add_done_callback(self._on_done)
            self.issued += 1
            self.in_flight_peak = max(self.in_flight_peak, len(self._running))
        await self.wait_for_issued()
        if self._error is not None:
            raise self._error

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._error = task.exception()  # `_run_operation` handles KvError, so this is a bug.
            self._stop.set()

    def begin_phase(self) -> Latencies:
        """Record the operations that are issued from now on separately, and return their latencies."""
        self.latencies = Latencies()
        return self.latencies

    async def wait_for_issued(self) -> None:
        """Wait for the operations in flight, while the load continues."""
        if self._running:
            await asyncio.wait(self._running)

    def stop(self) -> None:
        """Stop issuing operations."""
        self._stop.set()

    async def _run_operation(self, kind: Kind, number: int, due: float, latencies: Latencies) -> None:
        ok = True
        try:
            if kind.operation == "put":
                await self._put(kind, number)
            else:
                await self._get(kind)
        except KvError as error:
            ok = False
            self.ledger.failures[error.reason] += 1
        finally:
            self._slots.release()
        latencies.record(kind, time.monotonic() - due, ok)

    async def _put(self, kind: Kind, number: int) -> None:
        self._strong_puts += kind is STRONG_PUT
        busy = kind is STRONG_PUT and self._strong_puts % 2 == 0
        key = f"load/{BUSY_TAG if busy else kind.consistency}/{number:07}".encode()
        value = f"{number}:".encode().ljust(VALUE_SIZE_BYTES, b"x")
        try:
            result = await self._client.put(key, value, consistency=kind.consistency)
        except OutcomeUnknown:
            if kind is STRONG_PUT:
                self.ledger.unknown[key] = value
            raise
        if kind is STRONG_PUT:
            self.ledger.strong[key] = value
            self.ledger.acks.append(Ack(time.monotonic(), result.served.shard, busy))
            self._written_keys.append(key)
        else:
            self.ledger.eventual[key] = value

    async def _get(self, kind: Kind) -> None:
        # A strong read must see every put acknowledged before it began. An eventual read may be stale.
        key = self._random.choice(self._written_keys) if self._written_keys else b"load/none"
        found = await self._client.get(key, consistency=kind.consistency)
        expected = self.ledger.strong.get(key)
        if kind is STRONG_GET and expected is not None and (found is None or found.value != expected):
            self.ledger.stale_strong_reads.append(key)


def longest_gap_s(times: list[float], since: float, until: float) -> float:
    """Return the longest gap between two of `times` that overlaps the window from `since` to `until`.

    A gap that began before the window counts from its real start. A gap that is still open at the end of the
    window counts up to `until`.
    """
    before = max((at for at in times if at <= since), default=since)
    moments = [before, *sorted(at for at in times if since < at <= until), until]
    return max(later - earlier for earlier, later in itertools.pairwise(moments))
