"""Tests that the server measures the CPU cost of TLS handshakes in order to pace them."""

from __future__ import annotations

from itertools import count
from unittest.mock import patch

import kvwire
from kvwire.server.handshakes import Handshakes
from tests.wire.certificates import authority
from tests.wire.pairs import soon


async def test_completed_handshake_reports_its_cpu_time() -> None:
    """The time covers both server steps, each of which takes at least one second on the fake clock."""
    server = kvwire.server()
    port = server.add_secure_port("127.0.0.1:0", kvwire.ssl_server_credentials([authority().server]))
    await server.start()
    trust = kvwire.ssl_channel_credentials(authority().root)
    options = [("grpc.ssl_target_name_override", "localhost")]
    try:
        with (
            patch.object(Handshakes, "on_handshake_done") as reported,
            patch("time.thread_time", count().__next__),
        ):
            async with kvwire.secure_channel(f"127.0.0.1:{port}", trust, options) as channel:
                await soon(channel.channel_ready())
    finally:
        await server.stop(0)
    reported.assert_called_once()
    assert reported.call_args.args[0] >= 2
