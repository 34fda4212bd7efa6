"""Tests the service against real nodes. The fixtures with `kv` in their names come from kvtesting."""

import asyncio
import json
from contextlib import asynccontextmanager

import httpx
import pytest
from service import SESSION_IDLE_S, VOTES_PER_WINDOW_MAX, WINDOW_S, create_app, publish_ranking

import kvtesting

TIMEOUT_S = 60


@asynccontextmanager
async def serve(app, user="ada"):
    """Run the service in this process, and yield an HTTP client that is logged in."""
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://service.test") as client,
    ):
        (await client.post("/login", json={"user": user})).raise_for_status()
        yield client


@pytest.fixture
def app(kvnode_url):
    """Create the service. `kvnode_url` has set KVCLIENT_URL to an empty namespace."""
    return create_app(ranking_interval_s=3600)


@pytest.fixture
async def client(app):
    async with serve(app) as client:
        yield client


async def vote(client, choice="tea"):
    return (await client.post(f"/votes/{choice}")).status_code


async def test_logout_ends_the_session(client):
    assert await vote(client) == 200
    await client.post("/logout")
    assert await vote(client) == 401


async def test_session_expires_only_when_it_is_idle(client, advance_time):
    for _ in range(2):
        advance_time(SESSION_IDLE_S * 0.75)
        assert await vote(client) == 200
    advance_time(SESSION_IDLE_S)
    assert await vote(client) == 401


async def test_processes_share_the_rate_limit_until_the_window_ends(client, advance_time):
    async with serve(create_app()) as other:
        statuses = await asyncio.gather(*map(vote, [client, other] * VOTES_PER_WINDOW_MAX))
    assert sorted(statuses) == [200] * VOTES_PER_WINDOW_MAX + [429] * VOTES_PER_WINDOW_MAX
    assert 0 < int((await client.post("/votes/tea")).headers["Retry-After"]) <= WINDOW_S
    advance_time(WINDOW_S)
    assert await vote(client) == 200


async def test_flag_closes_the_voting_without_a_restart(app, client, async_kv):
    assert await vote(client) == 200
    await async_kv.put("flag/voting-closed", "on")
    await app.state.flags.wait_for(lambda: "flag/voting-closed" in app.state.flags, TIMEOUT_S)
    assert await vote(client) == 403


async def test_background_job_publishes_the_ranking(async_kv):
    await async_kv.put_many({"votes/coffee": "1", "votes/tea": "2"})
    async with serve(create_app(ranking_interval_s=0.05)) as client, async_kv.mirror("ranking") as mirror:
        await mirror.wait_for(lambda: "ranking" in mirror, TIMEOUT_S)
        assert (await client.get("/ranking")).json() == [["tea", 2], ["coffee", 1]]


async def test_job_does_not_run_while_another_process_holds_the_lock(async_kv):
    async with async_kv.lock("ranking"):
        assert not await publish_ranking(async_kv)
    assert await async_kv.get("ranking") is None
    assert await publish_ranking(async_kv)


async def test_no_vote_is_lost_when_a_leader_dies(kvnode_cluster, monkeypatch):
    monkeypatch.setenv("KVCLIENT_URL", f"{kvnode_cluster.url}/failover?timeout={TIMEOUT_S}")
    async with serve(create_app()) as client:
        assert (await client.post("/votes/tea")).json() == {"tea": 1}
        kvnode_cluster.kill_leader("failover/votes/tea")
        assert (await client.post("/votes/tea")).json() == {"tea": 2}


def services_in_trace(trace_id, *files):
    """Return the names of the services that have written spans of a trace to OTLP JSON files."""
    # The last line of a file is empty, or is still being written.
    exports = [
        json.loads(line) for file in files if file.exists() for line in file.read_text().split("\n")[:-1]
    ]
    return {
        attribute["value"]["stringValue"]
        for export in exports
        for resource in export["resourceSpans"]
        for attribute in resource["resource"]["attributes"]
        if attribute["key"] == "service.name"
        for scope in resource["scopeSpans"]
        if any(span["traceId"] == trace_id for span in scope["spans"])
    }


async def test_trace_leads_from_the_caller_through_the_service_into_the_node(tmp_path, monkeypatch):
    trace_id = "ab" * 16
    files = tmp_path / "service.jsonl", tmp_path / "node.jsonl"
    with kvtesting.run_node(settings={"tracing.file": str(files[1])}) as node:
        monkeypatch.setenv("KVCLIENT_URL", node.url)
        monkeypatch.setenv("TRACES_FILE", str(files[0]))
        async with serve(create_app()) as client:
            await client.post("/votes/tea", headers={"traceparent": f"00-{trace_id}-{'cd' * 8}-01"})
        async with asyncio.timeout(TIMEOUT_S):  # The node exports its spans in the background.
            while services_in_trace(trace_id, *files) != {"votes", "kvnode"}:
                await asyncio.sleep(0.1)
