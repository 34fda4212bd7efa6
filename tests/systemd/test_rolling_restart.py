"""`systemctl restart` of one node after the other, with nothing in between, while clients work."""

from __future__ import annotations

import asyncio

import kvclient
from tests.support import downtime
from tests.systemd.deployment import Deployment

SHARDS = 8
CALLERS = {"put": 16, "eventual": 2, "batch": 2, "txn": 2, "get": 2}


def test_rolling_restart_of_all_units_under_load_fails_nothing(host: Deployment) -> None:
    """Through the SDK: all operations succeed, and what was acknowledged is there;
    systemd calls every stop a success, and has restarted nothing by itself."""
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
