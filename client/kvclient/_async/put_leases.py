"""Resolves the lease objects of puts to lease ids, which differ from shard to shard."""

from __future__ import annotations

import inspect
import time
from collections.abc import Sequence

from kvapi.v1 import kv_pb2
from kvclient._lease_requests import LeaseHandle
from kvclient._requests import invalid, timeout_seconds
from kvclient.errors import QueueTimeout
from kvclient.types import Duration


async def lease_id(lease: LeaseHandle, key: bytes, timeout: Duration | None) -> int:
    """Return the lease's id in the shard of `key`. The first use in a shard sends a request."""
    if inspect.iscoroutinefunction(lease.id_for_full_key) != inspect.iscoroutinefunction(lease_id):
        raise invalid("lease", "cannot be shared between an asyncio and a blocking client; pass its id")
    found: int = await lease.id_for_full_key(key, timeout=timeout)
    return found


async def set_lease_ids(
    puts: Sequence[tuple[kv_pb2.PutRequest, LeaseHandle]], timeout: Duration | None
) -> Duration | None:
    """Set the lease id of each put within `timeout`, and return the part of `timeout` that is left."""
    deadline = None if timeout is None else time.monotonic() + timeout_seconds(timeout)
    for put, lease in puts:
        put.lease = await lease_id(lease, put.key, timeout)
        if deadline is not None and (timeout := deadline - time.monotonic()) <= 0:
            raise QueueTimeout("the timeout expired while the lease was being granted", key=put.key)
    return timeout
