"""An application with TTLs, locks and deletes, which must lose none of its uncontended eventual writes."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, ClassVar
from unittest import mock

import kvclient
from kvapi.v1 import kv_pb2
from kvclient._backend import async_ as backend
from kvctl.playground.cluster import Playground
from tests.sim.eventual_promise import Access, Action
from tests.sim.history import Outcome
from tests.sim.key_owner import TIMEOUT_S, KeyOwner, delete_unrelated_keys, query_status, recorded
from tests.support import harness

from .promise import OpJournal, accesses_of, promise_failures
from .record import History, Recorder
from .workload import Client, Failure, Pinned, Workload

SITE = "n3"
"""The node that a long partition cuts off. One client can reach only this node."""
STATUS_PAUSE_S = 0.04
STATUS_PUTS_PER_KEY = 10_000
"""The status key changes within a partition of ten minutes, so that later puts cannot hide a loss."""
CLOSED_ADDRESS = "127.0.0.1:1"


@asynccontextmanager
async def _connect_only_to(address: str) -> AsyncIterator[kvclient.AsyncClient]:
    """Yield a client whose connections to other nodes are refused. Clients of other tasks are unaffected."""
    is_confined = contextvars.ContextVar("is_confined", default=False)
    is_confined.set(True)
    open_channel = backend.open_channel

    def open_confined(target: str, *arguments: Any) -> Any:
        return open_channel(CLOSED_ADDRESS if is_confined.get() and target != address else target, *arguments)

    with mock.patch.object(backend, "open_channel", open_confined):
        async with kvclient.connect(harness.uri_of(address)) as kv:
            yield kv


class Owners(Workload):
    """Runs the simulator's `KeyOwner` on the whole cluster and at `SITE`, beside a status key and a lock."""

    name: ClassVar[str] = "owner"
    pause_s_mean: ClassVar[float] = 0.2

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._journal = OpJournal(recorder, self.name)
        self._roles = iter((self._run_site, self._run_owner, self._run_lock_holder))
        self._site_address = ""

    async def prepare(self, cluster: Playground, connect: Callable[[str], Any]) -> None:
        """Look up the address of the site's node."""
        self._site_address = cluster.node(SITE).address

    async def run(self, client: Client, stop: asyncio.Event) -> None:
        """Run the client in the next role until `stop` is set."""
        await next(self._roles)(client, stop)

    async def _repeat(self, step: Callable[[], Awaitable[None]], client: Client, stop: asyncio.Event) -> None:
        while not stop.is_set():
            await asyncio.sleep(client.rng.expovariate(1 / self.pause_s_mean))
            await step()

    def _owner(self, client: Client, nodes: Sequence[Pinned]) -> KeyOwner:
        async def send(request: kv_pb2.PutRequest) -> Any:
            return await client.rng.choice(nodes).kv.Put(request, timeout=TIMEOUT_S)

        return KeyOwner(client.name, client.kv, client.rng, self._journal, send)

    async def _run_owner(self, client: Client, stop: asyncio.Event) -> None:
        await self._repeat(self._owner(client, self.nodes).run_round, client, stop)

    async def _run_lock_holder(self, client: Client, stop: asyncio.Event) -> None:
        async def step() -> None:
            await delete_unrelated_keys(client.kv, client.rng)
            with suppress(kvclient.KvError):
                async with client.kv.lock("owner", ttl=5, wait_timeout=TIMEOUT_S, on_loss="notify"):
                    await self._put(client, f"job/{client.unique()}")

        await self._repeat(step, client, stop)

    async def _run_site(self, client: Client, stop: asyncio.Event) -> None:
        async with _connect_only_to(self._site_address) as kv, asyncio.TaskGroup() as tasks:
            site = Client(client.name, kv, client.rng)
            owner = self._owner(site, [node for node in self.nodes if node.name == SITE])
            tasks.create_task(self._repeat(partial(owner.run_round, has_majority=False), site, stop))
            numbers = itertools.count()
            while not stop.is_set():
                await self._put(site, f"status/{next(numbers) // STATUS_PUTS_PER_KEY}")
                await asyncio.sleep(STATUS_PAUSE_S)

    async def _put(self, client: Client, key: str) -> None:
        value = client.unique()
        write = Access(client.name, Action.PUT, key, value)
        with recorded(self._journal, write):
            result = await client.kv.put(key, value, consistency="eventual", timeout=5)
            write.operation_id = result.operation_id

    async def finish(self, client: Client) -> None:
        """Query the status of each acknowledged eventual write, and read its key."""

        async def read(key: str) -> bool:
            access = Access("", Action.GET, key, is_strong=True, is_final=True)
            with recorded(self._journal, access):
                found = await client.kv.get(key)
                access.value = None if found is None else found.text
            return access.outcome is Outcome.OK

        history = self.recorder.history
        accesses = accesses_of(history.of(self.name))
        writes = [each for each in accesses if each.operation_id and each.action is not Action.STATUS]
        attempts = [partial(query_status, self._journal, client.kv, write) for write in writes]
        attempts += [partial(read, key) for key in dict.fromkeys(write.key for write in writes)]
        findings = len(history.findings)
        for attempt in attempts:
            await self.retry_final_read(attempt, "a final read")
            if len(history.findings) > findings:
                return

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Check the promise, and that the site accepted every status update during a long partition."""
        ops = history.of(cls.name)
        failures = promise_failures(cls.name, history, accesses_of(ops))
        if history.header.get("partition_s"):
            ended_at = max((fault.at for fault in history.faults if fault.kind == "partition"), default=0.0)
            puts = [op for op in ops if op.key.startswith("status/") and (op.answered_at or 0.0) < ended_at]
            if refused := [op for op in puts if op.outcome is not Outcome.OK]:
                message = f"{len(refused)} of {len(puts)} puts failed, starting with {refused[0]}"
                failures.append(Failure(cls.name, "", "a node that is cut off accepts writes", message))
        return failures
