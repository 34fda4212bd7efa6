"""Why no node answers: nothing listens there, nobody knows the host, or somebody listens who is not a node.

Owns one short look at each address after a command has failed there: what gRPC says of it tells none of these apart. It sends
nothing but greetings: HTTP/2's, HTTP/1's, TLS's.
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

NOT_THERE = ("CONNECT_FAILED", "CONNECTION_LOST", "UNAVAILABLE", "DEADLINE_EXCEEDED")
"""Why an SDK could not even learn the cluster's map: reasons to look at the addresses."""
LOOK_S_MAX = 0.5
"""For each step of it; a node answers at once."""
ANSWER_SIZE_BYTES_MAX = 1 << 16
HTTP_2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"
"""How gRPC begins: the preface and SETTINGS, which are answered with SETTINGS (RFC 9113, 3.4)."""
HTTP_1 = b"GET /metrics HTTP/1.1\r\nHost: kvctl\r\nConnection: close\r\n\r\n"
"""Second, as a node answers this, too."""

REFUSED = "connection refused"
UNKNOWN_HOST = "the host name does not resolve"
HOST_SILENT = "the host does not answer"
SILENT = "it accepts connections but does not answer"
METRICS = "it serves a node's metrics, not its gRPC"
HTTP = "it speaks HTTP/1, not gRPC"
TLS = "it speaks only TLS"
STRANGER = "it speaks another protocol, not gRPC"

ADVICE = {
    UNKNOWN_HOST: "check its spelling, or give an IP address: --endpoints 10.0.0.1:7401",
    SILENT: "does the node hang, or is this another service? See the node's log",
    TLS: "if it is a node: --credentials DIR",
} | dict.fromkeys(
    (METRICS, HTTP, STRANGER), "give the address that a node has as node.listen: --endpoints HOST:PORT"
)
STARTED = (
    "start a playground: kvctl cluster up; see what runs: kvctl cluster status; name other nodes: --endpoints"
)


def nobody_answers(
    endpoints: Sequence[str], why: str, reason: str = "UNAVAILABLE", tls_advice: str = ""
) -> CliError:
    """Return the failure for a command that could reach none of its nodes.

    `why` is the transport's explanation, which is shown for an address where nothing else is found. `tls_advice` is set if
    that explanation is a failure of TLS.
    """
    with ThreadPoolExecutor(len(endpoints)) as looking:
        findings = list(looking.map(look_at, endpoints))
    # A busy node may delay a handshake beyond LOOK_S_MAX, so silence says less than a failure of TLS that the command saw.
    findings = [
        TlsProblem(why, tls_advice) if tls_advice and found in ("", SILENT) else found or why
        for found in findings
    ]
    causes = [found.cause if isinstance(found, TlsProblem) else found for found in findings]
    if len(set(causes)) == 1:
        message = f"no node answers at {', '.join(endpoints)}: {causes[0]}"
    else:
        each = (f"at {endpoint} {cause}" for endpoint, cause in zip(endpoints, causes, strict=True))
        message = f"no node answers: {'; '.join(each)}"
    hints = (found.advice if isinstance(found, TlsProblem) else ADVICE.get(found) for found in findings)
    return CliError(ExitCode.UNAVAILABLE, reason, message, next(filter(None, hints), STARTED))


def look_at(endpoint: str) -> str | TlsProblem:
    """Return what is wrong with an address, or "" if a gRPC server accepts the connection."""
    credentials = Credentials.of_environment()
    try:
        if credentials.ca_certs and (found := _look_with_credentials(endpoint, credentials)) is not None:
            return found
        if _is_settings(_answer(endpoint, HTTP_2) or b""):
            return NO_TLS if credentials.ca_certs else ""
        answer = _answer(endpoint, HTTP_1)
    except ConnectionRefusedError:
        return REFUSED
    except socket.gaierror:
        return UNKNOWN_HOST
    except OSError as error:
        return HOST_SILENT if isinstance(error, TimeoutError) else (error.strerror or str(error)).lower()
    if answer is None:
        return SILENT
    if answer.startswith(b"HTTP/1."):
        return METRICS if b"\nkvnode_" in answer else HTTP
    return TLS if _speaks_tls(endpoint) else STRANGER


def _look_with_credentials(endpoint: str, own: Credentials) -> str | TlsProblem | None:
    """Do the same over TLS. Return None if the server does not speak TLS. Raises OSError without a connection."""
    import kvwire
    from kvcommon.transport import channel_credentials

    loaded = channel_credentials(kvwire, own)
    with _connect(endpoint) as connection:
        try:
            secure = loaded.context.wrap_socket(
                connection, server_hostname=node_dns_name("", own.required_trust_domain)
            )
        except TimeoutError:
            return SILENT
        except OSError as error:
            problem = explain_tls_failure(str(error), own) if isinstance(error, ssl.SSLError) else None
            return None if problem is NO_TLS else problem
    with secure:
        try:  # In TLS 1.3, the server checks the client's certificate after the client has finished its handshake.
            loaded.check_server(secure)
            secure.sendall(HTTP_2)
            return "" if secure.recv(1) else explain_tls_failure(CLOSED_AFTER_HANDSHAKE, own)
        except TimeoutError:
            return SILENT
        except OSError as error:
            return explain_tls_failure(f"{CLOSED_AFTER_HANDSHAKE}: {error}", own)


def _connect(endpoint: str) -> socket.socket:
    host, _, port = endpoint.rpartition(":")
    return socket.create_connection((host.strip("[]"), int(port)), timeout=LOOK_S_MAX)


def _is_settings(answer: bytes) -> bool:
    return answer[3:4] == b"\x04" and answer[5:9] == bytes(4)  # The frame's type, and stream 0.


def _answer(endpoint: str, request: bytes) -> bytes | None:
    """The beginning of what comes back, empty if it hangs up; None: nothing comes. Raises OSError without a connection."""
    answer = b""
    with _connect(endpoint) as connection:
        try:
            connection.sendall(request)
            while len(answer) < ANSWER_SIZE_BYTES_MAX and (more := connection.recv(ANSWER_SIZE_BYTES_MAX)):
                answer += more
                if _is_settings(answer):
                    break  # it will go on to wait for requests
        except TimeoutError:
            return answer or None
        except OSError:
            pass  # it hung up
    return answer


def _speaks_tls(endpoint: str) -> bool:
    """Whether a handshake succeeds; whose certificate it is does not matter."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with contextlib.suppress(OSError), _connect(endpoint) as connection, context.wrap_socket(connection):
        return True
    return False
