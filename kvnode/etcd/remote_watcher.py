"""Serves an etcd watch on a node that has no replica of the keyspace, by asking a replica for its changes.

The node asks for the next events only when its client has taken the previous ones, and those count as an
unread response until then. Each request is authorized and routed like any other read.

Invariant 15: if a full pool discards that response, the watch asks for the same events again when its stream
is served. The transport cannot discard it, because a stream that waits for memory has no blocked output.
Small responses are discarded in the same way if too many of them wait (invariant 40).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from kvnode.codec.messages import EtcdResponseHeader, KeyspaceChanges, KeyspaceRequest
from kvnode.errors import ErrorKind, KeyspaceError, KvnodeError
from kvnode.etcd.session import Session
from kvnode.etcd.watcher import Changes
from kvnode.runtime.response_memory import StreamClaim
from kvnode.watch.event_batch import ENCODE_US, Budget


class RemoteWatcher:
    """A watch's position, with the same reading interface as `KeyspaceWatcher`."""

    def __init__(
        self,
        session: Session,
        claim: StreamClaim,
        asked: KeyspaceChanges,
        header: EtcdResponseHeader,
        wake: Callable[[], None],
    ) -> None:
        """Start at `asked.start_revision`. The watcher keeps the term in the stream's `header` current."""
        assert session.sender is not None
        self._sender = session.sender
        # A session counts only one response, and a stream has many watches.
        self._session = replace(session, sender=self)
        self._claim = claim
        self._asked = asked
        self._header = header
        self._wake = wake
        self.revision = max(0, asked.start_revision - 1)
        """The revision up to which all events have been read."""
        self.compacted = 0
        self._unread: Changes | None = None
        self._is_read = asyncio.Event()
        self._error: KvnodeError | None = None
        self._task = session.backend.loop.create_task(self._poll(), name="remote etcd watch")

    @property
    def is_readable(self) -> bool:
        """True if events or an error are waiting."""
        return self._unread is not None or self._error is not None

    def read(self, budget: Budget) -> Changes | None:
        """Return the waiting events, if any. Raise `KvnodeError` if the watch must end."""
        if self._error is not None:
            raise self._error
        batch = self._take()
        self._is_read.set()
        if batch is None:
            return None
        self.revision = max(self.revision, batch.revision)
        budget.left_us -= ENCODE_US * len(batch.changes)
        return batch if batch.changes else None

    def close(self) -> None:
        """Stop asking for changes."""
        self._task.cancel()
        self.discard_response()

    def _take(self) -> Changes | None:
        batch = self._unread
        self._unread = None
        if batch is not None and batch.changes:
            self._claim.release_batch()
        return batch

    # ---- `response_memory.Sender` --------------------------------------------------------------------------

    @property
    def is_blocked(self) -> bool:
        """True if events wait for the stream to take them."""
        return self._unread is not None

    @property
    def connection_progress_bytes(self) -> int:
        """The bytes that the stream's connection has sent so far."""
        return self._sender.connection_progress_bytes

    def discard_response(self) -> None:
        """Free the waiting events. The watch is still due, so the stream calls `read` when it can send."""
        self._take()
        self._session.release()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call `callback` when the stream has ended."""
        self._sender.add_done_callback(callback)

    # ---- polling -------------------------------------------------------------------------------------------

    async def _poll(self) -> None:
        try:
            while True:
                await self._fetch()
                self._is_read.clear()
                self._wake()
                await self._is_read.wait()
                self._asked.start_revision = self.revision + 1
                self._asked.wait = True
        except KvnodeError as error:
            self._error = error
            self._wake()

    async def _fetch(self) -> None:
        response = (await self._session.read_patiently(KeyspaceRequest(changes=self._asked))).changes
        assert response is not None
        assert response.header is not None
        if response.header.cluster_id != self._header.cluster_id:
            raise KeyspaceError(
                "the keyspace was dropped and created again, or restored", kind=ErrorKind.MISSING
            )
        if response.compact_revision:
            self.compacted = response.compact_revision
            raise KeyspaceError(
                f"the history is compacted up to revision {self.compacted}", kind=ErrorKind.COMPACTED
            )
        self._header.raft_term = max(self._header.raft_term, response.header.raft_term)
        batch = Changes(response.events)
        batch.revision = response.header.revision
        if not batch.changes or self._claim.hold_batch():
            self._unread = batch
        else:
            self._session.release()
