"""Tests of what the TLS layer delivers to its protocol when records are fragmented or corrupted."""

from __future__ import annotations

import asyncio
import ssl
from unittest.mock import Mock

import pytest

import kvwire
from kvwire.core.tls import Tls
from tests.wire.certificates import authority


async def connected() -> tuple[Tls, bytearray, Tls, Mock, Mock]:
    """Complete a TLS handshake in memory.

    Returns:
        The client, a buffer that collects its later output, the server, the server's mock socket, and a mock
        protocol to attach to the server.
    """
    loop = asyncio.get_running_loop()
    sent = bytearray()
    client = Tls(kvwire.ssl_channel_credentials(authority().root).context, "localhost")
    server = Tls(kvwire.ssl_server_credentials([authority().server]).context)
    client_socket = Mock(is_closing=bool, write=lambda data: loop.call_soon(server.data_received, data))
    server_socket = Mock(is_closing=bool, write=lambda data: loop.call_soon(client.data_received, data))
    client.connection_made(client_socket)
    server.connection_made(server_socket)
    await asyncio.gather(client.handshake(), server.handshake())
    client_socket.write = sent.extend
    return client, sent, server, server_socket, Mock()


def received(protocol: Mock) -> bytes:
    """Return all plaintext that the protocol has received."""
    return b"".join(call.args[0] for call in protocol.data_received.call_args_list)


@pytest.mark.parametrize("size", [7, 16_384, 1 << 20])
async def test_fragmented_records_are_delivered_intact_before_eof(size: int) -> None:
    """The first fragment arrives before the protocol is attached."""
    client, sent, server, socket, protocol = await connected()
    client.write(plaintext := bytes(range(256)) * 200)
    client.close()
    server.data_received(bytes(sent[:size]))
    server.attach(protocol)
    for at in range(size, len(sent), size):
        server.data_received(bytes(sent[at : at + size]))
    assert received(protocol) == plaintext
    assert [protocol.method_calls[at][0] for at in (0, -1)] == ["connection_made", "eof_received"]
    socket.close.assert_called_once()


async def test_corrupt_record_aborts_the_connection() -> None:
    """Neither the corrupt record nor any later one is delivered."""
    client, sent, server, socket, protocol = await connected()
    server.attach(protocol)
    client.write(b"damaged")
    sent[-1] ^= 1
    client.write(b"whole")
    server.data_received(bytes(sent))
    socket.abort.assert_called_once()
    server.connection_lost(None)
    assert received(protocol) == b""
    assert isinstance(protocol.connection_lost.call_args.args[0], ssl.SSLError)
