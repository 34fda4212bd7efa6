"""Tests of mutual TLS: client certificate verification and the identity that handlers see."""

from __future__ import annotations

import ast
from typing import Any

import grpc
import pytest

from tests.wire.certificates import CLIENT_NAMES, Pair, authority, untrusted_authority
from tests.wire.pairs import FOREVER_S, Context, Rig, path, rpc_error, service, soon, unary_unary

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


async def who(request: bytes, context: Context) -> bytes:
    """Return the client's identity as the handler sees it."""
    identity = {
        "auth": {key: list(values) for key, values in context.auth_context().items()},
        "identities": context.peer_identities(),
        "key": context.peer_identity_key(),
        "peer": context.peer(),
    }
    return repr(identity).encode()


METHODS = service(Who=unary_unary(who))


async def fetch_identity(rig: Rig, server: Any, client: Any) -> dict[str, Any]:
    """Make a call with the given credentials, and return the identity that the handler saw."""
    at = await rig.serve(METHODS, credentials=server)
    channel = rig.connect(f"localhost:{at.port}", credentials=client)
    answer: dict[str, Any] = ast.literal_eval(
        (await soon(channel.unary_unary(path("Who"))(b"", timeout=FOREVER_S))).decode()
    )
    return answer


def mtls_server(rig: Rig) -> Any:
    """Return server credentials that require a client certificate."""
    return rig.pair.server.ssl_server_credentials([authority().server], authority().root, True)


def mtls_client(rig: Rig, certificate: Pair) -> Any:
    """Return client credentials that present `certificate`."""
    return rig.pair.client.ssl_channel_credentials(authority().root, certificate.key, certificate.chain)


async def test_client_identity_is_its_subject_alternative_names(rig: Rig) -> None:
    """The auth context also holds the common name, the certificate and the transport type."""
    identity = await fetch_identity(rig, mtls_server(rig), mtls_client(rig, authority().client))
    names = [name.encode() for name in CLIENT_NAMES]
    assert identity["identities"] == names
    assert identity["key"] == "x509_subject_alternative_name"
    auth = identity["auth"]
    assert auth["x509_subject_alternative_name"] == names
    assert auth["x509_common_name"] == [b"the client"]
    assert auth["transport_security_type"] == [b"ssl"]
    assert auth["peer_dns"] == [CLIENT_NAMES[0].encode()]
    assert auth["peer_ip"] == [CLIENT_NAMES[1].encode()]
    certificate = auth["x509_pem_cert"][0].strip()
    assert authority().client.chain.startswith(certificate)
    assert identity["peer"].startswith("ipv4:127.0.0.1:")


async def test_client_identity_falls_back_to_common_name(rig: Rig) -> None:
    identity = await fetch_identity(
        rig, mtls_server(rig), mtls_client(rig, authority().issue_without_names("only this"))
    )
    assert (identity["key"], identity["identities"]) == ("x509_common_name", [b"only this"])


async def test_client_without_a_certificate_is_rejected(rig: Rig) -> None:
    client = rig.pair.client.ssl_channel_credentials(authority().root)
    assert (await rpc_error(fetch_identity(rig, mtls_server(rig), client))).code() is UNAVAILABLE


async def test_client_with_certificate_from_untrusted_ca_is_rejected(rig: Rig) -> None:
    client = mtls_client(rig, untrusted_authority().issue(*CLIENT_NAMES))
    assert (await rpc_error(fetch_identity(rig, mtls_server(rig), client))).code() is UNAVAILABLE


@pytest.mark.parametrize("roots", [True, False])
async def test_client_certificate_is_not_requested_unless_required(rig: Rig, roots: bool) -> None:
    """This holds whether or not the server has root certificates."""
    server = rig.pair.server.ssl_server_credentials(
        [authority().server], authority().root if roots else None, False
    )
    identity = await fetch_identity(rig, server, mtls_client(rig, authority().client))
    assert identity["identities"] is None
    assert identity["key"] is None
    assert identity["auth"]["transport_security_type"] == [b"ssl"]


async def test_plaintext_client_has_no_identity(rig: Rig) -> None:
    identity = await fetch_identity(rig, None, None)
    assert (identity["identities"], identity["key"]) == (None, None)
    assert identity["auth"].get("transport_security_type") != [b"ssl"]


async def test_rejected_clients_do_not_affect_valid_ones(rig: Rig) -> None:
    at = await rig.serve(METHODS, credentials=mtls_server(rig))
    for _ in range(5):
        channel = rig.connect(
            f"localhost:{at.port}", credentials=rig.pair.client.ssl_channel_credentials(authority().root)
        )
        assert (
            await rpc_error(channel.unary_unary(path("Who"))(b"", timeout=FOREVER_S))
        ).code() is UNAVAILABLE
    good = rig.connect(f"localhost:{at.port}", credentials=mtls_client(rig, authority().client))
    assert b"the client" in await soon(good.unary_unary(path("Who"))(b""))
