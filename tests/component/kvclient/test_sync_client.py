"""Tests the blocking client: its operations, batching across threads, and interruption by signals."""

from __future__ import annotations

import asyncio
import linecache
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

import kvclient
from kvclient import errors
from kvclient._requests import get_call
from tests.support.fake_cluster import NO_LEADER, FakeCluster, Fault, running_cluster
from tests.support.harness import until
from tests.support.values import bytes_of

Running = tuple[FakeCluster, Callable[[Any], Any]]


@pytest.fixture(scope="module")
def running() -> Iterator[Running]:
    """Run one fake cluster for the whole module, on its own event loop."""
    with running_cluster() as cluster:
        yield cluster


def in_threads(count: int, work: Callable[[int], None]) -> list[BaseException]:
    """Run `work(number)` on `count` threads concurrently, and return the exceptions that they raised."""
    failed: list[BaseException] = []

    def run(number: int) -> None:
        try:
            work(number)
        except BaseException as error:
            failed.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(10)
    return failed


def test_sync_client_all_operations_work(running: Running) -> None:
    cluster, _ = running
    with kvclient.connect_sync(cluster.uri) as kv:
        first = kv.put("tour/a", "1")
        assert kv.compare_and_set("tour/a", "2", first.revision).revision > first.revision
        with pytest.raises(errors.CompareFailed):
            kv.compare_and_set("tour/a", "3", first.revision)
        results = kv.batch().get("tour/a").put("tour/b", "x").get("tour/none").run()
        assert isinstance(results[0], kvclient.Value)
        assert results[2] is None
        assert [item.key for item in kv.range(prefix="tour/")] == [b"tour/a", b"tour/b"]
        assert kv.count(prefix="tour/") == 2
        eventual = kv.put("tour/c", "y", consistency="eventual")
        assert kv.write_status(eventual.operation_id).state is kvclient.WriteState.APPLIED
        session = kv.session()
        session.delete("tour/c")
        assert session.get("tour/c") is None
        result = kv.txn().if_(kvclient.Key("tour/a").exists()).then(kvclient.Get("tour/a")).commit()
        assert isinstance(result.results[0], kvclient.Value)
        with kv.transaction() as t:
            t.put("tour/d", bytes_of(t.get("tour/a")) or b"")
        assert bytes_of(kv.session().run_in_transaction(lambda t: t.get("tour/d"))) == b"2"
        assert kv.locate("tour/a").leader == cluster.leader_of("tour/a").address
    with pytest.raises(errors.ClientClosed):
        kv.get("tour/a")


def test_sync_client_rejects_invalid_arguments(running: Running) -> None:
    """Without validation, an infinite or huge timeout would overflow or block a thread forever."""
    cluster, _ = running
    with kvclient.connect_sync(cluster.uri) as kv:
        for timeout in (float("inf"), float("nan"), 1e300, "1", 0):
            for operate in (kv.get, kv.delete, kv.locate, kv.session().get):
                with pytest.raises(errors.InvalidArgument) as caught:
                    operate("k", timeout=timeout)  # type: ignore[arg-type]
                assert caught.value.field == "timeout"
            with pytest.raises(errors.InvalidArgument):
                kv.batch().get("k").run(timeout=timeout)  # type: ignore[arg-type]
        with pytest.raises(errors.InvalidArgument):
            kv.compare_and_set("k", "v", None)  # type: ignore[arg-type]
        with pytest.raises(errors.InvalidArgument):
            kv.get("k", consistency="session")
        with pytest.raises(errors.InvalidArgument):
            kv.session(7)  # type: ignore[arg-type]
        batch = kv.batch()
        batch.run()
        with pytest.raises(errors.InvalidArgument):
            batch.run()


def test_sync_client_batches_across_threads_without_mixing_up_responses(running: Running) -> None:
    cluster, _ = running
    before = cluster.calls("Batch")

    def work(number: int) -> None:
        for iteration in range(10):
            kv.put(f"thread/{number}", f"{number}.{iteration}")
            value = kv.get(f"thread/{number}")
            assert value is not None
            assert value.text == f"{number}.{iteration}"

    with kvclient.connect_sync(cluster.uri) as kv:
        assert in_threads(16, work) == []
        for connection in kv._context.executor.pool.connections.values():
            assert (connection._batcher.in_flight, connection._batcher.queued) == (0, 0)
    assert cluster.calls("Batch") > before


