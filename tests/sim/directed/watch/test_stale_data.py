"""Tests that session watches miss no change and that stopped mirrors raise instead of serving stale data."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from typing import Any

import pytest

from kvclient import AsyncClient, AsyncSession, Get, Key, Put, Range, _session_reads, errors
from kvclient._async.connection import Connection
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster, simulated_cluster
from tests.support.mirrors import assert_every_accessor_raises


async def changes(session: AsyncSession, **keys: Any) -> list[tuple[bytes, str]]:
    """Return the changes that a new watch of the session delivers."""
    found = []
    async with session.watch(**keys) as watch:
        while (change := await watch.next(1)) is not None:
            found.append((change.key, change.text))
    return found


READS: dict[str, Callable[[AsyncSession], Any]] = {
    "get": lambda session: session.get("{c}/a"),
    "get_many": lambda session: session.get_many(["{c}/a", "other"]),
    "count": lambda session: session.count(prefix="{c}/"),
    "page": lambda session: session.range_page(prefix="{c}/", limit=1),
    "put": lambda session: session.put("{c}/a", "own"),
    "compare": lambda session: session.txn().if_(Key("{c}/a").exists()).then(Put("other", "")).commit(),
    "txn range": lambda session: session.txn().then(Range(prefix="{c}/")).commit(),
    "transaction": lambda session: session.run_in_transaction(lambda t: t.get("{c}/a")),
}


@pytest.mark.parametrize("how", ["same session", "handed over", "forgotten"])
@on_simulated_cluster(nodes=1, shards=3)
async def test_session_watch_starts_at_the_oldest_read(
    cluster: SimulatedCluster, kv: AsyncClient, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A later read of another key does not hide a change, even in a session created from the token."""
    if how == "forgotten":
        monkeypatch.setattr(_session_reads, "READS_MAX", 1)
    await kv.put_many({"{c}/a": "old", "{c}/b": "old"})
    for name, read in READS.items():
        session = kv.session()
        await read(session)
        await kv.put("{c}/a", name)
        await session.get("{c}/b")
        if how == "handed over":
            session = kv.session(session.token)
            await session.get("{c}/b")
        assert await changes(session, prefix="{c}/") == [(b"{c}/a", name)]


@on_simulated_cluster(nodes=1, shards=2)
async def test_session_watch_after_a_paged_range_starts_at_its_first_page(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Reading the keys again advances the start, so a loop of reads and watches repeats no change."""
    await kv.put_many({f"user/{number:03}": "old" for number in range(600)})
    session = kv.session()
    async for item in session.range(prefix="user/"):
        if item.key == b"user/000":
            await kv.put(item.key, "new")
    assert await changes(session, prefix="user/") == [(b"user/000", "new")]
    await session.get("user/000")
    assert await changes(session, key="user/000") == []
    assert len([item async for item in session.range(prefix="user/")]) == 600
    assert await changes(session, prefix="user/") == []


@pytest.mark.parametrize("written", ["{t}/mine", "other"])
@on_simulated_cluster(shards=2)
async def test_session_watch_after_a_transaction_starts_where_it_read(
    cluster: SimulatedCluster, kv: AsyncClient, written: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry's response is sent after later entries were applied. The key "other" adds a second shard."""
    assert ((await kv.locate(written)).shard == (await kv.locate("{t}/n")).shard) == written.startswith("{t}")
    run = Connection.run

    async def change_and_repeat(connection: Connection, call: Any) -> Any:
        monkeypatch.undo()
        await run(connection, call)
        await kv.put("{t}/n", "later")
        return await run(connection, call)

    monkeypatch.setattr(Connection, "run", change_and_repeat)
    session = kv.session()
    result = await session.txn().then(Put("{t}/first", ""), Get("{t}/n"), Put(written, "")).commit()
    assert (result.results[1], await changes(session, key="{t}/n")) == (None, [(b"{t}/n", "later")])


@pytest.mark.parametrize("end", ["mirror was closed", "client was closed", "task was cancelled"])
@on_simulated_cluster(nodes=1)
async def test_stopped_mirror_raises_from_every_accessor(
    cluster: SimulatedCluster, kv: AsyncClient, end: str
) -> None:
    """`wait_for` raises too, even if its condition is true."""
    await kv.put("flag/a", "on")
    mirror = await kv.mirror("flag/").open()
    await asyncio.sleep(0.1)
    if end == "task was cancelled":
        kv._context.streams._task.task.cancel()
        await asyncio.sleep(0.1)
    else:
        await (mirror if end.startswith("mirror") else kv).close()
    assert_every_accessor_raises(mirror, errors.ClientClosed, end)
    with pytest.raises(errors.ClientClosed):
        await mirror.wait_for(lambda: True)


def test_mirror_whose_event_loop_does_not_run_raises_from_every_accessor() -> None:
    """The mirror works again when the event loop runs."""
    with simulated_cluster(nodes=1) as cluster:

        async def open_mirror() -> tuple[AsyncClient, Any]:
            kv = await cluster.client()
            return kv, await kv.mirror("flag/").open()

        async def read_and_close() -> None:
            assert len(mirror) == 0
            await kv.close()

        kv, mirror = cluster.loop.run_until_complete(open_mirror())
        assert_every_accessor_raises(mirror, errors.ClientClosed, "event loop is not running")
        cluster.loop.run_until_complete(read_and_close())


@on_simulated_cluster(nodes=1)
async def test_unreferenced_mirror_is_closed_but_a_waiting_watch_task_survives(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """asyncio keeps only weak references to tasks, so the SDK has to keep the waiting task alive."""
    seen = []

    async def watch_key() -> None:
        async with kv.watch("k") as watch:
            seen.append(await watch.next())

    await kv.mirror("flag/").open()
    asyncio.create_task(watch_key())  # noqa: RUF006
    await asyncio.sleep(1)
    gc.collect()
    await asyncio.sleep(1)
    assert cluster.node("n1").serving.watches.count == 1
    await kv.put("k", "v")
    await cluster.until(lambda: seen)
