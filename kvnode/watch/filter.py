"""Selects and encodes the events of a watch. Watches with equal filters receive identical bytes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import xxhash

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import RangeRequest
from kvnode.routing.ranges import range_bounds
from kvnode.routing.responses import text_of
from kvnode.shard.event_buffer import ORDINAL_MAX, Event, Source
from kvnode.shard.eventual_writes import EVENTUAL
from kvnode.shard.version import Version, decode_version, is_tombstone
from kvnode.types import Shard

PUT = kv_pb2.EVENT_KIND_PUT
DELETE = kv_pb2.EVENT_KIND_DELETE
SUPERSEDED = kv_pb2.EVENT_KIND_SUPERSEDED
UNCHANGED = kv_pb2.EVENT_KIND_UNCHANGED


@dataclass(frozen=True, slots=True)
class Filter:
    """The key range and options of a watch.

    The range is [start, end), and it is unbounded if `end` is None. See `WatchRequest` for the options.
    """

    start: bytes
    end: bytes | None
    kinds: frozenset[int]
    not_writer: int
    previous: bool
    keys_only: bool
    text: bool
    tentative: bool
    keyspace: str = ""
    """The keyspace, if the watch uses etcd's API. Such watches share no batches with native ones."""

    @classmethod
    def of(cls, request: kv_pb2.WatchRequest) -> Filter:
        """Return the filter of a validated request."""
        bounds = RangeRequest(prefix=request.prefix, start=request.start, end=request.end)
        start, end = (request.key, request.key + b"\0") if request.key else range_bounds(bounds)
        tentative = request.consistency == kv_pb2.CONSISTENCY_EVENTUAL
        kinds = frozenset(
            request.only or ((PUT, DELETE, SUPERSEDED) if request.superseded or tentative else (PUT, DELETE))
        )
        return cls(
            start,
            end,
            kinds,
            request.not_writer,
            request.previous,
            request.keys_only,
            request.text,
            tentative,
        )

    @property
    def common_prefix(self) -> bytes:
        """A prefix that all keys in the range share."""
        start = self.start
        end = self.end
        if end is None:
            return b""
        # `end` is exclusive: the keys below "ab" begin with "aa" at most.
        last = end[:-1] + bytes([end[-1] - 1]) if end[-1] else end[:-1]
        length = min(len(start), len(last))
        return start[: next((at for at in range(length) if start[at] != last[at]), length)]

    def has(self, key: bytes) -> bool:
        """Return True if the key is in the range."""
        return self.start <= key and (self.end is None or key < self.end)

    def matches(self, event: Event) -> bool:
        """Return True if the watch receives the event."""
        if not self.has(event.key) or (kind := _kind_of(event)) not in self.kinds:
            return False
        if kind == DELETE and event.old is None:
            # Deleting an absent key is normally no event. But a client that received the delete as tentative
            # must learn its outcome.
            return self.tentative and event.source.cause == EVENTUAL
        return not self.not_writer or _writer_of(event.source) != self.not_writer

    def add_event(
        self, response: kv_pb2.WatchResponse, shard: Shard, event: Event, operation_suffix: str
    ) -> kv_pb2.WatchEvent:
        """Add an event to a response. An event without a position is tentative."""
        source = event.source
        encoded = response.events.add(
            kind=_kind_of(event),
            place=event.index,
            ordinal=event.position & ORDINAL_MAX,
            cause=source.cause,
            traceparent=source.traceparent,
            writer=_writer_of(source),
        )
        self._fill_item(encoded.item, event.key, decode_version(event.row))
        if source.cause == EVENTUAL:
            encoded.operation_id = f"{shard}.{source.name}{operation_suffix}"
            encoded.item.tentative = not event.position
        elif source.name:
            encoded.transaction_id = source.name
        if event.superseded is not None:
            encoded.reason, encoded.superseded_by = event.superseded
        if self.previous and event.old is not None:
            self._fill_item(encoded.previous, event.key, event.old)
        return encoded

    def add_row(self, response: kv_pb2.WatchResponse, key: bytes, version: Version, is_known: bool) -> None:
        """Add a snapshot row to a response. If the client already has this version, omit the value."""
        encoded = response.events.add(kind=UNCHANGED if is_known else PUT, place=version.revision)
        self._fill_item(encoded.item, key, version, is_known)

    def _fill_item(self, item: kv_pb2.KeyValue, key: bytes, version: Version, is_known: bool = False) -> None:
        item.key = key
        item.revision = version.revision
        item.hlc = version.hlc
        if version.value is not None:
            item.create_revision = version.create_revision
            item.version = version.version
            item.lease = version.lease
            if not (self.keys_only or is_known):
                item.value = version.value
        if self.text:
            item.key_text = key.decode(errors="replace")
            item.value_text = text_of(item.value)


def _kind_of(event: Event) -> Any:
    return SUPERSEDED if event.superseded is not None else DELETE if is_tombstone(event.row) else PUT


def _writer_of(source: Source) -> int:
    return xxhash.xxh3_64_intdigest(source.writer) if source.writer else 0
