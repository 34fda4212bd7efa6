"""Tests of TLS server verification and of HTTP/2 negotiation by ALPN."""

from __future__ import annotations

import asyncio
import ssl

import grpc
import pytest

from tests.wire import raw
from tests.wire.certificates import authority, untrusted_authority
from tests.wire.frames import data, message, response, trailers
from tests.wire.pairs import FOREVER_S, Context, Rig, Wire, path, rpc_error, service, soon, unary_unary
from tests.wire.serving import served

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
OVERRIDE = "grpc.ssl_target_name_override"


async def echo(request: bytes, context: Context) -> bytes:
    return request


METHODS = service(Echo=unary_unary(echo))


async def call(rig: Rig, server: object, client: object, host: str = "localhost", **options: str) -> bytes:
    """Make an echo call with the given server and client credentials, and return the response."""
    at = await rig.serve(METHODS, credentials=server)
    names = [(name.replace("__", "."), value) for name, value in options.items()]
    channel = rig.connect(f"{host}:{at.port}", credentials=client, options=names)
    answer: bytes = await soon(channel.unary_unary(path("Echo"))(b"x", timeout=FOREVER_S))
    return answer


def server_credentials(rig: Rig, *names: str) -> object:
    """Return server credentials with a certificate for `names`, or for localhost by default."""
    issued = authority().issue(*names) if names else authority().server
    return rig.pair.server.ssl_server_credentials([issued])


def client_credentials(rig: Rig) -> object:
    """Return client credentials that trust the test CA."""
    return rig.pair.client.ssl_channel_credentials(authority().root)


async def test_secure_channel_to_trusted_server_carries_calls(rig: Rig) -> None:
    """The calls include a large message that spans many TLS records."""
    at = await rig.serve(METHODS, credentials=server_credentials(rig))
    channel = rig.connect(f"localhost:{at.port}", credentials=client_credentials(rig))
    echoing = channel.unary_unary(path("Echo"))
    assert await soon(echoing(b"x")) == b"x"
    assert await soon(echoing(bytes(1_000_000))) == bytes(1_000_000)
    assert await soon(asyncio.gather(*(echoing(b"%d" % number) for number in range(50)))) == [
        b"%d" % n for n in range(50)
    ]


async def test_client_rejects_certificate_from_untrusted_ca(rig: Rig) -> None:
    client = rig.pair.client.ssl_channel_credentials(untrusted_authority().root)
    assert (await rpc_error(call(rig, server_credentials(rig), client))).code() is UNAVAILABLE


async def test_client_rejects_certificate_for_another_name(rig: Rig) -> None:
    assert (
        await rpc_error(call(rig, server_credentials(rig, "else.test"), client_credentials(rig)))
    ).code() is UNAVAILABLE


@pytest.mark.parametrize("option", [OVERRIDE, "grpc.default_authority"])
async def test_client_verifies_certificate_against_overridden_name(rig: Rig, option: str) -> None:
    """With an override, a certificate for the target's own name is rejected."""
    options = {option.replace(".", "__"): "else.test"}
    assert await call(rig, server_credentials(rig, "else.test"), client_credentials(rig), **options) == b"x"
    assert (
        await rpc_error(call(rig, server_credentials(rig), client_credentials(rig), **options))
    ).code() is UNAVAILABLE


@pytest.mark.parametrize(
    ("names", "host", "accepted"),
    [
        (("127.0.0.1",), "127.0.0.1", True),
        (("localhost",), "127.0.0.1", False),
        (("127.0.0.1",), "localhost", False),
    ],
)
async def test_ip_target_requires_ip_address_in_certificate(
    rig: Rig, names: tuple[str, ...], host: str, accepted: bool
) -> None:
    calling = call(rig, server_credentials(rig, *names), client_credentials(rig), host)
    if accepted:
        assert await calling == b"x"
    else:
        assert (await rpc_error(calling)).code() is UNAVAILABLE


async def test_client_ignores_common_name_when_certificate_has_alternative_names(rig: Rig) -> None:
    server = rig.pair.server.ssl_server_credentials([authority().issue("x.test", common_name="localhost")])
    assert (await rpc_error(call(rig, server, client_credentials(rig)))).code() is UNAVAILABLE


