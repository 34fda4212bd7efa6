"""Finds the pages that a read of the store would have to wait for, without waiting for any (ADR 33).

LMDB reads through a memory map, so a page that is not cached stops the reading thread. This module follows
the same path through the B+tree, but asks the kernel whether a page is in memory before it looks at it.

Its answers are only hints. A wrong one costs time, and never changes the result of a read. It therefore
tolerates any content of a page, and reports nothing for a file whose format it does not know.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from typing import Any, Final

from kvcommon import portable
from kvnode.storage import fragments
from kvnode.storage.long_keys import LINK_SIZE_BYTES, child_of, end_of
from kvnode.types import Extent, Span, Tree

SAMPLED_PAGES: Final = 16
MISSING_SIZE_BYTES_MAX: Final = 32 * 1024 * 1024
"""A probe ends when it has found this much to read."""

# The format of LMDB 0.9 on 64-bit little-endian systems.
_META: Final = struct.Struct("<16xII70xH32xQQQ")
"""A meta page: magic number, version, depth, root, last page and transaction id."""
_MAGIC_AND_VERSION: Final = (0xBEEFC0DE, 1)
_PAGE_HEADER_BYTES: Final = 16
_NODE_HEADER_BYTES: Final = 8
_HAS_OVERFLOW_PAGES: Final = 1
_DEPTH_MAX: Final = 32
_FANOUT_MIN: Final = 16
"""A missing branch page is assumed to have this many children, which is too few unless keys are long."""
_FRAGMENTS_WORK_MAX: Final = 16 * 1024
"""More than the work of reading the largest value."""
_LAST_KEY: Final = b"\xff" * LINK_SIZE_BYTES
_GOLDEN_RATIO: Final = 0.6180339887
"""Multiples of this fraction cover the file evenly, however many of them are taken."""


class PageCache:
    """The cached part of one LMDB file. Without /proc, all of the file counts as cached."""

    def __init__(self, env: Any, path: str) -> None:
        self._descriptor = -1
        self._env = env
        """This reference keeps the file mapped."""
        self.page_bytes: int = env.stat()["psize"]
        self._descriptor = os.open(path, os.O_RDONLY)
        portable.disable_read_ahead(self._descriptor)
        maps = portable.maps_of(os.path.realpath(path))
        self._address: int = maps[0][0] if maps else 0
        meta = os.pread(self._descriptor, _META.size, 0)
        if len(meta) < _META.size or _META.unpack(meta)[:2] != _MAGIC_AND_VERSION:
            self._address = 0
        self._is_resident = portable.residency_test()
        self._sampled_at = 0.0
        self.sampled_missing: list[Extent] = []
        """The pages of the last sample that were not cached."""
        self.depth = 0
        self.root = 0
        self.last_page = 0
        """These three fields describe the tree as of the last `refresh`."""

    def __del__(self) -> None:
        # After a compaction, the event loop may still be probing the replaced file.
        self.close()

    def refresh(self) -> None:
        """Find the newest tree."""
        if not self._address:
            return
        first = _META.unpack(ctypes.string_at(self._address, _META.size))
        second = _META.unpack(ctypes.string_at(self._address + self.page_bytes, _META.size))
        meta = first if first[5] > second[5] else second
        self.depth = min(meta[2], _DEPTH_MAX)
        self.root = meta[3] if self.depth else 0
        self.last_page = meta[4]

    def newest_tree(self) -> Tree:
        """Return the tree of a read transaction that has just begun."""
        self.refresh()
        return id(self), self.root, self.depth

    def sample(self, file_bytes_min: int) -> float:
        """Return the share of a few pages that is not cached, or 0 if the file is small.

        Each call tests other pages.
        """
        self.sampled_missing = []
        file_bytes = os.fstat(self._descriptor).st_size if self._address else 0
        if file_bytes < file_bytes_min:
            return 0.0
        pages = file_bytes // self.page_bytes
        for _ in range(SAMPLED_PAGES):
            self._sampled_at = (self._sampled_at + _GOLDEN_RATIO) % 1.0
            number = int(self._sampled_at * pages)
            if not self.has(number, self.page_bytes):
                self.sampled_missing.append((number * self.page_bytes, self.page_bytes))
        return len(self.sampled_missing) / SAMPLED_PAGES

    def has(self, number: int, size_bytes: int) -> bool:
        """Return True if this many bytes are cached, from the start of a page on."""
        return self._is_resident(self._address + number * self.page_bytes, size_bytes)

    def copy(self, number: int) -> bytes:
        """Return the content of a cached page."""
        return ctypes.string_at(self._address + number * self.page_bytes, self.page_bytes)

    def request(self, offset: int, size_bytes: int) -> None:
        """Ask the kernel to read a part of the file in the background. Raises OSError."""
        portable.read_in_background(self._descriptor, offset, size_bytes)

    def load(self, offset: int, size_bytes: int) -> None:
        """Read a part of the file into the cache. Any thread may call this. Raises OSError."""
        os.pread(self._descriptor, size_bytes, offset)

    def close(self) -> None:
        """Stop probing and loading, because the map is about to be closed."""
        self._address = 0
        self.depth = 0
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)


class Probe:
    """One search for missing pages. It cannot see behind a missing page, so a later probe may find more.

    `StoreReader` verifies the rows on both sides of a range or an absent key, so the probe covers them too.
    """

    def __init__(self, cache: PageCache, work_max: int) -> None:
        cache.refresh()
        self._cache = cache
        self._root = cache.root
        self._depth = cache.depth
        self.missing: list[Extent] = []
        self.work = 0
        """The work of reading the rows that were found, in the units of `Span.work_max`."""
        self._work_max = work_max
        self._missing_bytes = 0
        self._rows_left = 0
        self._span_work_max = 0
        self._has_spare_row = False
        self._keys_only = False
        self._link_work = 0
        self._rows_per_leaf = 0
        """The rows of the last leaf that was seen, which stand for those of missing leaves."""

    def row(self, key: bytes) -> None:
        """Add the pages of the row with this LMDB key."""
        self._begin(1, self._work_max, False)
        try:
            for number in self._leaves(self._root, self._depth, key, key, False):
                leaf = self._page(number)
                if leaf is None:
                    return
                slot = _search(leaf, key, 0)
                if slot < _count(leaf) and _key(leaf, slot) == key:
                    self._value(leaf, slot)
                    self._fragments(leaf, slot)
                else:
                    self._scan(b"", key, key, False)
        except IndexError:  # The page is corrupt, which the read will report.
            return

    def span(self, root: bytes, span: Span) -> None:
        """Add the pages of a span of the shard whose LMDB keys start with `root`."""
        self._begin(span.rows_max, span.work_max, span.keys_only)
        self._link_work = span.link_work
        if span.tree is not None:
            file, self._root, self._depth = span.tree
            if file != id(self._cache) or not self._cache.depth:  # The file has been replaced or closed.
                return
        try:
            self._scan(root, root + span.start, root + span.end, span.reverse)
        except IndexError, RecursionError:
            return

    def _begin(self, rows_max: int, work_max: int, keys_only: bool) -> None:
        self._rows_left = rows_max + 2
        self._span_work_max = min(self.work + work_max, self._work_max)
        self._has_spare_row = True
        self._keys_only = keys_only
        self._rows_per_leaf = 0

    @property
    def _is_spent(self) -> bool:
        return (
            self._rows_left <= 0
            or self.work > self._span_work_max
            or self._missing_bytes >= MISSING_SIZE_BYTES_MAX
        )

    def _scan(self, node: bytes, first: bytes, limit: bytes, reverse: bool) -> None:
        """Visit the rows of [first, limit) in a node of `long_keys`. An empty node skips the children."""
        cut_first = first[:LINK_SIZE_BYTES]
        is_first = True
        ends_at_edge = False
        for number in self._leaves(self._root, self._depth, cut_first, limit, reverse):
            leaf = self._page(number)
            ends_at_edge = False
            if leaf is None:
                self._skip(1)
            else:
                count = _count(leaf)
                self._rows_per_leaf = max(count, 1)
                low = _search(leaf, cut_first, 0)
                high = _search(leaf, limit, 0)
                if is_first and (high == count if reverse else low == 0):
                    self._neighbor(limit if reverse else cut_first, not reverse)
                ends_at_edge = low == 0 if reverse else high == count
                slots = range(max(low - 1, 0), min(high + 1, count))
                for slot in reversed(slots) if reverse else slots:
                    if low <= slot < high:
                        self._value(leaf, slot)
                        self._fragments(leaf, slot)
                        self._allow_spare_row()
                        if len(node) and _key_size(leaf, slot) == LINK_SIZE_BYTES:
                            self._child(node, _key(leaf, slot), first, limit, reverse)
                    else:
                        self._neighboring_value(leaf, slot)
                    if self._is_spent:
                        return
            is_first = False
        if ends_at_edge and not self._is_spent:
            self._neighbor(cut_first if reverse else limit, reverse)

    def _skip(self, leaves: int) -> None:
        """Count the rows of leaves that cannot be seen. Without an estimate, end the span."""
        rows = leaves * self._rows_per_leaf
        self._rows_left = self._rows_left - rows if rows else 0
        self.work += rows + leaves

    def _child(self, node: bytes, link: bytes, first: bytes, limit: bytes, reverse: bool) -> None:
        child = child_of(node, link)
        start = child + first[LINK_SIZE_BYTES:] if first.startswith(link) else child
        end = child + limit[LINK_SIZE_BYTES:] if limit.startswith(link) else end_of(child)
        self._rows_left += 3  # The link and the child's neighbors are not rows of the span.
        self._scan(child, start, end, reverse)
        self.work += self._link_work

    def _neighbor(self, key: bytes, is_before: bool) -> None:
        """Visit the nearest row of the leaf before or after the one that `key` leads to."""
        first = b"" if is_before else key
        last = key if is_before else _LAST_KEY
        is_own_leaf = True
        for number in self._leaves(self._root, self._depth, first, last, is_before):
            if not is_own_leaf:
                leaf = self._page(number)
                if leaf is not None:
                    self._neighboring_value(leaf, _count(leaf) - 1 if is_before else 0)
                return
            is_own_leaf = False

    def _leaves(self, number: int, depth: int, first: bytes, last: bytes, reverse: bool) -> Iterator[int]:
        """Yield the numbers of the leaves under a page that the keys from `first` to `last` lead to."""
        if depth <= 1:
            if depth == 1:
                yield number
            return
        branch = self._page(number)
        if branch is None:
            self._skip(_FANOUT_MIN * (depth - 1))
            return
        # The first key of a branch page is not stored, and stands for all smaller keys.
        low = _search(branch, first + b"\0", 1) - 1
        high = low if last == first else _search(branch, last + b"\0", 1) - 1
        slots = range(low, high + 1)
        for slot in reversed(slots) if reverse else slots:
            at = _node(branch, slot)
            child = _u16(branch, at) | _u16(branch, at + 2) << 16 | _u16(branch, at + 4) << 32
            yield from self._leaves(child, depth - 1, first, last, reverse)
            if self._is_spent:
                return

    def _allow_spare_row(self) -> None:
        """Continue for one row after the work is used up, because a scan reads one ahead. It may be large."""
        if self._has_spare_row and self.work > self._span_work_max:
            self._has_spare_row = False
            self._span_work_max = min(self.work, self._work_max)

    def _neighboring_value(self, leaf: bytes, slot: int) -> None:
        """Visit a row next to the span. A large one must not use up the work for the span's own rows."""
        before = self.work
        self._value(leaf, slot)
        self._span_work_max = min(self._span_work_max + self.work - before, self._work_max)

    def _value(self, leaf: bytes, slot: int) -> None:
        self._rows_left -= 1
        self.work += 1
        if self._keys_only:
            return
        at = _node(leaf, slot)
        size_bytes = _value_size(leaf, slot)
        self.work += size_bytes >> 10
        if _u16(leaf, at + 4) & _HAS_OVERFLOW_PAGES:
            at += _NODE_HEADER_BYTES + _u16(leaf, at + 6)
            self._has(int.from_bytes(leaf[at : at + 6], "little"), _PAGE_HEADER_BYTES + size_bytes)

    def _fragments(self, leaf: bytes, slot: int) -> None:
        """Visit all fragments of a row that is a head. A read cannot stop between them."""
        if self._keys_only or not fragments.is_head(_key(leaf, slot), _value_size(leaf, slot)):
            return
        first = fragments.node_of(_key(leaf, slot))
        limit = end_of(first)
        probe = Probe(self._cache, _FRAGMENTS_WORK_MAX)
        probe._begin(_FRAGMENTS_WORK_MAX, _FRAGMENTS_WORK_MAX, False)
        probe._rows_per_leaf = 1
        for number in probe._leaves(self._root, self._depth, first, limit, False):
            page = probe._page(number)
            if page is not None:
                for each in range(_search(page, first, 0), _search(page, limit, 0)):
                    probe._value(page, each)
        self.missing += probe.missing
        self._missing_bytes += probe._missing_bytes
        self.work += probe.work

    def _page(self, number: int) -> bytes | None:
        return self._cache.copy(number) if self._has(number, self._cache.page_bytes) else None

    def _has(self, number: int, size_bytes: int) -> bool:
        """Return True if the bytes are cached. Otherwise record them, unless they are outside the tree."""
        cache = self._cache
        if number + (size_bytes - 1) // cache.page_bytes > cache.last_page:
            self.work += 1
            return False
        if cache.has(number, size_bytes):
            return True
        offset = number * cache.page_bytes
        if self.missing and self.missing[-1][0] + self.missing[-1][1] == offset:  # One read loads both.
            self.missing[-1] = (self.missing[-1][0], self.missing[-1][1] + size_bytes)
        else:
            self.missing.append((offset, size_bytes))
        self._missing_bytes += size_bytes
        return False


def _u16(page: bytes, at: int) -> int:
    return page[at] | page[at + 1] << 8


def _count(page: bytes) -> int:
    return max(0, _u16(page, 12) - _PAGE_HEADER_BYTES) >> 1


def _node(page: bytes, slot: int) -> int:
    return _u16(page, _PAGE_HEADER_BYTES + 2 * slot)


def _key_size(page: bytes, slot: int) -> int:
    return _u16(page, _node(page, slot) + 6)


def _value_size(page: bytes, slot: int) -> int:
    at = _node(page, slot)
    return _u16(page, at) | _u16(page, at + 2) << 16


def _key(page: bytes, slot: int) -> bytes:
    at = _node(page, slot) + _NODE_HEADER_BYTES
    return page[at : at + _u16(page, at - 2)]


def _search(page: bytes, key: bytes, low: int) -> int:
    """Return the first slot from `low` on whose key is not less than `key`, or else the number of slots."""
    high = _count(page)
    while low < high:
        middle = (low + high) >> 1
        if _key(page, middle) < key:
            low = middle + 1
        else:
            high = middle
    return low
