"""Tests what the suite of limits does not: concurrency, expiry, faults, Flask-Limiter and slowapi."""

from __future__ import annotations

import asyncio
import itertools
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import limits.aio.strategies
import limits.strategies
import pytest
from fastapi.testclient import TestClient
from limits import parse
from limits.errors import StorageError
from limits.storage import storage_from_string

import kvclient
import kvclient.contrib.limits
from kvtesting import Cluster, run_node
from tests.frameworks.adapter_support import after_call
from tests.frameworks.counting import Blocking, during, in_parent_and_children
from tests.support.doc_examples import ADDRESS, examples

FIXED, MOVING, SLIDING = "fixed-window", "moving-window", "sliding-window-counter"
HOUR = 3_600
every_strategy = pytest.mark.parametrize("strategy", [FIXED, MOVING, SLIDING])


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Stop the adapter's clock at the start of an hour, so that no window ends by chance."""
    clock = SimpleNamespace(now=500_000.0 * HOUR, time=lambda: clock.now)
    monkeypatch.setattr(kvclient.contrib.limits, "time", clock)
    return clock


@pytest.fixture
def wait(clock: SimpleNamespace, advance_time: Callable[[float], None]) -> Callable[[float], None]:
    """Return a function that lets time pass for both the adapter and the node."""

    def wait(seconds: float) -> None:
        clock.now += seconds
        advance_time(seconds)

    return wait


@pytest.fixture
def url(kvnode_url: str) -> str:
    return f"{kvnode_url}?timeout=60"


def blocking_limiter(strategy: str, url: str) -> Any:
    return limits.strategies.STRATEGIES[strategy](storage_from_string(url))


def async_limiter(strategy: str, url: str) -> Any:
    return limits.aio.strategies.STRATEGIES[strategy](storage_from_string(f"async+{url}"))


@pytest.fixture(params=["blocking", "async"])
def new_limiter(request: pytest.FixtureRequest, url: str) -> Iterator[Callable[[str], Any]]:
    """Return a function that creates the limiter of a strategy. An async one has a blocking facade."""
    if request.param == "blocking":
        yield lambda strategy: blocking_limiter(strategy, url)
        return
    with asyncio.Runner() as runner:
        yield lambda strategy: Blocking(async_limiter(strategy, url), runner)


@every_strategy
def test_burst_of_threads_and_tasks_in_several_processes_gets_exactly_the_limit(
    kvnode_url: str, kv: kvclient.Client, strategy: str
) -> None:
    """Each hit has its own storage. The timeout is the default, because a longer one allows longer queues."""
    limit = parse("1500/hour")
    start = threading.Barrier(200)

    def in_thread(_: int) -> bool:
        start.wait()
        return bool(blocking_limiter(strategy, kvnode_url).hit(limit))

    async def in_tasks() -> list[bool]:
        return await asyncio.gather(*(async_limiter(strategy, kvnode_url).hit(limit) for _ in range(600)))

    def burst() -> None:
        with ThreadPoolExecutor(start.parties) as threads:
            blocking = threads.map(in_thread, range(start.parties))
            kv.increment("allowed", sum(asyncio.run(in_tasks())) + sum(blocking))

    in_parent_and_children(burst, 2)
    assert kv.increment("allowed", 0).value == limit.amount


@every_strategy
async def test_simultaneous_hits_share_a_write_and_get_the_answers_of_consecutive_ones(
    url: str, kv: kvclient.Client, strategy: str
) -> None:
    limiter = async_limiter(strategy, url)
    in_memory = blocking_limiter(strategy, "memory://")
    limit = parse("5/day")
    costs = (3, 3, 1, 2, 1, 1)
    answers = await asyncio.gather(*(limiter.hit(limit, cost=cost) for cost in costs))
    assert answers == [in_memory.hit(limit, cost=cost) for cost in costs]
    assert [item.version for item in kv.range()] == [1]


