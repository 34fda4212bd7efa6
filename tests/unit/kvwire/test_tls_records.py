"""What a link hears through TLS, however the bytes are cut or changed on their way."""

from __future__ import annotations

import asyncio
import ssl
from unittest.mock import Mock

import pytest

import kvwire
from kvwire.core.tls import Tls
from tests.wire.certificates import authority


async def connected() -> tuple[Tls, bytearray, Tls, Mock, Mock]:
    """A client, and where its bytes gather from now on; a server with its socket and its link."""
    loop = asyncio.get_running_loop()
    sent = bytearray()
    client = Tls(kvwire.ssl_channel_credentials(authority().root).context, "localhost")
    server = Tls(kvwire.ssl_server_credentials([authority().server]).context)
    there = Mock(is_closing=bool, write=lambda data: loop.call_soon(server.data_received, data))
    back = Mock(is_closing=bool, write=lambda data: loop.call_soon(client.data_received, data))
    client.connection_made(there)
    server.connection_made(back)
    await asyncio.gather(client.shake_hands(), server.shake_hands())
    there.write = sent.extend
    return client, sent, server, back, Mock()


def heard(link: Mock) -> bytes:
    """All so far."""
    return b"".join(call.args[0] for call in link.data_received.call_args_list)


@pytest.mark.parametrize("size", [7, 16_384, 1 << 20])
async def test_records_in_any_pieces_arrive_whole_and_before_the_goodbye(size: int) -> None:
    """The first piece comes with the handshake's end."""
    client, sent, server, socket, link = await connected()
    client.write(said := bytes(range(256)) * 200)
    client.close()
    server.data_received(bytes(sent[:size]))
    server.carry(link)
    for at in range(size, len(sent), size):
        server.data_received(bytes(sent[at : at + size]))
    assert heard(link) == said
    assert [link.method_calls[at][0] for at in (0, -1)] == ["connection_made", "eof_received"]
    socket.close.assert_called_once()


async def test_record_with_a_flipped_bit_ends_the_connection_unheard() -> None:
    """And so is all behind it."""
    client, sent, server, socket, link = await connected()
    server.carry(link)
    client.write(b"damaged")
    sent[-1] ^= 1
    client.write(b"whole")
    server.data_received(bytes(sent))
    socket.abort.assert_called_once()
    server.connection_lost(None)
    assert heard(link) == b""
    assert isinstance(link.connection_lost.call_args.args[0], ssl.SSLError)
