"""Diagnoses why a command could not reach any node.

gRPC's errors do not distinguish a closed port, an unknown host and a different service. After a failure, this
module briefly probes each address with an HTTP/2 preface, an HTTP/1 request and a TLS handshake.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from kvcommon.credentials import Credentials, node_dns_name
from kvcommon.tls_errors import CLOSED_AFTER_HANDSHAKE, NO_TLS, TlsProblem, explain_tls_failure
from kvctl.cli.errors import CliError, ExitCode

CONNECTION_FAILURE_REASONS = ("CONNECT_FAILED", "CONNECTION_LOST", "UNAVAILABLE", "DEADLINE_EXCEEDED")
"""The SDK's error reasons that suggest a connection problem, for which the addresses are probed."""
PROBE_TIMEOUT_S = 0.5
"""The timeout of each step of a probe."""
REPLY_SIZE_BYTES_MAX = 1 << 16
HTTP_2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
"""The HTTP/2 preface and a SETTINGS frame, to which a gRPC server replies with SETTINGS (RFC 9113, 3.4)."""
HTTP_1 = b"GET /metrics HTTP/1.1\r\nHost: kvctl\r\nConnection: close\r\n\r\n"
"""An HTTP/1 request. It is tried second, because a node's gRPC port also replies to it."""

REFUSED = "connection refused"
UNKNOWN_HOST = "the host name does not resolve"
HOST_UNRESPONSIVE = "the host does not respond"
UNRESPONSIVE = "it accepts connections but does not respond"
METRICS = "it is a node's metrics port, not its gRPC port"
HTTP = "it speaks HTTP/1, not gRPC"
TLS = "it speaks only TLS"
OTHER_PROTOCOL = "it speaks another protocol, not gRPC"

ADVICE = {
    UNKNOWN_HOST: "check the spelling, or use an IP address: --endpoints 10.0.0.1:7401",
    UNRESPONSIVE: "the node may be hung, or this may be another service; see the node's log",
    TLS: "if this is a kvnode, pass --credentials DIR",
} | dict.fromkeys(
    (METRICS, HTTP, OTHER_PROTOCOL), "pass the node's node.listen address: --endpoints HOST:PORT"
)
DEFAULT_ADVICE = (
    "start a playground with kvctl cluster up, check it with kvctl cluster status, or pass other --endpoints"
)


def unreachable_error(
    endpoints: Sequence[str], transport_error: str, reason: str = "UNAVAILABLE", tls_advice: str = ""
) -> CliError:
    """Probe the endpoints, and return the error for a command that could reach none of them.

    `transport_error` is shown for an endpoint where the probe finds nothing wrong. `tls_advice` is set if
    that error is a TLS failure.
    """
    with ThreadPoolExecutor(len(endpoints)) as executor:
        findings = list(executor.map(diagnose_endpoint, endpoints))
    # A busy node may delay a handshake beyond PROBE_TIMEOUT_S, so a TLS failure that the command saw takes
    # precedence over a probe that timed out.
    findings = [
        TlsProblem(transport_error, tls_advice)
        if tls_advice and found in ("", UNRESPONSIVE)
        else found or transport_error
        for found in findings
    ]
    causes = [found.cause if isinstance(found, TlsProblem) else found for found in findings]
    if len(set(causes)) == 1:
        message = f"cannot reach a node at {', '.join(endpoints)}: {causes[0]}"
    else:
        each = (f"at {endpoint} {cause}" for endpoint, cause in zip(endpoints, causes, strict=True))
        message = f"cannot reach any node: {'; '.join(each)}"
    hints = (found.advice if isinstance(found, TlsProblem) else ADVICE.get(found) for found in findings)
    return CliError(ExitCode.UNAVAILABLE, reason, message, next(filter(None, hints), DEFAULT_ADVICE))


def diagnose_endpoint(endpoint: str) -> str | TlsProblem:
    """Return the problem with an endpoint, or "" if a gRPC server accepts the connection."""
    credentials = Credentials.of_environment()
    try:
        if credentials.ca_certs and (found := _probe_tls(endpoint, credentials)) is not None:
            return found
        if _is_settings(_exchange(endpoint, HTTP_2) or b""):
            return NO_TLS if credentials.ca_certs else ""
        reply = _exchange(endpoint, HTTP_1)
    except ConnectionRefusedError:
        return REFUSED
    except socket.gaierror:
        return UNKNOWN_HOST
    except OSError as error:
        return (
            HOST_UNRESPONSIVE if isinstance(error, TimeoutError) else (error.strerror or str(error)).lower()
        )
    if reply is None:
        return UNRESPONSIVE
    if reply.startswith(b"HTTP/1."):
        return METRICS if b"\nkvnode_" in reply else HTTP
    return TLS if _speaks_tls(endpoint) else OTHER_PROTOCOL


def _probe_tls(endpoint: str, credentials: Credentials) -> str | TlsProblem | None:
    """Probe over TLS. Return None if the server does not speak TLS. Raise OSError if connecting fails."""
    import kvwire
    from kvcommon.transport import channel_credentials

    loaded = channel_credentials(kvwire, credentials)
    with _connect(endpoint) as connection:
        try:
            secure = loaded.context.wrap_socket(
                connection, server_hostname=node_dns_name("", credentials.required_trust_domain)
            )
        except TimeoutError:
            return UNRESPONSIVE
        except OSError as error:
            problem = (
                explain_tls_failure(str(error), credentials) if isinstance(error, ssl.SSLError) else None
            )
            return None if problem is NO_TLS else problem
    with secure:
        try:  # In TLS 1.3, the server checks the client's certificate after the client's handshake is done.
            loaded.check_server(secure)
            secure.sendall(HTTP_2)
            return "" if secure.recv(1) else explain_tls_failure(CLOSED_AFTER_HANDSHAKE, credentials)
        except TimeoutError:
            return UNRESPONSIVE
        except OSError as error:
            return explain_tls_failure(f"{CLOSED_AFTER_HANDSHAKE}: {error}", credentials)


def _connect(endpoint: str) -> socket.socket:
    host, _, port = endpoint.rpartition(":")
    return socket.create_connection((host.strip("[]"), int(port)), timeout=PROBE_TIMEOUT_S)


def _is_settings(reply: bytes) -> bool:
    return reply[3:4] == b"\x04" and reply[5:9] == bytes(4)  # The frame's type, and stream 0.


def _exchange(endpoint: str, request: bytes) -> bytes | None:
    """Send `request` and return the start of the reply.

    The result is empty if the server closes the connection, and None on a timeout. Raises OSError if
    connecting fails.
    """
    reply = b""
    with _connect(endpoint) as connection:
        try:
            connection.sendall(request)
            while len(reply) < REPLY_SIZE_BYTES_MAX and (more := connection.recv(REPLY_SIZE_BYTES_MAX)):
                reply += more
                if _is_settings(reply):
                    break  # An HTTP/2 server now waits for requests.
        except TimeoutError:
            return reply or None
        except OSError:
            pass  # The server closed the connection.
    return reply


def _speaks_tls(endpoint: str) -> bool:
    """Return True if a TLS handshake succeeds, without verifying the certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with contextlib.suppress(OSError), _connect(endpoint) as connection, context.wrap_socket(connection):
        return True
    return False
