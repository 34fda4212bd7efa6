"""Workload in which restricted users send requests while an admin removes their permissions (invariant 27).

The `rights` module checks the responses. This module checks that a forbidden or rejected write never takes
effect.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from tests.sim.invariant_checker import Written
from tests.sim.recorded import all_with, get, put
from tests.sim.world import World

from .revocation import Admin, Token, session_ahead

USER = "tenant"
ALL = b"tenant/"
OWN = ALL + b"own/"
SHARED = ALL + b"shared/"
"""The user may read these keys, but not write them."""
FOREIGN = ALL + b"foreign/"
CALLERS = 4
REQUESTS_MAX = 25
"""The maximum number of requests that one client sends with one token."""
REFUSALS = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)
NOTHING_WRITTEN = "a forbidden or refused write has no effect"


class Tenants:
    """A workload that runs in rounds, each with a new token."""

    def __init__(self, world: World, root: bytes = b"") -> None:
        """`root` is the native prefix of all the workload's keys."""
        self._world = world
        self._root = root
        self._changes: tuple[dict[str, Any], ...] = (
            {"set_role": {"name": USER, "write": [root + OWN]}},
            {"set_role": {"name": USER, "read": [root + OWN, root + SHARED]}},
            {"set_user": {"name": USER}},
            {"delete_user": USER},
            {"revoke_token": ""},
            {},
        )
        """The ways in which the user loses a permission. With the empty change, the token expires instead."""
        self._rng = world.loop.random("tenants")
        self._admin = Admin(world, first_token=1 << 24)
        self._numbers = itertools.count()
        self._stubs: dict[str, Any] = {}
        self._session = b""
        self._written: set[bytes] = set()
        self._refused: set[bytes] = set()
        self._is_running = True
        self._is_calling = False

    def start(self) -> None:
        """Start the rounds."""
        self._world.checker.on_written.append(self._on_written)
        self._stubs = {
            name: kv_pb2_grpc.KVStub(self._admin.channel(name, USER)) for name in self._world.nodes
        }
        self._task = self._world.loop.create_task(self._run(), name="tenants")

    async def stop(self) -> None:
        """Stop, then run each change twice on the healed cluster, since few rounds succeed under faults."""
        self._is_running = False
        await self._task
        for change in 2 * self._changes:
            await self._try_round(change)

    def _any_node(self) -> str:
        return self._rng.choice([sim.name for sim in self._world.nodes.values() if sim.belongs])

    async def _run(self) -> None:
        while self._is_running:
            await self._world.sleep(self._rng.uniform(0.0, 0.5) * self._world.think_time_factor)
            await self._try_round(self._rng.choice(self._changes))

    async def _try_round(self, change: dict[str, Any]) -> None:
        self._admin.node = self._any_node()
        with contextlib.suppress(grpc.RpcError):
            await self._round(change)

    async def _round(self, change: dict[str, Any]) -> None:
        world = self._world
        token = await self._admin.add_user(
            USER, 1e6 if change else 0.05, read=[self._root + SHARED], write=[self._root + OWN]
        )
        if "revoke_token" in change:
            change = {"revoke_token": token.id}
        self._is_calling = True
        callers = [world.loop.create_task(self._call_repeatedly(token)) for _ in range(CALLERS)]
        watcher = world.loop.create_task(self._watch(token))
        try:
            await world.sleep(self._rng.uniform(0.01, 0.03))
            if change:
                await self._admin.change(**change)
                world.counts["rights taken away"] += 1
            for prefix in (SHARED, OWN):
                await self._put_as_admin(prefix + b"0", self._value(b"admin"))
            await world.sleep(0.03)
        finally:
            self._is_calling = False
            await asyncio.gather(*callers)
            watcher.cancel()

    async def _put_as_admin(self, key: bytes, value: bytes) -> None:
        request = kv_pb2.PutRequest(key=key, value=value)
        self._session = (await self._stubs[self._any_node()].Put(request, timeout=2)).served.session

    async def _watch(self, token: Token) -> None:
        stream = self._stubs[self._any_node()].Watch(metadata=token.metadata)
        try:
            with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
                for number, prefix in enumerate((OWN, SHARED, self._rng.choice((FOREIGN, ALL))), 1):
                    await stream.write(kv_pb2.WatchRequest(watch=number, prefix=prefix))
                while (response := await stream.read()) is not grpc.aio.EOF:
                    self._world.counts["watch events of tenants"] += len(response.events)
        finally:
            stream.cancel()

    async def _call_repeatedly(self, token: Token) -> None:
        for _ in range(REQUESTS_MAX):
            await self._world.sleep(self._rng.expovariate(1 / 0.003))
            if not self._is_calling:
                return
            await self._call(token)

    async def _call(self, token: Token) -> None:
        method, request, operations = self._request()
        try:
            await getattr(self._stubs[self._any_node()], method)(
                request, metadata=token.metadata, timeout=0.5
            )
        except grpc.RpcError as error:
            if error.code() in REFUSALS:
                self._on_refused([op.put.value for op in operations if op.HasField("put")])

    def _request(self) -> tuple[str, Any, list[kv_pb2.BatchOperation]]:
        """Return a method, its request, and the operations in that request."""
        rng = self._rng
        first = self._operation()
        kind = rng.random()
        if kind < 0.1:
            return "Range", all_with(rng.choice((OWN, SHARED, FOREIGN, ALL))).range, []
        if kind < 0.2:
            operations = [first, self._operation()]
            return "Batch", kv_pb2.BatchRequest(operations=operations), operations
        if kind < 0.35:
            other = self._operation()
            compare = kv_pb2.Compare(key=self._key(), exists=rng.random() < 0.5)
            return (
                "Txn",
                kv_pb2.TxnRequest(compare=[compare], then=[first], otherwise=[other]),
                [first, other],
            )
        if first.HasField("put"):
            first.put.consistency = rng.choice(
                (kv_pb2.CONSISTENCY_STRONG,) * 3 + (kv_pb2.CONSISTENCY_EVENTUAL,)
            )
            return "Put", first.put, [first]
        if kind < 0.45:
            first.get.consistency = kv_pb2.CONSISTENCY_SESSION
            first.get.session = session_ahead(self._session, rng.choice((3, 30)))
        return "Get", first.get, []

    def _operation(self) -> kv_pb2.BatchOperation:
        key = self._key()
        if self._rng.random() < 0.5:
            return get(key)
        return put(key, self._value_for(key))

    def _value_for(self, key: bytes) -> bytes:
        return self._value(b"allowed" if key.startswith(OWN) else b"forbidden")

    def _key(self) -> bytes:
        return self._rng.choice((OWN, OWN, OWN, OWN, SHARED, SHARED, FOREIGN)) + b"%d" % self._rng.randrange(
            4
        )

    def _value(self, kind: bytes) -> bytes:
        return b"%s %s.%d" % (kind, self._world.namespace, next(self._numbers))

    def _on_refused(self, values: list[bytes]) -> None:
        self._world.counts["requests of tenants refused"] += 1
        self._refused.update(values)
        if written := [value for value in values if value in self._written]:
            self._world.violate(NOTHING_WRITTEN, f"{written} took effect but was reported as rejected")

    def _on_written(self, written: Written, cause: int) -> None:
        if written.key.startswith(self._root + ALL):
            self._written.add(written.value)
            if written.value in self._refused or written.value.startswith(b"forbidden"):
                self._world.violate(NOTHING_WRITTEN, str(written))
