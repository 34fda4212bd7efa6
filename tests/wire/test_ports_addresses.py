"""Tests of listen addresses: IPv4, IPv6, Unix sockets, ports in use and invalid addresses."""

from __future__ import annotations

import socket
import stat
from pathlib import Path
from urllib.parse import quote

import grpc
import pytest

from tests.wire.pairs import (
    FOREVER_S,
    GRPCIO,
    HOST,
    Context,
    Rig,
    Wire,
    path,
    rpc_error,
    service,
    soon,
    unary_unary,
)

NO_REUSEPORT = [("grpc.so_reuseport", 0)]


async def peer(request: bytes, context: Context) -> bytes:
    """Return the client's address as the server sees it."""
    return context.peer().encode()


METHODS = service(Peer=unary_unary(peer))


async def peer_seen_by(rig: Rig, target: str) -> str:
    """Call `target` and return the client's address as the server sees it."""
    return (await soon(rig.connect(target).unary_unary(path("Peer"))(b"", timeout=FOREVER_S))).decode()


def has_ipv6() -> bool:
    """Return whether this machine has an IPv6 loopback address."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


LOOPBACKS = [("ipv4", HOST), ("ipv6", "[::1]")] if has_ipv6() else [("ipv4", HOST)]


async def test_port_0_binds_a_free_port(rig: Rig) -> None:
    first, second = [await rig.serve(METHODS, address=f"{HOST}:0") for _ in range(2)]
    assert 0 < first.port != second.port > 0
    for served in (first, second):
        assert (await peer_seen_by(rig, served.target)).startswith(f"ipv4:{HOST}:")


@pytest.mark.parametrize(("family", "host"), LOOPBACKS)
async def test_server_listens_on_ipv4_and_ipv6_loopback(rig: Rig, family: str, host: str) -> None:
    """The client's target works with and without a scheme."""
    served = await rig.serve(METHODS, address=f"{host}:0")
    for target in (f"{host}:{served.port}", f"{family}:{host}:{served.port}"):
        assert (await peer_seen_by(rig, target)).startswith(f"{family}:{quote(host, ':')}:")


async def test_server_listens_on_several_addresses(rig: Rig, tmp_path: Path) -> None:
    """One `stop()` closes all listeners."""
    server = rig.pair.server.server(handlers=[METHODS])
    ports = [server.add_insecure_port(f"{HOST}:0") for _ in range(2)]
    server.add_insecure_port(f"unix:{tmp_path}/socket")
    await server.start()
    try:
        for target in (*(f"{HOST}:{port}" for port in ports), f"unix:{tmp_path}/socket"):
            assert await peer_seen_by(rig, target)
    finally:
        await soon(server.stop(None))
    for port in ports:
        with socket.socket() as probe:
            assert probe.connect_ex((HOST, port)) != 0


@pytest.mark.parametrize("form", ["unix:{}", "unix://{}"])
async def test_unix_socket_file_exists_until_the_server_stops(rig: Rig, tmp_path: Path, form: str) -> None:
    """`add_insecure_port` returns 1 for a Unix socket."""
    where = tmp_path / "socket"
    server = rig.pair.server.server(handlers=[METHODS])
    assert server.add_insecure_port(form.format(where)) == 1
    await server.start()
    try:
        assert stat.S_ISSOCK(where.stat().st_mode)
        assert (await peer_seen_by(rig, f"unix:{where}")).startswith("unix:")
        assert (await peer_seen_by(rig, f"unix://{where}")).startswith("unix:")
    finally:
        await soon(server.stop(None))
    assert not where.exists()
    assert (
        await rpc_error(rig.connect(f"unix:{where}").unary_unary(path("Peer"))(b""))
    ).code() is grpc.StatusCode.UNAVAILABLE


async def test_stale_unix_socket_file_is_replaced(rig: Rig, tmp_path: Path) -> None:
    """A killed process leaves its socket file behind."""
    where = tmp_path / "socket"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(where))
        dead.listen()
    await rig.serve(METHODS, address=f"unix:{where}")
    assert await peer_seen_by(rig, f"unix:{where}")


