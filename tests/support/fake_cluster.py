"""An in-process fake cluster that serves the public gRPC services on loopback from an in-memory store.

The fake models one log and one leader for each shard, revisions as log indexes, lagging replicas, eventual
writes that are pending and may be superseded, session tokens that merge by concatenation, forwarding,
exactly-once writes, transactions, and the wire format of errors. It omits disks, elections, locks and the
peer protocol. A test can stop and start nodes, and make them reject requests, stall or lose responses.
"""

from __future__ import annotations

import asyncio
import random
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2, kv_pb2_grpc, message_pb2
from kvcommon.hashing import KEY_HASH, anchor_key, shard_of
from tests.support.fake_refusals import CONFLICT, NO_LEADER, NO_SPACE, OUTCOME_UNKNOWN, OVERLOADED, Refusal
from tests.support.fake_transactions import ClientSessions, evaluate_increment, transact

__all__ = [
    "CONFLICT",
    "NO_LEADER",
    "NO_SPACE",
    "OUTCOME_UNKNOWN",
    "OVERLOADED",
    "FakeCluster",
    "Fault",
    "Refusal",
]


@dataclass
class Fault:
    """A fault to inject into one RPC. If `before` is set, the node returns that error without executing."""

    before: Refusal | None = None
    lose_response: bool = False
    """If True, the node executes the request and then fails the RPC as if the connection had broken."""
    stall: asyncio.Event | None = None
    """An event that the node waits for before it executes the request."""


@dataclass
class Record:
    """The last applied write of a key."""

    value: bytes | None
    revision: int
    create_revision: int
    version: int
    strong_at: int


@dataclass
class Eventual:
    """An eventual write and its state."""

    operation_id: str
    origin: str
    sequence: int
    shard: int
    key: bytes
    value: bytes | None
    base: int
    """The log index that the origin or the client had seen."""
    state: int = kv_pb2.OPERATION_STATE_PENDING
    revision: int = 0
    superseded_by: int = 0


