"""Simulated clients that use the real `kvclient` SDK over simulated connections and virtual time.

This module replaces the SDK's clock, randomness and channels. It translates the workloads' requests into
public SDK calls and the results back, so that every check of the minimal client also covers the SDK. It never
retries or interprets an error, because that is the behaviour under test.
"""

from __future__ import annotations

import contextvars
import logging
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient import (
    AsyncClient,
    AsyncSession,
    Compare,
    Consistency,
    Delete,
    Get,
    Key,
    Operation,
    Put,
    Range,
    errors,
    parse_uri,
)
from kvclient import types as sdk
from kvclient._backend import async_ as backend
from kvcommon import portable
from kvcommon.auth_channel import authenticated
from kvcommon.credentials import Credentials
from kvnode.errors import CompareFailed, KvnodeError

from .client import Client
from .network import Endpoint
from .wire import SimulatedChannel
from .world import World

LATE_S_MAX = 0.011
"""The SDK's operation timers fire up to 10 ms late."""
SESSIONS_KEPT = 4

# Simulated clients wait through outages all the time, and their warnings would flood the terminal.
logging.getLogger("kvclient").addHandler(logging.NullHandler())

_current_endpoint: contextvars.ContextVar[Endpoint] = contextvars.ContextVar("simulated_sdk_endpoint")


class _Time:
    """The parts of `time` that the SDK uses."""

    def __init__(self, world: World) -> None:
        self.monotonic = self.time = world.loop.time
        self.monotonic_ns = self.time_ns = lambda: round(world.loop.time() * 1e9)


class _Os:
    """The parts of `os` that the SDK uses."""

    def __init__(self, world: World) -> None:
        self.urandom = world.loop.random("os.urandom").randbytes
        self.environ: dict[str, str] = {}

    @staticmethod
    def getpid() -> int:
        return 1


@contextmanager
def simulated_sdk(world: World) -> Iterator[None]:
    """Patch the SDK to use this world's clock, randomness and network for the duration of the block."""

    def open_channel(target: str, transport: str, *_: object) -> Any:
        channel = SimulatedChannel(world.network, _current_endpoint.get(), "", target)
        return authenticated(lambda _: channel, target, Credentials(token=world.sdk_token))

    replaced: list[tuple[Any, str, Any]] = [(backend, "open_channel", backend.open_channel)]
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("kvclient", "kvcommon"):
            # The backend needs the real process id, or an existing client would mistake the change for a
            # fork. The nodes also use `portable`, for real files and for their memory.
            outside = (time,) if module in (backend, portable) else (time, os)
            replaced += [
                (module, each.__name__, each) for each in outside if vars(module).get(each.__name__) is each
            ]
    simulated = {"time": _Time(world), "os": _Os(world), "open_channel": open_channel}
    try:
        for module, name, _ in replaced:
            setattr(module, name, simulated[name])
        yield
    finally:
        for module, name, before in replaced:
            setattr(module, name, before)


class SdkError(KvnodeError):
    """An SDK error wrapped as the server error that the workloads expect."""

    def __init__(self, error: errors.KvError) -> None:
        super().__init__(f"{type(error).__name__}: {error.message}", **error.metadata)
        self.definite = error.definite  # type: ignore[misc]