def test_sync_client_queues_only_beyond_eight_concurrent_operations() -> None:
    """The node stalls all RPCs. Eight operations skip the queue, two take its slots, and three wait."""
    with (
        running_cluster(nodes=1) as (single, do),
        kvclient.connect_sync(f"kv://{single.endpoints}?timeout=60") as kv,
        ThreadPoolExecutor(13) as threads,
    ):
        node = single.nodes["n1"]
        event = asyncio.Event()
        node.faults.extend(Fault(stall=event) for _ in range(10))
        batcher = kv._context.executor.pool.get(node.address)._batcher
        reads = [threads.submit(kv.get, f"k{number}") for number in range(13)]
        try:
            until(lambda: node.calls["Get"] + batcher.queued == 13, what="all reads to be sent or queued")
            assert batcher.queued == 3
        finally:
            do(_set(event))
        assert [read.result() for read in reads] == [None] * 13
        assert node.batch_sizes == [3]


def test_sync_client_serves_other_kinds_of_calls_while_strong_writes_stall() -> None:
    with (
        running_cluster(nodes=1) as (single, do),
        kvclient.connect_sync(single.uri) as kv,
        ThreadPoolExecutor(12) as threads,
    ):
        event = asyncio.Event()
        single.nodes["n1"].faults.extend(Fault(stall=event) for _ in range(10))
        writes = [threads.submit(kv.put, f"k{number}", "v", timeout=600) for number in range(12)]
        try:
            until(lambda: single.calls("Put") == 10, what="the writes to take all slots")
            kv.put("other", "v", consistency="eventual")
            assert kv.get("other") is not None
            assert not any(write.done() for write in writes)
        finally:
            do(_set(event))


def test_sync_client_retries_rejected_and_lost_writes_and_applies_them_once(running: Running) -> None:
    """As with asyncio, an eventual write with a lost response is not retried."""
    cluster, _ = running
    with kvclient.connect_sync(cluster.uri) as kv:
        cluster.leader_of("k").refusals.append((lambda kind, key: True, NO_LEADER))
        version = kv.put("k", "v").revision
        cluster.leader_of("k").faults.append(Fault(lose_response=True))
        assert kv.put("k", "w").revision == version + 1
        for node in cluster.nodes.values():
            node.faults.append(Fault(lose_response=True))
        with pytest.raises(errors.OutcomeUnknown):
            kv.put("k", "x", consistency="eventual")
        for node in cluster.nodes.values():
            node.faults.clear()
        value = kv.get("k")
        assert value is not None
        assert value.revision == version + 2


def test_sync_client_transaction_raises_conflict_on_exit(running: Running) -> None:
    cluster, _ = running

    def run_with_conflict() -> None:
        with kv.transaction() as t:
            t.get("contended")
            kv.put("contended", "theirs")
            t.put("contended", "mine")

    with kvclient.connect_sync(cluster.uri) as kv:
        with pytest.raises(errors.Conflict):
            run_with_conflict()
        value = kv.get("contended")
        assert value is not None
        assert value.text == "theirs"


def test_sync_client_concurrent_transactions_lose_no_increment(running: Running) -> None:
    """Conflicting transactions run again, and every request id is acknowledged in the end."""
    cluster, _ = running

    def increment(t: kvclient.OptimisticTransaction) -> None:
        t.put("counter", str(int(bytes_of(t.get("counter")) or 0) + 1))

    with kvclient.connect_sync(cluster.uri) as kv:
        assert in_threads(4, lambda number: kv.run_in_transaction(increment, timeout=20)) == []
        value = kv.get("counter")
        assert value is not None
        assert value.text == "4"
        session = kv._context.executor.request_ids._session
        assert session is not None
        assert session.acknowledged == session._last >= 4


def test_sync_client_timeout_in_the_queue_does_not_affect_other_threads() -> None:
    """Two writes queue for a stalled node. One times out with a definite error, and the other succeeds."""
    with (
        running_cluster(nodes=1) as (single, do),
        kvclient.connect_sync(f"{single.uri}&max_inflight=2") as kv,
    ):
        node = single.nodes["n1"]
        event = asyncio.Event()
        node.faults.extend(Fault(stall=event) for _ in range(2))
        caught: list[errors.KvError] = []

        def work(number: int) -> None:
            if number < 2:
                kv.delete(f"busy{number}")
                return
            while node.calls["Delete"] < 2:
                threading.Event().wait(0.001)
            if number == 2:
                with pytest.raises(errors.DeadlineExceeded) as found:
                    kv.put("hurried", "v", timeout=0.02)
                caught.append(found.value)
                do(_set(event))
            else:
                kv.put("patient", "v")

        assert in_threads(4, work) == []
        assert caught[0].definite
        assert kv.get("hurried") is None
        assert kv.get("patient") is not None


