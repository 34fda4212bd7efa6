"""Pure helpers that compute the bounds of a range request and convert rows to `KeyValue` messages."""

from __future__ import annotations

from kvapi.v1 import kv_pb2
from kvnode.shard.evaluate import prefix_interval
from kvnode.shard.read import VisibleVersion


def range_bounds(request: kv_pb2.RangeRequest) -> tuple[bytes, bytes | None]:
    """Return the interval [start, end) that the prefix, bounds and page token select.

    An `end` of None is unbounded.
    """
    start = request.start
    end = request.end or None
    if request.prefix:
        start = max(start, request.prefix)
        after = prefix_interval(request.prefix).end
        if after is not None:
            end = after if end is None else min(end, after)
    if request.page_token and request.reverse:
        end = request.page_token if end is None else min(end, request.page_token)
    elif request.page_token:
        start = max(start, request.page_token + b"\0")
    return start, end


def key_value(key: bytes, seen: VisibleVersion, keys_only: bool) -> kv_pb2.KeyValue:
    """Convert a visible version to an item of a range response."""
    version = seen.version
    return kv_pb2.KeyValue(
        key=key,
        value=b"" if keys_only else version.value or b"",
        revision=version.revision,
        create_revision=version.create_revision,
        version=version.version,
        hlc=version.hlc,
        tentative=seen.tentative is not None,
        ttl_ms=seen.ttl_ms,
        lease=version.lease,
    )
