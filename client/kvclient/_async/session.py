"""Sessions: operations that see everything that earlier operations of the same session wrote or read."""

from __future__ import annotations

import os
from typing import Any

from kvapi.v1 import kv_pb2
from kvclient._async.context import ClientContext
from kvclient._async.keyspace import AsyncKeyspace
from kvclient._backend import async_ as _backend
from kvclient._namespace import ROOT, Namespace
from kvclient._requests import OPERATION, Call
from kvclient._session import Positions, SessionToken, positions_of, served_by, text_of
from kvclient._session_reads import SessionReads
from kvclient.errors import KvError
from kvclient.types import Consistency, Duration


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
        self, context: ClientContext, namespace: Namespace = ROOT, token: bytes | str | None = None
    ) -> None:
        super().__init__(context, namespace)
        positions = positions_of(token)
        self._token = SessionToken(positions)
        self._reads = SessionReads(positions)
        self._mutexes: dict[int, Any] = {}

    @property
    def token(self) -> bytes:
        """An opaque token for all that the session has seen. `kv.session(token)` continues in any process."""
        with self._mutex():
            return self._token.current() + self._reads.oldest_token()

    @property
    def token_text(self) -> str:
        """The token as text that is safe in a cookie, a header or a URL. `kv.session` accepts it too."""
        return text_of(self.token)

    def _mutex(self) -> Any:
        """Return this process's mutex. An inherited one may be held by a thread that a forked child lacks."""
        pid = os.getpid()
        return self._mutexes.get(pid) or self._mutexes.setdefault(pid, _backend.Mutex())

    def _watch_token(self, request: kv_pb2.WatchRequest) -> bytes:
        with self._mutex():
            token = self._token.current()
            return token if request.snapshot else self._reads.watch_token(token, request)

    def _on_watched(self, served: kv_pb2.Served) -> None:
        with self._mutex():
            if (position := self._token.on_watched(served)) is not None:
                self._reads.note_newest({position.shard: position.revision})

    async def _execute(self, call: Call, timeout: Duration | None) -> Any:
        if call.method is OPERATION:
            return await self._context.execute(call, timeout)
        sent = self._attach_token([call])
        response = await self._context.execute(call, timeout)
        self._on_response(call, sent, response)
        return response

    async def _execute_many(self, calls: list[Call], timeout: Duration | None) -> list[Any | KvError]:
        sent = self._attach_token(calls)
        try:
            return await self._context.execute_many(calls, timeout)
        finally:
            for call in calls:
                if call.result is not None and not isinstance(call.result, KvError):
                    self._on_response(call, sent, call.result)

    def _attach_token(self, calls: list[Call]) -> Positions:
        """Put the session token into the requests, and return its positions."""
        with self._mutex():
            sent = self._token.positions
            token = self._token.current()
        for call in calls:
            call.request.session = token
            call.size_bytes += len(token)
        return sent

    def _on_response(self, call: Call, sent: Positions, response: Any) -> None:
        with self._mutex():
            self._token.on_response(sent, served_by(response))
            self._reads.record(call, response)