def test_sync_client_write_succeeds_on_the_next_leader() -> None:
    with running_cluster() as (cluster, do), kvclient.connect_sync(cluster.uri) as kv:
        kv.put("k", "1")
        old = cluster.leader_of("k")
        do(old.stop())
        cluster.elect(
            cluster.shard_of("k"), next(node.name for node in cluster.nodes.values() if node is not old)
        )
        assert kv.put("k", "2").served.node != old.name


async def _set(event: asyncio.Event) -> None:
    event.set()


class TimeLimit(Exception):
    """Stands in for an exception that a signal handler raises at an arbitrary point."""


def interrupted_at(line: int, operate: Callable[[], Any]) -> bool:
    """Run `operate` and raise `TimeLimit` before the `line`-th line that it executes in the SDK.

    Return False if `operate` executes fewer lines. The line of a `with` that takes a lock is skipped, because
    it is traced again on exit. Python checks for signals after calls and at jumps, so no signal arrives
    between the end of such a block and the release of the lock.
    """
    left = line

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal left
        if "/kvclient/" not in frame.f_code.co_filename:
            return None
        if event == "line" and "with self._mutex" not in linecache.getline(
            frame.f_code.co_filename, frame.f_lineno
        ):
            left -= 1
            if left == 0:
                raise TimeLimit
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        operate()
    except TimeLimit:
        return True
    finally:
        sys.settrace(before)
    return left <= 0


@pytest.mark.slow
def test_sync_client_stays_usable_after_an_interruption_at_any_line(running: Running) -> None:
    """A time limit or Ctrl-C can raise between any two lines, which must not leave a slot taken."""
    cluster, _ = running
    with kvclient.connect_sync(f"kv://{cluster.endpoints}?timeout=60&max_inflight=1") as kv:
        connections = kv._context.executor.pool.connections.values()

        def write() -> None:
            kv.put("k", "1")
            kv.batch().put("k", "2").get("other").run()

        def is_idle() -> bool:
            return not any(each._batcher.in_flight or each._batcher.queued for each in connections)

        write()
        line = 1
        while interrupted_at(line, write):
            until(is_idle, what=f"free slots after an interruption at line {line}")
            kv.put("k", "3")
            line += 1
        assert line > 100


def test_sync_client_transaction_applies_deletes_and_increments_at_commit(running: Running) -> None:
    """Increments of one key add up, and cannot be mixed with a read or another write of that key."""
    cluster, _ = running
    with kvclient.connect_sync(cluster.uri) as kv:
        kv.put("both/gone", "v")
        with kv.transaction() as t:
            t.delete("both/gone")
            t.increment("both/sum", 2)
            t.increment("both/sum")
            assert t.get("both/gone") is None
            assert kv.get("both/gone") is not None
            for misuse in (lambda: t.get("both/sum"), lambda: t.increment("both/gone")):
                with pytest.raises(errors.InvalidArgument):
                    misuse()
        assert [(item.key, item.value) for item in kv.range(prefix="both/")] == [(b"both/sum", b"3")]


def test_sync_client_batch_does_not_send_a_write_after_an_earlier_one_timed_out() -> None:
    """The earlier write of the key might still take effect after the later one."""
    release = asyncio.Event()
    with running_cluster(nodes=1) as (cluster, do), kvclient.connect_sync(cluster.uri) as kv:
        kv.put("ordered", "0")
        leader = cluster.leader_of("ordered")
        leader.faults.extend(Fault(stall=release) for _ in range(100))
        batch = kv.batch().put("ordered", "1").put("ordered", "2")
        assert len(batch) == 2
        try:
            first, second = batch.run(timeout=0.05)
        finally:
            do(_set(release))
    assert isinstance(first, errors.KvError)
    assert isinstance(second, errors.DeadlineExceeded)
    assert second.definite
    assert "earlier operations of the batch" in second.message


def test_sync_client_does_not_send_a_queued_call_after_its_deadline(running: Running) -> None:
    """The error is definite, and the connection's slot is released."""
    cluster, _ = running
    with kvclient.connect_sync(cluster.uri) as kv:
        connection = kv._context.executor.pool.get(cluster.leader_of("late").address)
        call = get_call(b"late", kvclient.Consistency.STRONG, None)
        call.attempt_deadline = 0.0
        (queued,) = connection.start([call])
        with pytest.raises(errors.DeadlineExceeded, match="before the operation was sent") as caught:
            connection.wait(queued)
        assert caught.value.definite
        assert connection._batcher.in_flight == 0
