"""A client whose eventual writes have no concurrent writer, for the simulator and the nemesis.

On a contended key, almost any lost write is excused by another one. This client therefore runs a few
operations in sequence on new keys, and then leaves the keys unchanged until the final read.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Protocol

import grpc

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, AsyncSession, Consistency, Delete, Get, KvError, Put, Range
from kvnode.errors import KvnodeError

from .eventual_promise import Access, Action, status_of
from .history import Outcome

TIMEOUT_S = 1.0
SHORT_TTL_S = 0.3
LONG_TTL_S = 7 * 86_400.0
"""A TTL that outlasts every run."""


class Journal(Protocol):
    """The history in which a client records its accesses."""

    def invoke(self, access: Access) -> None:
        """Record an access before its request is sent."""

    def answer(self, access: Access) -> None:
        """Record that the access has its outcome and its result."""


@contextmanager
def recorded(journal: Journal, *accesses: Access) -> Iterator[None]:
    """Record the request in the block. A request error becomes its outcome and is not raised."""
    for access in accesses:
        journal.invoke(access)
    outcome = Outcome.OK
    try:
        yield
    except (KvError, KvnodeError) as error:
        # A prefix deletion is not atomic, so it may have deleted keys before any error.
        is_atomic = all(access.action is not Action.DELETE_PREFIX for access in accesses)
        outcome = Outcome.FAILED if error.definite and is_atomic else Outcome.UNKNOWN
    except grpc.aio.AioRpcError:
        outcome = Outcome.UNKNOWN
    for access in accesses:
        access.outcome = outcome
        journal.answer(access)


async def query_status(journal: Journal, kv: AsyncClient, write: Access) -> bool:
    """Record the status of an eventual write. Return True if the query succeeded."""
    query = Access("", Action.STATUS, write.key, operation_id=write.operation_id)
    with recorded(journal, query):
        status = await kv.write_status(write.operation_id, timeout=TIMEOUT_S)
        query.value = status_of(status.state, status.reason)
    return query.outcome is Outcome.OK


async def delete_unrelated_keys(kv: AsyncClient, rng: random.Random) -> None:
    """Let one key expire and delete another, so that the shards have tombstones to collect.

    The deletion takes shared locks on the owners' keys, which block their eventual writes.
    """
    key = f"unrelated/{rng.randrange(1 << 32)}"
    with suppress(KvError):
        await kv.put(f"{key}/expired", "x", ttl=SHORT_TTL_S, timeout=TIMEOUT_S)
        await kv.put(key, "x", timeout=TIMEOUT_S)
        await kv.txn().then(Range(prefix="owned/", limit=1), Delete(key)).commit(timeout=TIMEOUT_S)


class KeyOwner:
    """An SDK client with its own keys. `send` bypasses the SDK and sends a put to a random node."""

    def __init__(
        self,
        name: str,
        kv: AsyncClient,
        rng: random.Random,
        journal: Journal,
        send: Callable[[kv_pb2.PutRequest], Awaitable[Any]],
    ) -> None:
        self._name = name
        self._kv = kv
        self._rng = rng
        self._journal = journal
        self._send = send
        self._numbers = itertools.count(1)
        self._view: AsyncClient | AsyncSession = kv
        self._prefix = ""
        self._keys: list[str] = []

    async def run_round(self, *, has_majority: bool = True) -> None:
        """Run a few random operations and then an eventual write, on new keys, with or without a session."""
        rng = self._rng
        self._view = self._kv.session() if rng.random() < 0.5 else self._kv
        self._prefix = f"owned/{self._name}/{next(self._numbers)}/"
        self._keys = [self._prefix + suffix for suffix in "ab"]
        key = rng.choice(self._keys)
        strong_writes = [self._write_strongly, self._write_strongly, self._transact]
        steps = [self._write_eventually]
        if has_majority:
            steps += [*steps, *strong_writes, self._read, self._read_foreign_write, self._delete_prefix]
        for step in rng.choices(steps, k=rng.choice((0, 1, 1, 2, 4))):
            await step(key)
            if rng.random() < 0.15:
                await asyncio.sleep(rng.uniform(0.0, 3 * SHORT_TTL_S))
        await self._write_eventually(key)
        if has_majority and rng.random() < 0.2:
            await rng.choice(strong_writes)(key)

    def _new_value(self) -> str:
        return f"{self._name}.{next(self._numbers)}"

    def _new_write(self, key: str, *, is_strong: bool) -> Access:
        if self._rng.random() < 0.3:
            return Access(self._name, Action.DELETE, key, is_strong=is_strong)
        return Access(self._name, Action.PUT, key, self._new_value(), is_strong=is_strong)

    async def _write(self, write: Access) -> None:
        ttl = self._rng.choice((None, None, None, SHORT_TTL_S, LONG_TTL_S))
        write.may_expire = write.value is not None and ttl == SHORT_TTL_S
        level = Consistency.STRONG if write.is_strong else Consistency.EVENTUAL
        call: Awaitable[Any]
        with recorded(self._journal, write):
            if write.value is None:
                call = self._view.delete(write.key, consistency=level, timeout=TIMEOUT_S)
            else:
                call = self._view.put(write.key, write.value, ttl=ttl, consistency=level, timeout=TIMEOUT_S)
            write.operation_id = (await call).operation_id

    async def _put_at_any_node(self, write: Access, token: bytes) -> bytes:
        """Send a put with this session token, and return the token that the session has afterwards."""
        assert write.value is not None
        request = kv_pb2.PutRequest(key=write.key.encode(), value=write.value.encode(), session=token)
        request.consistency = kv_pb2.CONSISTENCY_STRONG if write.is_strong else kv_pb2.CONSISTENCY_EVENTUAL
        with recorded(self._journal, write):
            response = await self._send(request)
            write.operation_id = response.operation_id
            token = response.served.session
        return token

    async def _write_strongly(self, key: str) -> None:
        await self._write(self._new_write(key, is_strong=True))

    async def _write_eventually(self, key: str) -> None:
        write = self._new_write(key, is_strong=False)
        if isinstance(self._view, AsyncSession) and write.value is not None and self._rng.random() < 0.7:
            self._view = self._kv.session(await self._put_at_any_node(write, self._view.token))
        else:
            await self._write(write)
        if write.operation_id and self._rng.random() < 0.2:
            await asyncio.sleep(0.05)
            await query_status(self._journal, self._kv, write)

    async def _transact(self, key: str) -> None:
        writes = [self._new_write(each, is_strong=True) for each in self._keys]
        operations = [
            Delete(each.key) if each.value is None else Put(each.key, each.value) for each in writes
        ]
        with recorded(self._journal, *writes):
            await self._view.txn().then(*operations).commit(timeout=TIMEOUT_S)

    async def _delete_prefix(self, key: str) -> None:
        writes = [Access(self._name, Action.DELETE_PREFIX, each, is_strong=True) for each in self._keys]
        with recorded(self._journal, *writes):
            await self._view.delete_prefix(self._prefix, timeout=TIMEOUT_S)

    async def _read_foreign_write(self, key: str) -> None:
        """Put the key as another client, so that the owner can know the write only by reading it."""
        write = Access("", Action.PUT, key, self._new_value(), is_strong=self._rng.random() < 0.5)
        await self._put_at_any_node(write, b"")
        await self._read(key)

    async def _read(self, key: str) -> None:
        """Read the key with a get, a range or a transaction."""
        read = Access(self._name, Action.GET, key, is_strong=self._rng.random() < 0.6)
        level = Consistency.STRONG if read.is_strong else Consistency.EVENTUAL
        choice = self._rng.random()
        found: Any
        with recorded(self._journal, read):
            if choice < 0.3:
                page = await self._view.range_page(prefix=key, consistency=level, timeout=TIMEOUT_S)
                found = next(iter(page.items), None)
            elif choice < 0.6 and read.is_strong:
                result = await self._view.txn().then(*map(Get, self._keys)).commit(timeout=TIMEOUT_S)
                found = result.results[self._keys.index(key)]
            else:
                found = await self._view.get(key, consistency=level, timeout=TIMEOUT_S)
            read.value = None if found is None else found.value.decode()
