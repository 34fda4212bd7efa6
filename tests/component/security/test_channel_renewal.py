"""Tests which inner channels a blocking client keeps after its certificate has been renewed."""

from __future__ import annotations

import gc
import queue
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from kvclient import Credentials
from kvclient._backend.sync import open_channel
from kvcommon import auth_channel
from kvcommon.transport import TRANSPORTS
from tests.support.pki import Issued

AUTHORITY = Issued("authority")


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Run an echo server with TLS, and let every RPC read the client's credentials again."""
    monkeypatch.setattr(auth_channel, "RELOAD_INTERVAL_S", 0)
    methods = {
        "Unary": grpc.unary_unary_rpc_method_handler(lambda request, _: request),
        "Stream": grpc.stream_stream_rpc_method_handler(lambda requests, _: requests),
    }
    node = Issued("n1", AUTHORITY)
    with ThreadPoolExecutor(2) as threads:
        # Like a node, the server must tolerate the pings that a client sends on a quiet connection.
        options = [("grpc.http2.max_ping_strikes", 0)]
        server = grpc.server(
            threads, [grpc.method_handlers_generic_handler("Echo", methods)], options=options
        )
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(node.key_pem, node.pem)]))
        server.start()
        yield f"127.0.0.1:{port}"
        server.stop(None).wait()


def renew(directory: Path) -> Credentials:
    return Credentials.read(Issued("admin", AUTHORITY).write(directory))


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_rarely_used_method_does_not_keep_a_superseded_channel(
    address: str, transport: str, tmp_path: Path
) -> None:
    """Such a channel has a thread and a connection, which even closing the client would not end."""
    with closing(open_channel(address, transport, renew(tmp_path))) as channel:
        codecs = {"request_serializer": bytes, "response_deserializer": bytes}
        methods = [channel.unary_unary("/Echo/Unary", **codecs) for _ in range(4)]
        used = []
        for method in methods:
            renew(tmp_path)
            assert method(b"x", timeout=30) == b"x"
            used.append(weakref.ref(channel.inner()))
        gc.collect()
        assert [inner() is not None for inner in used] == [False, False, True, True]


@pytest.mark.parametrize("transport", TRANSPORTS)
def test_stream_outlasts_several_renewals(address: str, transport: str, tmp_path: Path) -> None:
    requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    with closing(open_channel(address, transport, renew(tmp_path))) as channel:
        responses = channel.stream_stream("/Echo/Stream")(iter(requests.get, None), timeout=60)
        try:
            for _ in range(3):
                renew(tmp_path)
                channel.inner()
                gc.collect()
                requests.put(b"x")
                assert next(responses) == b"x"
        finally:
            requests.put(None)
        assert list(responses) == []
