"""Builds a page of a range from local replicas and other nodes' parts, and counts the keys of a range.

A page is a merge of sorted parts. Each local part reads one row ahead, so a page reads the rows that it
covers and one more per shard, whatever its limit is.
"""

from __future__ import annotations

import math
from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode import limits, rules
from kvnode.codec.messages import KeyValue, RangeRequest, RangeResponse, encode_key_value
from kvnode.codec.protobuf import write_blob
from kvnode.routing.responses import text_of
from kvnode.shard.budget import read_cost
from kvnode.shard.read import count_live, pending_keys, visible_version
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import RowSet, data_span
from kvnode.shard.version import decode_version, plain_value, revisions_of
from kvnode.types import Shard

COUNT_STEP_KEYS = 2_500
"""The work of one step of a count, measured in stored keys. A step takes about a millisecond."""
_COUNT_STEP_COST: Final = 400
_ITEM_OVERHEAD_BYTES: Final = 64
"""The size of an item in addition to its key and value."""
_EVENTUAL: Final[int] = kv_pb2.CONSISTENCY_EVENTUAL
_SESSION: Final[int] = kv_pb2.CONSISTENCY_SESSION


class Page:
    """One page of a range."""

    def __init__(self, encoded_items: bytes, count: int, next_page_token: bytes) -> None:
        self.encoded_items = encoded_items
        """The repeated field `items` of a `RangeResponse`, including its tags."""
        self.count = count
        self.next_page_token = next_page_token
        """The last key that the page covers, which may be a deleted one. It is empty on the last page."""


def read_page(
    request: RangeRequest, start: bytes, end: bytes | None, local: list[Replica], remote: list[RangeResponse]
) -> Page:
    """Merge the rows of the `local` replicas in [start, end) and the `remote` parts into one page.

    The page ends at the request's limit, at the size limit, at the work limit, or where a remote part was
    truncated. The items of `remote` must have `key` and `value` set, even if the request asks for text.

    Raises:
        CorruptRow: A row that the page depends on is corrupt.
    """
    reverse = request.reverse
    queue: list[_Part] = []
    for replica in local:
        _advance(queue, _LocalPart(replica, request, start, end), reverse)
    # The keys after the end of a truncated part are unknown, so the page must end there at the latest.
    known_to = b""
    for response in remote:
        _advance(queue, _RemotePart(response.items), reverse)
        token = response.next_page_token
        if token and (not known_to or _is_before(token, known_to, reverse)):
            known_to = token
    items = _Items(request)
    limit = request.limit or rules.RANGE_LIMIT_DEFAULT
    # The page ends when the largest item would not fit any more. With text, an item is twice as large.
    item_bytes_max = (rules.KEY_SIZE_BYTES_MAX + limits.VALUE_SIZE_BYTES_MAX) * (2 if request.text else 1)
    size_bytes_max = limits.RANGE_RESPONSE_SIZE_BYTES_MAX - item_bytes_max
    work_left = rules.STEP_WORK_MAX
    last = b""
    while queue:
        part = queue.pop()
        if len(known_to) and _is_before(known_to, part.key, reverse):
            break
        if items.count == limit or items.size_bytes > size_bytes_max or work_left <= 0:
            return items.page(last)
        work_left -= part.work + part.pending_work
        last = part.key
        part.add_to(items)
        _advance(queue, part, reverse)
    return items.page(known_to)


