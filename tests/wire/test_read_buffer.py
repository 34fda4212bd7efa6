"""Tests that a client on asyncio's event loop reads into a reused buffer."""

from __future__ import annotations

import tracemalloc

import pytest

from tests.wire.certificates import authority
from tests.wire.pairs import FOREVER_S, WIRES, Context, Pair, opened, path, service, unary_unary

ASYNCIO_READ_SIZE_BYTES = 256 * 1024
"""The size that asyncio (Python 3.11 to 3.14) allocates for each read of a plain protocol."""


async def echo(request: bytes, context: Context) -> bytes:
    return request


@pytest.mark.parametrize("uses_tls", [False, True])
@pytest.mark.usefixtures("real_clock")
async def test_small_response_needs_no_large_allocation(uses_tls: bool) -> None:
    """The server is grpcio, because tracemalloc does not see its reads."""
    server, client = WIRES
    async with opened(Pair(server, client)) as rig:
        served = await rig.serve(
            service(Echo=unary_unary(echo)),
            credentials=server.ssl_server_credentials([authority().server]) if uses_tls else None,
        )
        credentials = client.ssl_channel_credentials(authority().root) if uses_tls else None
        call = rig.connect(f"localhost:{served.port}", credentials=credentials).unary_unary(path("Echo"))
        large = bytes(range(256)) * 4096
        assert await call(large, timeout=FOREVER_S) == large
        tracemalloc.start()
        try:
            assert await call(b"small", timeout=FOREVER_S) == b"small"
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < ASYNCIO_READ_SIZE_BYTES
