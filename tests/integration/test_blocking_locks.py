"""Tests the blocking client's locks, leases, sessions and mirrors on real nodes.

tests/sim/directed covers the asyncio client.
"""

from __future__ import annotations

import gc
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from types import FrameType
from typing import Any

import pytest

import kvclient
from kvclient import errors
from kvclient._sync import keepalive
from kvcommon.transport import TRANSPORTS
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.mirrors import assert_every_accessor_raises
from tests.support.values import bytes_of


@pytest.fixture
def kv(node: Playground) -> Iterator[kvclient.Client]:
    """Connect a blocking client."""
    node.up()
    with harness.connect_sync(node) as client:
        yield client


def renewals_of(kv: kvclient.Client) -> int:
    """Return how many renewals of the client have succeeded."""
    counted = (stats.outcomes for stats in kv.statistics().operations if stats.operation == "renew")
    return sum(outcomes["OK"].count for outcomes in counted if "OK" in outcomes)


def test_lock_outlives_the_thread_that_entered_it(kv: kvclient.Client) -> None:
    """FastAPI enters a dependency on one thread of its pool and leaves it on another."""
    with ExitStack() as stack:
        with ThreadPoolExecutor(1) as pool:
            lock = pool.submit(stack.enter_context, kv.lock("elsewhere", ttl=5)).result()
        harness.until(lambda: renewals_of(kv))
        assert (lock.owned(), lock.locked(), kv.lock("elsewhere").acquire(blocking=False)) == (
            True,
            True,
            False,
        )
    assert not lock.locked()


def test_threads_that_share_one_lock_object_exclude_each_other(kv: kvclient.Client) -> None:
    """An application keeps such an object at module level, as it would a `threading.Lock`."""
    lock = kv.lock("shared")
    kv.put("shared", "0")

    def count(_: int) -> None:
        assert lock.acquire()
        kv.put("shared", str(int(kv.get("shared").text) + 1))
        lock.release()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, range(20)))
    assert kv.get("shared").text == "20"


def test_concurrent_nonblocking_acquires_write_one_lock_key(kv: kvclient.Client) -> None:
    """The threads that lose never join the lock's queue."""
    locks = [kv.lock("tried") for _ in range(12)]
    with kv.watch(prefix="lock/{tried}/", kinds="put") as lock_keys, ThreadPoolExecutor(len(locks)) as pool:
        assert sum(pool.map(lambda lock: lock.acquire(blocking=False), locks)) == 1
        kv.put("lock/{tried}/end", "", ttl=1)
        assert [lock_keys.next(20).key.endswith(b"/end") for _ in range(2)] == [False, True]


class TimeLimit(BaseException):
    """An exception such as a signal handler would raise."""


def interrupted(operation: Callable[[], object], number: int) -> bool:
    """Run `operation`, raising `TimeLimit` at the `number`-th call or return in the lock and lease modules.

    Return False if the operation completes with fewer calls and returns.
    """
    left = number

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal left
        if event in ("call", "return") and frame.f_code.co_filename.endswith(
            ("/lock.py", "/lease.py", "/keepalive.py")
        ):
            left -= 1
            if left == 0:
                raise TimeLimit

    sys.setprofile(profile)
    try:
        operation()
    except TimeLimit:
        return True
    finally:
        sys.setprofile(None)
    return left <= 0


def hold(kv: kvclient.Client, kind: str, number: int) -> None:
    """Enter and leave a new lock or lease."""
    with kv.lock(f"interrupted-{number}", ttl=5) if kind == "lock" else kv.lease(5) as held:
        if kind == "lease":
            kv.put(f"interrupted/{number}", "", lease=held)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_interrupted_lock_or_lease_is_not_renewed_forever(kv: kvclient.Client) -> None:
    """The client holds another lock meanwhile, which it must keep renewing."""
    with kv.lock("bystander", ttl=5):
        for kind in ("lock", "lease"):
            number = 1
            while interrupted(partial(hold, kv, kind, number), number):
                number += 1
            assert number > 15
        harness.until(
            lambda: not kv.count(prefix="lock/{interrupted") and not kv.count(prefix="interrupted/")
        )


def test_shared_lock_object_that_is_interrupted_while_acquiring_stays_usable(kv: kvclient.Client) -> None:
    """An interruption as `acquire` returns leaves the lock held, which the caller can see and release."""
    lock = kv.lock("reused", ttl=5)
    number = 1
    while interrupted(lock.acquire, number):
        if lock.owned():
            lock.release()
        assert lock.acquire(wait_timeout=30)
        lock.release()
        number += 1
    assert number > 15