class Shard:
    """A shard's log, stored as a copy of the key-value table after each entry."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.tables: list[dict[bytes, Record]] = [{}]
        self.term = 1
        self.sessions = ClientSessions()

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return len(self.tables) - 1

    def append(self, key: bytes, value: bytes | None, strong: bool, effective: bool = True) -> int:
        """Append a write and return its index. If `effective` is False, the key stays unchanged."""
        table = dict(self.tables[-1])
        index = self.last + 1
        if effective:
            old = table.get(key)
            alive = old is not None and old.value is not None
            strong_at = index if strong else old.strong_at if old is not None else 0
            created = old.create_revision if old is not None and alive else index
            version = old.version + 1 if old is not None and alive else 1
            table[key] = Record(value, index, created, version, strong_at)
        self.tables.append(table)
        return index


class FakeNode(kv_pb2_grpc.KVServicer, cluster_pb2_grpc.ClusterServicer):
    """A node of the fake cluster: a real gRPC server on top of the cluster's shared state."""

    def __init__(self, cluster: FakeCluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.port = 0
        self.server: grpc.aio.Server | None = None
        self.lag: dict[int, int] = {}
        """Maps a shard to the index at which this replica stops applying entries."""
        self.faults: deque[Fault] = deque()
        """The faults for the next RPCs, one each. Topology RPCs are exempt."""
        self.refusals: deque[tuple[Callable[[str, bytes], bool], Refusal]] = deque()
        """Errors for single operations. The first entry that matches (kind, key) is raised and removed."""
        self.calls: Counter[str] = Counter()
        self.batch_sizes: list[int] = []
        self.batches: list[kv_pb2.BatchRequest] = []
        self.transactions: list[kv_pb2.TxnRequest] = []
        self.metadata: list[dict[str, str]] = []

    @property
    def address(self) -> str:
        """The address that the node listens on."""
        return f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        """Start the server. After a restart, it listens on the same port as before."""
        self.server = grpc.aio.server(
            options=(("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", 4 * 1024 * 1024))
        )
        self.register(self.server)
        self.port = self.server.add_insecure_port(f"127.0.0.1:{self.port}")
        await self.server.start()

    def register(self, server: grpc.aio.Server) -> None:
        """Add the node's services to `server`."""
        kv_pb2_grpc.add_KVServicer_to_server(self, server)
        cluster_pb2_grpc.add_ClusterServicer_to_server(self, server)

    async def stop(self) -> None:
        """Stop the server immediately, which aborts the RPCs in flight."""
        if self.server is not None:
            server = self.server
            self.server = None
            await server.stop(None)

    def applied(self, shard: int) -> int:
        """Return this replica's applied index for `shard`."""
        return min(self.lag.get(shard, 1 << 62), self.cluster.shards[shard].last)

    # The KV service.

    async def Put(self, request: kv_pb2.PutRequest, context: Any) -> kv_pb2.PutResponse:
        return await self._serve("Put", context, lambda: self.put(request))  # type: ignore[no-any-return]

    async def Get(self, request: kv_pb2.GetRequest, context: Any) -> kv_pb2.GetResponse:
        return await self._serve("Get", context, lambda: self.get(request))  # type: ignore[no-any-return]

    async def Delete(self, request: kv_pb2.DeleteRequest, context: Any) -> kv_pb2.DeleteResponse:
        return await self._serve("Delete", context, lambda: self.delete(request))  # type: ignore[no-any-return]

    async def DeletePrefix(self, request: kv_pb2.DeletePrefixRequest, context: Any) -> Any:
        return await self._serve("DeletePrefix", context, lambda: self.delete_prefix(request))

    async def Increment(self, request: kv_pb2.IncrementRequest, context: Any) -> kv_pb2.IncrementResponse:
        return await self._serve("Increment", context, lambda: self.increment(request))  # type: ignore[no-any-return]

    async def Range(self, request: kv_pb2.RangeRequest, context: Any) -> kv_pb2.RangeResponse:
        return await self._serve("Range", context, lambda: self.range(request))  # type: ignore[no-any-return]

    async def Batch(self, request: kv_pb2.BatchRequest, context: Any) -> kv_pb2.BatchResponse:
        self.batch_sizes.append(len(request.operations))
        self.batches.append(request)
        return await self._serve("Batch", context, lambda: self.batch(request))  # type: ignore[no-any-return]

    async def Txn(self, request: kv_pb2.TxnRequest, context: Any) -> kv_pb2.TxnResponse:
        self.transactions.append(request)
        return await self._serve("Txn", context, lambda: self.txn(request))  # type: ignore[no-any-return]

    async def Operation(self, request: kv_pb2.OperationRequest, context: Any) -> kv_pb2.OperationResponse:
        return await self._serve("Operation", context, lambda: self.operation(request))  # type: ignore[no-any-return]

    async def Topology(
        self, request: cluster_pb2.TopologyRequest, context: Any
    ) -> cluster_pb2.TopologyResponse:
        return await self._serve("Topology", context, self.cluster.topology)  # type: ignore[no-any-return]

    async def Locate(self, request: cluster_pb2.LocateRequest, context: Any) -> cluster_pb2.LocateResponse:
        return await self._serve("Locate", context, lambda: self.cluster.locate(request.key))  # type: ignore[no-any-return]

    async def _serve(self, name: str, context: Any, execute: Callable[[], Any]) -> Any:
        self.calls[name] += 1
        self.metadata.append(
            {key: value for key, value in context.invocation_metadata() or () if isinstance(value, str)}
        )
        fault = self.faults.popleft() if self.faults and name != "Topology" else Fault()
        if fault.stall is not None:
            await fault.stall.wait()
        try:
            if fault.before is not None:
                raise fault.before
            response = execute()
        except Refusal as refusal:
            await context.abort(refusal.code, refusal.message, refusal.trailing())
        if fault.lose_response:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "Stream removed (Socket closed)")
        return response

    # The operations, independent of gRPC.

    def put(self, request: kv_pb2.PutRequest) -> kv_pb2.PutResponse:
        """Execute a strong put at the leader, or accept an eventual put on this node."""
        self._refuse("put", request.key, request)
        if request.consistency == kv_pb2.CONSISTENCY_EVENTUAL:
            write = self._accept(request, request.value)
            served = self._served(write.shard, kv_pb2.CONSISTENCY_EVENTUAL, request.session, self, write)
            return kv_pb2.PutResponse(
                operation_id=write.operation_id, acks=max(1, request.acks), served=served
            )
        return self._once(request, lambda: self._put_strong(request))  # type: ignore[no-any-return]

    def _put_strong(self, request: kv_pb2.PutRequest) -> kv_pb2.PutResponse:
        shard, _, revision = self._write(request, request.value)
        return kv_pb2.PutResponse(revision=revision, served=self._strong(shard, request.session))

    def delete(self, request: kv_pb2.DeleteRequest) -> kv_pb2.DeleteResponse:
        """Execute a strong delete at the leader, or accept an eventual delete on this node."""
        self._refuse("delete", request.key, request)
        if request.consistency == kv_pb2.CONSISTENCY_EVENTUAL:
            write = self._accept(request, None)
            served = self._served(write.shard, kv_pb2.CONSISTENCY_EVENTUAL, request.session, self, write)
            return kv_pb2.DeleteResponse(
                operation_id=write.operation_id, acks=max(1, request.acks), served=served
            )
        return self._once(request, lambda: self._delete_strong(request))  # type: ignore[no-any-return]

    def _delete_strong(self, request: kv_pb2.DeleteRequest) -> kv_pb2.DeleteResponse:
        previous = self.get(kv_pb2.GetRequest(key=request.key)) if request.previous else None
        shard, found, revision = self._write(request, None)
        return kv_pb2.DeleteResponse(
            found=found, revision=revision, previous=previous, served=self._strong(shard, request.session)
        )

    def delete_prefix(self, request: kv_pb2.DeletePrefixRequest) -> kv_pb2.DeletePrefixResponse:
        """Delete one page, which here is a whole shard."""
        shard = self.cluster.shards[int(request.page_token or b"0")]
        rows = shard.tables[-1].items()
        keys = [key for key, record in rows if key.startswith(request.prefix) and record.value is not None]
        for key in keys:
            self._refuse("delete", key)
        for key in keys:
            shard.append(key, None, strong=True)
        following = shard.number + 1
        return kv_pb2.DeletePrefixResponse(
            deleted=len(keys),
            next_page_token=b"%d" % following if following < len(self.cluster.shards) else b"",
            served=self._strong(shard.number, request.session),
        )

    def increment(self, request: kv_pb2.IncrementRequest) -> kv_pb2.IncrementResponse:
        """Execute a strong increment at the leader, or accept an eventual increment on this node."""
        self._refuse("increment", request.key, request)
        if request.consistency == kv_pb2.CONSISTENCY_EVENTUAL:
            write = self._accept(request, b"%d" % request.by)
            served = self._served(write.shard, kv_pb2.CONSISTENCY_EVENTUAL, request.session, self, write)
            return kv_pb2.IncrementResponse(
                operation_id=write.operation_id, acks=max(1, request.acks), served=served
            )
        return self._once(request, lambda: self._increment_strong(request))  # type: ignore[no-any-return]

    def _increment_strong(self, request: kv_pb2.IncrementRequest) -> kv_pb2.IncrementResponse:
        shard = self.cluster.shards[shard_of(request.key, len(self.cluster.shards))]
        response = evaluate_increment(self, request)
        if request.ttl_ms:  # Time does not pass here, so the whole TTL remains.
            response.ttl_ms = request.ttl_ms
        if not response.out_of_bounds:
            response.revision = shard.append(request.key, b"%d" % response.value, strong=True)
        response.served.CopyFrom(self._strong(shard.number, request.session))
        return response

    def get(self, request: kv_pb2.GetRequest) -> kv_pb2.GetResponse:
        """Read at the requested consistency level. A replica that lags behind the session forwards."""
        self._refuse("get", request.key)
        shard = self.cluster.shards[shard_of(request.key, len(self.cluster.shards))]
        consistency = request.consistency or kv_pb2.CONSISTENCY_STRONG
        node = self._reader(shard, consistency, request.session)
        overlay = node._tentative(request.key) if consistency != kv_pb2.CONSISTENCY_STRONG else None
        served = node._served(shard.number, consistency, request.session, node, overlay)
        response = kv_pb2.GetResponse(served=served)
        if overlay is not None:
            response.found = overlay.value is not None
            response.value = overlay.value or b""
            response.tentative = True
            return response
        record = shard.tables[node.applied(shard.number)].get(request.key)
        if record is not None and record.value is not None:
            response.found = True
            response.value = record.value
            response.revision = record.revision
            response.create_revision = record.create_revision
            response.version = record.version
            response.hlc = record.revision << 16
        return response

    def range(self, request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        """Return one page of keys from all shards. The page token is the last key of the previous page."""
        consistency = request.consistency or kv_pb2.CONSISTENCY_STRONG
        if request.limit > 1_000:
            raise Refusal(
                grpc.StatusCode.INVALID_ARGUMENT,
                "INVALID_ARGUMENT",
                {"field": "limit"},
                message="limit: more than 1000",
            )
        items: dict[bytes, kv_pb2.KeyValue] = {}
        response = kv_pb2.RangeResponse(reverse=request.reverse)
        for shard in self.cluster.shards:
            node = self._reader(shard, consistency, request.session)
            response.served.append(node._served(shard.number, consistency, request.session, node))
            for key, record in shard.tables[node.applied(shard.number)].items():
                if record.value is not None:
                    items[key] = kv_pb2.KeyValue(
                        key=key,
                        value=b"" if request.keys_only else record.value,
                        revision=record.revision,
                        create_revision=record.create_revision,
                        version=record.version,
                    )
        wanted = [
            key
            for key in sorted(items)
            if key.startswith(request.prefix)
            and key >= request.start
            and (not request.end or key < request.end)
        ]
        response.count = len(wanted)
        if not request.count_only:
            rest = [key for key in wanted if key > request.page_token]
            if request.reverse:
                rest = [key for key in reversed(wanted) if not request.page_token or key < request.page_token]
            page = rest[: request.limit or 100]
            response.items.extend(items[key] for key in page)
            response.count = len(page)
            response.next_page_token = page[-1] if len(rest) > len(page) else b""
        return response

    def batch(self, request: kv_pb2.BatchRequest) -> kv_pb2.BatchResponse:
        """Execute the operations in order, and return a result or an error for each."""
        response = kv_pb2.BatchResponse()
        for operation in request.operations:
            kind = operation.WhichOneof("operation")
            result = response.results.add()
            try:
                getattr(result, kind).CopyFrom(getattr(self, kind)(getattr(operation, kind)))
            except Refusal as refusal:
                result.error.code = refusal.code.value[0]
                result.error.message = refusal.message
                result.error.reason = refusal.reason
                result.error.metadata.update(refusal.metadata)
                if refusal.retry_after_ms is not None:
                    result.error.retry_after_ms = refusal.retry_after_ms
        return response

    def operation(self, request: kv_pb2.OperationRequest) -> kv_pb2.OperationResponse:
        """Return the state of an eventual write."""
        write = self.cluster.eventual.get(request.operation_id)
        if write is None:
            return kv_pb2.OperationResponse(state=kv_pb2.OPERATION_STATE_UNKNOWN)
        superseded = write.state == kv_pb2.OPERATION_STATE_SUPERSEDED
        return kv_pb2.OperationResponse(
            state=write.state,  # type: ignore[arg-type]
            revision=write.revision,
            reason=kv_pb2.SUPERSEDED_REASON_STRONG_WRITE
            if superseded
            else kv_pb2.SUPERSEDED_REASON_UNSPECIFIED,
            superseded_by=write.superseded_by,
            key=write.key,
        )

    def txn(self, request: kv_pb2.TxnRequest) -> kv_pb2.TxnResponse:
        """Execute a transaction at the leader of its anchor shard."""
        self._refuse("txn", anchor_key(request), request)
        return transact(self, request)

    def _once(self, request: Any, execute: Callable[[], Any]) -> Any:
        """Execute a strong write of one key, deduplicated by its request id if it has one."""
        shard = self.cluster.shards[shard_of(request.key, len(self.cluster.shards))]
        self._leader_of(shard.number)
        return shard.sessions.once(request.request, execute) if request.HasField("request") else execute()

    def _refuse(self, kind: str, key: bytes, write: Any = None) -> None:
        if write is not None:
            has_id = write.HasField("request")
            self.cluster.request_ids.append(
                kv_pb2.RequestId.FromString(write.request.SerializeToString()) if has_id else None
            )
        for entry in self.refusals:
            if entry[0](kind, key):
                self.refusals.remove(entry)
                raise entry[1]

    def _leader_of(self, shard: int) -> FakeNode:
        leader = self.cluster.leaders[shard]
        if leader is None or self.cluster.nodes[leader].server is None:
            raise NO_LEADER
        if leader != self.name and not self.cluster.forwards:
            address = self.cluster.nodes[leader].address
            raise Refusal(
                grpc.StatusCode.FAILED_PRECONDITION, "NOT_LEADER", {"leader": address, "shard": str(shard)}, 0
            )
        return self.cluster.nodes[leader]

    def _write(self, request: Any, value: bytes | None) -> tuple[int, bool, int]:
        """Apply a strong write. Return its shard, whether the key existed, and the new revision."""
        shard = self.cluster.shards[shard_of(request.key, len(self.cluster.shards))]
        self._leader_of(shard.number)
        record = shard.tables[-1].get(request.key)
        exists = record is not None and record.value is not None
        revision = record.revision if record is not None and exists else 0
        if request.HasField("if_revision") and request.if_revision != revision:
            raise Refusal(grpc.StatusCode.FAILED_PRECONDITION, "COMPARE_FAILED", {"revision": str(revision)})
        return shard.number, exists, shard.append(request.key, value, strong=True)

    def _accept(self, request: Any, value: bytes | None) -> Eventual:
        shard = self.cluster.shard_of(request.key)
        base = max(self.applied(shard), parse_token(request.session)[shard].revision)
        if (request.seen.shard, request.seen.generation) == (shard, self.cluster.generation):
            base = max(base, request.seen.revision)
        sequence = len(self.cluster.eventual) + 1
        operation_id = f"{self.name}.{sequence}"
        write = Eventual(operation_id, self.name, sequence, shard, request.key, value, base)
        self.cluster.eventual[operation_id] = write
        if not self.cluster.holds_eventual:
            self.cluster.settle()
        return write

    def _tentative(self, key: bytes) -> Eventual | None:
        """Return this node's latest pending eventual write of `key`, if any."""
        waiting = [
            write for write in self.cluster.pending() if write.origin == self.name and write.key == key
        ]
        return waiting[-1] if waiting else None

    def _reader(self, shard: Shard, consistency: int, session: bytes) -> FakeNode:
        if consistency == kv_pb2.CONSISTENCY_STRONG:
            return self._leader_of(shard.number)
        if consistency == kv_pb2.CONSISTENCY_SESSION:
            seen = parse_token(session)[shard.number]
            writes = self._writes_in(seen)
            for write in writes:
                if write.state == kv_pb2.OPERATION_STATE_PENDING and write.origin != self.name:
                    return self.cluster.nodes[write.origin]
            if self.applied(shard.number) < max([seen.revision, *(write.revision for write in writes)]):
                return self.cluster.nodes[self.cluster.leaders[shard.number] or self.name]
        return self

    def _writes_in(self, position: kv_pb2.SessionPosition) -> list[Eventual]:
        return [self.cluster.eventual[f"{origin.node}.{origin.sequence}"] for origin in position.origins]

    def _strong(self, shard: int, session: bytes) -> kv_pb2.Served:
        leader = self._leader_of(shard)
        return leader._served(shard, kv_pb2.CONSISTENCY_STRONG, session, leader)

    def _served(
        self, shard: int, consistency: int, session: bytes, node: FakeNode, write: Eventual | None = None
    ) -> kv_pb2.Served:
        """Return a response's metadata. As on a real node, the shard's position is the token's last one."""
        others = parse_token(session)
        seen = others.pop(shard, kv_pb2.SessionPosition())
        position = kv_pb2.SessionPosition(
            shard=shard, revision=max(seen.revision, node.applied(shard)), generation=self.cluster.generation
        )
        writes = sorted(self._writes_in(seen) + ([write] if write else []), key=lambda each: each.sequence)
        for latest in {each.origin: each for each in writes}.values():
            if not 0 < latest.revision <= node.applied(shard):
                position.origins.add(node=latest.origin, incarnation=1, sequence=latest.sequence)
        return kv_pb2.Served(
            node=node.name,
            role=kv_pb2.ROLE_LEADER if self.cluster.leaders[shard] == node.name else kv_pb2.ROLE_FOLLOWER,
            consistency=consistency,  # type: ignore[arg-type]
            shard=shard,
            revision=node.applied(shard),
            hlc=node.applied(shard) << 16,
            staleness_ms=0 if consistency == kv_pb2.CONSISTENCY_STRONG else None,
            session=kv_pb2.SessionToken(positions=[*others.values(), position]).SerializeToString(),
        )


class FakeCluster:
    """The fake nodes and their shared state. Enter it with `async with`, then connect to its `uri`."""

    def __init__(self, nodes: int = 3, shards: int = 4, replication_factor: int | None = None) -> None:
        self.nodes = {
            f"n{number}": FakeNode(self, f"n{number}")  # type: ignore[abstract]
            for number in range(1, nodes + 1)
        }
        self.shards = [Shard(number) for number in range(shards)]
        names = list(self.nodes)
        count = replication_factor or nodes
        self.replicas = [
            [names[(shard + offset) % nodes] for offset in range(count)] for shard in range(shards)
        ]
        self.leaders: list[str | None] = [replicas[0] for replicas in self.replicas]
        self.eventual: dict[str, Eventual] = {}
        self.request_ids: list[kv_pb2.RequestId | None] = []
        """The request id of every write attempt that was executed or rejected, or None if it had no id."""
        self.forwards = True
        """If True, nodes forward requests to the leader. Otherwise they return NOT_LEADER."""
        self.holds_eventual = False
        """If True, eventual writes stay pending until the test calls `settle`."""
        self.epoch = 1
        self.generation = 1
        self.states: dict[str, int] = {}
        self.key_hash = KEY_HASH

    async def __aenter__(self) -> FakeCluster:
        for node in self.nodes.values():
            await node.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.nodes.values():
            await node.stop()

    @property
    def hlc(self) -> int:
        """The cluster's current hybrid logical clock, on the scale of `Served.hlc`."""
        return (1 + max(shard.last for shard in self.shards)) << 16

    @property
    def endpoints(self) -> str:
        """The addresses of the nodes, separated by commas."""
        return ",".join(node.address for node in self.nodes.values())

    @property
    def uri(self) -> str:
        """The URI for `kvclient.connect`. Its timeout is long, as a busy machine can exceed the default."""
        return f"kv://{self.endpoints}?timeout=30"

    def calls(self, name: str) -> int:
        """Return the number of RPCs with this method name that all nodes together have received."""
        return sum(node.calls[name] for node in self.nodes.values())

    def shard_of(self, key: bytes | str) -> int:
        return shard_of(key.encode() if isinstance(key, str) else key, len(self.shards))

    def leader_of(self, key: bytes | str) -> FakeNode:
        """Return the node that leads the key's shard."""
        leader = self.leaders[self.shard_of(key)]
        assert leader is not None
        return self.nodes[leader]

    def elect(self, shard: int, leader: str | None) -> None:
        """Start a new term in `shard`, with `leader` as its leader. None leaves the shard leaderless."""
        self.leaders[shard] = leader
        self.shards[shard].term += 1

    def pending(self) -> list[Eventual]:
        """Return the eventual writes that are not yet in a log."""
        return [write for write in self.eventual.values() if write.state == kv_pb2.OPERATION_STATE_PENDING]

    def settle(self) -> None:
        """Append all pending eventual writes to their logs.

        A write is superseded if the key has a strong write that neither its origin nor its client had seen.
        """
        for write in self.pending():
            shard = self.shards[write.shard]
            record = shard.tables[-1].get(write.key)
            newer = record.strong_at if record is not None and record.strong_at > write.base else 0
            write.revision = shard.append(write.key, write.value, strong=False, effective=not newer)
            write.superseded_by = newer
            write.state = kv_pb2.OPERATION_STATE_SUPERSEDED if newer else kv_pb2.OPERATION_STATE_APPLIED

    def topology(self) -> cluster_pb2.TopologyResponse:
        """Return the cluster map."""
        response = cluster_pb2.TopologyResponse(
            epoch=self.epoch, cluster_id="fake", key_hash=self.key_hash, hlc=self.hlc
        )
        for name, node in self.nodes.items():
            state = self.states.get(name, message_pb2.NODE_STATE_ACTIVE)
            response.members.add(name=name, address=node.address, state=state)
        for shard in self.shards:
            leader = self.leaders[shard.number] or ""
            response.shards.add(
                shard=shard.number, leader=leader, term=shard.term, replicas=self.replicas[shard.number]
            )
        return response

    def locate(self, key: bytes) -> cluster_pb2.LocateResponse:
        """Return the key's shard and the addresses of its leader and replicas."""
        shard = self.shard_of(key)
        leader = self.leaders[shard]
        return cluster_pb2.LocateResponse(
            shard=shard,
            leader=self.nodes[leader].address if leader is not None else "",
            replicas=[self.nodes[name].address for name in self.replicas[shard]],
            epoch=self.epoch,
        )


def parse_token(token: bytes) -> defaultdict[int, kv_pb2.SessionPosition]:
    """Merge one or more concatenated tokens into one position for each shard."""
    positions: defaultdict[int, kv_pb2.SessionPosition] = defaultdict(kv_pb2.SessionPosition)
    for position in kv_pb2.SessionToken.FromString(token).positions:
        position.revision = max(position.revision, positions[position.shard].revision)
        positions[position.shard].MergeFrom(position)
    return positions


@contextmanager
def running_cluster(**options: Any) -> Iterator[tuple[FakeCluster, Callable[[Any], Any]]]:
    """Run a fake cluster on an event loop in another thread, for tests of the blocking client.

    Yields the cluster and a function that runs a coroutine on that loop and returns its result.
    """
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def do(coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, loop).result(10)

    cluster = FakeCluster(**options)
    try:
        do(cluster.__aenter__())
        yield cluster, do
        do(cluster.__aexit__())
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


class ConstantRandom(random.Random):
    """A constant random source, with which the client never explores other nodes and has fixed jitter."""

    def random(self) -> float:
        return 0.9