async def test_regular_file_at_unix_socket_path_is_not_deleted(server_wire: Wire, tmp_path: Path) -> None:
    where = tmp_path / "precious"
    where.write_text("data")
    with pytest.raises(RuntimeError):
        server_wire.server().add_insecure_port(f"unix:{where}")
    assert where.read_text() == "data"


async def test_port_in_use_raises_runtime_error(server_wire: Wire) -> None:
    """The error names the address."""
    first = server_wire.server(options=NO_REUSEPORT)
    port = first.add_insecure_port(f"{HOST}:0")
    await first.start()
    try:
        with pytest.raises(RuntimeError, match=f"{HOST}:{port}"):
            server_wire.server(options=NO_REUSEPORT).add_insecure_port(f"{HOST}:{port}")
        with pytest.raises(RuntimeError):
            server_wire.server().add_insecure_port(f"{HOST}:{port}")
    finally:
        await soon(first.stop(None))


async def test_servers_share_a_port_by_default(server_wire: Wire) -> None:
    """`grpc.so_reuseport` is on by default, so that processes can share the load."""
    first = server_wire.server(handlers=[METHODS])
    second = server_wire.server(handlers=[METHODS])
    port = first.add_insecure_port(f"{HOST}:0")
    assert second.add_insecure_port(f"{HOST}:{port}") == port
    for server in (first, second):
        await server.start()
    for server in (first, second):
        await soon(server.stop(None))


@pytest.mark.parametrize("grace", [None, 1])
async def test_port_is_free_as_soon_as_the_server_has_stopped(rig: Rig, grace: float | None) -> None:
    """This holds without `grpc.so_reuseport` and with a client still connected."""
    port = 0
    for _ in range(3):
        server = rig.pair.server.server(handlers=[METHODS], options=NO_REUSEPORT)
        port = server.add_insecure_port(f"{HOST}:{port}")
        await server.start()
        try:
            channel = rig.connect(f"{HOST}:{port}", options=[("grpc.use_local_subchannel_pool", 1)])
            await soon(channel.unary_unary(path("Peer"))(b"", timeout=FOREVER_S))
        finally:
            await soon(server.stop(grace))


async def test_stop_releases_port_of_server_that_never_started(server_wire: Wire) -> None:
    """grpcio keeps the port until the process exits."""
    server = server_wire.server(options=NO_REUSEPORT)
    port = server.add_insecure_port(f"{HOST}:0")
    await soon(server.stop(None))
    other = server_wire.server(options=NO_REUSEPORT)
    if server_wire.name == GRPCIO:
        with pytest.raises(RuntimeError):
            other.add_insecure_port(f"{HOST}:{port}")
        return
    assert other.add_insecure_port(f"{HOST}:{port}") == port
    await soon(other.stop(None))


ACCEPTED_BY_GRPCIO = ["127.0.0.1:99999", "unix:"]
"""Invalid addresses that grpcio accepts: it takes the port modulo 65,536 and invents a socket name."""


@pytest.mark.parametrize(
    "address",
    [
        *ACCEPTED_BY_GRPCIO,
        "256.1.1.1:0",
        "127.0.0.1:no",
        "unix:/no/such/directory/socket",
        ":::",
        "198.51.100.1:0",
    ],
)
async def test_invalid_address_raises_runtime_error(server_wire: Wire, address: str) -> None:
    """The server can still bind another address afterwards."""
    server = server_wire.server(handlers=[METHODS])
    if server_wire.name != GRPCIO or address not in ACCEPTED_BY_GRPCIO:
        with pytest.raises(RuntimeError):
            server.add_insecure_port(address)
    assert server.add_insecure_port(f"{HOST}:0") > 0
    await soon(server.stop(None))


async def test_server_listens_on_host_name(rig: Rig) -> None:
    """The server binds the addresses of the name to one port."""
    served = await rig.serve(METHODS, address="localhost:0")
    assert (await peer_seen_by(rig, f"localhost:{served.port}")).startswith(
        ("ipv4:127.0.0.1:", "ipv6:%5B::1%5D:")
    )
    assert (await peer_seen_by(rig, served.target)).startswith("ipv4:127.0.0.1:")
