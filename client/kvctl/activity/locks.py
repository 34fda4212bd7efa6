"""Lists the SDK's locks, semaphores and elections with their holders and waiters.

A lock is the queue of the keys with the prefix `lock/{NAME}/`. In descending order of the keys, each queue
begins with its holder, as in `Client.lock_queue`.

In a namespace, these keys have a further prefix. Nodes do not know namespaces, and reading all keys would
take too long, so the namespaces are learned from the keys of leases and the prefixes of the caller's role.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from kvapi.v1 import access_pb2, access_pb2_grpc
from kvclient import Client, Consistency, KeyValue, KvError
from kvctl.cli.errors import CODES_BY_REASON, ExitCode
from kvctl.cli.format import HLC_COUNTER_BITS
from kvctl.remote.admin import Admin

PREFIX = b"lock/{"
PAGE_KEYS = 200
REQUESTS_MAX = 20
"""The requests of one scan. A page may consist only of the deleted keys of earlier holders."""
LEASES_MAX = 1_000
"""The leases that one scan searches for namespaces."""
WAITERS_LISTED_MAX = 10
OWNER_SIZE_BYTES_MAX = 256
STRONG_TIMEOUT_S = 1.0
"""The time that a leader has for a page, before the scan is repeated on any replicas."""
_QUEUE = re.compile(re.escape(PREFIX) + rb"([^{}]+)\}/")
_ENTRY = re.compile(_QUEUE.pattern + rb"[0-9a-f]{16}\Z")


@dataclass(frozen=True, slots=True)
class LockEntry:
    """A holder or a waiter."""

    owner: bytes
    """The start of the lock's `value`, which is "host:pid" by default."""
    fencing_token: int
    lease: int
    ttl_remaining_s: float | None
    since_ms: int
    """The time at which the owner joined the queue, in Unix milliseconds."""


@dataclass(frozen=True, slots=True)
class Lock:
    """A lock that is held. The size of a semaphore is not stored, so its other holders count as waiters."""

    namespace: bytes
    """The lock's namespace within that of the client, or b"" for the client's own."""
    name: bytes
    holder: LockEntry
    waiters: tuple[LockEntry, ...]
    """The first `WAITERS_LISTED_MAX` waiters."""
    waiter_count: int


@dataclass(frozen=True, slots=True)
class Locks:
    """The locks that were found, starting with the one that has the most waiters."""

    locks: tuple[Lock, ...]
    has_more: bool
    """True if there may be further locks."""
    is_stale: bool
    """True if a shard had no leader, so that the locks come from replicas that may lag."""


def readable_prefixes(admin: Admin) -> tuple[bytes, ...]:
    """Return the key prefixes that the caller may read. Raise `CliError` if no node responds."""

    def who_am_i(stub: Any, timeout_s: float) -> Any:
        return stub.WhoAmI(access_pb2.WhoAmIRequest(), timeout=timeout_s)

    _, response = admin.any(who_am_i, access_pb2_grpc.AccessStub)
    return tuple(response.may.read)


def fetch_locks(
    client: Client, readable: Sequence[bytes], limit: int = 100, known: Iterable[bytes] = ()
) -> Locks:
    """Return up to `limit` locks of the client's namespace and of the namespaces within it.

    Args:
        client: The client that reads the locks' keys.
        readable: The result of `readable_prefixes`. Only locks within these prefixes are listed.
        limit: The maximum number of locks.
        known: Namespaces that had locks earlier. During an outage, the leases cannot reveal them.

    Raises:
        KvError: No replica of a shard has responded, or the caller has lost a permission.
    """
    own = client.prefix
    within = [prefix[len(own) :] for prefix in readable if prefix.startswith(own) or own.startswith(prefix)]
    namespaces = {b"", *known, *(prefix.partition(PREFIX)[0] for prefix in within)}
    try:
        # Only a caller who may read every key can list the leases.
        leases = (
            list(islice(client.list_leases(timeout=STRONG_TIMEOUT_S), LEASES_MAX)) if b"" in readable else []
        )
        entries = (_ENTRY.search(key) for lease in leases for key in lease.keys)
        namespaces |= {entry.string[: entry.start()] for entry in entries if entry}
        found = _Scan(client, Consistency.STRONG, STRONG_TIMEOUT_S).run(namespaces, within, limit)
        return replace(found, has_more=found.has_more or len(leases) == LEASES_MAX)
    except KvError as error:
        if CODES_BY_REASON.get(error.reason) is not ExitCode.UNAVAILABLE:
            raise
    return _Scan(client, Consistency.EVENTUAL, None).run(namespaces, within, limit)


