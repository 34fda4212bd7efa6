"""Tests that a connection stops sending when its transport's write buffer is full."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import Mock

import pytest

from kvwire.core import limits
from kvwire.core.callbacks import noop
from kvwire.core.protocol import H2Protocol


@pytest.mark.interpreted
async def test_sending_pauses_when_several_parts_fill_the_buffer() -> None:
    """Several parts are sent with `writelines`, which must call `pause_writing` as `write` does."""
    loop = asyncio.get_running_loop()
    connection = Mock(output_size=0, closed=None, is_writable=True)
    protocol = H2Protocol(loop, connection, noop, noop)
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    with theirs:
        transport, _ = await loop.create_connection(lambda: protocol, sock=ours)
        parts = [bytes(limits.WRITE_BUFFER_BYTES_MAX)] * 2
        connection.configure_mock(output_size=sum(map(len, parts)), has_more=False, take_parts=lambda: parts)
        protocol.flush()
        transport.abort()
        await asyncio.sleep(0)
    connection.set_writable.assert_called_once_with(False)
