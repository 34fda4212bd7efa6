"""Sessions: operations that see everything that earlier operations of the same session wrote or read."""

from __future__ import annotations

import os
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient._async.context import ClientContext
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._backend import async_ as _backend
from kvclient._namespace import ROOT, Namespace
from kvclient._requests import OPERATION, RANGE, TXN, TXN_READ_ONLY, Call, token_bytes
from kvclient._session import SessionToken
from kvclient._session_reads import SessionReads
from kvclient.errors import DeadlineExceeded, KvError
from kvclient.types import Consistency, Duration

CONCURRENT_MAX = 64
"""The operations of one session in flight. Each can add a part to the token, whose size is limited."""


class _Locks:
    def __init__(self) -> None:
        self.mutex = _backend.Mutex()
        self.slots = _backend.Semaphore(CONCURRENT_MAX)


class AsyncSession(AsyncKeyspace):
    """A view of the client whose reads default to session consistency. Create it with `kv.session()`.

    A read sees the session's own writes and is never older than its earlier reads. A session holds no state
    on the servers and need not be closed.

    Example:
        session = kv.session()
        await session.put("cart/7", "3 items", consistency="eventual")
        cart = await session.get("cart/7")
    """

    _default_read = Consistency.SESSION

    def __init__(  # noqa: DOC101, DOC103
        self, context: ClientContext, namespace: Namespace = ROOT, token: bytes = b""
    ) -> None:
        super().__init__(context, namespace)
        token = token_bytes("token", token)
        self._token = SessionToken(token)
        self._reads = SessionReads(token)
        self._locks: dict[int, _Locks] = {}

    @property
    def token(self) -> bytes:
        """An opaque token for all that the session has seen. `kv.session(token)` continues in any process."""
        with self._process_locks().mutex:
            return self._token.current() + self._reads.oldest_token()

    def _process_locks(self) -> _Locks:
        """Return this process's locks. Inherited ones may be held by threads that a forked child lacks."""
        pid = os.getpid()
        return self._locks.get(pid) or self._locks.setdefault(pid, _Locks())

    def _watch_token(self, request: kv_pb2.WatchRequest) -> bytes:
        with self._process_locks().mutex:
            token = self._token.current()
            return token if request.snapshot else self._reads.watch_token(token, request)

    async def _execute(self, call: Call, timeout: Duration | None) -> Any:
        until = self._context.until(timeout)
        slots = self._process_locks().slots
        if not await slots.acquire(until):
            raise DeadlineExceeded(
                f"timed out behind {CONCURRENT_MAX} operations of this session that are in flight",
                key=call.key,
            )
        try:
            sent = self._attach_token(call)
            response = await self._context.executor.execute(call, until)
            self._on_response(call, sent, response)
            return response
        finally:
            slots.release()

    async def _execute_many(self, calls: list[Call], timeout: Duration | None) -> list[Any | KvError]:
        until = self._context.until(timeout)
        results: list[Any | KvError] = []
        for first in range(0, len(calls), CONCURRENT_MAX):
            chunk = calls[first : first + CONCURRENT_MAX]
            sent = [self._attach_token(call) for call in chunk]
            outcomes = await self._context.executor.execute_batch(chunk, until)
            for call, parts, outcome in zip(chunk, sent, outcomes, strict=True):
                if not isinstance(outcome, KvError):
                    self._on_response(call, parts, outcome)
            results += outcomes
        return results

    def _attach_token(self, call: Call) -> tuple[bytes, ...]:
        """Put the session token into the request, and return the parts that it consists of."""
        if call.method is OPERATION:
            return ()
        with self._process_locks().mutex:
            parts = self._token.parts()
        call.request.session = b"".join(parts)
        return parts

    def _on_response(self, call: Call, sent: tuple[bytes, ...], response: Any) -> None:
        if call.method is OPERATION:
            return
        if call.method is RANGE:
            served = response.served
        elif call.method is TXN or call.method is TXN_READ_ONLY:
            served = response.served[-1:]  # The last token covers all shards of the transaction.
        else:
            served = (response.served,)
        with self._process_locks().mutex:
            self._token.on_response(sent, [replica.session for replica in served])
            self._reads.record(call, response)
