"""A failure of TLS is reported with its cause, for each combination of client and server transport."""

from __future__ import annotations

import asyncio
import logging
import select
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import grpc
import pytest

import kvwire
from kvclient import Credentials, KvError
from kvclient.errors import InvalidArgument
from kvcommon.auth_channel import authenticated
from kvcommon.credentials import ANY_NODE, NO_CREDENTIALS
from kvcommon.status import CONNECT_FAILED, error_from, failure_of_rpc_error
from kvcommon.transport import TRANSPORTS, async_channel
from kvnode.doctor.probe import ProbeFailure, probe_node
from tests.support.pki import DAY, Issued

AUTHORITY = Issued("authority")
OTHER_AUTHORITY = Issued("other")
NODE = Issued("n1", AUTHORITY)
USER = Issued("admin", AUTHORITY)
EXPIRED: dict[str, Any] = {"begins": -9 * DAY, "ends": -DAY}

FAILURES = {
    "client expired": (
        NODE,
        Issued("admin", AUTHORITY, **EXPIRED).credentials(),
        "client's certificate has expired at 20",
    ),
    "client early": (
        NODE,
        Issued("admin", AUTHORITY, begins=DAY).credentials(),
        "client's certificate is not yet valid",
    ),
    "client foreign": (
        NODE,
        Issued("admin", OTHER_AUTHORITY).credentials(AUTHORITY),
        "does not trust the CA that issued",
    ),
    "client of a namesake": (
        NODE,
        Issued("admin", Issued("authority")).credentials(AUTHORITY),
        "CA that issued",
    ),
    "client anonymous": (NODE, Credentials(AUTHORITY.pem), "requires a client certificate"),
    "client plain": (NODE, NO_CREDENTIALS, "if the node requires TLS, give credentials"),
    "server untrusted": (NODE, USER.credentials(OTHER_AUTHORITY), "node's certificate is not trusted"),
    "server expired": (
        Issued("n1", AUTHORITY, **EXPIRED),
        USER.credentials(),
        "that of its CA, has expired",
    ),
    "server early": (
        Issued("n1", AUTHORITY, begins=DAY),
        USER.credentials(),
        "that of its CA, is not yet valid",
    ),
    "server no node": (USER, USER.credentials(), "not that of the expected node"),
    "server plain": (None, USER.credentials(), "does not speak TLS"),
}
"""The server's certificate, the client's credentials, and what the error says."""


@asynccontextmanager
async def serving(transport: str, own: Issued | None) -> AsyncIterator[str]:
    """Run a server without methods that requires a client certificate, and yield its address."""
    library: Any = kvwire if transport == "kvwire" else grpc
    server = kvwire.server() if transport == "kvwire" else grpc.aio.server()
    if own is None:
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        port = server.add_secure_port(
            "127.0.0.1:0", library.ssl_server_credentials([(own.key_pem, own.pem)], AUTHORITY.pem, True)
        )
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


async def error_of_write(transport: str, address: str, credentials: Credentials) -> KvError:
    """Return the SDK's error for one attempt. Its reason is UNIMPLEMENTED if the connection succeeds."""
    channel = authenticated(
        partial(async_channel, transport, address, [("grpc.use_local_subchannel_pool", 1)]),
        address,
        credentials,
    )
    try:
        with pytest.raises(grpc.RpcError) as caught:
            await channel.unary_unary("/no.Service/Method")(b"", timeout=30)
    finally:
        await channel.close()
    return error_from(
        failure_of_rpc_error(caught.value, address, channel), is_write=True, key=None, node=address
    )


@pytest.mark.parametrize("server", TRANSPORTS)
@pytest.mark.parametrize("client", TRANSPORTS)
@pytest.mark.parametrize("case", FAILURES)
async def test_failed_handshake_is_a_definite_error_that_names_its_cause(
    case: str, client: str, server: str
) -> None:
    """The specific advice replaces the generic advice to check that the nodes are running."""
    own, credentials, message = FAILURES[case]
    async with serving(server, own) as address:
        error = await error_of_write(client, address, credentials)
    assert message.lower() in str(error).lower()
    assert "Check that the nodes are running" not in str(error)
    assert (error.reason, error.definite) == (CONNECT_FAILED, True)


