"""The clients, keys and TTLs that the adapters have in common.

Frameworks create their backend objects for each thread or request, and do not close them. The adapters
therefore share clients that live as long as the process or the event loop.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
from collections.abc import AsyncGenerator, Callable

import kvclient
from kvclient.uri import SCHEME, URL_VARIABLE, parse_uri

TTL_S_MIN = 0.1
TTL_S_MAX = 100 * 365 * 86_400
NAME_SIZE_BYTES_MAX = 2_048
"""Longer names are hashed. The rest of a key's 4 KiB is left for the namespace and the adapter's prefix."""
OUTAGE_ERRORS = (kvclient.DeadlineExceeded, kvclient.OutcomeUnknown, kvclient.Unavailable)


_LOOP_ATTRIBUTE = "_kvclient_shared_clients"


class _Clients[AnyClient: (kvclient.Client, kvclient.AsyncClient)]:
    """The clients of a process or an event loop. URLs that differ only in the namespace share connections.

    A test suite would otherwise keep one set of connections for each test.
    """

    def __init__(self) -> None:
        self.by_url: dict[str, AnyClient] = {}

    def get(self, url: str | None, connect: Callable[[str], AnyClient]) -> AnyClient:
        """Return the client for `url`. The environment is read in every call, because tests change it."""
        url = url if names_cluster(url) else None
        resolved = url or os.environ.get(URL_VARIABLE, "").strip()
        if (client := self.by_url.get(resolved)) is not None:
            return client
        namespace = parse_uri(url).namespace
        root = re.sub(r"^(kv://[^/?]*)[^?]*", r"\1", resolved)
        # A fork could inherit a lock in the locked state. A client that loses the race never connects.
        client = self.by_url.get(root) or self.by_url.setdefault(root, connect(root))
        return self.by_url.setdefault(resolved, client.namespace(namespace) if namespace else client)


_blocking: _Clients[kvclient.Client] = _Clients()


def names_cluster(url: str | None) -> bool:
    """Return False for None, "" and a bare "kv://", which all stand for the URL in KVCLIENT_URL."""
    return url not in (None, "", SCHEME)


def check_url(url: str | None) -> None:
    """Raise `InvalidArgument` for an invalid URL. KVCLIENT_URL is not checked, as it may be set later."""
    if names_cluster(url):
        shared_client(url)


def shared_client(url: str | None) -> kvclient.Client:
    """Return the process's blocking client for `url`. Call this for each operation, and do not close it."""
    return _blocking.get(url, kvclient.connect_sync)


async def shared_async_client(url: str | None) -> kvclient.AsyncClient:
    """Return the running event loop's client for `url`. It is closed when the loop shuts down."""
    # A client refers to its loop, so even a weak dictionary would keep an abandoned loop and its sockets.
    attributes = vars(asyncio.get_running_loop())
    if _LOOP_ATTRIBUTE not in attributes:
        owner = _own_until_shutdown()
        attributes[_LOOP_ATTRIBUTE] = (await anext(owner), owner)
    clients: _Clients[kvclient.AsyncClient] = attributes[_LOOP_ATTRIBUTE][0]
    return clients.get(url, kvclient.connect)


async def _own_until_shutdown() -> AsyncGenerator[_Clients[kvclient.AsyncClient]]:
    """Close a loop's clients in `shutdown_asyncgens`, the only hook that asyncio calls at its end."""
    clients: _Clients[kvclient.AsyncClient] = _Clients()
    try:
        yield clients
    finally:
        for client in list(clients.by_url.values()):
            await client.close()


def undecodable(key: bytes, expected: str, cause: Exception) -> kvclient.KvError:
    """Return the error for a stored value that an adapter cannot decode."""
    return kvclient.KvError(
        f"cannot decode the value as {expected} ({type(cause).__name__}: {cause}); delete the key, and if "
        "another program wrote it, give each program its own namespace",
        reason="UNDECODABLE_VALUE",
        definite=True,
        key=key,
    )


def encode_name(name: str) -> bytes:
    """Encode a framework's key of any length as a part of a key, so that different names never collide."""
    encoded = name.encode(errors="surrogatepass")
    if len(encoded) <= NAME_SIZE_BYTES_MAX:
        return encoded
    return b"\xff" + hashlib.sha256(encoded).hexdigest().encode()  # UTF-8 never contains this byte.


def clamp_ttl(seconds: float) -> float:
    """Return the nearest TTL that the cluster accepts."""
    return min(max(seconds, TTL_S_MIN), TTL_S_MAX)
