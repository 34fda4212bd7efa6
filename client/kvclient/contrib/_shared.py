"""The clients, keys and TTLs that the adapters have in common.

Frameworks create their backend objects for each thread or request, and do not close them. The adapters
therefore share clients that live as long as the process or the event loop.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections.abc import AsyncGenerator

import kvclient
from kvclient.uri import URL_VARIABLE

TTL_S_MIN = 0.1
TTL_S_MAX = 100 * 365 * 86_400
NAME_SIZE_BYTES_MAX = 2_048
"""Longer names are hashed. The rest of a key's 4 KiB is left for the namespace and the adapter's prefix."""

_clients: dict[str | None, kvclient.Client] = {}
_async_clients: dict[
    tuple[asyncio.AbstractEventLoop, str | None], tuple[kvclient.AsyncClient, AsyncGenerator[None, None]]
] = {}


def shared_client(url: str | None) -> kvclient.Client:
    """Return the process's blocking client for `url`, where None means KVCLIENT_URL. Do not close it."""
    url = url or os.environ.get(URL_VARIABLE) or None  # Tests change the variable.
    # A lock could be inherited in the locked state by a fork. A client that loses the race never connects.
    return _clients.get(url) or _clients.setdefault(url, kvclient.connect_sync(url))


async def shared_async_client(url: str | None) -> kvclient.AsyncClient:
    """Return the running event loop's client for `url`. It is closed when the loop shuts down."""
    url = url or os.environ.get(URL_VARIABLE) or None
    key = (asyncio.get_running_loop(), url)
    if key not in _async_clients:
        for other in list(_async_clients):
            if other[0].is_closed():
                _async_clients.pop(other, None)
        client = kvclient.connect(url)
        closer = _close_at_shutdown(client)
        _async_clients[key] = (client, closer)
        await anext(closer)
    return _async_clients[key][0]


async def _close_at_shutdown(client: kvclient.AsyncClient) -> AsyncGenerator[None, None]:
    """Close `client` in `loop.shutdown_asyncgens`, which is the only hook that asyncio calls at its end."""
    try:
        yield
    finally:
        await client.close()


def encode_name(name: str) -> bytes:
    """Encode a framework's key of any length as a part of a key, so that different names never collide."""
    encoded = name.encode(errors="surrogatepass")
    if len(encoded) <= NAME_SIZE_BYTES_MAX:
        return encoded
    return b"\xff" + hashlib.sha256(encoded).hexdigest().encode()  # UTF-8 never contains this byte.


def clamp_ttl(seconds: float) -> float:
    """Return the nearest TTL that the cluster accepts."""
    return min(max(seconds, TTL_S_MIN), TTL_S_MAX)
