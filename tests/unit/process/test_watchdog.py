"""Tests of systemd notifications: readiness, watchdog keep-alives and progress during WAL replay."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from itertools import pairwise

import pytest

from kvnode.process import watchdog
from kvnode.process.sd_notify import SystemdNotifier
from kvnode.process.watchdog import Watchdog, report_replay_progress
from tests.support.virtual_time import in_virtual_time


class RecordingNotifier(SystemdNotifier):
    """A notifier that records its messages instead of sending them."""

    def __init__(self, watchdog_timeout: float = 0.0) -> None:
        super().__init__({})
        self.watchdog_timeout = watchdog_timeout
        self.messages: list[str] = []
        self.sent: asyncio.Event | None = None

    @property
    def is_enabled(self) -> bool:
        return True

    def _send(self, message: str) -> None:
        self.messages.append(message)
        if self.sent:
            self.sent.set()

    async def wait_for(self, message: str, count: int = 1) -> None:
        """Wait until `message` has been sent `count` times."""
        while self.messages.count(message) < count:
            self.sent = asyncio.Event()
            await asyncio.wait_for(self.sent.wait(), 10)


class StallingWorker:
    """A fake WAL thread that leaves submitted work pending unless `responsive` is set."""

    def __init__(self) -> None:
        self.waiting: list[asyncio.Future[None]] = []
        self.submitted = asyncio.Event()
        self.responsive = True

    def submit(self, function: object, *_arguments: object) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self.responsive:
            future.set_result(None)
        self.waiting.append(future)
        self.submitted.set()
        return future

    def close(self) -> None: ...


class Harness:
    """A supervised fake node whose ticker and WAL thread can be stalled separately."""

    def __init__(self, watchdog_timeout: float = 0.04) -> None:
        self.notifier = RecordingNotifier(watchdog_timeout=watchdog_timeout)
        self.worker = StallingWorker()
        self.ticking = True
        self.ticks = 0
        self.polled = asyncio.Event()
        self.supervision = Watchdog(
            self.notifier,
            asyncio.get_running_loop(),
            lambda: f"ACTIVE: {self.ticks}",
            self._count,
            self.worker,  # type: ignore[arg-type]
        )

    def _count(self) -> int:
        self.ticks += self.ticking
        self.polled.set()
        return self.ticks

    async def wait_for_polls(self, count: int) -> None:
        """Wait until the watchdog has polled the ticker `count` times."""
        for _ in range(count):
            self.polled.clear()
            await asyncio.wait_for(self.polled.wait(), 10)


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    """Yield a harness with a very short keep-alive interval."""
    monkeypatch.setattr(watchdog, "PING_INTERVAL_MIN", 0.001)
    harness = Harness()
    yield harness
    harness.supervision.stop()


async def test_start_sends_status_before_ready(harness: Harness) -> None:
    """`systemctl start` returns on READY, so the status must be set by then."""
    harness.supervision.start()
    assert harness.notifier.messages == ["STATUS=ACTIVE: 0", "READY=1"]


async def test_keepalives_are_sent_while_loop_ticker_and_wal_thread_run(harness: Harness) -> None:
    harness.supervision.start()
    await harness.notifier.wait_for("WATCHDOG=1", 3)
    assert len(harness.worker.waiting) >= 3


@in_virtual_time
async def test_keepalives_are_sent_four_times_per_watchdog_timeout() -> None:
    """One late keep-alive therefore does not make systemd kill the node."""
    harness = Harness(watchdog_timeout=30)
    harness.supervision.start()
    await asyncio.sleep(31)
    harness.supervision.stop()
    assert harness.notifier.messages.count("WATCHDOG=1") == 4


async def test_stalled_ticker_stops_keepalives(harness: Harness) -> None:
    harness.supervision.start()
    await harness.notifier.wait_for("WATCHDOG=1")
    harness.ticking = False
    await harness.wait_for_polls(2)
    before = harness.notifier.messages.count("WATCHDOG=1")
    await harness.wait_for_polls(6)
    assert harness.notifier.messages.count("WATCHDOG=1") == before


async def test_stalled_wal_thread_stops_keepalives_until_it_resumes(harness: Harness) -> None:
    """systemd restarts the node only if the disk hangs for longer than the watchdog timeout."""
    harness.worker.responsive = False
    harness.supervision.start()
    await asyncio.wait_for(harness.worker.submitted.wait(), 10)
    assert "WATCHDOG=1" not in harness.notifier.messages
    harness.worker.waiting[0].set_result(None)
    await harness.notifier.wait_for("WATCHDOG=1")
    assert len(harness.worker.waiting) <= 2  # The next probe is blocked again.


async def test_nothing_is_sent_after_stop(harness: Harness) -> None:
    harness.supervision.start()
    await harness.notifier.wait_for("WATCHDOG=1")
    harness.supervision.stop()
    assert harness.notifier.messages[-2:] == ["STOPPING=1", "STATUS=stopping"]
    count = len(harness.notifier.messages)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert len(harness.notifier.messages) == count


async def test_no_probes_run_without_a_watchdog() -> None:
    """The unit file enables the watchdog with WatchdogSec."""
    notifier = RecordingNotifier()
    worker = StallingWorker()
    watched = Watchdog(notifier, asyncio.get_running_loop(), lambda: "", lambda: 0, worker)  # type: ignore[arg-type]
    watched.start()
    await asyncio.sleep(0)
    watched.stop()
    assert not worker.waiting


def test_replay_extends_the_timeout_and_reports_progress() -> None:
    """Each record takes 0.5 ms, and progress is reported about once per second."""
    notifier = RecordingNotifier()
    time = 0.0

    def records() -> Iterator[int]:
        nonlocal time
        for number in range(5_000):
            time += 0.0005
            yield number

    assert list(report_replay_progress(records(), notifier, lambda: time)) == list(range(5_000))
    assert notifier.messages == [
        "EXTEND_TIMEOUT_USEC=30000000",
        "STATUS=RECOVERING: replaying the WAL",
        "EXTEND_TIMEOUT_USEC=30000000",
        "STATUS=RECOVERING: 2,048 WAL records replayed in 1 s",
        "EXTEND_TIMEOUT_USEC=30000000",
        "STATUS=RECOVERING: 4,096 WAL records replayed in 2 s",
    ]


def test_slow_replay_extends_the_timeout_before_it_expires() -> None:
    """Each record takes 0.1 s, like a large record on a disk that reads 10 MB/s."""
    extended_at: list[float] = []
    time = 0.0

    class TimedNotifier(RecordingNotifier):
        def extend_timeout(self, seconds: float) -> None:
            extended_at.append(time)

    def records() -> Iterator[int]:
        nonlocal time
        for number in range(1_500):
            time += 0.1
            yield number

    list(report_replay_progress(records(), TimedNotifier(), lambda: time))
    assert (
        max(later - earlier for earlier, later in pairwise([*extended_at, time])) < watchdog.REPLAY_STEP_MAX
    )


def test_fast_replay_reports_only_its_start() -> None:
    notifier = RecordingNotifier()
    assert len(list(report_replay_progress(range(10_000), notifier, lambda: 0.0))) == 10_000
    assert notifier.messages == [
        "EXTEND_TIMEOUT_USEC=30000000",
        "STATUS=RECOVERING: replaying the WAL",
    ]
