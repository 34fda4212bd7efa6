"""Tests of a benchmark worker, run in the test's process against an in-memory fake cluster."""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import json
from array import array
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvclient.errors import KvError
from kvctl.bench.plan import KINDS, Plan
from kvctl.bench.precise_loop import precise_loop
from kvctl.bench.samples import Finished, Message, Progress, Ready, Sample, SampleBuffer
from kvctl.bench.worker import Go, Stop, Worker, _Flushes, flush_times
from tests.sim.loop import SimulatedLoop, run
from tests.support.bench_plans import plan
from tests.support.fake_cluster import NO_SPACE, OVERLOADED, FakeCluster
from tests.support.fake_network import on_fake_network

PR_GET_TIMERSLACK = 30


def keys_in(cluster: FakeCluster) -> dict[bytes, bytes]:
    """Return the keys and values that the cluster stores."""
    tables = [shard.tables[-1] for shard in cluster.shards]
    return {
        key: record.value for table in tables for key, record in table.items() if record.value is not None
    }


async def run_worker(
    planned: Plan, index: int = 0, on_ready: Callable[[int, Worker], None] = lambda number, worker: None
) -> list[Message]:
    """Run a worker through all its phases without delay, and return the messages that it sent.

    `on_ready` is called at the start of each phase, with the phase's number.
    """
    messages: list[Message] = []
    loop = asyncio.get_running_loop()

    def on_message(message: Message) -> None:
        messages.append(message)
        if isinstance(message, Ready):
            worker.on_order(Go(loop.time()))
            on_ready(sum(isinstance(one, Ready) for one in messages), worker)

    worker = Worker(planned, 0, on_message)
    await worker.run()
    return messages


def plan_for(cluster: FakeCluster, **changes: Any) -> Plan:
    """Return a plan that targets `cluster`."""
    return plan(url=f"kv://{cluster.endpoints}", **changes)


async def test_worker_loads_measures_and_cleans_up_only_its_own_keys() -> None:
    """The worker loads every key, records the requested operations, and leaves other keys intact."""
    async with FakeCluster() as cluster:
        loaded: dict[bytes, bytes] = {}

        def on_ready(number: int, worker: Worker) -> None:
            if number == 2:
                loaded.update(keys_in(cluster))

        others = b"benchmark/7", b"bench/other", b"bench/00000100"
        for key in others:
            cluster.shards[0].append(key, b"mine", True)
        messages = await run_worker(
            plan_for(cluster, load=True, clean=True, operations=60), on_ready=on_ready
        )
        assert {key: len(value) for key, value in loaded.items() if key not in others}.keys() == {
            b"bench/%08d" % number for number in range(100)
        }
        assert all(10 <= len(value) <= 20 for key, value in loaded.items() if key not in others)
        assert keys_in(cluster) == dict.fromkeys(others, b"mine")
    recorded = Counter[str]()
    for sample in messages:
        if isinstance(sample, Sample):
            recorded.update(
                {kind: len(array("Q", found.latencies_us)) for kind, found in sample.kinds.items()}
            )
            assert not any(found.errors or found.not_found for found in sample.kinds.values())
    assert recorded.total() == 60
    assert sum(message.keys for message in messages if isinstance(message, Progress)) == 200
    other_messages = [type(message) for message in messages if not isinstance(message, Sample | Progress)]
    assert other_messages == [Ready, Ready, Finished, Ready, Ready]


@pytest.mark.parametrize(
    "levels", [{}, {"read_consistency": "session", "write_consistency": "eventual", "acks": 2}]
)
async def test_worker_runs_every_kind_of_operation_without_errors(levels: dict[str, Any]) -> None:
    """The mix runs once with strong consistency, and once with session reads and eventual writes."""
    async with FakeCluster() as cluster:
        mix = {kind: 1 / len(KINDS) for kind in KINDS}
        messages = await run_worker(
            plan_for(cluster, mix=mix, concurrency=1, operations=120, rate=1e6, load=True, **levels)
        )
    counted = Counter[str]()
    errors = Counter[str]()
    for sample in messages:
        if isinstance(sample, Sample):
            for kind, found in sample.kinds.items():
                counted[kind] += len(array("Q", found.latencies_us))
                errors.update(found.errors)
                assert len(found.services_us) == len(found.latencies_us)
    assert set(counted) == set(KINDS)
    assert not errors