async def test_plaintext_and_tls_mismatch_is_unavailable(rig: Rig) -> None:
    """Neither direction hangs, and the server keeps serving."""
    at = await rig.serve(METHODS, credentials=server_credentials(rig))
    plaintext = rig.connect(f"localhost:{at.port}").unary_unary(path("Echo"))
    assert (await rpc_error(plaintext(b"x", timeout=FOREVER_S))).code() is UNAVAILABLE
    assert (await rpc_error(call(rig, None, client_credentials(rig)))).code() is UNAVAILABLE
    good = rig.connect(f"localhost:{at.port}", credentials=client_credentials(rig)).unary_unary(path("Echo"))
    assert await soon(good(b"x")) == b"x"


async def test_invalid_server_credentials_raise_at_setup(server_wire: Wire) -> None:
    """An unreadable key must not go unnoticed until the first client connects."""
    server = server_wire.server()
    with pytest.raises((RuntimeError, ValueError, OSError)):
        server.add_secure_port("127.0.0.1:0", server_wire.ssl_server_credentials([(b"no key", b"no chain")]))
    with pytest.raises(ValueError):
        server_wire.ssl_server_credentials([authority().server], None, True)
    await server.stop(None)


def context(
    protocols: list[str], newest: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED
) -> ssl.SSLContext:
    """Return a client SSL context that trusts the test CA."""
    made = ssl.create_default_context(cadata=authority().root.decode())
    made.maximum_version = newest
    if protocols:
        made.set_alpn_protocols(protocols)
    return made


@pytest.mark.parametrize("newest", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("protocols", [["h2"], ["http/1.1", "h2"]])
async def test_client_that_offers_h2_is_served(
    server_wire: Wire, protocols: list[str], newest: ssl.TLSVersion
) -> None:
    credentials = server_wire.ssl_server_credentials([authority().server])
    async with (
        served(server_wire, METHODS, credentials=credentials) as address,
        raw.connect(address, tls=context(protocols, newest), name="localhost") as peer,
    ):
        assert peer.writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
        assert (await peer.call(1, path("Echo"), b"x")).messages == [b"x"]


@pytest.mark.parametrize("protocols", [["http/1.1"], []])
async def test_server_disconnects_client_that_does_not_offer_h2(
    server_wire: Wire, protocols: list[str]
) -> None:
    """RFC 9113 §3.2 requires ALPN for HTTP/2 over TLS."""
    credentials = server_wire.ssl_server_credentials([authority().server])
    async with served(server_wire, METHODS, credentials=credentials) as address:
        try:
            async with raw.connect(address, tls=context(protocols), name="localhost") as peer:
                await peer.end()
                assert not peer.seen
        except OSError:
            pass  # The server rejected the client during the handshake.


async def test_incomplete_handshakes_do_not_block_other_clients(server_wire: Wire) -> None:
    """One client is silent, one stops in mid-handshake, and one speaks plaintext HTTP/1.1."""
    credentials = server_wire.ssl_server_credentials([authority().server])
    async with (
        served(server_wire, METHODS, credentials=credentials) as address,
        raw.connect(address, preface=b""),
        raw.connect(address, preface=b"\x16\x03\x01\x02\x00\x01"),
    ):
        async with raw.connect(address, preface=b"GET / HTTP/1.1\r\n\r\n") as lost:
            await lost.end()
        async with raw.connect(address, tls=context(["h2"]), name="localhost") as peer:
            assert (await peer.call(1, path("Echo"), b"x")).messages == [b"x"]


@pytest.mark.parametrize("protocols", [["h2"], ["http/1.1"], []])
async def test_client_requires_server_to_select_h2(client_wire: Wire, protocols: list[str]) -> None:
    """Otherwise the call fails with UNAVAILABLE."""
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority().ca.issue_cert("localhost").configure_cert(tls)
    if protocols:
        tls.set_alpn_protocols(protocols)
    async with raw.listen(tls=tls) as listener:
        channel = client_wire.secure_channel(
            f"localhost:{listener.port}", client_wire.ssl_channel_credentials(authority().root)
        )
        try:
            code = asyncio.ensure_future(channel.unary_unary(path("Echo"))(b"x", timeout=FOREVER_S).code())
            if protocols == ["h2"]:
                peer = await listener.accept()
                fields = dict((await listener.request(peer)).fields or ())
                assert (fields[":scheme"], fields[":authority"]) == ("https", f"localhost:{listener.port}")
                await peer.send(response(1), data(1, message(b"x")), trailers(1))
                assert await soon(code) is grpc.StatusCode.OK
            else:
                assert await soon(code) is UNAVAILABLE
        finally:
            await channel.close()
