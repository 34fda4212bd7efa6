"""Workload that revokes access tokens under faults while clients are using them (invariant 58).

After a revocation, the admin writes a secret. The revoked token must not read the secret through a node that
has the new access rules, nor with a strong read through a node that has missed them.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import grpc

from kvapi.v1 import access_pb2, access_pb2_grpc, kv_pb2, kv_pb2_grpc
from kvnode.protocol.placement.cluster_map import member_of
from tests.sim.rights import REVOKED_RIGHTS
from tests.sim.wire import Pairs, SimulatedChannel
from tests.sim.world import World

PREFIX = b"vault/"
SESSION = kv_pb2.CONSISTENCY_SESSION


class Token(NamedTuple):
    """An access token's id and the gRPC metadata that carries the token."""

    id: str
    metadata: Pairs


def _secret(token_id: str) -> str:
    return f"kvt_{token_id}_{'5' * 64}"


def add_first_user(world: World, name: str, prefix: bytes, token_id: str) -> Token:
    """Bootstrap the cluster with another user, who may write the keys with the prefix. Return its token."""
    rules = world.first_rules = world.first_rules or access_pb2.AccessRules(epoch=1)
    rules.last_number += 1
    rules.roles.add(name=name, write=[prefix])
    rules.users.add(name=name, roles=[name], number=rules.last_number)
    digest = hashlib.sha256(_secret(token_id).encode()).digest()
    rules.tokens.add(id=token_id, user=name, sha256=digest, expires_ms=2 * world.epoch_ms)
    return Token(token_id, (("authorization", f"Bearer {_secret(token_id)}"),))


def authenticate_sdk_clients(world: World) -> None:
    """Bootstrap the cluster with a user who may write all keys, and give SDK clients that user's token."""
    world.sdk_token = _secret(add_first_user(world, "service", b"", "f" * 12).id)


class Admin:
    """Changes the access rules through the public API. The methods raise `grpc.RpcError`."""

    def __init__(self, world: World, node: str = "n1", first_token: int = 1) -> None:
        self._world = world
        self._numbers = itertools.count(first_token)
        self.node = node

    def channel(self, node: str, client: str = "admin") -> Any:
        """Return a new channel from a client to a node."""
        network = self._world.network
        return SimulatedChannel(
            network, network.endpoint(client), node, self._world.config.cluster.members[node]
        )

    async def change(self, **change: Any) -> list[str]:
        """Make one change, and return the nodes that have not confirmed it."""
        channel = self.channel(self.node)
        try:
            stub: Any = access_pb2_grpc.AccessStub(channel)
            return list(
                (await stub.ChangeAccess(access_pb2.ChangeAccessRequest(**change), timeout=10)).untold
            )
        finally:
            await channel.close()

    async def add_user(self, name: str, lifetime_s: float = 1e6, **role: Any) -> Token:
        """Create a user with a role of the same name, and return its token."""
        await self.change(set_role={"name": name, **role})
        await self.change(set_user={"name": name, "roles": [name]})
        return await self.add_token(name, lifetime_s)

    async def add_token(self, user: str, lifetime_s: float = 1e6) -> Token:
        """Create another token for a user."""
        token_id = f"{next(self._numbers):012x}"
        secret = _secret(token_id)
        expires_ms = self._world.epoch_ms + int((self._world.loop.now + lifetime_s) * 1000)
        digest = hashlib.sha256(secret.encode()).digest()
        await self.change(
            add_token={"id": token_id, "user": user, "sha256": digest, "expires_ms": expires_ms}
        )
        return Token(token_id, (("authorization", f"Bearer {secret}"),))


def session_ahead(session: bytes, revisions: int) -> bytes:
    """Return a session token that makes a read wait for `revisions` more log entries."""
    token = kv_pb2.SessionToken.FromString(session)
    for position in token.positions:
        position.revision += revisions
    return token.SerializeToString()