@pytest.mark.parametrize("client", TRANSPORTS)
async def test_stopped_node_is_not_blamed_on_the_certificate(client: str) -> None:
    """The certificate has expired, but no node has seen it."""
    error = await error_of_write(client, "127.0.0.1:9", FAILURES["client expired"][1])
    assert "certificate" not in str(error)


async def test_doctor_names_the_cause_of_a_failed_handshake_with_a_peer() -> None:
    async with serving("kvwire", NODE) as address:
        answer = await probe_node(address, "kvwire", credentials=NODE.credentials(OTHER_AUTHORITY))
    assert isinstance(answer, ProbeFailure)
    assert "is not trusted" in answer.reason
    assert "ca.crt" in answer.advice


async def test_rejected_client_can_still_write_and_then_read_the_alert() -> None:
    """In TLS 1.3 a client writes before it learns of the rejection. A TCP reset would hide the alert."""
    own = FAILURES["client expired"][1]
    context = kvwire.ssl_channel_credentials(own.ca_certs, own.private_key, own.cert_chain).context

    def call(address: str) -> None:
        with context.wrap_socket(
            socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), 30),
            server_hostname=ANY_NODE,
        ) as secure:
            select.select([secure], [], [], 30)
            secure.sendall(bytes(1 << 20))
            secure.recv(1)

    async with serving("kvwire", NODE) as address:
        with pytest.raises(ssl.SSLError, match="ALERT_CERTIFICATE_EXPIRED"):
            await asyncio.to_thread(call, address)


async def test_server_logs_each_reason_for_a_failed_handshake_once(caplog: pytest.LogCaptureFixture) -> None:
    """Repetitions within a minute are debug lines, and do not hide another reason."""
    caplog.set_level(logging.DEBUG, "kvwire.server.throttled_log")
    async with serving("kvwire", NODE) as address, asyncio.timeout(30):
        for case in ("client expired", "client expired", "client early", "server untrusted"):
            await error_of_write("kvwire", address, FAILURES[case][1])
        while len(caplog.records) < 4:
            await asyncio.sleep(0.01)
    warnings = sorted(record.getMessage() for record in caplog.records if record.levelno == logging.WARNING)
    # Newer versions of OpenSSL add a remark about the clock.
    warnings = [warning.removesuffix(" or the system clock is incorrect") for warning in warnings]
    assert [
        warning.removeprefix("the TLS handshake with 127.0.0.1 failed: the client") for warning in warnings
    ] == [
        " aborted it, probably because it rejects this server's certificate (TLSV1_ALERT_UNKNOWN_CA)",
        "'s certificate was rejected: certificate has expired",
        "'s certificate was rejected: certificate is not yet valid",
    ]


@pytest.mark.parametrize("transport", TRANSPORTS)
@pytest.mark.parametrize("key_type", ["ECDSA P-384", "RSA-2048"])
async def test_common_key_works_with_both_transports(key_type: str, transport: str) -> None:
    """Both the server and the client have such a key."""
    async with serving(transport, Issued("n1", AUTHORITY, key_type)) as address:
        error = await error_of_write(transport, address, Issued("admin", AUTHORITY, key_type).credentials())
    assert error.reason == "UNIMPLEMENTED"


@pytest.mark.parametrize("key_type", ["ECDSA P-521", "Ed25519"])
async def test_key_that_grpcio_lacks_works_with_kvwire_and_is_named_otherwise(key_type: str) -> None:
    """Either side may have the key, and either side may use grpcio."""
    credentials = Issued("admin", AUTHORITY, key_type).credentials()
    async with serving("kvwire", Issued("n1", AUTHORITY, key_type)) as address:
        assert (await error_of_write("kvwire", address, credentials)).reason == "UNIMPLEMENTED"
        assert key_type in str(await error_of_write("grpcio", address, USER.credentials()))
        with pytest.raises(InvalidArgument, match=key_type):
            await error_of_write("grpcio", address, credentials)
    async with serving("grpcio", NODE) as address:
        assert f"key of type {key_type}" in str(await error_of_write("kvwire", address, credentials))