def test_dropped_lock_is_released_with_a_warning(
    kv: kvclient.Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The application has probably forgotten to keep the object."""
    with caplog.at_level(logging.WARNING, "kvclient"):
        assert kv.lock("dropped", ttl=600).acquire()
        assert kv.lock("dropped").acquire(wait_timeout=30)
    assert "lock/{dropped} was garbage-collected" in caplog.text


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_renewal_that_hangs_in_the_transport_is_replaced(
    node: Playground, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread of the first renewal stays blocked, and the lock is renewed on a new connection."""
    monkeypatch.setattr(keepalive, "RENEW_TIMEOUT_S_MAX", 0.5)
    unblock = threading.Event()
    with harness.connect_sync(node, transport) as kv, kv.lock("hanging", ttl=6):
        connection = kv._context.keepalive.pool.get(node.endpoints[0])
        assert connection not in kv._context.executor.pool.connections.values()
        stub = connection._stubs["kvapi.v1.KV"]
        renew = stub.Renew
        stub.Renew = lambda *arguments, **options: unblock.wait() and renew(*arguments, **options)
        try:
            harness.until(lambda: renewals_of(kv))
        finally:
            unblock.set()


def test_waiters_outlast_an_outage_that_is_longer_than_their_ttl(
    node: Playground, kv: kvclient.Client
) -> None:
    """The waiters of a lock and of a barrier both survive. A lease on all shards is revoked in the outage."""
    holder = kv.lock("standby", ttl=5)
    lease = kv.lease(60)
    holder.acquire()
    for number in range(40):
        kv.put(f"leased/{number}", "", lease=lease)
    standby = kv.lock("standby", ttl=5)
    with ThreadPoolExecutor(2) as pool:
        waiting = pool.submit(standby.acquire, wait_timeout=90)
        party = pool.submit(kv.barrier, "standby", 2, ttl=5, wait_timeout=90)
        harness.until(
            lambda: len(kv.lock_queue("standby", limit=2)) == 2 and kv.count(prefix="barrier/{standby}/")
        )
        node.kill("n1")
        lease.revoke()
        assert holder.lost.wait(30)
        node.up()
        kv.barrier("standby", 2, wait_timeout=60)
        assert (waiting.result(), party.result(), standby.owned()) == (True, None, True)
    harness.until(lambda: not kv.count(prefix="leased/"))


def test_session_watch_starts_at_the_oldest_read(kv: kvclient.Client) -> None:
    """A later read of another key in the same shard does not hide a change."""
    session = kv.session()
    session.get("{s}/a")
    kv.put("{s}/a", "new")
    session.get("{s}/b")
    with session.watch(prefix="{s}/") as changes:
        assert changes.next(20).text == "new"


@pytest.mark.parametrize("closed", ["mirror", "client"])
def test_closed_mirror_raises_from_every_accessor(kv: kvclient.Client, closed: str) -> None:
    """A closed mirror must not keep returning its last contents."""
    kv.put("flag/a", "on")
    mirror: Any = kv.mirror("flag/").open()
    (mirror if closed == "mirror" else kv).close()
    assert_every_accessor_raises(mirror, errors.ClientClosed, f"{closed} was closed")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_garbage_collected_client_with_open_mirror_stops_its_threads(node: Playground) -> None:
    """The mirror's stream does not keep the client alive."""
    before = set(threading.enumerate())
    harness.connect_sync(node).mirror("flag/").open()
    harness.until(lambda: gc.collect() >= 0 and set(threading.enumerate()) <= before)


def test_client_can_be_first_used_after_the_main_thread_has_ended(node: Playground) -> None:
    """Python rejects some imports and all new executors once the main thread has ended."""
    program = """if True:
        import sys, threading, kvclient
        def work():
            threading.main_thread().join()
            with kvclient.connect_sync(sys.argv[1]) as kv, kv.lock("late"):
                print("held")
        threading.Thread(target=work).start()
    """
    with harness.running(
        sys.executable, "-c", program, harness.uri(node).replace("127.0.0.1", "localhost")
    ) as process:
        assert process.communicate(timeout=60) == ("held\n", "")


def test_is_owner_and_observe_track_the_lock_holder(kv: kvclient.Client) -> None:
    """A write guarded by `is_owner` succeeds only until the release, and `observe` yields each change."""
    with closing(kv.election("fenced").observe()) as leaders, kv.watch(prefix="fenced/") as changes:
        assert next(leaders) is None
        with kv.lock("fenced") as lock:
            assert next(leaders).revision == lock.fencing_token
            held = lock.is_owner()
            assert kv.txn().if_(held).then(kvclient.Put("fenced/k", '{"a": 1}')).commit().succeeded
        assert not kv.txn().if_(held).then(kvclient.Put("fenced/k", "late")).commit().succeeded
        assert next(leaders) is None
        assert changes.next(20).json() == {"a": 1}


def test_read_only_transaction_with_reservation_succeeds(kv: kvclient.Client) -> None:
    """After a conflict, the second attempt reserves the key, and releases the reservation without a write."""
    seen: list[bytes | None] = []

    def body(transaction: kvclient.OptimisticTransaction) -> None:
        seen.append(bytes_of(transaction.get("turn")))
        if len(seen) == 1:
            kv.put("turn", "changed")

    kv.run_in_transaction(body)
    assert seen == [None, b"changed"]