class Revocations:
    """The workload of the scenario `access`."""

    def __init__(self, world: World, may_cut: Callable[[], bool]) -> None:
        self._world = world
        self._may_cut = may_cut
        self._is_cutting = False
        self._rng = world.loop.random("revocations")
        self._admin = Admin(world)
        self._stubs: dict[str, Any] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._running = True

    def start(self) -> None:
        """Begin to issue and revoke tokens."""
        self._stubs = {
            name: kv_pb2_grpc.KVStub(self._admin.channel(name, "holder")) for name in self._world.nodes
        }
        self._tasks = [self._world.loop.create_task(self._run()) for _ in range(3)]

    async def stop(self) -> None:
        """Stop the workload and wait for the requests in flight."""
        self._running = False
        for task in self._tasks:
            await task

    async def _run(self) -> None:
        while self._running:
            await self._world.sleep(self._world.think_time_factor * self._rng.uniform(0.0, 0.3))
            self._admin.node = self._rng.choice(self._world.initial_members)
            with contextlib.suppress(grpc.RpcError):
                await self._revoke_one()

    @contextlib.contextmanager
    def _maybe_cut_link(self) -> Iterator[None]:
        """Cut one link of the leader of shard 0, while faults are allowed."""
        replicas = {sim.name: sim.node.replicas.get(0) for sim in self._world.live() if sim.node is not None}
        leaders = [name for name, replica in replicas.items() if replica is not None and replica.is_leader]
        if self._is_cutting or not leaders or not self._may_cut():
            yield
            return
        self._admin.node = leaders[0]
        other = self._rng.choice([name for name in self._world.initial_members if name != leaders[0]])
        self._is_cutting = True
        self._world.network.cut(leaders[0], other)
        try:
            yield
        finally:
            self._world.network.heal(leaders[0], other)
            self._is_cutting = False

    async def _revoke_one(self) -> None:
        token = await self._admin.add_user("app", read=[PREFIX])
        key = PREFIX + self._world.namespace + token.id.encode()
        writer = self._stubs[self._admin.node]
        written = await writer.Put(kv_pb2.PutRequest(key=key, value=b"public " + key), timeout=2)
        session = session_ahead(written.served.session, self._rng.choice((3, 10, 30, 100)))
        waiting = kv_pb2.GetRequest(key=key, consistency=SESSION, session=session)
        untold = list(self._stubs)
        reads = [
            self._world.loop.create_task(self._read(name, waiting, token, untold)) for name in self._stubs
        ]
        try:
            with self._maybe_cut_link():
                untold[:] = await self._admin.change(revoke_token=token.id)
                self._world.counts["revocations"] += 1
                uninformed = list(untold)
                untold += self._non_members()
                writer = self._stubs[self._rng.choice(self._world.initial_members)]
                await writer.Put(kv_pb2.PutRequest(key=key, value=b"secret " + key), timeout=2)
                # A strong read contacts a majority of its shard. That majority includes a node with the new
                # rules unless too many nodes have missed them.
                config = self._world.config
                is_guaranteed = (
                    2 * len(uninformed) < config.cluster.replication_factor
                    and not config.election.leader_lease
                )
                strong = kv_pb2.GetRequest(key=key)
                await asyncio.gather(
                    *(self._read(name, strong, token, []) for name in uninformed if is_guaranteed)
                )
        finally:
            await asyncio.gather(*reads)

    def _non_members(self) -> list[str]:
        """Return the nodes that are missing from some node's cluster map and so may not get new rules."""
        maps = [sim.node.map for sim in self._world.nodes.values() if sim.node is not None]
        return [
            name for name in self._stubs if any(member_of(cluster_map, name) is None for cluster_map in maps)
        ]

    async def _read(self, node: str, request: kv_pb2.GetRequest, token: Token, exempt: list[str]) -> None:
        with contextlib.suppress(grpc.RpcError):
            response = await self._stubs[node].Get(request, metadata=token.metadata, timeout=3)
            if response.value.startswith(b"secret") and node not in exempt:
                self._world.violate(REVOKED_RIGHTS, f"{node} answered token {token.id}: {request}")