def _lock_prefixes(namespace: bytes, readable: Sequence[bytes]) -> list[bytes]:
    """Return disjoint prefixes of whole queues. In a part of a queue, the first key is not the holder."""
    start = namespace + PREFIX
    if start.startswith(tuple(readable)):
        return [start]
    found: list[bytes] = []
    for prefix in sorted(readable):
        queue = _QUEUE.match(prefix, len(namespace))
        is_whole = queue is None or queue.end() == len(prefix)
        if prefix.startswith(start) and is_whole and not prefix.startswith(tuple(found[-1:])):
            found.append(prefix)
    return found


class _Scan:
    """One attempt to read the queues with a bounded number of requests."""

    def __init__(self, client: Client, consistency: Consistency, timeout_s: float | None) -> None:
        self._client = client
        self._consistency = consistency
        self._timeout_s = timeout_s
        self._requests = 0
        self._queues: dict[bytes, list[LockEntry]] = {}
        self._sizes: dict[bytes, int] = {}
        """The lengths of the queues that were too long to read."""

    def run(self, namespaces: set[bytes], readable: Sequence[bytes], limit: int) -> Locks:
        """Read the readable queues of the namespaces, and return those with the most waiters."""
        is_complete = all(
            self._read(namespace, prefix)
            for namespace in sorted(namespaces)
            for prefix in _lock_prefixes(namespace, readable)
        )
        locks = sorted(map(self._lock_of, self._queues), key=lambda lock: (-lock.waiter_count, lock.name))
        has_more = len(locks) > limit or not is_complete
        return Locks(tuple(locks[:limit]), has_more, self._consistency is not Consistency.STRONG)

    def _read(self, namespace: bytes, prefix: bytes) -> bool:
        """Read the queues below a prefix. Return False if the requests are used up first."""
        end: bytes | None = None
        token = b""
        while self._requests < REQUESTS_MAX:
            self._requests += 1
            page = self._client.range_page(
                prefix=prefix,
                end=end,
                limit=PAGE_KEYS,
                page_token=token,
                reverse=True,
                consistency=self._consistency,
                timeout=self._timeout_s,
            )
            last = b""
            for item in page.items:
                if match := _QUEUE.match(item.key, len(namespace)):
                    last = item.key[: match.end()]
                    self._queues.setdefault(last, []).append(_entry_of(item))
            token = page.next_page_token
            if not token:
                return True
            if last and len(self._queues[last]) > WAITERS_LISTED_MAX:
                # One long queue must not hide the other locks, so count it and continue behind it.
                self._requests += 1
                self._sizes[last] = self._client.count(
                    prefix=last, consistency=self._consistency, timeout=self._timeout_s
                )
                if last == prefix:
                    return True
                end = last
                token = b""
        return False

    def _lock_of(self, prefix: bytes) -> Lock:
        holder, *waiters = self._queues[prefix]
        count = max(len(waiters), self._sizes.get(prefix, 0) - 1)
        namespace, _, name = prefix.removesuffix(b"}/").rpartition(PREFIX)
        return Lock(namespace, name, holder, tuple(waiters[:WAITERS_LISTED_MAX]), count)


def _entry_of(item: KeyValue) -> LockEntry:
    owner = item.value[:OWNER_SIZE_BYTES_MAX]
    return LockEntry(owner, item.revision, item.lease, item.ttl_remaining, item.hlc >> HLC_COUNTER_BITS)
