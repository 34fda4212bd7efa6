"""Tests of session tokens as a web application uses them, and of the order of a client's eventual writes."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from kvclient import AsyncClient, errors
from tests.support.fake_cluster import FakeCluster


def use_lagging_follower(cluster: FakeCluster, kv: AsyncClient) -> None:
    """Send the client's weak operations on "k" to a replica that applies nothing."""
    leader = cluster.leader_of("k")
    for node in cluster.nodes.values():
        kv._context.router.health.of(node.address).on_latency(9.0 if node is leader else 0.001)
        if node is not leader:
            node.lag = {cluster.shard_of("k"): 0}


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
async def test_token_size_does_not_depend_on_the_number_of_operations(
    cluster: FakeCluster, kv: AsyncClient, consistency: Any
) -> None:
    cluster.holds_eventual = True
    session = kv.session()
    await session.put_many([(f"k{n}", "v") for n in range(500)], consistency=consistency)
    await asyncio.gather(*(session.put(f"k{n}", "w", consistency=consistency) for n in range(100)))
    assert len(session.token) <= len(cluster.shards) * (16 + 12 * len(cluster.nodes))


async def test_session_continues_from_its_text_form(cluster: FakeCluster, kv: AsyncClient) -> None:
    use_lagging_follower(cluster, kv)
    session = kv.session()
    await session.put("k", "v")
    assert re.fullmatch(r"[A-Za-z0-9_-]+", session.token_text)
    assert await kv.session().get("k") is None
    assert await kv.session(session.token_text).get("k") is not None


async def test_missing_cookie_starts_a_new_session(kv: AsyncClient) -> None:
    assert [kv.session(cookie).token_text for cookie in (None, "", b"")] == ["", "", ""]


async def test_malformed_cookie_raises_session_invalid(kv: AsyncClient) -> None:
    session = kv.session()
    await session.put("k", "v")
    for cookie in ("a", "abc", "not base64!", "é", "\ud800", b"\xff", session.token_text[:-2]):
        with pytest.raises(errors.SessionInvalid, match="malformed"):
            kv.session(cookie)


@pytest.mark.parametrize(
    "observe",
    [
        lambda kv: kv.put("k", "own"),
        lambda kv: kv.delete("k"),
        lambda kv: kv.get("k"),
        lambda kv: kv.range_page(),
        lambda kv: kv.batch().get("k").get("other").run(),
        lambda kv: kv.run_in_transaction(lambda t: t.get("k")),
        lambda kv: kv.session().get("k", consistency="strong"),
        None,
    ],
    ids=["put", "delete", "get", "range", "batch", "transaction", "session", "nothing"],
)
async def test_eventual_write_wins_over_what_its_client_has_seen(
    cluster: FakeCluster, kv: AsyncClient, observe: Any
) -> None:
    cluster.shards[cluster.shard_of("k")].append(b"k", b"strong", strong=True)
    if observe is not None:
        await observe(kv)
    use_lagging_follower(cluster, kv)
    written = await kv.put("k", "eventual", consistency="eventual")
    assert written.served.node != cluster.leader_of("k").name
    assert (await kv.get("k")).text == ("strong" if observe is None else "eventual")
