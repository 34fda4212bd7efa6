"""The pace of TLS handshakes follows what they cost."""

from __future__ import annotations

from itertools import count
from unittest.mock import patch

import kvwire
from kvwire.server.handshakes import Handshakes
from tests.wire.certificates import authority
from tests.wire.pairs import soon


async def test_handshake_that_has_ended_tells_the_pace_its_processor_time() -> None:
    """Of both steps of the server; by this clock each takes a second at least."""
    server = kvwire.server()
    port = server.add_secure_port("127.0.0.1:0", kvwire.ssl_server_credentials([authority().server]))
    await server.start()
    trust = kvwire.ssl_channel_credentials(authority().root)
    options = [("grpc.ssl_target_name_override", "localhost")]
    try:
        with patch.object(Handshakes, "on_computed") as told, patch("time.thread_time", count().__next__):
            async with kvwire.secure_channel(f"127.0.0.1:{port}", trust, options) as channel:
                await soon(channel.channel_ready())
    finally:
        await server.stop(0)
    told.assert_called_once()
    assert told.call_args.args[0] >= 2
