"""The rounds of `tenants` through etcd's API (invariant 27).

The `rights` module checks the responses. The calls are also part of the keyspace's record, so its checker
finds a denied write that has taken effect.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import grpc

from kvapi.v1 import etcd_pb2 as pb
from tests.sim.keyspace.calls import WATCH
from tests.sim.keyspace.clients import Clients, Metadata, open_stream, read
from tests.sim.world import World

from .revocation import Token
from .tenants import ALL, FOREIGN, OWN, SHARED, USER, Tenants

OWN_LEASES = "a user of a keyspace uses only its own leases"


class KeyspaceTenants(Tenants):
    """A user whose role covers parts of a keyspace."""

    def __init__(self, world: World, clients: Clients) -> None:
        super().__init__(world, clients.prefix)
        self._clients = clients
        self._channels = dict(zip(world.nodes, clients.channels, strict=True))

    def _metadata(self, token: Token) -> Metadata:
        """Return the token in the native form, or in the form that etcd's clients use."""
        bare = str(token.metadata[0][1]).removeprefix("Bearer ")
        return self._rng.choice((token.metadata, (("token", bare),)))

    async def _send(self, method: str, request: Any, token: Token | None) -> Any:
        channel = self._channels[self._any_node()]
        metadata = self._metadata(token) if token else ()
        return await self._clients.call(USER, channel, method, request, 0.5, metadata)

    async def _put_as_admin(self, key: bytes, value: bytes) -> None:
        await self._send("Put", pb.EtcdPutRequest(key=key, value=value), None)
        await self._send("Put", pb.EtcdPutRequest(key=FOREIGN + b"0", value=self._value(b"admin")), None)

    async def _watch(self, token: Token) -> None:
        stream = open_stream(self._channels[self._any_node()], WATCH, self._metadata(token))
        try:
            with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
                for prefix in (OWN, SHARED, self._rng.choice((FOREIGN, ALL))):
                    create = {**_all_with(prefix), "start_revision": self._clients.revision}
                    await stream.write(pb.EtcdWatchRequest(create_request=create))
                while True:
                    self._world.counts["etcd watch events of tenants"] += len((await read(stream)).events)
        finally:
            stream.cancel()

    async def _call(self, token: Token) -> None:
        rng = self._rng
        kind = rng.random()
        if kind < 0.1:
            await self._use_own_lease(token)
        elif kind < 0.2:
            await self._use_foreign_lease(token)
        elif kind < 0.23:
            await self._send("Compact", pb.EtcdCompactionRequest(revision=self._clients.revision), token)
        elif kind < 0.26:
            await self._send("HashKV", pb.EtcdHashRequest(), token)
        elif kind < 0.5:
            txn = pb.EtcdTxnRequest(
                compare=[{**self._keys(), "version": 0}],
                success=[self._etcd_operation()],
                failure=[{"request_txn": {"success": [self._etcd_operation()]}}],
            )
            await self._send("Txn", txn, token)
        else:
            ((field, request),) = self._etcd_operation().ListFields()
            await self._send(field.name.removeprefix("request_").title().replace("_", ""), request, token)

    def _keys(self) -> dict[str, Any]:
        if self._rng.random() < 0.7:
            return {"key": self._key()}
        return _all_with(self._rng.choice((OWN, OWN, SHARED, FOREIGN, ALL)))

    def _etcd_operation(self) -> pb.EtcdRequestOp:
        kind = self._rng.random()
        if kind < 0.4:
            return pb.EtcdRequestOp(request_range=self._keys())
        if kind < 0.55:
            return pb.EtcdRequestOp(request_delete_range=self._keys())
        key = self._key()
        return pb.EtcdRequestOp(request_put={"key": key, "value": self._value_for(key), "prev_kv": True})

    def _put_with(self, lease: int) -> pb.EtcdPutRequest:
        return pb.EtcdPutRequest(key=OWN + b"0", value=self._value_for(OWN), lease=lease)

    async def _use_own_lease(self, token: Token) -> None:
        if granted := await self._send("LeaseGrant", pb.EtcdLeaseGrantRequest(TTL=2), token):
            if await self._send("Put", self._put_with(granted.ID), token):
                self._world.counts["etcd leases used by tenants"] += 1

    async def _use_foreign_lease(self, token: Token) -> None:
        if not self._clients.leases:
            return
        lease = self._rng.choice(self._clients.leases[-3:])
        method = self._rng.choice(("Put", "LeaseRevoke", "LeaseKeepAlive"))
        request = self._put_with(lease) if method == "Put" else pb.EtcdLeaseRequest(ID=lease)
        response = await self._send(method, request, token)
        if response is not None and (method != "LeaseKeepAlive" or response.TTL > 0):
            self._world.violate(OWN_LEASES, f"{method} succeeded with lease {lease} and token {token.id}")


def _all_with(prefix: bytes) -> dict[str, Any]:
    """Return the range of a prefix that ends in "/"."""
    return {"key": prefix, "range_end": prefix[:-1] + b"0"}
