"""Computes the bounds of a range request."""

from __future__ import annotations

from kvapi.v1 import kv_pb2
from kvnode.shard.evaluate import prefix_interval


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
