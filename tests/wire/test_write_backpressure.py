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
async def test_sending_pauses_although_the_transport_does_not_check_its_buffer() -> None:
    """Python 3.13.0 omits that check in `writelines`. The stubs here do the same, and send nothing."""
    loop = asyncio.get_running_loop()
    connection = Mock(output_size=0, closed=None, is_writable=True)
    protocol = H2Protocol(loop, connection, noop, noop)
    ours, theirs = socket.socketpair()
    with theirs, pytest.MonkeyPatch.context() as patch:
        transport, _ = await loop.create_connection(lambda: protocol, sock=ours)
        patch.setattr(transport, "writelines", noop)
        patch.setattr(transport, "get_write_buffer_size", lambda: limits.WRITE_BUFFER_BYTES_MAX + 1)
        connection.configure_mock(output_size=2, has_more=False, take_parts=lambda: [b"a", b"b"])
        protocol.flush()
        transport.abort()
        await asyncio.sleep(0)
    connection.set_writable.assert_called_once_with(False)
