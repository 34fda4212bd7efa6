"""Gives each shard two key prefixes in LMDB, so that its rows can be replaced in many small transactions.

The *active side* of a shard holds its rows. The *inactive side* is empty, or holds a snapshot that is
arriving or rows that await deletion. The root of one side is the shard number, and that of the other has
`SIDE_FLAG` set. A record names the shards whose active side has the flag (docs/protocols/storage.md).
A shard's local rows have a third root, because a full node has no disk space to copy them from side to side.

Invariants:
- The record is stored on two pages, so that a corrupt sector never makes the store read, or delete, the wrong
  side.
- A corrupt key stays between the same two rows until its side is inactive. Only there does it reveal that a
  row is missing.
- A row whose key has become zeros is deleted only if every prefix that it may have had is inactive, or gets a
  corrupt key in its place.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from contextlib import contextmanager
from itertools import islice, pairwise, takewhile
from typing import Any

import lmdb

from kvnode.errors import RESTORE_ADVICE, Corrupt
from kvnode.storage import checksums
from kvnode.storage.long_keys import CHILD_FLAG, LINK_SIZE_BYTES, SIDE_FLAG, children_prefix, end_of
from kvnode.storage.store_copy import Pace, Row
from kvnode.storage.store_reader import seek
from kvnode.types import Shard

RECORD_KEYS = (b"\xff\xfesides 1", b"\xff\xfesides 5")
"""The keys of the record's copies, outside all shards. The value is a version (u64) and shards (u16 each)."""
FILLER_KEYS = (b"\xff\xfesides 2", b"\xff\xfesides 3", b"\xff\xfesides 4")
"""The keys of the rows between the copies, which together are larger than a page."""
_ROW_SIZE_BYTES_MIN = 20
"""The least space that a row takes in a page, with its checksums and LMDB's header."""
_FIRST_KEY = b"\1"
"""Precedes every kind of row. It is not zero, because the key would then look zeroed in shard 0."""
MARKER = b"\xff" * checksums.SIZE_BYTES
"""The stored value of a row that stands for lost rows. It fails both checksums."""


def read_record(env: Any, directory: str) -> tuple[int, list[Shard]]:
    """Return the record's version and its shards, which are 0 and none if no shard has switched sides."""
    copies = []
    has_corrupt_page = False
    for key in RECORD_KEYS:
        try:
            with env.begin() as txn:
                stored = txn.get(key, b"")
        except lmdb.CorruptedError, lmdb.PageNotFoundError:
            has_corrupt_page = True
        else:
            if checksums.is_intact(key, stored):
                copies.append(stored[: -checksums.SIZE_BYTES])
    must_exist = has_corrupt_page
    # A cursor must not step onto a corrupt page, because LMDB would abort the process.
    if not has_corrupt_page and (len(copies) < len(RECORD_KEYS) or copies[0] != copies[1]):
        with env.begin() as txn, txn.cursor() as cursor:
            copies, has_filler = _search_record(cursor)
            # The record is written before any row of a flagged side.
            must_exist = has_filler or any(root & SIDE_FLAG for root in roots_in_use(cursor))
    if must_exist and not copies:
        raise Corrupt(
            f"the store in {directory} is corrupt: the rows that locate its shards are lost. "
            "The other replicas continue without this node. Check the disk; " + RESTORE_ADVICE,
            file=directory,
        )
    # A corrupt key can misdirect a write, which then leaves the old copy in place.
    value = max(copies, default=b"")
    return int.from_bytes(value[:8]), [int.from_bytes(value[at : at + 2]) for at in range(8, len(value), 2)]


