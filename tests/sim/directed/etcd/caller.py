"""Calls the handlers of etcd's API on a simulated node, without a socket."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Coroutine
from typing import Any

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1.keyspaces_pb2 import KeyspaceCreate, KeyspaceRequest, KeyspaceRetention
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvnode.api.client_calls import GrpcioSender
from kvnode.api.methods import KEYSPACE_METHODS
from kvnode.errors import KvnodeError
from kvnode.etcd.errors import grpc_ending
from kvnode.etcd.gateway import Gateway
from kvnode.etcd.services import METHODS
from kvnode.etcd.session import REQUIRE_LEADER, Session
from kvnode.runtime.http_server import HttpServer
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import build_etcd_backend
from kvnode.shard.keyspace.history import Keyspace
from tests.sim.cluster import SimulatedCluster
from tests.support.http_client import Client

NAME = "apps"
PREFIX = prefix_of(NAME)
ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}
"""The fields that select every key."""
COMPACTED = "required revision has been compacted"
_METHODS = {method.path.rpartition("/")[2]: method for method in METHODS}
_CHANGE = next(method for method in KEYSPACE_METHODS if method.path.endswith("/ChangeKeyspace"))


class EtcdError(Exception):
    """A failed call. The message is the text that an etcd client receives."""

    def __init__(self, error: KvnodeError) -> None:
        self.code, text, _ = grpc_ending(error)
        super().__init__(text)


class Caller:
    """A client of a keyspace's port on one node. It is valid until that node stops."""

    def __init__(self, cluster: SimulatedCluster, node_name: str = "n1", keyspace: str = NAME) -> None:
        node = cluster.node(node_name)
        group = cluster.nodes[node_name].group
        assert group is not None
        self._group = group
        authenticator = Authenticator(node.config.security, Audit(node.loop, node.loop.time), node.loop.time)
        authenticator.has_current_rules = True
        self._backend = build_etcd_backend(node, authenticator, keyspace, f"{node_name}:2379")
        self.address = "ipv4:127.0.0.1:1"
        self.metadata: list[tuple[str, str]] = []
        self.timeout: float | None = None
        """The deadline that the node is given for each call, in seconds. The caller does not enforce it."""

    def _session(self, name: str, metadata: Any = ()) -> Session:
        deadline = self.timeout and self._group.run(self._backend.loop.time) + self.timeout
        return Session(self._backend, name.lower(), {}, [*self.metadata, *metadata], self.address, deadline)

    def _serve_stream(self, session: Session, stream: Stream, handler: Any, requests: Any) -> None:
        task = self._group.create_task(stream.receive_from(handler(session, requests)))
        session.sender = GrpcioSender(task)
        task.add_done_callback(session.release)

    async def _on_node[T](self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return await self._group.create_task(work)
        except KvnodeError as error:
            raise EtcdError(error) from error

    async def call(self, name: str, /, **fields: Any) -> Any:
        """Call a unary method. Raise `EtcdError`."""
        method = _METHODS[name]
        request = method.request(**fields).SerializeToString()
        return method.response.FromString(await self._on_node(method.handler(self._session(name), request)))

    async def change(self, **fields: Any) -> None:
        """Send a request that needs the role admin, as kvctl does."""
        request = KeyspaceRequest(keyspace=self._backend.keyspace, **fields).SerializeToString()
        await self._on_node(self._session("change").send(request, _CHANGE))

    async def request(self, request: KeyspaceRequest) -> Any:
        """Send a request that etcd's API does not have, and return the `KeyspaceResponse`."""
        return await self._on_node(self._session("request").call(request))

    async def put(self, key: bytes, value: bytes = b"v", **fields: Any) -> int:
        """Write a key, and return the new revision."""
        return int((await self.call("Put", key=key, value=value, **fields)).header.revision)

    async def list(self, **fields: Any) -> Any:
        """Return the response to a range over all keys."""
        return await self.call("Range", **ALL, **fields)

    def post(self, path: str, request: Any) -> Client:
        """Send a request to the JSON gateway. The response arrives in the client's `received`."""
        body = json.dumps(request).encode()
        fields = "".join(f"{name}: {value}\r\n" for name, value in self.metadata)
        head = f"POST /v3/{path} HTTP/1.1\r\nHost: x\r\n{fields}Content-Length: {len(body)}\r\n\r\n".encode()
        server = HttpServer(self._backend.loop, Gateway(self._backend).serve, self._backend.memory)
        client: Client = self._group.run(Client, server, head + body)
        client.connection.peer = self.address  # Without TLS, only a local client may send a token.
        return client

    def stream(self, name: str, requires_leader: bool = False) -> Stream:
        """Open a bidirectional stream."""
        method = _METHODS[name]
        stream = Stream(method.response)
        session = self._session(name, [REQUIRE_LEADER] if requires_leader else ())
        self._serve_stream(session, stream, method.handler, stream.requests())
        return stream

    def responses(self, name: str, /, **fields: Any) -> Stream:
        """Call a method that answers one request with a stream."""
        method = _METHODS[name]
        stream = Stream(method.response)
        request = method.request(**fields).SerializeToString()
        self._serve_stream(self._session(name), stream, method.handler, request)
        return stream

    async def watch(self, requires_leader: bool = False, **fields: Any) -> Stream:
        """Open a stream with one watch of all keys, and wait until the watch is created."""
        stream = self.stream("Watch", requires_leader)
        stream.send(pb.EtcdWatchRequest(create_request=pb.EtcdWatchCreateRequest(**ALL, **fields)))
        created = await stream.next()
        assert (created.created, created.canceled) == (True, False), created
        return stream


class Stream:
    """The client's side of a stream. It reads the responses as soon as the node has them."""

    def __init__(self, response_class: Any) -> None:
        self._response_class = response_class
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self._responses: asyncio.Queue[bytes | KvnodeError] = asyncio.Queue()
        self.is_reading = asyncio.Event()
        """Clear this to block the node's handler after its next response."""
        self.is_reading.set()

    async def requests(self) -> AsyncIterator[bytes]:
        """Yield the requests to the node's handler."""
        while True:
            yield await self._requests.get()

    async def receive_from(self, responses: AsyncIterator[bytes]) -> None:
        """Queue the responses of the node's handler."""
        try:
            async for response in responses:
                self._responses.put_nowait(response)
                await self.is_reading.wait()
        except KvnodeError as error:
            self._responses.put_nowait(error)

    def send(self, request: Any) -> None:
        """Send a request."""
        self._requests.put_nowait(request.SerializeToString())

    async def next(self, within: float = 30) -> Any:
        """Return the next response. Raise `EtcdError` if the stream has ended."""
        response = await asyncio.wait_for(self._responses.get(), within)
        if isinstance(response, KvnodeError):
            raise EtcdError(response) from response
        return self._response_class.FromString(response)

    async def events(self, up_to: int) -> list[Any]:
        """Return the events of a watch up to a revision."""
        events: list[Any] = []
        while not events or events[-1].kv.mod_revision < up_to:
            response = await self.next()
            assert not response.canceled, response
            events.extend(response.events)
        return events

    async def revisions(self, up_to: int) -> list[int]:
        """Return the revision of each event of a watch up to a revision."""
        return [event.kv.mod_revision for event in await self.events(up_to)]

    async def renew(self, lease: int) -> int:
        """Renew a lease on a stream of `LeaseKeepAlive`, and return its TTL."""
        self.send(pb.EtcdLeaseRequest(ID=lease))
        return int((await self.next()).TTL)


async def create(cluster: SimulatedCluster, node: str = "n1", name: str = NAME, **retention: int) -> Caller:
    """Create a keyspace, and return a client of it."""
    caller = Caller(cluster, node, name)
    await caller.change(create=KeyspaceCreate(retention=KeyspaceRetention(**retention)))
    return caller


def shard_in(cluster: SimulatedCluster) -> int:
    """Return the shard of the keyspace `NAME`."""
    return shard_of(PREFIX, cluster.config.cluster.shards)


def keyspace_on(cluster: SimulatedCluster, node: str = "n1") -> Keyspace:
    """Return a replica's state of the keyspace `NAME`."""
    return cluster.node(node).replicas[shard_in(cluster)].machine.keyspaces.by_name[NAME]


def history_rows(cluster: SimulatedCluster, node: str = "n1") -> list[bytes]:
    """Return the keys of a replica's history rows."""
    table = cluster.node(node).replicas[shard_in(cluster)].machine.table
    return [key for key, _ in table.scan(b"u", b"v")]