class SdkClient(Client):
    """A client that uses the SDK. It ignores `attempts`, since the SDK retries within `timeout`."""

    def __init__(self, world: World, name: str, rng: random.Random, *others: Any) -> None:
        super().__init__(world, name, rng, *others)
        self._connections = 0
        self._sessions: dict[bytes, AsyncSession] = {}
        self.kv = self._connect()

    def _connect(self, given: Sequence[str] = ()) -> AsyncClient:
        self._connections += 1
        rng = self.world.loop.random(f"sdk {self.name} {self._connections}")
        members = self.world.config.cluster.members
        addresses = [members[name] for name in self.world.initial_members]
        endpoints = given or rng.sample(addresses, rng.randint(1, len(addresses)))
        return AsyncClient(
            parse_uri(f"kv://{','.join(endpoints)}?max_inflight={rng.choice((1, 2, 2, 8))}"), None, rng
        )

    async def reconnect(self, given: Sequence[str] = ()) -> None:
        """Close the SDK client, even if busy, and create one for `given` or for random initial members."""
        kv = self.kv
        self.kv = self._connect(given)
        self._sessions.clear()
        await kv.close()

    def enter(self) -> None:
        """Make the current task's use of `kv` originate from this client's network endpoint."""
        _current_endpoint.set(self.endpoint)

    def session(self, token: bytes) -> AsyncSession:
        """Return the session that produced this token, or a new one that continues from it."""
        return self._sessions.get(token) or self.kv.session(token)

    def _keep(self, session: AsyncSession) -> bytes:
        token = session.token
        self._sessions = {known: kept for known, kept in self._sessions.items() if kept is not session}
        self._sessions[token] = session
        while len(self._sessions) > SESSIONS_KEPT:
            del self._sessions[next(iter(self._sessions))]
        return token

    # ---- Single operations ----

    async def ask(self, request: Any, timeout: float, attempts: int = 1) -> Any:
        """Send a request through the SDK."""
        return await self._through_sdk(request, timeout)

    async def write(self, request: Any, timeout: float, attempts: int = 1) -> Any:
        """Send a strong write through the SDK."""
        return await self._through_sdk(request, timeout)

    async def _through_sdk(self, request: Any, timeout: float) -> Any:
        calls: dict[type, Callable[[Any, float], Awaitable[Any]]] = {
            kv_pb2.GetRequest: self._get,
            kv_pb2.PutRequest: self._put,
            kv_pb2.DeleteRequest: self._delete,
            kv_pb2.TxnRequest: self._txn,
        }
        return await self.checked_call(calls[type(request)](request, timeout), timeout, request)

    async def checked_call(self, work: Awaitable[Any], timeout: float, request: object) -> Any:
        """Await an SDK call, check that it met its timeout, and translate its error into a `KvnodeError`."""
        world = self.world
        started = self.world.loop.time()
        self.enter()
        try:
            return await work
        except errors.KvError as error:
            raise self.translated(error, request) from None
        finally:
            world.counts["SDK operations"] += 1
            late = world.loop.time() - started - timeout
            if late > LATE_S_MAX:
                world.violate(
                    "the SDK meets its deadline", f"{self.name}: {late:.6f} s after {timeout} s: {request}"
                )

    def translated(self, error: errors.KvError, request: object) -> KvnodeError:
        """Convert an SDK error into the server error that the workloads expect."""
        if isinstance(error, errors.CompareFailed):
            return CompareFailed(error.message, revision=error.revision)
        cause = error if not isinstance(error, errors.OutcomeUnknown) else error.cause
        if isinstance(cause, (errors.InvalidArgument, errors.Unsupported, errors.InternalError)):
            self.world.violate("SDK requests are valid", f"{self.name}: {error!r}: {request}")
        return SdkError(error)

    async def _get(self, request: kv_pb2.GetRequest, timeout: float) -> kv_pb2.GetResponse:
        consistency = Consistency(request.consistency)
        session = (
            self.session(request.session) if request.session or consistency is Consistency.SESSION else None
        )
        staleness = request.max_staleness_ms / 1000 if consistency is Consistency.BOUNDED else None
        result = await (session or self.kv).get_result(
            request.key, consistency=consistency, max_staleness=staleness, timeout=timeout
        )
        return get_response(result.value, result.served, self._keep(session) if session else b"")

    async def _put(self, request: kv_pb2.PutRequest, timeout: float) -> kv_pb2.PutResponse:
        key = request.key
        value = request.value
        kv = self.kv
        if request.consistency != kv_pb2.CONSISTENCY_EVENTUAL:
            if not request.HasField("if_revision"):
                result = await kv.put(key, value, timeout=timeout)
            elif self.rng.random() < 0.5:
                result = await kv.compare_and_set(key, value, request.if_revision, timeout=timeout)
            else:
                result = await kv.put(key, value, if_revision=request.if_revision, timeout=timeout)
            return put_response(result)
        session = self.session(request.session)
        result = await session.put(
            key, value, consistency="eventual", acks=request.acks or None, timeout=timeout
        )
        return put_response(result, self._keep(session))

    async def _delete(self, request: kv_pb2.DeleteRequest, timeout: float) -> kv_pb2.DeleteResponse:
        if request.consistency != kv_pb2.CONSISTENCY_EVENTUAL:
            return delete_response(await self.kv.delete(request.key, timeout=timeout))
        session = self.session(request.session)
        result = await session.delete(
            request.key, consistency="eventual", acks=request.acks or None, timeout=timeout
        )
        return delete_response(result, self._keep(session))

    async def _txn(self, request: kv_pb2.TxnRequest, timeout: float) -> kv_pb2.TxnResponse:
        session = self.session(request.session)
        txn = session.txn().if_(*map(_compare, request.compare))
        txn.then(*map(_operation, request.then)).else_(*map(_operation, request.otherwise))
        result = await txn.commit(timeout=timeout)
        response = kv_pb2.TxnResponse(succeeded=result.succeeded, transaction_id=result.transaction_id)
        operations = request.then if result.succeeded else request.otherwise
        for operation, source in zip(operations, result.results, strict=True):
            response.results.append(_result(operation, source))
        response.served.extend(served(source) for source in result.served)
        response.served[-1].session = self._keep(session)
        return response


