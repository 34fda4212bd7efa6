"""How nodes reach each other, as a port: gRPC implements it in `grpc_transport`, the simulator in its own network.

A call carries one protocol message with its envelope and brings back the answer. Heartbeats and appends to one peer arrive
in the order of the calls unless lost; nothing else is promised. An answer that does not come is `PeerUnreachable`, which
says nothing about whether the peer acted.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Collection, Mapping
from typing import Any, Protocol

from kvapi.v1 import cuts_pb2, replication_pb2, two_phase_commit_pb2
from kvcommon.errors import Unavailable
from kvcommon.watch_client import OnEnd, OnResponse, WatchStream
from kvnode.errors import KvnodeError
from kvnode.peer.header import PeerHeaders
from kvnode.types import NodeName, Seconds

READ_RESPONSES = (
    replication_pb2.ReadIndexResponse,
    two_phase_commit_pb2.CollectResponse,
    cuts_pb2.ReadCutResponse,
)
"""The peers' answers from which a node serves a client's read."""


class PeerUnreachable(Exception):
    """No answer from a peer. `refused`: nobody listens there; `lost`: an open connection was closed by the other side;
    `repeated`: nobody tried just now, it is why the last attempt failed."""

    def __init__(self, message: str, refused: bool = False, lost: bool = False) -> None:
        super().__init__(message)
        self.refused = refused
        self.lost = lost
        self.repeated = False


Answered = Callable[[Any], None]
"""Gets the answer to a request, or the exception that there is instead: `PeerUnreachable`, or a `KvnodeError`."""


class Transport(Protocol):
    """Calls to peers, by name."""

    def post(self, to: NodeName, request: Any, timeout: Seconds, answered: Answered) -> None:
        """A heartbeat or an append: as `call`, but nobody waits. `answered` may be called before this returns."""
        ...

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """One request, one answer. Raises `PeerUnreachable`, or `KvnodeError` when the peer refused."""
        ...

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """Sends a snapshot in parts. Raises as `call`."""
        ...

    async def forward(self, to: NodeName, request: Any, timeout: Seconds, hops: int) -> Any:
        """Passes a client's `KV` request on. Raises `PeerUnreachable`, or the `KvnodeError` that the node answered."""
        ...

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """A call of `KV.Watch`, on a connection of its own. Raises `KvError` for who is no member."""
        ...

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """The other members, and where they are: "host:port"."""
        ...

    async def close(self) -> None:
        """Ends every connection."""
        ...


class PostsByCall:
    """`Transport.post` for transports that have nothing quicker than `call`: a task for each request."""

    def __init__(self) -> None:
        self._posted: dict[asyncio.Task[None], None] = {}

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """See `Transport.call`."""
        raise NotImplementedError

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """See `Transport.set_peers`: names are enough here."""

    def post(self, to: NodeName, request: Any, timeout: Seconds, answered: Answered) -> None:
        """See `Transport.post`."""
        task = asyncio.get_running_loop().create_task(self._post(to, request, timeout, answered))
        self._posted[task] = None
        task.add_done_callback(self._posted.pop)

    async def _post(self, to: NodeName, request: Any, timeout: Seconds, answered: Answered) -> None:
        try:
            answer = await self.call(to, request, timeout)
        except Exception as error:
            answer = error
        answered(answer)


class CheckedTransport:
    """A transport that seals requests, and checks answers as requests are on arrival: a node that came back without its disk
    under its old name must not be counted in a quorum, whoever asked first; and what no correct peer answers is refused."""

    def __init__(
        self,
        transport: Transport,
        envelopes: PeerHeaders,
        check_answer: Callable[[Any], None],
        fetch_map: Callable[[NodeName, int], Awaitable[None]],
    ) -> None:
        self._transport = transport
        self._envelopes = envelopes
        self._check_answer = check_answer
        self._fetch_map = fetch_map
        """Fetches and adopts a peer's cluster map of at least the given epoch."""
        self.guessed: Collection[NodeName] = ()
        """Peers that are being looked for at an address from the configuration file. Clients' requests have no envelope, so
        they must not go there: the address may belong to another cluster by now."""

    def post(self, to: NodeName, request: Any, timeout: Seconds, answered: Answered) -> None:
        """See `Transport.post`."""
        self._transport.post(
            to, self._envelopes.seal(to, request), timeout, lambda answer: answered(self._checked(answer))
        )

    def _checked(self, answer: Any) -> Any:
        if isinstance(answer, Exception):
            return answer
        try:
            self._envelopes.check(answer)
            self._check_answer(answer)
        except KvnodeError as error:
            return error
        return answer

    async def call(self, to: NodeName, request: Any, timeout: Seconds) -> Any:
        """See `Transport.call`."""
        until = asyncio.get_running_loop().time() + timeout
        response = await self._transport.call(to, self._envelopes.seal(to, request), timeout)
        self._envelopes.check(response)
        self._check_answer(response)
        if type(response) in READ_RESPONSES and response.message.map_epoch > self._envelopes.map.epoch:
            # Invariant 27: the read is authorized by rules that are at least as new as those of the peer.
            try:
                async with asyncio.timeout_at(until):
                    await self._fetch_map(to, response.message.map_epoch)
            except TimeoutError:
                raise PeerUnreachable(f"{to} has a newer cluster map, and did not send it in time") from None
        return response

    async def install_snapshot(
        self, to: NodeName, requests: AsyncIterable[replication_pb2.InstallSnapshotRequest], timeout: Seconds
    ) -> replication_pb2.InstallSnapshotResponse:
        """See `Transport.install_snapshot`."""
        sealed = (self._envelopes.seal(to, request) async for request in requests)
        response = await self._transport.install_snapshot(to, sealed, timeout)
        self._envelopes.check(response)
        return response

    async def forward(self, to: NodeName, request: Any, timeout: Seconds, hops: int) -> Any:
        """See `Transport.forward`."""
        if to in self.guessed:
            raise PeerUnreachable(f"{to} does not answer at its address in the cluster map", refused=True)
        return await self._transport.forward(to, request, timeout, hops)

    def watch(self, to: NodeName, on_response: OnResponse, on_end: OnEnd) -> WatchStream:
        """See `Transport.watch`."""
        if to in self.guessed:
            raise Unavailable(f"{to} does not answer at its address in the cluster map")
        return self._transport.watch(to, on_response, on_end)

    def set_peers(self, addresses: Mapping[NodeName, str]) -> None:
        """See `Transport.set_peers`."""
        self._transport.set_peers(addresses)

    async def close(self) -> None:
        """See `Transport.close`."""
        await self._transport.close()


class PeerEndpoint(Protocol):
    """Who answers peers; `peer.handler` is the real one, which has a quicker way for some of them (`Inbound.take`)."""

    async def handle(self, request: Any) -> Any: ...
    async def install_snapshot(
        self, requests: AsyncIterator[replication_pb2.InstallSnapshotRequest]
    ) -> replication_pb2.InstallSnapshotResponse: ...
