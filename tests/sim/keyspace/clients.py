"""Clients that send random requests to a keyspace and record them. They run on any channel and event loop."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any

import grpc
import grpc.aio

import kvclient
from kvapi.v1 import etcd_pb2 as pb
from kvcommon.keyspaces import prefix_of
from kvnode.etcd.services import METHODS
from tests.sim.history import Outcome

from .calls import EVENTUAL, STRONG, WATCH, CallLog
from .checker import COMPACTED, EXPIRING, FUTURE, LONG_TTL_S, MISSING, NO_LEASE
from .model import NO_END
from .watches import ALL_WATCHES

Metadata = Sequence[tuple[str, Any]]

KEYS = (*(b"%b/%d" % (group, number) for group in (b"a", b"b") for number in range(6)), EXPIRING + b"0")
LOCK = b"lock"
TIMEOUTS_S = (0.05, 0.3, 0.3, 0.3, 1.0, 1.0, 4.0)
REFUSALS = (
    COMPACTED,
    FUTURE,
    NO_LEASE,
    "etcdserver: key not found",
    "etcdserver: no leader",
    "mutex: session is expired",
)
"""The texts of the expected errors after which a request has had no effect, besides RESOURCE_EXHAUSTED."""
INTERRUPTIONS = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
LATE_WRITE = "Internal error from Core"
"""grpc.aio 1.86 reports this instead of the status if a stream ends during a write."""
DENIALS = ("etcdserver: permission denied", "etcdserver: invalid auth token")
_METHODS = {method.path.rpartition("/")[2]: method for method in METHODS}
_STREAM_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError, TimeoutError)


class Clients:
    """The shared state of a keyspace's clients: their connections, their log and the known leases."""

    def __init__(
        self, keyspace: str, channels: Sequence[Any], log: CallLog, on_unexpected: Callable[[str], None]
    ) -> None:
        """`channels` lead to the keyspace's ports. `on_unexpected` receives errors that must never occur."""
        self.prefix = prefix_of(keyspace)
        self.channels = channels
        self.log = log
        self.revision = 1
        """The highest revision in any response."""
        self.leases: list[int] = []
        self.compactable: Callable[[], int] = lambda: self.revision
        """Returns the highest revision to which clients may compact."""
        self.may_be_dropped = False
        self.writes_natively = True
        self.numbers = itertools.count(1)
        self._on_unexpected = on_unexpected
        self._cluster_ids: list[int] = []

    def unique(self) -> int:
        """Return a new number for a value, a lease or a stream."""
        return next(self.numbers)

    def on_header(self, header: pb.EtcdResponseHeader) -> None:
        """Follow the keyspace's revision, and start again if it is a new keyspace."""
        if header.cluster_id not in self._cluster_ids:
            if self._cluster_ids:
                self.revision = 1
                del self.leases[:-1]  # Requests with the remaining one must fail.
            self._cluster_ids.append(header.cluster_id)
        if header.cluster_id == self._cluster_ids[-1]:
            self.revision = max(self.revision, header.revision)

    async def call(
        self, client: str, channel: Any, method: str, request: Any, timeout: float, token: Metadata = ()
    ) -> Any:
        """Send one request and record it. Return the response, or None after an error."""
        call = self.log.begin(client, method, request)
        described = _METHODS[method]
        try:
            if described.request_streaming:
                response = await self._exchange(open_stream(channel, method, token), request, timeout)
            else:
                send = channel.unary_unary(described.path)
                response = described.response.FromString(
                    await send(request.SerializeToString(), timeout=timeout, metadata=token)
                )
        except _STREAM_ERRORS as error:
            text = getattr(error, "details", str)() or ""
            outcome = Outcome.FAILED if token and text in DENIALS else self.outcome_of(error)
            self.log.end(call, outcome, error=text)
            return None
        self.on_header(response.header)
        self.log.end(call, Outcome.OK, response)
        return response

    async def _exchange(self, stream: Any, request: Any, timeout: float) -> Any:
        try:
            async with asyncio.timeout(timeout):
                await stream.write(request)
                return await read(stream)
        finally:
            stream.cancel()

    def outcome_of(self, error: Exception) -> Outcome:
        """Return what an error says about its request, and report it if it is unexpected."""
        if not isinstance(error, grpc.aio.AioRpcError):
            return Outcome.UNKNOWN
        if error.details() in REFUSALS or error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
            return Outcome.FAILED
        if self.may_be_dropped and MISSING.search(error.details() or ""):
            return Outcome.FAILED
        if error.code() not in INTERRUPTIONS and error.details() != LATE_WRITE:
            self._on_unexpected(f"{error.code().name}: {error.details()}")
        return Outcome.UNKNOWN