# ---- Conversions between SDK types and protobuf messages ----


def served(source: sdk.Served, token: bytes = b"") -> kv_pb2.Served:
    """Convert the SDK's `Served` into its protobuf message."""
    consistency = 0 if source.consistency is None else int(source.consistency)
    fields = {
        "node": source.node,
        "role": int(source.role),
        "consistency": consistency,
        "shard": source.shard,
    }
    return kv_pb2.Served(**fields, revision=source.revision, hlc=source.hlc, session=token)  # type: ignore[arg-type]


def get_response(value: sdk.Value | None, by: sdk.Served, token: bytes = b"") -> kv_pb2.GetResponse:
    """Convert the result of a get into its protobuf response."""
    response = kv_pb2.GetResponse(found=value is not None, served=served(by, token))
    if value is not None:
        response.value = value.value
        response.revision = value.revision
        response.create_revision = value.create_revision
        response.version = value.version
        response.hlc = value.hlc
        response.tentative = value.tentative
    return response


def put_response(result: sdk.PutResult, token: bytes = b"") -> kv_pb2.PutResponse:
    """Convert the result of a put into its protobuf response."""
    by = served(result.served, token)
    return kv_pb2.PutResponse(
        revision=result.revision, operation_id=result.operation_id, acks=result.acks, served=by
    )


def delete_response(result: sdk.DeleteResult, token: bytes = b"") -> kv_pb2.DeleteResponse:
    """Convert the result of a delete into its protobuf response."""
    response = kv_pb2.DeleteResponse(
        found=result.found, revision=result.revision, operation_id=result.operation_id
    )
    response.found_unknown = result.found is None and not result.operation_id
    response.acks = result.acks
    response.served.CopyFrom(served(result.served, token))
    return response


def _result(operation: kv_pb2.BatchOperation, result: Any) -> kv_pb2.BatchResult:
    kind = operation.WhichOneof("operation")
    if kind == "get":
        not_served = sdk.Served(
            node="",
            role=sdk.ReplicaRole.UNSPECIFIED,
            consistency=None,
            shard=0,
            revision=0,
            hlc=0,
            staleness=None,
        )
        return kv_pb2.BatchResult(get=get_response(result, not_served if result is None else result.served))
    if kind == "put":
        return kv_pb2.BatchResult(put=put_response(result))
    if kind == "delete":
        return kv_pb2.BatchResult(delete=delete_response(result))
    response = kv_pb2.RangeResponse(next_page_token=result.next_page_token)
    for item in result.items:
        response.items.add(key=item.key, value=item.value, revision=item.revision, version=item.version)
    return kv_pb2.BatchResult(range=response)


def _compare(compare: kv_pb2.Compare) -> Compare:
    operand = compare.WhichOneof("operand")
    if operand == "exists":
        key = Key(compare.key)
        return (
            key.exists()
            if compare.exists is (compare.operator != kv_pb2.COMPARE_OPERATOR_NOT_EQUAL)
            else key.absent()
        )
    left: Any = getattr(Key(compare.key), operand or "")
    right = getattr(compare, operand or "")
    if compare.operator == kv_pb2.COMPARE_OPERATOR_NOT_EQUAL:
        return left != right  # type: ignore[no-any-return]
    if compare.operator == kv_pb2.COMPARE_OPERATOR_GREATER:
        return left > right  # type: ignore[no-any-return]
    if compare.operator == kv_pb2.COMPARE_OPERATOR_LESS:
        return left < right  # type: ignore[no-any-return]
    return left == right  # type: ignore[no-any-return]


def _operation(operation: kv_pb2.BatchOperation) -> Operation:
    if operation.HasField("put"):
        return Put(operation.put.key, operation.put.value)
    if operation.HasField("get"):
        return Get(operation.get.key)
    if operation.HasField("delete"):
        return Delete(operation.delete.key)
    return Range(prefix=operation.range.prefix)