def _search_record(cursor: Any) -> tuple[list[bytes], bool]:
    """Return all intact copies, even those that a corrupt key hides, and whether there is a filler."""
    copies = []
    has_filler = False
    is_on_row = seek(cursor, RECORD_KEYS[0], False)
    while is_on_row:
        key, stored = cursor.item()
        if key in RECORD_KEYS and checksums.is_intact(key, stored):
            copies.append(stored[: -checksums.SIZE_BYTES])
        elif key in FILLER_KEYS:
            has_filler = True
        elif key > RECORD_KEYS[-1] and checksums.is_key_intact(key, stored):
            break
        is_on_row = cursor.next()
    return copies, has_filler


def write_record(cursor: Any, version: int, shards: Iterable[Shard], page_bytes: int) -> None:
    """Write both copies of the record."""
    for key in FILLER_KEYS:
        cursor.put(key, checksums.append_checksums(key, bytes(page_bytes // 3)), overwrite=False)
    value = version.to_bytes(8) + b"".join(shard.to_bytes(2) for shard in shards)
    for key in RECORD_KEYS:
        cursor.put(key, checksums.append_checksums(key, value))


def roots_in_use(cursor: Any) -> Iterator[int]:
    """Yield the roots that have a row with an intact key."""
    root = 0
    while seek(cursor, root.to_bytes(2), False):
        first = root.to_bytes(2)
        keys = (row[0] for row in cursor.iternext() if row[0] >= first and checksums.is_key_intact(*row))
        root = int.from_bytes(next(keys, CHILD_FLAG.to_bytes(2))[:2])
        if root >= CHILD_FLAG:
            return
        yield root
        root += 1


def other_side(root: bytes) -> bytes:
    """Return the root of the same shard's other side."""
    return (int.from_bytes(root) ^ SIDE_FLAG).to_bytes(2)


def prefixes_of(root: bytes) -> tuple[bytes, bytes]:
    """Return the prefixes of a side's LMDB keys. The root is last, as `roots_in_use` needs for a sweep."""
    return children_prefix(int.from_bytes(root)), root


def edges_of(root: bytes) -> list[bytes]:
    """Return the start and the end of each prefix of a root."""
    return [bound for prefix in prefixes_of(root) for bound in (prefix, end_of(prefix))]


def clear_edges(cursor: Any, root: bytes, page_bytes: int) -> None:
    """Delete the corrupt keys at the edges of an inactive side. They would fail the reads next to it."""
    for bound in edges_of(root):
        reorder_corrupt_keys(cursor, bound, page_bytes, root)


@contextmanager
def page_break_after(txn: Any, root: bytes, page_bytes: int) -> Iterator[None]:
    """End a page after the rows of a side for as long as the context lasts, so that new rows fill pages.

    LMDB splits a full page in the middle unless the new row is the last one in it. Ascending rows that are
    followed by any other key would therefore leave all their pages half empty. Three fillers do not fit into
    one page, and the break between them survives the deletion of the first two.
    """
    filler = bytes(page_bytes // 3)
    keys = (root + b"\xff\xfe", root + b"\xff\xff", end_of(root))
    added = [key for key in keys if txn.put(key, filler, overwrite=False)]
    for key in added:
        if key != keys[-1]:
            txn.delete(key)
    yield
    if keys[-1] in added:
        txn.delete(keys[-1])


def delete_rows(cursor: Any, root: bytes, size_bytes: int, page_bytes: int, pace: Pace) -> bool:
    """Delete about `size_bytes` of a side's rows, including corrupt ones. Return True if none are left."""
    for prefix in prefixes_of(root):
        # Corrupt rows go first. While its neighbors are deleted, a corrupt key could become a separator key
        # in a branch page.
        doomed: list[Row] = []
        for key, stored in pace(_delete_corrupt_keys(cursor, root, prefix)):
            doomed.append((key, b""))
            size_bytes -= len(key) + len(stored)
            if size_bytes <= 0 and len(doomed) > 1:
                doomed.pop()  # The row stays, because only it shows that zeroed rows after it are the side's.
                break
        if doomed:
            for bound in (prefix, doomed[-1][0]):
                reorder_corrupt_keys(cursor, bound, page_bytes, root)
            seek(cursor, prefix, False)
        for key, _ in pace(doomed):
            while cursor.key() != key and cursor.next():
                pass
            cursor.delete()
        if size_bytes <= 0:
            return False
    return True


def delete_corrupt_rows(cursor: Any, root: bytes) -> None:
    """Delete the rows of a root whose key or value is corrupt."""
    for prefix in prefixes_of(root):
        rows = _delete_corrupt_keys(cursor, root, prefix)
        for key in [key for key, stored in rows if not checksums.is_intact(key, stored)]:
            if cursor.set_key(key):
                cursor.delete()


def _delete_corrupt_keys(cursor: Any, root: bytes, prefix: bytes) -> Iterator[Row]:
    """Yield the rows under `prefix` whose keys are intact, and delete the side's other rows on the way.

    A zeroed row belongs to the side only if it lies between two of its rows.
    """
    is_inside = False
    corrupt_rows = 0
    is_on_row = seek(cursor, prefix, False)
    while is_on_row:
        key, stored = cursor.item()
        if checksums.is_key_intact(key, stored):
            if key[:2] > prefix:
                return
            if key[:2] == prefix:
                for _ in range(corrupt_rows if is_inside else 0):
                    cursor.prev()
                    cursor.delete()
                is_inside = True
                corrupt_rows = 0
                yield key, stored
        elif checksums.root_of(key, stored) == int.from_bytes(root):
            is_on_row = _delete(cursor)
            continue
        else:
            corrupt_rows += 1
        is_on_row = cursor.next()


def _delete(cursor: Any) -> bool:
    """Delete a row, and return True if the cursor is on the next one, whose key may be empty."""
    has_next: bool = cursor.next()
    if cursor.prev() if has_next else cursor.last():
        cursor.delete()
    return has_next


def keys_out_of_order(cursor: Any, prefix: bytes, page_bytes: int, *, checks_inside: bool) -> list[bytes]:
    """Return both keys of each adjacent pair that is out of order within a page before or after a prefix."""
    end = prefix + b"\xff" * 8  # The last prefix has no successor.
    if not seek(cursor, prefix, False):
        return []
    pairs = list(pairwise(reversed(_page_of(cursor.iterprev(True, False), page_bytes))))
    seek(cursor, prefix, False)
    stop = end if checks_inside else prefix
    pairs += takewhile(lambda pair: min(pair) < stop, pairwise(cursor.iternext(True, False)))
    seek(cursor, end, False)
    pairs += pairwise(_page_of(cursor.iternext(True, False), page_bytes))
    return sorted({key for pair in pairs if pair[0] >= pair[1] for key in pair})


def _page_of(keys: Iterator[bytes], page_bytes: int) -> list[bytes]:
    """Return the first key, and at least as many further keys as fit into a page."""
    taken = [next(keys)]
    for key in keys:
        taken.append(key)
        page_bytes -= _ROW_SIZE_BYTES_MIN + len(key[2:])
        if page_bytes < 0:
            break
    return taken


def mark_after(cursor: Any, key: bytes) -> bytes:
    """Put a marker directly after `key`, and return the marker's key."""
    marker = _key_after(key)
    cursor.put(marker, MARKER, overwrite=False)
    return marker


def replace_zeroed_rows(
    cursor: Any, bounds: Iterable[bytes], page_bytes: int, prefixes: Set[bytes]
) -> list[bytes]:
    """Replace the zeroed rows within a page of `bounds` by markers, and return the markers' keys.

    A zeroed row may have had any prefix from that of the previous intact key to that of the next one. Each of
    those that is in `prefixes` gets a marker, which fails the same reads until its own shard is repaired.
    """
    rows_max = page_bytes // _ROW_SIZE_BYTES_MIN
    markers: list[bytes] = []
    for bound in bounds:
        for iterate in (cursor.iterprev, cursor.iternext):
            if not seek(cursor, bound, False):
                continue
            if all(any(key[:3]) for key in islice(iterate(True, False), rows_max)):
                continue
            for previous, following in _delete_zeroed_rows(cursor, rows_max):
                for prefix in sorted(prefixes):
                    if previous[:2] <= prefix <= following[:2]:
                        key = _key_after(previous) if prefix == previous[:2] else prefix + _FIRST_KEY
                        cursor.put(key, MARKER, overwrite=False)
                        markers.append(key)
    return markers


def _delete_zeroed_rows(cursor: Any, rows_max: int) -> list[tuple[bytes, bytes]]:
    """Delete the zeroed rows around the cursor, and return the intact keys on both sides of each run.

    It continues until `rows_max` intact keys in a row, so that no zeroed key is left to misdirect a marker.
    """
    intact_rows = 0
    while intact_rows < rows_max and cursor.prev():
        intact_rows = intact_rows + 1 if checksums.is_key_intact(*cursor.item()) else 0
    is_on_row = intact_rows == rows_max or cursor.first()
    gaps: list[tuple[bytes, bytes]] = []
    previous = b""
    is_in_gap = False
    intact_rows = 0
    while is_on_row and intact_rows <= rows_max:
        key, stored = cursor.item()
        if checksums.is_key_intact(key, stored):
            if is_in_gap:
                gaps.append((previous, key))
            previous = key
            is_in_gap = False
            intact_rows += 1
        elif checksums.root_of(key, stored) == checksums.UNKNOWN_ROOT:
            is_in_gap = True
            intact_rows = 0
            is_on_row = _delete(cursor)
            continue
        is_on_row = cursor.next()
    return [*gaps, (previous, b"\xff\xff")] if is_in_gap else gaps


def reorder_corrupt_keys(cursor: Any, bound: bytes, page_bytes: int, dropped: bytes = b"") -> None:
    """Keep corrupt keys within a page of `bound` from misdirecting the writes there.

    A write could otherwise land on the wrong side of such a key, and stay out of order after the repair. The
    row gets a key that is in order and still fails its checksum. A row of the side `dropped` is deleted.
    """
    rows_max = page_bytes // _ROW_SIZE_BYTES_MIN
    if not seek(cursor, bound, False):
        return
    before = list(islice(cursor.iterprev(True, False), rows_max))
    is_at_start = len(before) < rows_max
    seek(cursor, bound, False)
    keys = [*reversed(before[1:]), *islice(cursor.iternext(True, False), 2 * rows_max)]
    # Values may be large, so only the keys that are out of order or at the edge of a prefix are verified.
    suspects = {key for pair in pairwise([b"", *keys, b""]) if not _are_in_one_run(*pair) for key in pair}
    seek(cursor, bound, False)
    for _ in before[1:]:
        cursor.prev()
    moved: list[Row] = []
    previous = b"" if is_at_start else None
    for key in keys:
        if previous is None or key not in suspects or checksums.is_key_intact(key, cursor.value()):
            previous = key
            cursor.next()
            continue
        stored = cursor.value()
        root = checksums.root_of(key, stored)
        if root == checksums.UNKNOWN_ROOT:
            cursor.next()  # A new key could assign an active row to the inactive side next to it.
            continue
        cursor.delete()
        if root.to_bytes(2) != dropped:
            first = checksums.prefix_of(key, stored).to_bytes(2) + _FIRST_KEY
            is_first = previous < first and (first < cursor.key() or not cursor.key())
            moved.append((first if is_first else _key_after(previous), stored))
    cursor.putmulti(moved, overwrite=False)


def _are_in_one_run(key: bytes, following: bytes) -> bool:
    return key < following and key[:2] == following[:2]


def _key_after(key: bytes) -> bytes:
    """Return the smallest key that LMDB accepts and that is greater than `key`."""
    return key + b"\0" if len(key) < LINK_SIZE_BYTES else end_of(key.rstrip(b"\xff"))
