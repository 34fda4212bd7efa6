"""Tests a rolling restart with `systemctl restart`, under load and without pauses between the nodes."""

from __future__ import annotations

import asyncio

import kvclient
from tests.support import downtime
from tests.systemd.deployment import Deployment

SHARDS = 8
CALLERS = {"put": 16, "eventual": 2, "batch": 2, "txn": 2, "get": 2}


def test_rolling_restart_under_load_fails_no_request(host: Deployment) -> None:
    """Every acknowledged write survives, every node exits cleanly, and systemd restarts none by itself."""
    host.start_all()
    before = {name: (host.pid(name), host.restarts(name)) for name in host.names}

    async def work(client: kvclient.AsyncClient) -> None:
        async with downtime.Load(client, SHARDS, CALLERS) as load:
            await load.progress()
            for name in host.names:
                await asyncio.to_thread(host.machine.run, "systemctl", "restart", f"kvnode@{name}")
            await load.progress()
        assert load.record.failed == []
        present = {item.key async for item in client.range(prefix="gaps/", keys_only=True)}
        assert not load.record.acknowledged - present

    host.with_client(work)
    for name, (pid, restarts) in before.items():
        assert host.machine.show(f"kvnode@{name}", "Result", "NRestarts") == {
            "Result": "success",
            "NRestarts": str(restarts),
        }
        assert host.pid(name) != pid
