"""Tests of gRPC's target syntax and of the `:authority` that a channel derives from its target."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.frames import data, message, response, trailers
from tests.wire.pairs import FOREVER_S, GRPCIO, Wire, path, rpc_error, soon

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


async def authority_of(wire: Wire, target: str, options: list[tuple[str, Any]] | None = None) -> str:
    """Call a raw server and return the `:authority` it receives. "PORT" stands for the server's port."""
    async with raw.listen() as listener:
        channel = wire.insecure_channel(target.replace("PORT", str(listener.port)), options=options)
        try:
            call = asyncio.ensure_future(channel.unary_unary(path("Method"))(b"q", timeout=FOREVER_S).code())
            peer = await listener.accept()
            request = await listener.request(peer)
            await peer.take(lambda frame: frame.ends_stream)
            await peer.send(
                response(request.stream), data(request.stream, message()), trailers(request.stream)
            )
            assert await soon(call) is grpc.StatusCode.OK
        finally:
            await channel.close()
    return dict(request.fields or ())[":authority"].replace(str(listener.port), "PORT")


@pytest.mark.parametrize(
    ("target", "authority"),
    [
        ("127.0.0.1:PORT", "127.0.0.1:PORT"),
        ("localhost:PORT", "localhost:PORT"),
        ("dns:localhost:PORT", "localhost:PORT"),
        ("dns:///localhost:PORT", "localhost:PORT"),
        ("dns:///127.0.0.1:PORT", "127.0.0.1:PORT"),
        ("ipv4:127.0.0.1:PORT", "127.0.0.1:PORT"),
        ("ipv4:///127.0.0.1:PORT", "127.0.0.1:PORT"),
    ],
)
async def test_target_in_any_form_reaches_its_server(client_wire: Wire, target: str, authority: str) -> None:
    """The authority is the target without its scheme."""
    assert await authority_of(client_wire, target) == authority


async def test_default_authority_option_overrides_the_target(client_wire: Wire) -> None:
    assert (
        await authority_of(client_wire, "127.0.0.1:PORT", [("grpc.default_authority", "store.test:1")])
        == "store.test:1"
    )


@pytest.mark.parametrize("form", ["unix:{}", "unix://{}"])
async def test_unix_socket_target_has_authority_localhost(
    client_wire: Wire, tmp_path: Path, form: str
) -> None:
    """A path is not a valid authority, although grpcio sends it as one."""
    arrived: asyncio.Future[raw.Peer] = asyncio.get_running_loop().create_future()

    async def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = raw.Peer(reader, writer)
        await reader.readexactly(len(h2.PREFACE))
        peer.start()
        arrived.set_result(peer)

    where = tmp_path / "socket"
    channel = client_wire.insecure_channel(form.format(where))
    async with await asyncio.start_unix_server(on_connection, where):
        try:
            call = asyncio.ensure_future(channel.unary_unary(path("Method"))(b"q", timeout=FOREVER_S).code())
            peer = await soon(arrived)
            await peer.send(h2.settings())
            request = await peer.take(h2.HEADERS)
            received = dict(request.fields or ())[":authority"]
            assert received == (quote(str(where)[1:], "") if client_wire.name == GRPCIO else "localhost")
            await peer.take(lambda frame: frame.ends_stream)
            await peer.send(
                response(request.stream), data(request.stream, message()), trailers(request.stream)
            )
            assert await soon(call) is grpc.StatusCode.OK
            await peer.close()
        finally:
            await channel.close()


LOCALHOST = {str(found[4][0]) for found in socket.getaddrinfo("localhost", None)}


@pytest.mark.parametrize("target", ["localhost:PORT", "dns:///localhost:PORT"])
@pytest.mark.parametrize("host", sorted(LOCALHOST))
async def test_target_with_several_addresses_connects_to_the_listening_one(
    client_wire: Wire, target: str, host: str
) -> None:
    """localhost may resolve to both ::1 and 127.0.0.1."""
    server = client_wire.server()
    port = server.add_insecure_port(f"[{host}]:0" if ":" in host else f"{host}:0")
    await server.start()
    channel = client_wire.insecure_channel(target.replace("PORT", str(port)))
    try:
        call = channel.unary_unary(path("Nothing"))
        assert await soon(call(b"", timeout=FOREVER_S).code()) is grpc.StatusCode.UNIMPLEMENTED
    finally:
        await channel.close()
        await soon(server.stop(None))


@pytest.mark.parametrize(
    "target",
    ["no-such-host.invalid:1", "dns:///no-such-host.invalid:1", "unix:/no/such/socket", "127.0.0.1:1"],
)
async def test_unreachable_target_is_unavailable(client_wire: Wire, target: str) -> None:
    """With `wait_for_ready`, the call instead ends at its deadline."""
    channel = client_wire.insecure_channel(target)
    try:
        call = channel.unary_unary(path("Method"))
        assert (await rpc_error(call(b"q", timeout=FOREVER_S))).code() is UNAVAILABLE
        waiting = call(b"q", timeout=0.2, wait_for_ready=True)
        assert await soon(waiting.code()) is grpc.StatusCode.DEADLINE_EXCEEDED
    finally:
        await channel.close()
