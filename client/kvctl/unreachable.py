"""Why no node answers: nothing listens there, nobody knows the host, or somebody listens who is not a node.

Owns one short look at each address after a command has failed there: what gRPC says of it tells none of these apart. It sends
nothing but greetings: HTTP/2's, HTTP/1's, TLS's.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from kvctl.failures import ExitCode, Failure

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
PLAIN = "it does not speak TLS, and credentials were given"
UNTRUSTED = "its certificate is not trusted"
NOT_LET_IN = "it does not take the certificate of these credentials"
STRANGER = "it speaks another protocol, not gRPC"

ADVICE = {
    UNKNOWN_HOST: "check its spelling, or give an IP address: --endpoints 10.0.0.1:7401",
    SILENT: "does the node hang, or is this another service? See the node's log",
    TLS: "if it is a node: --credentials DIR",
    PLAIN: "leave out --credentials, and unset KVCLIENT_CREDENTIALS",
    UNTRUSTED: "is ca.crt that of this cluster, and has the node's certificate expired? See kvnode doctor there",
    NOT_LET_IN: "has it expired, or is it of another authority? See kvctl cert list",
} | dict.fromkeys((METRICS, HTTP, STRANGER), "give the address that a node has as node.listen: --endpoints HOST:PORT")
STARTED = "start a playground: kvctl cluster up; see what runs: kvctl cluster status; name other nodes: --endpoints"


def nobody_answers(endpoints: Sequence[str], why: str, reason: str = "UNAVAILABLE") -> Failure:
    """Not one of the nodes that the command knows can be reached. `why`: what is said where a look finds nothing wrong."""
    with ThreadPoolExecutor(len(endpoints)) as looking:
        found = {endpoint: said or why for endpoint, said in zip(endpoints, looking.map(look_at, endpoints), strict=True)}
    reasons = dict.fromkeys(found.values())
    if len(reasons) == 1:
        message = f"no node answers at {', '.join(endpoints)}: {next(iter(reasons))}"
    else:
        message = f"no node answers: {'; '.join(f'at {endpoint} {said}' for endpoint, said in found.items())}"
    hint = next((ADVICE[said] for said in reasons if said in ADVICE), STARTED)
    return Failure(ExitCode.UNAVAILABLE, reason, message, hint)


def look_at(endpoint: str) -> str:
    """What is wrong with an address; empty: nothing, gRPC is spoken there."""
    has_tls = bool(os.environ.get("KVCLIENT_CREDENTIALS"))
    try:
        if has_tls and (found := _look_with_credentials(endpoint)) is not None:
            return found
        if _is_settings(_answer(endpoint, HTTP_2) or b""):
            return PLAIN if has_tls else ""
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


def _look_with_credentials(endpoint: str) -> str | None:
    """The same with TLS; None: that is not spoken there. Raises OSError without a connection."""
    import kvwire
    from kvclient.credentials import ANY_NODE, Credentials

    own = Credentials.of_environment()
    context = kvwire.ssl_channel_credentials(own.authorities, own.key or None, own.certificate or None).context
    with _connect(endpoint) as connection:
        try:
            secure = context.wrap_socket(connection, server_hostname=ANY_NODE)
        except OSError as error:
            return UNTRUSTED if isinstance(error, ssl.SSLCertVerificationError) else None
    with secure:
        try:  # (In TLS 1.3 the handshake is over for a client before its certificate is looked at.)
            secure.sendall(HTTP_2)
            return "" if secure.recv(1) else NOT_LET_IN
        except OSError as error:
            return SILENT if isinstance(error, TimeoutError) else NOT_LET_IN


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
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with contextlib.suppress(OSError), _connect(endpoint) as connection, context.wrap_socket(connection):
        return True
    return False
