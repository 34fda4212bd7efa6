"""Runs the clients of `key_owner`, and checks the promise of eventual writes at the end of a run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kvapi.v1 import kv_pb2
from tests.sim.client import Client
from tests.sim.eventual_promise import Access, Action, beyond_horizon, check_promise, status_of
from tests.sim.history import Outcome, Violation
from tests.sim.key_owner import TIMEOUT_S, KeyOwner, delete_unrelated_keys, recorded
from tests.sim.sdk_client import SdkClient
from tests.sim.workload import AccessLog, Workload
from tests.sim.world import World

OWNERS = 4
ATTEMPTS_MAX = 10


class Owners:
    """Clients that write their own keys, and one that deletes unrelated keys."""

    def __init__(self, world: World, log: AccessLog) -> None:
        self._world = world
        self._log = log
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = True

    def start(self) -> None:
        """Start the clients."""
        loop = self._world.loop
        for number in range(OWNERS + 1):
            name = f"owner{number}"
            client = SdkClient(self._world, name, loop.random(f"client {name}"))
            step: Callable[[], Awaitable[None]] = partial(delete_unrelated_keys, client.kv, client.rng)
            if number:
                step = KeyOwner(name, client.kv, client.rng, self._log, partial(_send, client)).run_round
            self._tasks.append(loop.create_task(self._run(client, step), name=name))

    async def stop(self) -> None:
        """Stop the clients, and wait for their requests."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _run(self, client: SdkClient, step: Callable[[], Awaitable[None]]) -> None:
        client.enter()
        while self._is_running:
            await self._world.sleep(client.rng.expovariate(1 / 0.1))
            await step()
        await client.kv.close()


async def _send(client: Client, request: kv_pb2.PutRequest) -> Any:
    client.move()
    return await Client.ask(client, request, TIMEOUT_S)


async def check_eventual_promise(
    world: World, workload: Workload, is_foreign: Callable[[bytes], bool], *, fills_disks: bool
) -> list[Violation]:
    """Read the final values and statuses from the converged cluster, and check the clients' history.

    `is_foreign` selects the keys to skip, because `workload` has not recorded all their writes.
    """
    log = workload.log
    client = Client(world, "final reader", world.loop.random("final reader"))
    writes = [
        access
        for access in log.accesses
        if access.operation_id and access.action is not Action.STATUS and not is_foreign(access.key.encode())
    ]
    lost = [node.name for node in world.nodes.values() if node.lost]
    excused = {write.operation_id for write in writes if write.operation_id.split(".")[1] in lost}
    last = {write.key: write for write in writes}
    world.counts["keys checked for lost eventual writes"] += len(last)
    # Earlier writes of a key may have lost to the last one, so their status matters only for the horizon.
    queries = [
        Access("", Action.STATUS, write.key, operation_id=write.operation_id)
        for write in (writes if fills_disks else last.values())
        if write.operation_id not in excused
    ]
    for query in [*queries, *(Access("", Action.GET, key, is_strong=True, is_final=True) for key in last)]:
        with recorded(log, query):
            query.value = await _ask(client, query)
        if query.outcome is not Outcome.OK:
            return [Violation("progress", f"key {query.key!r}: the converged cluster failed {query}")]
    # A node that lost its disk reuses operation ids, so their statuses may describe other writes.
    history = [
        access
        for access in log.accesses + workload.strong_accesses()
        if access.key in last and not (access.action is Action.STATUS and access.operation_id in excused)
    ]
    return check_promise(history, excused | beyond_horizon(history) if fills_disks else excused)


async def _ask(client: Client, query: Access) -> str | None:
    client.home = client.rng.choice([sim.name for sim in client.world.live() if sim.belongs])
    if query.action is Action.STATUS:
        status = await client.ask(kv_pb2.OperationRequest(operation_id=query.operation_id), 2.0, ATTEMPTS_MAX)
        return status_of(status.state, status.reason)
    request = kv_pb2.GetRequest(key=query.key.encode(), consistency=kv_pb2.CONSISTENCY_STRONG)
    response = await client.ask(request, 2.0, ATTEMPTS_MAX)
    return response.value.decode() if response.found else None