def open_stream(channel: Any, method: str, metadata: Metadata = ()) -> Any:
    """Start a call of a bidirectional method."""
    described = _METHODS[method]
    return channel.stream_stream(
        described.path,
        request_serializer=described.request.SerializeToString,
        response_deserializer=described.response.FromString,
    )(metadata=metadata)


async def read(stream: Any) -> Any:
    """Return a stream's next response. Raise `InvalidStateError` if it has ended without an error."""
    response = await stream.read()
    if response is grpc.aio.EOF:
        raise asyncio.InvalidStateError("the server has ended the stream")
    return response


def _random_range(rng: random.Random, keys: Sequence[bytes] = KEYS) -> dict[str, Any]:
    """Return one key or a range, which ends at or before the last of `keys`."""
    first, last = sorted(rng.choices(keys, k=2))
    return {"key": first, "range_end": rng.choice((b"", last + b"\0"))}


def _range_to_read(rng: random.Random) -> dict[str, Any]:
    return {"key": b"\0", "range_end": NO_END} if rng.random() < 0.4 else _random_range(rng)


class Requester:
    """A client that makes one call at a time, through etcd's API or through the SDK."""

    def __init__(self, clients: Clients, name: str, rng: random.Random, kv: kvclient.AsyncClient) -> None:
        self._clients = clients
        self._name = name
        self._rng = rng
        self._kv = kv
        self._channel = rng.choice(clients.channels)

    async def step(self) -> None:
        """Run a random operation."""
        weights: dict[Callable[[], Awaitable[Any]], float] = {
            lambda: self._call("Put", self._put(self._rng.choice(KEYS))): 20,
            lambda: self._call("DeleteRange", self._delete(KEYS)): 4,
            lambda: self._call("Txn", self._txn()): 20,
            lambda: self._call("Range", self._range(may_be_stale=True)): 15,
            lambda: self._call("HashKV", pb.EtcdHashRequest(revision=self._revision_to_read())): 2,
            self._list_in_pages: 6,
            self._compact: 1.5,
            self._use_lease: 10,
            self._end_lease_with_keys: 3,
            self._contend: 2,
            self._write_natively: 18 * self._clients.writes_natively,
        }
        await self._rng.choices(list(weights), list(weights.values()))[0]()

    async def read_all(self) -> int:
        """Read all keys, and return their revision, or 0 after an error."""
        response = await self._call("Range", pb.EtcdRangeRequest(key=b"\0", range_end=NO_END))
        return 0 if response is None else int(response.header.revision)

    async def delete_natively(self, key: bytes) -> None:
        """Delete a key through the SDK, which also works while there is no keyspace."""
        equivalent = pb.EtcdTxnRequest(success=[{"request_delete_range": {"key": key}}])
        await self._record(STRONG, equivalent, self._kv.delete(self._clients.prefix + key, timeout=1.0))

    async def _call(self, method: str, request: Any) -> Any:
        timeout = self._rng.choice(TIMEOUTS_S)
        response = await self._clients.call(self._name, self._channel, method, request, timeout)
        if response is None or self._maybe(0.2):
            self._channel = self._rng.choice(self._clients.channels)
        return response

    # ---- Requests ----

    def _maybe(self, probability: float) -> bool:
        return self._rng.random() < probability

    def _value(self) -> bytes:
        return b"v%d" % self._clients.unique() + b"." * self._rng.choice((0, 0, 0, 200))

    def _recent_revision(self) -> int:
        return max(1, self._clients.revision + 1 - int(self._rng.expovariate(1 / 8)))

    def _revision_to_read(self) -> int:
        return self._recent_revision() if self._maybe(0.4) else 0

    def _recent_lease(self) -> int:
        return self._rng.choice(self._clients.leases[-3:] or [0])

    def _put(self, key: bytes) -> pb.EtcdPutRequest:
        put = pb.EtcdPutRequest(
            key=key, prev_kv=self._maybe(0.5), ignore_value=self._maybe(0.04), ignore_lease=self._maybe(0.04)
        )
        put.value = b"" if put.ignore_value else self._value()
        put.lease = self._recent_lease() if self._maybe(0.4) and not put.ignore_lease else 0
        return put

    def _delete(self, keys: Sequence[bytes]) -> pb.EtcdDeleteRangeRequest:
        return pb.EtcdDeleteRangeRequest(**_random_range(self._rng, keys), prev_kv=self._maybe(0.5))

    def _range(self, may_be_stale: bool) -> pb.EtcdRangeRequest:
        rng = self._rng
        order: dict[str, Any] = {"sort_target": rng.randrange(5), "sort_order": rng.randrange(3)}
        return pb.EtcdRangeRequest(
            **_range_to_read(rng),
            **(order if self._maybe(0.2) else {}),
            limit=rng.choice((0, 0, 1, 3)),
            revision=self._revision_to_read() if may_be_stale or self._maybe(0.3) else 0,
            serializable=may_be_stale and self._maybe(0.25),
            keys_only=self._maybe(0.1),
            count_only=self._maybe(0.1),
            min_mod_revision=self._recent_revision() if self._maybe(0.1) else 0,
        )

    def _txn(self) -> pb.EtcdTxnRequest:
        """Return a transaction that puts no key twice and deletes none that it puts, as etcd requires."""
        pivot = self._rng.randrange(1, len(KEYS) // 2)
        return self._nested_txn(KEYS[:pivot], self._rng.sample(KEYS[pivot:], len(KEYS) - pivot), 2)

    def _nested_txn(self, deletable: Sequence[bytes], unused: list[bytes], depth: int) -> pb.EtcdTxnRequest:
        rng = self._rng
        txn = pb.EtcdTxnRequest(compare=[self._compare() for _ in range(rng.randrange(3))])
        for branch in (txn.success, txn.failure):
            for kind in rng.choices(("put", "range", "delete", "txn"), (5, 3, 1, depth), k=rng.randrange(4)):
                if kind == "put" and unused:
                    branch.add(request_put=self._put(unused.pop()))
                elif kind == "delete":
                    branch.add(request_delete_range=self._delete(deletable))
                elif kind == "txn":
                    branch.add(request_txn=self._nested_txn(deletable, unused, depth - 1))
                else:
                    branch.add(request_range=self._range(may_be_stale=False))
        return txn

    def _compare(self) -> pb.EtcdCompare:
        operands: tuple[dict[str, Any], ...] = (
            {"target": "VERSION", "version": self._rng.randrange(3)},
            {"target": "CREATE", "create_revision": self._recent_revision()},
            {"target": "MOD", "mod_revision": self._recent_revision()},
            {"target": "VALUE", "value": b"v5"},
            {"target": "LEASE", "lease": self._recent_lease()},
        )
        result: Any = self._rng.randrange(4)
        return pb.EtcdCompare(**_random_range(self._rng), **self._rng.choice(operands), result=result)

    # ---- Operations of several calls ----

    async def _list_in_pages(self) -> None:
        request = pb.EtcdRangeRequest(key=b"\0", range_end=NO_END, limit=self._rng.randint(2, 5))
        while (page := await self._call("Range", request)) is not None and page.more and page.kvs:
            request = deepcopy(request)
            request.key = page.kvs[-1].key + b"\0"
            request.revision = request.revision or page.header.revision

    async def _compact(self) -> None:
        revision = min(self._recent_revision(), self._clients.compactable())
        await self._call("Compact", pb.EtcdCompactionRequest(revision=revision))

    async def _grant(self, ttl_s: int) -> int:
        lease = self._clients.unique()
        return lease if await self._call("LeaseGrant", pb.EtcdLeaseGrantRequest(ID=lease, TTL=ttl_s)) else 0

    async def _use_lease(self) -> None:
        lease = self._recent_lease()
        choice = self._rng.random()
        if not lease or choice < 0.25:
            if lease := await self._grant(self._rng.choice((2, 2, LONG_TTL_S))):
                self._clients.leases.append(lease)
        elif choice < 0.4:
            await self._call("LeaseRevoke", pb.EtcdLeaseRequest(ID=lease))
            self._clients.leases[:] = [other for other in self._clients.leases if other != lease]
        elif choice < 0.7:
            await self._call("LeaseKeepAlive", pb.EtcdLeaseRequest(ID=lease))
        else:
            await self._call("LeaseTimeToLive", pb.EtcdLeaseTimeToLiveRequest(ID=lease, keys=True))

    async def _end_lease_with_keys(self) -> None:
        """Attach more keys to a lease than one entry deletes of a native lease, and usually revoke it."""
        if lease := await self._grant(2):
            puts = [
                pb.EtcdRequestOp(request_put={"key": key, "value": self._value(), "lease": lease})
                for key in self._rng.sample(KEYS, 4)
            ]
            if await self._call("Txn", pb.EtcdTxnRequest(success=puts)) and self._maybe(0.7):
                await self._call("LeaseRevoke", pb.EtcdLeaseRequest(ID=lease))

    async def _contend(self) -> None:
        """Queue for the lock several times, so that some candidates time out ahead of others."""
        await asyncio.gather(*(self._lock() for _ in range(self._rng.choice((1, 4)))))

    async def _lock(self) -> None:
        lease = await self._grant(2)
        if lease and (held := await self._call("Lock", pb.EtcdLockRequest(name=LOCK, lease=lease))):
            await asyncio.sleep(self._rng.uniform(0.0, 0.3))
            if self._maybe(0.9):  # Otherwise the next holder waits for the lease to expire.
                await self._call("DeleteRange", pb.EtcdDeleteRangeRequest(key=held.key))

    async def _write_natively(self) -> None:
        """Put or delete with either consistency, put with a TTL, or write in a transaction over shards."""
        rng = self._rng
        kv = self._kv
        prefix = self._clients.prefix
        kind = rng.choice(("put", "put", "delete", "ttl", "txn", "txn"))
        keys = [KEYS[-1]] if kind == "ttl" else rng.sample(KEYS, 2 if kind == "txn" else 1)
        puts = [pb.EtcdPutRequest(key=key, value=self._value()) for key in keys]
        equivalent = pb.EtcdTxnRequest(success=[pb.EtcdRequestOp(request_put=put) for put in puts])
        is_eventual = kind != "txn" and self._maybe(0.6)
        options: dict[str, Any] = {"timeout": rng.choice(TIMEOUTS_S)}
        if is_eventual:
            options["consistency"] = kvclient.Consistency.EVENTUAL
        write: Awaitable[Any]
        if kind == "txn":
            outside = kvclient.Put(b"outside/%d" % rng.randrange(8), self._value())
            inside = [kvclient.Put(prefix + put.key, put.value) for put in puts]
            write = kv.txn().then(*inside, outside).commit(**options)
        elif kind == "delete":
            equivalent.success[0].request_delete_range.key = keys[0]
            write = kv.delete(prefix + keys[0], **options)
        else:
            write = kv.put(prefix + keys[0], puts[0].value, ttl=1.0 if kind == "ttl" else None, **options)
        await self._record(EVENTUAL if is_eventual else STRONG, equivalent, write)
        if kind == "txn":  # The keyspace's shard may not have applied the acknowledged transaction yet.
            key = rng.choice(KEYS)
            await (self._call("Put", self._put(key)) if self._maybe(0.5) else self._get(key))

    async def _get(self, key: bytes) -> None:
        await self._call("Range", pb.EtcdRangeRequest(key=key))

    async def _record(self, method: str, equivalent: pb.EtcdTxnRequest, write: Awaitable[Any]) -> None:
        log = self._clients.log
        call = log.begin(self._name, method, equivalent)
        try:
            await write
        except kvclient.KvError as error:
            log.end(call, Outcome.FAILED if error.definite else Outcome.UNKNOWN, error=str(error))
        else:
            log.end(call, Outcome.OK)


class Watcher:
    """A client with several watches on one stream. It resumes them at any node, after the last header."""

    def __init__(self, clients: Clients, name: str, rng: random.Random, count: int) -> None:
        self._clients = clients
        self._name = name
        self._rng = rng
        self._count = count
        self.watches: dict[int, pb.EtcdWatchCreateRequest] = {}
        """The request with which each watch resumes, by its id."""
        self._goal = 0

    def add(self, request: pb.EtcdWatchCreateRequest) -> None:
        """Add a watch, which starts with the next stream."""
        request.watch_id = self._clients.unique()
        self.watches[request.watch_id] = request

    def _random_watch(self) -> pb.EtcdWatchCreateRequest:
        rng = self._rng
        revision = self._clients.revision
        return pb.EtcdWatchCreateRequest(
            **_range_to_read(rng),
            start_revision=rng.choice((0, 0, max(1, revision - rng.randrange(30)), revision + 3)),
            prev_kv=rng.random() < 0.5,
            progress_notify=rng.random() < 0.7,
            fragment=rng.random() < 0.3,
            filters=rng.choice(((), (), (), ("NOPUT",), ("NODELETE",))),
        )

    async def catch_up(self, revision: int) -> None:
        """End each watch once it is complete up to `revision`, and return when none is left."""
        self._goal = revision
        while self._end_complete_watches():
            await self.follow(2.0)

    def _end_complete_watches(self) -> bool:
        """Return False if the goal is set and every watch has reached it."""
        if self._goal:
            self.watches = {
                key: each for key, each in self.watches.items() if each.start_revision <= self._goal
            }
        return bool(self.watches) or not self._goal

    async def follow(self, seconds: float) -> None:
        """Read one stream until it fails or the time is over."""
        rng = self._rng
        while len(self.watches) < self._count and not self._goal:
            self.add(self._random_watch())
        name = f"{self._name}.{self._clients.unique()}"
        metadata = [("hasleader", "true")] if rng.random() < 0.3 else []
        stream = open_stream(rng.choice(self._clients.channels), WATCH, metadata)
        sender = asyncio.get_running_loop().create_task(self._send(name, stream), name=f"requests of {name}")
        pause_s_mean = rng.choice((0.0, 0.0, 0.1)) if self._count and not self._goal else 0.0
        created: list[int] = []
        try:
            async with asyncio.timeout(seconds):
                while self.watches and self._end_complete_watches():
                    response = await read(stream)
                    self._record(name, None, response)
                    self._on_response(response, created)
                    if pause_s_mean:
                        await asyncio.sleep(rng.expovariate(1 / pause_s_mean))
        except _STREAM_ERRORS as error:
            self._clients.outcome_of(error)
        finally:
            sender.cancel()
            stream.cancel()
        await asyncio.sleep(rng.uniform(0.02, 0.3))

    def _record(self, stream_name: str, request: Any, response: Any) -> None:
        log = self._clients.log
        log.end(log.begin(stream_name, WATCH, request), Outcome.OK, response)

    async def _send(self, name: str, stream: Any) -> None:
        rng = self._rng

        async def send(**request: Any) -> None:
            message = pb.EtcdWatchRequest(**request)
            self._record(name, message, None)
            await stream.write(message)

        with suppress(*_STREAM_ERRORS):
            for request in list(self.watches.values()):
                await send(create_request=request)
            while True:
                await asyncio.sleep(rng.expovariate(1 / 0.3))
                if self._count and self.watches and not self._goal and rng.random() < 0.15:
                    await send(cancel_request={"watch_id": rng.choice(list(self.watches))})
                    self.add(request := self._random_watch())
                    await send(create_request=request)
                else:
                    await send(progress_request={})

    def _on_response(self, response: pb.EtcdWatchResponse, created: list[int]) -> None:
        revision = response.header.revision
        self._clients.on_header(response.header)
        if response.canceled:
            self.watches.pop(response.watch_id, None)
        elif not response.fragment:
            if response.created:
                created.append(response.watch_id)
            for watch_id in created if response.watch_id == ALL_WATCHES else [response.watch_id]:
                if (watch := self.watches.get(watch_id)) is not None:
                    watch.start_revision = max(watch.start_revision, revision + 1)