async def test_cancelled_hit_does_not_cancel_simultaneous_ones(url: str) -> None:
    limiter = async_limiter(MOVING, url)
    first, second = (asyncio.create_task(limiter.hit(parse("2/hour"))) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    assert await second


def test_late_hit_of_a_sliding_window_counts_in_the_window_that_has_begun(
    new_limiter: Callable[[str], Any], clock: SimpleNamespace
) -> None:
    """Setting the clock back imitates hits that were delayed after they had read the clock."""
    limiter = new_limiter(SLIDING)
    limit = parse("3/hour")
    assert limiter.hit(limit, cost=2)
    clock.now -= 0.5
    assert [limiter.hit(limit), limiter.hit(limit)] == [True, False]


def test_sliding_window_counts_a_hit_that_arrives_between_its_read_and_its_write(
    url: str, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    limiter = blocking_limiter(SLIDING, url)
    limit = parse("1/hour")

    def hit_the_previous_window() -> None:
        clock.now -= 0.5
        assert limiter.hit(limit)
        clock.now += 0.5

    after_call(monkeypatch, kvclient.Client, "get_many", 1, hit_the_previous_window)
    assert not limiter.hit(limit)


@every_strategy
def test_forked_children_and_event_loops_share_one_count(url: str, strategy: str) -> None:
    blocking, native = blocking_limiter(strategy, url), async_limiter(strategy, url)
    limit = parse("100/hour")

    def hit() -> None:
        for _ in range(2):
            assert blocking.hit(limit)
            assert asyncio.run(native.hit(limit))

    hit()
    in_parent_and_children(hit, 3)
    assert blocking.get_window_stats(limit).remaining == 80


@every_strategy
def test_clear_resets_only_its_own_limit(new_limiter: Callable[[str], Any], strategy: str) -> None:
    """In limits 5.8, the sliding window also needs `clear_sliding_window`, but does not check for it."""
    limiter = new_limiter(strategy)
    limit = parse("1/hour")
    users = ["a", "a/1", "{a}", "x" * 5_000, "x" * 5_000 + "y"]
    assert all(limiter.hit(limit, user) for user in users)
    limiter.clear(limit, "a")
    assert [user for user in users if limiter.test(limit, user)] == ["a"]


def test_sliding_window_counts_the_previous_window_to_its_end(
    new_limiter: Callable[[str], Any], wait: Callable[[float], None]
) -> None:
    """In limits 5.8, `expiry` is the length of one window, but a counter must live for two."""
    limiter = new_limiter(SLIDING)
    limit = parse("8/hour")
    assert limiter.hit(limit, cost=8)
    wait(1.75 * HOUR)
    assert not limiter.hit(limit, cost=7)
    assert limiter.hit(limit, cost=6)


def test_hits_do_not_extend_a_fixed_window(
    new_limiter: Callable[[str], Any], wait: Callable[[float], None], clock: SimpleNamespace
) -> None:
    limiter = new_limiter(FIXED)
    limit = parse("1/hour")
    assert limiter.hit(limit)
    wait(HOUR / 2)
    assert not limiter.hit(limit)
    assert HOUR / 4 < limiter.get_window_stats(limit).reset_time - clock.now <= HOUR / 2
    wait(HOUR / 2)
    assert limiter.hit(limit)


def test_moving_window_frees_each_hit_after_its_own_time(
    new_limiter: Callable[[str], Any], wait: Callable[[float], None]
) -> None:
    limiter = new_limiter(MOVING)
    limit = parse("3/hour")
    assert limiter.hit(limit)
    wait(HOUR / 2)
    assert limiter.hit(limit, cost=2)
    wait(HOUR / 2)
    assert [limiter.hit(limit), limiter.hit(limit)] == [True, False]


def test_moving_window_of_a_large_limit_merges_close_hits_and_frees_none_early(
    url: str, kv: kvclient.Client, clock: SimpleNamespace
) -> None:
    limiter = blocking_limiter(MOVING, url)
    limit = parse("2000/hour")
    for _ in range(10):
        clock.now += 0.125
        assert limiter.hit(limit)
    assert [len(item.value) for item in kv.range(prefix="limits/")] == [16]
    clock.now += HOUR - 0.0625
    assert limiter.get_window_stats(limit).remaining == 1_990


def test_strategies_keep_separate_counts_that_all_expire(
    new_limiter: Callable[[str], Any], kv: kvclient.Client, wait: Callable[[float], None]
) -> None:
    assert all(new_limiter(strategy).hit(parse("1/hour")) for strategy in (FIXED, MOVING, SLIDING))
    assert kv.count(prefix="limits/") == 3
    wait(2 * HOUR)
    assert kv.count(prefix="limits/") == 0


@every_strategy
def test_zero_and_negative_costs_count_as_in_memory(new_limiter: Callable[[str], Any], strategy: str) -> None:
    limit = parse("3/day")
    in_memory = limits.strategies.STRATEGIES[strategy](storage_from_string("memory://"))
    results = [
        [(one.hit(limit, cost=cost), one.get_window_stats(limit).remaining) for cost in (True, 2, 0, -1, 1)]
        for one in (new_limiter(strategy), in_memory)
    ]
    assert results[0] == results[1]


def test_free_hits_do_not_grow_the_log_of_a_moving_window(
    new_limiter: Callable[[str], Any], kv: kvclient.Client
) -> None:
    assert new_limiter(MOVING).hit(parse("1/hour"), cost=0)
    assert kv.count(prefix="limits/") == 0


@every_strategy
def test_fractional_cost_is_rejected(new_limiter: Callable[[str], Any], strategy: str) -> None:
    with pytest.raises(kvclient.InvalidArgument, match=r"cost .*ada.* is 1\.5; pass an integer"):
        new_limiter(strategy).hit(parse("3/hour"), "ada", cost=1.5)


@every_strategy
def test_undecodable_value_is_reported_with_its_key(
    new_limiter: Callable[[str], Any], kv: kvclient.Client, strategy: str
) -> None:
    limiter, limit = new_limiter(strategy), parse("3/hour")
    limiter.hit(limit)
    [stored] = kv.range()
    kv.put(stored.key, "text")
    with pytest.raises(kvclient.KvError, match=r"key 'limits/.*delete the key"):
        limiter.test(limit)


@pytest.mark.parametrize(("strategy", "cost"), [(FIXED, 2**63), (FIXED, -(2**64)), (SLIDING, -(2**64))])
async def test_cost_beyond_64_bits_fails_only_its_own_hit(url: str, strategy: str, cost: int) -> None:
    limiter = limits.aio.strategies.STRATEGIES[strategy](storage_from_string(f"async+{url}"))
    hits = (limiter.hit(parse("3/hour"), cost=one) for one in (1, cost, 1))
    before, huge, after = await asyncio.gather(*hits, return_exceptions=True)
    assert (before, type(huge), after) == (True, kvclient.InvalidArgument, True)


def test_reset_deletes_only_limits(url: str, kv: kvclient.Client) -> None:
    kv.put("other", "data")
    for reset in (
        storage_from_string("kv://").reset,
        lambda: asyncio.run(storage_from_string("async+kv://").reset()),
    ):
        for strategy in (FIXED, MOVING, SLIDING):
            blocking_limiter(strategy, url).hit(parse("1/hour"))
        assert reset() == 3
        assert [item.key for item in kv.range(prefix="")] == [b"other"]


def test_outage_fails_fast_and_fails_the_check() -> None:
    with run_node() as node, asyncio.Runner() as runner:
        url = f"{node.url}?fail_fast=true&timeout=3600"  # This would outlast the time limit of the test.
        storages = (
            storage_from_string(url, wrap_exceptions=True),
            Blocking(storage_from_string(f"async+{url}", wrap_exceptions=True), runner),
        )
        assert [storage.check() for storage in storages] == [True, True]
        node.kill_leader()
        assert [storage.check() for storage in storages] == [False, False]
        for storage in storages:
            for method in (storage.incr, storage.acquire_entry, storage.acquire_sliding_window_entry):
                with pytest.raises(StorageError):
                    method("k", 1, 1)


def test_killed_leader_loses_no_hit(kvnode_cluster: Cluster) -> None:
    limit = parse("1000000/hour")
    # The hash tag selects the shard of the other strategies. A sliding window's tag starts with its name.
    tags = (f"{{{uuid.uuid4().hex}}}" for _ in itertools.count())
    with kvclient.connect_sync(kvnode_cluster.url) as kv:
        tag = next(tag for tag in tags if kv.locate(tag).shard == kv.locate("{" + limit.key_for(tag)).shard)
    url = f"{kvnode_cluster.new_namespace_url()}?timeout=60"
    limiters = [blocking_limiter(strategy, url) for strategy in (FIXED, MOVING, SLIDING)]
    hits = during(
        lambda: kvnode_cluster.kill_leader(tag), lambda: all(limiter.hit(limit, tag) for limiter in limiters)
    )
    assert all(hits)
    assert [limit.amount - one.get_window_stats(limit, tag).remaining for one in limiters] == [len(hits)] * 3


def application_of_the_page(package: str, url: str, strategy: str) -> Any:
    """Run the page's example for a package with another strategy, and return its application."""
    [example] = [one for one in examples("frameworks/limits.md") if f"from {package} import" in one.code]
    names: dict[str, Any] = {"__name__": "example"}
    assert SLIDING in example.code
    exec(ADDRESS.sub(url, example.code).replace(SLIDING, strategy), names)
    return names["app"]


@every_strategy
@pytest.mark.parametrize("package", ["flask_limiter", "slowapi"])
def test_two_applications_share_a_limit(url: str, kv: kvclient.Client, package: str, strategy: str) -> None:
    applications = [application_of_the_page(package, url, strategy) for _ in range(2)]
    browsers = [TestClient(app) if package == "slowapi" else app.test_client() for app in applications]
    assert [browser.post("/login").status_code for browser in browsers * 3] == [200] * 5 + [429]
    assert kv.count(prefix=f"limits/{strategy.partition('-')[0]}/") == 1


def test_examples_of_the_page_run(url: str) -> None:
    for example in examples("frameworks/limits.md"):
        example.run(url)
