"""Builds a page of a range from local replicas and other nodes' parts, and counts the keys of a range."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec.messages import KeyValue, RangeRequest, RangeResponse
from kvnode.codec.protobuf import write_blob
from kvnode.shard.read import scan
from kvnode.shard.replica import Replica

COUNT_STEP_ROWS = 2_000
_TENTATIVE: Final = (kv_pb2.CONSISTENCY_EVENTUAL, kv_pb2.CONSISTENCY_SESSION)


class Page:
    """One page of a range."""

    def __init__(self, encoded_items: bytes, count: int, next_page_token: bytes) -> None:
        self.encoded_items = encoded_items
        self.count = count
        self.next_page_token = next_page_token


def read_page(
    request: RangeRequest, start: bytes, end: bytes | None, local: list[Replica], remote: list[RangeResponse]
) -> Page:
    """Merge the rows of `local` in [start, end) with the `remote` parts into one page."""
    parts = [_items(replica, request, start, end) for replica in local]
    parts.extend(iter([(item.key, item) for item in part.items]) for part in remote)
    tokens = [part.next_page_token for part in remote if part.next_page_token]
    token = (max(tokens) if request.reverse else min(tokens)) if tokens else b""
    out = BytesWriter()
    count = size = 0
    last = b""
    for scanned, (key, item) in enumerate(heapq.merge(*parts, key=itemgetter(0), reverse=request.reverse)):
        if token and (key < token if request.reverse else key > token):
            break
        if (
            count == (request.limit or limits.RANGE_LIMIT_DEFAULT)
            or size > limits.RANGE_RESPONSE_SIZE_BYTES_MAX
            or scanned == limits.RANGE_ROWS_SCANNED_MAX
        ):
            token = last
            break
        last = key
        if item is not None:
            if request.text:
                item.key_text = key.decode(errors="replace")
                item.value_text = item.value.decode(errors="replace")
            write_blob(out, RangeResponse.ITEMS_FIELD, item.encode())
            count += 1
            size += len(key) + len(item.value) + 64
    return Page(out.getvalue(), count, token)


def _items(
    replica: Replica, request: RangeRequest, start: bytes, end: bytes | None
) -> Iterator[tuple[bytes, KeyValue | None]]:
    for key, seen in scan(replica, start, end, request.consistency in _TENTATIVE, request.reverse):
        if seen is None:
            yield key, None
            continue
        version = seen.version
        item = KeyValue(
            key=key,
            value=b"" if request.keys_only else version.value or b"",
            revision=version.revision,
            create_revision=version.create_revision,
            version=version.version,
            hlc=version.hlc,
            tentative=seen.tentative is not None,
            ttl_ms=seen.ttl_ms,
            lease=version.lease,
        )
        yield key, item


def count_keys(
    replica: Replica, start: bytes, end: bytes | None, tentative: bool
) -> tuple[int, bytes | None]:
    """Count live keys for one step. Return the count and the `start` of the next step, or None when done."""
    count = 0
    for scanned, (key, seen) in enumerate(scan(replica, start, end, tentative)):
        if scanned == COUNT_STEP_ROWS:
            return count, key
        count += seen is not None
    return count, None