@on_fake_network
async def test_worker_counts_rejected_operations_as_errors_and_continues() -> None:
    async with FakeCluster(nodes=1) as cluster:
        cluster.nodes["n1"].refusals.extend([(lambda kind, key: kind == "get", OVERLOADED)] * 1_000)
        messages = await run_worker(plan_for(cluster, mix={"read": 1.0}, operations=4, timeout_s=0.2))
    errors = Counter[str]()
    for sample in messages:
        if isinstance(sample, Sample):
            for found in sample.kinds.values():
                errors.update(found.errors)
    assert errors.total() == 4


async def test_worker_fails_if_keys_cannot_be_loaded() -> None:
    """A run against missing keys would measure a different workload."""
    async with FakeCluster(nodes=1) as cluster:
        cluster.nodes["n1"].refusals.append((lambda kind, key: kind == "put", NO_SPACE))
        with pytest.raises(KvError, match="NO_SPACE"):
            await run_worker(plan_for(cluster, load=True))


async def test_worker_stopped_during_warmup_measures_nothing_and_cleans_up() -> None:
    async with FakeCluster() as cluster:

        def on_ready(number: int, worker: Worker) -> None:
            if number == 2:
                asyncio.get_running_loop().call_later(0.02, worker.on_order, Stop())

        messages = await run_worker(
            plan_for(cluster, load=True, clean=True, warmup_s=3_600.0), on_ready=on_ready
        )
        assert keys_in(cluster) == {}
    (end,) = [message for message in messages if isinstance(message, Finished)]
    assert end.ended_s == 0.0
    assert not any(isinstance(message, Sample) for message in messages)


@pytest.mark.parametrize(("ratio", "spans"), [(1.0, 30), (0.0, 0)])
async def test_worker_traces_only_measured_operations(tmp_path: Path, ratio: float, spans: int) -> None:
    """Loading and warmup are not traced, and the sampled spans carry the service name."""
    path = tmp_path / "spans.jsonl"
    async with FakeCluster() as cluster:
        planned = plan_for(
            cluster,
            mix={"read": 1.0},
            operations=30,
            load=True,
            warmup_s=0.05,
            traces=str(path),
            sample_ratio=ratio,
        )
        await run_worker(planned)
    resources = [
        resource for line in path.read_text().splitlines() for resource in json.loads(line)["resourceSpans"]
    ]
    names = [
        span["name"] for resource in resources for scope in resource["scopeSpans"] for span in scope["spans"]
    ]
    assert names.count("Get") == spans
    assert {name for name in names if not name.startswith("client.")} <= {"Get", "Batch"}
    name = {"key": "service.name", "value": {"stringValue": "kvctl bench"}}
    assert all(name in resource["resource"]["attributes"] for resource in resources)


def test_flush_times_include_the_end_of_each_interval_and_of_the_run() -> None:
    """Each flush time is paired with the number of its interval."""
    moments = list(itertools.islice(flush_times(100.0, 1.0, 101.3), 7))
    assert moments == [(100.25, 0), (100.5, 0), (100.75, 0), (101.0, 0), (101.25, 1), (101.3, 1), (101.5, 1)]
    assert list(itertools.islice(flush_times(0.0, 0.1, 0.2), 3)) == [
        (0.1, 0),
        (0.2, 1),
        (pytest.approx(0.3), 2),
    ]


def test_flushes_after_the_measurement_period_are_marked_late() -> None:
    """Operations that complete after the period count towards the percentiles but not the throughput."""

    async def main(loop: SimulatedLoop) -> list[tuple[int, bool]]:
        messages: list[Any] = []
        flushes = _Flushes(0.0, 1.0, 1.5, SampleBuffer(["read"]), messages.append)
        await asyncio.sleep(1.9)
        flushes.end()
        await asyncio.sleep(10.0)
        return [(sample.interval, sample.in_time) for sample in messages]

    assert run(main, 1) == [*[(0, True)] * 4, *[(1, True)] * 2, (1, False), (1, False)]


def test_precise_loop_does_not_round_timers_to_milliseconds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop asks the kernel for the exact remaining time, and lowers the thread's timer slack to 1 µs."""
    waits: list[float] = []
    with closing(precise_loop()) as loop:
        monkeypatch.setattr(loop, "time", lambda: sum(waits))
        monkeypatch.setattr("select.select", lambda *arguments: waits.append(arguments[-1]))
        loop.run_until_complete(asyncio.sleep(0.0003))
    assert waits == [0.0003]
    assert ctypes.CDLL(None).prctl(PR_GET_TIMERSLACK, 0, 0, 0, 0) == 1_000
