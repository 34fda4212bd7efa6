"""A place in a line: a sequential key with a lease of its own (Hunt et al. 2010, "ZooKeeper", section 2.4).

The newest ticket sorts first, so those ahead of one are the keys behind it, the nearest first. None is ever added there: what a
read finds gone is gone, however old the read. Revoking the lease removes the ticket, and refuses a request for it that is still
on its way: whoever gives up leaves nothing behind.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from kvapi.v1 import kv_pb2
from kvclient import _retry
from kvclient._async.lease import AsyncLease
from kvclient._backend import async_ as _backend
from kvclient._requests import invalid, key_bytes, quoted, range_call
from kvclient.errors import KvError, LeaseEnded, LockLost
from kvclient.expressions import Put, Range
from kvclient.types import Bytes, Consistency, KeyValue, key_value_from

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient

LOOK_S = 1.0
"""How often who waits looks whether its lease is lost; it makes no call for that."""


def line_prefix(kind: str, name: Bytes) -> bytes:
    """What the tickets of a line begin with; its name is their tag. Raises `InvalidArgument`."""
    raw = key_bytes(name)
    if b"{" in raw or b"}" in raw:
        raise invalid("name", f"{quoted(name)} has a brace; the name becomes a {{tag}}, so it has none of its own")
    return b"%s/{%s}/" % (kind.encode(), raw)


def this_process() -> str:
    """What a ticket holds unless told otherwise, for whoever wonders who has it."""
    return f"{socket.gethostname()}:{os.getpid()}"


class Ticket:
    """Draw it once; revoke its `lease` in the end, whatever happened."""

    def __init__(self, client: AsyncClient, prefix: bytes, lease: AsyncLease) -> None:
        self._client, self._prefix, self.lease = client, prefix, lease
        self.line = prefix.decode(errors="replace").rstrip("/")
        self.key, self.number = b"", 0
        """Its number is its revision: every later ticket has a greater one (invariant 20)."""
        self.ahead: list[KeyValue] = []
        """The nearest tickets ahead, as many as were asked for if there are so many."""
        self.seen = b""
        """The session token of that knowledge."""

    def check(self) -> None:
        """Raises `LockLost`."""
        if why := self.lease._why_lost():
            raise self._lost(why)

    def _lost(self, why: str) -> LockLost:
        return LockLost(f"{self.line} is lost: {why}")

    async def draw(self, value: Bytes, count: int) -> None:
        """Stand in line, and see `count` ahead: one entry of the log, behind the grant."""
        session = self._client.session()
        try:
            put = Put(self._prefix, value, lease=await self.lease.id_for(self._prefix), sequential=True)
            result: Any = await session.txn().then(Range(prefix=self._prefix, limit=count, keys_only=True), put).run()
        except LeaseEnded as ended:
            raise self._lost(ended.message) from None
        page, written = result.results
        self.key, self.number, self.ahead = written.key, written.revision, list(page.items)
        # (The answer's own token may be of later entries, which may have deleted what the range has found.)
        self.seen = token_at(session.token, self.number)
        if len(self.ahead) < count and page.next_page_token:  # The page has ended among deleted ones.
            await self.look(count)

    async def look(self, count: int, since: bytes = b"") -> None:
        """See who is ahead now, or at least at the token `since`. Raises `LockLost` if this ticket is gone."""
        found: list[KeyValue] = []
        page_token, seen = b"", b""
        while len(found) <= count and (page_token or not seen):
            limit = count + 1 - len(found)
            call = range_call(
                self._prefix, self.key, None, Consistency.SESSION, None, limit=limit, page_token=page_token, keys_only=True
            )
            call.request.session, call.anchor, call.strong = since or self.seen, self.key, True  # (The leader has it first.)
            page = await self._client._execute(call, None)
            found += map(key_value_from, page.items)
            page_token, seen = page.next_page_token, seen or token_at(self.seen, page.served[0].revision)
        if not found or found[0].key != self.key:
            raise self._lost("its place in the line was deleted, or its lease revoked")
        self.ahead, self.seen = found[1:], seen

    async def wait(self, until: float, start: bytes, end: bytes) -> bytes:
        """For the first change in [start, end) behind what was seen, or the monotonic time `until`; answers a token.
        Raises `LockLost`."""
        async with self._client.watch(
            prefix=self._prefix[:-1], start=start, end=end, resume=self.seen, keys_only=True
        ) as watch:
            while (left := until - time.monotonic()) > 0 and await watch.next(min(left, LOOK_S)) is None:
                self.check()
            return watch.token

    async def persist(self, step: Callable[[], Awaitable[None]]) -> None:
        """Take a step of waiting. That the cluster is away ends no wait as long as the lease lasts."""
        try:
            await step()
        except KvError as error:
            if not _retry.may_retry(error, is_repeatable=True):
                raise
            await _backend.sleep(_retry.BACKOFF_S_MIN)
        self.check()


def token_at(token: bytes, revision: int) -> bytes:
    """A token of one shard, moved to that entry."""
    parsed = kv_pb2.SessionToken.FromString(token)
    parsed.positions[0].revision = revision
    return parsed.SerializeToString()