def rows_of_page(
    request: RangeRequest, start: bytes, end: bytes | None, local: list[Replica]
) -> dict[Shard, RowSet]:
    """Return the rows that `read_page` will probably read, assuming that keys are spread evenly."""
    shards = max(len(local), 1)
    share = ((request.limit or rules.RANGE_LIMIT_DEFAULT) + shards - 1) // shards
    # A shard's share rarely exceeds its mean by three standard deviations.
    rows_max = share + (0 if shards == 1 else 3 * math.isqrt(share) + 1)
    # A page without values still reads them, to verify the rows.
    page_work = rules.STEP_WORK_MAX if request.keys_only else limits.RANGE_RESPONSE_SIZE_BYTES_MAX >> 10
    work_max = 2 * (page_work // shards + rows_max)
    return {replica.shard: [data_span(start, end, rows_max, work_max, request.reverse)] for replica in local}


def count_keys(
    replica: Replica, start: bytes, end: bytes | None, tentative: bool
) -> tuple[int, bytes | None]:
    """Count the live keys in [start, end) for one step, with pending eventual writes if `tentative` is set.

    Return the count and the `start` of the next step, or None if the count is complete.

    Raises:
        CorruptRow: A row that the count depends on is corrupt.
    """
    replica.machine.meter.total += _COUNT_STEP_COST
    return count_live(replica, start, end, tentative, COUNT_STEP_KEYS)


def _is_before(key: bytes, other: bytes, reverse: bool) -> bool:
    return key > other if reverse else key < other


def _advance(queue: list[_Part], part: _Part, reverse: bool) -> None:
    """Move a part to its next key, if any, and insert it into the queue, which ends with the earliest key."""
    if not part.advance():
        return
    low = 0
    high = len(queue)
    while low < high:
        middle = (low + high) >> 1
        if _is_before(part.key, queue[middle].key, reverse):
            low = middle + 1
        else:
            high = middle
    queue.insert(low, part)


class _Items:
    """The encoded items of a page that is being built."""

    def __init__(self, request: RangeRequest) -> None:
        self.count = 0
        self.size_bytes = 0
        self._keys_only = request.keys_only
        self._text = request.text
        self._out = BytesWriter()

    def add(
        self,
        key: bytes,
        value: bytes,
        revisions: tuple[int, int, int, int],
        tentative: bool = False,
        ttl_ms: int | None = None,
        lease: int = 0,
    ) -> None:
        """Append an item. `revisions` has the order of `revisions_of`."""
        if self._keys_only:
            value = b""
        item = encode_key_value(
            key=key,
            value=value,
            revision=revisions[0],
            create_revision=revisions[1],
            version=revisions[2],
            hlc=revisions[3],
            tentative=tentative,
            key_text=key.decode("utf-8", "replace") if self._text else "",
            value_text=text_of(value) if self._text else "",
            ttl_ms=ttl_ms,
            lease=lease,
        )
        write_blob(self._out, RangeResponse.ITEMS_FIELD, item)
        self.count += 1
        self.size_bytes += (len(item) if self._text else len(key) + len(value)) + _ITEM_OVERHEAD_BYTES

    def page(self, next_page_token: bytes) -> Page:
        """Return the finished page."""
        return Page(self._out.getvalue(), self.count, next_page_token)


class _Part:
    """A cursor over the keys of one shard, in the order of the page. It starts before the first key."""

    def __init__(self) -> None:
        self.key = b""
        self.work = 1
        """The work of reading the current key."""
        self.pending_work = 0
        """The further work of combining its pending eventual writes."""

    def advance(self) -> bool:
        """Move to the next key. Return False if there is none."""
        raise NotImplementedError

    def add_to(self, items: _Items) -> None:
        """Add the current key to the page, unless it is deleted."""
        raise NotImplementedError


class _RemotePart(_Part):
    """The items that another node has read."""

    def __init__(self, items: list[KeyValue]) -> None:
        super().__init__()
        self._items = items
        self._at = -1

    def advance(self) -> bool:
        self._at += 1
        if self._at == len(self._items):
            return False
        self.key = self._items[self._at].key
        return True

    def add_to(self, items: _Items) -> None:
        item = self._items[self._at]
        revisions = (item.revision, item.create_revision, item.version, item.hlc)
        items.add(item.key, item.value, revisions, item.tentative, item.ttl_ms, item.lease)


class _LocalPart(_Part):
    """The rows of a replica, including tombstones, merged with the keys of its pending eventual writes."""

    def __init__(self, replica: Replica, request: RangeRequest, start: bytes, end: bytes | None) -> None:
        super().__init__()
        self._replica = replica
        self._reverse = request.reverse
        self._rows = replica.machine.rows.scan_rows(start, end, request.reverse)
        self._is_tentative = request.consistency in (_EVENTUAL, _SESSION)
        self._pending = pending_keys(replica, start, end) if self._is_tentative else []
        """The remaining keys with pending writes. The next one is last."""
        if not request.reverse:
            self._pending.reverse()
        self._ahead: tuple[bytes, bytes] | None = None
        """The next stored row, if it was read and a pending key came before it."""
        self._row: bytes | None = None
        self._is_pending = False

    def advance(self) -> bool:
        stored = self._ahead
        if stored is None:
            stored = self._next_stored()
        self._ahead = None
        self._is_pending = False
        self.pending_work = 0
        pending = self._pending
        if pending and (stored is None or not _is_before(stored[0], pending[-1], self._reverse)):
            self._is_pending = True
            self.key = pending.pop()
            self.pending_work = self._replica.pending_writes.count_at_key(self.key)
            if stored is None or stored[0] != self.key:
                self._ahead = stored
                self._row = None
                return True
        if stored is None:
            return False
        self.key = stored[0]
        self._row = stored[1]
        return True

    def _next_stored(self) -> tuple[bytes, bytes] | None:
        for row_key, row in self._rows:
            key = row_key[1:]
            self.work = read_cost(key, len(row))
            self._replica.machine.meter.total += self.work
            return key, row
        return None

    def add_to(self, items: _Items) -> None:
        row = self._row
        if row is not None and not self._is_pending:
            value = plain_value(row)
            if value is not None:
                items.add(self.key, value, revisions_of(row))
                return
        stored = None if row is None else decode_version(row)
        visible = visible_version(self._replica, self.key, stored, self._is_tentative)
        if visible is None:
            return
        version = visible.version
        if version.value is not None:
            revisions = (version.revision, version.create_revision, version.version, version.hlc)
            is_tentative = visible.tentative is not None
            items.add(self.key, version.value, revisions, is_tentative, visible.ttl_ms, version.lease)
