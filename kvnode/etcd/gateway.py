"""Serves etcd's JSON gateway: the methods of `services.METHODS` over HTTP/1.1, and the health checks.

A client is authenticated from the headers, before the body is read. Only the health checks, the version and
`Authenticate` need no credentials.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from http import HTTPStatus
from typing import Any, Final

from grpc import StatusCode

from kvcommon.futures import shield
from kvnode.api.auth.authorizer import UNAUTHENTICATED_SIZE_BYTES_MAX
from kvnode.codec.messages import KeyspaceDescribe, KeyspaceRequest
from kvnode.errors import ErrorKind, KeyspaceError, KvnodeError, OutcomeUnknown, PermissionDenied
from kvnode.etcd import gateway_json
from kvnode.etcd.calls import embed
from kvnode.etcd.cluster import VERSION
from kvnode.etcd.errors import etcd_status
from kvnode.etcd.services import AUTHENTICATE, METHODS, EtcdMethod
from kvnode.etcd.session import Backend, Session, check_still_allowed
from kvnode.grpc_status import CODES
from kvnode.memory_budget import MEMORY_ADVICE
from kvnode.runtime.http_server import PLAIN_TEXT, Headers, HttpConnection, ProtocolViolation, Request
from kvnode.shard.keyspace.history import ACTIVE
from kvnode.shard.keyspace.kinds import is_logged
from kvnode.types import Seconds

REQUEST_SIZE_BYTES_MAX: Final = 15 * 1024 * 1024
"""The size of a request's JSON. In base64, the largest value takes 13.4 MiB."""
RESPONSE_SIZE_BYTES_MAX: Final = 96 * 1024 * 1024
"""The size of a response before its conversion to JSON."""
REQUEST_TIMEOUT: Final[Seconds] = 30.0
"""The time for the body of a unary request, or for one request of a stream from its first byte."""
HEALTH_TIMEOUT: Final[Seconds] = 2.0
ONE_OBJECT: Final = "the body must be exactly one complete JSON object"
RENDERED_PER_TURN_BYTES: Final = 32 * 1024
"""The JSON that a response produces before other tasks run."""
EXPLANATION_SIZE_MAX: Final = 1_024

ROUTES: Final[Mapping[str, EtcdMethod]] = {
    prefix + path: method for method in METHODS for path in method.http_paths for prefix in ("/v3", "/v3beta")
}
PUBLIC_PATHS: Final = ("/version", "/health", "/livez", "/readyz")
METADATA_HEADERS: Final = ("authorization", "token", "traceparent", "tracestate")
METADATA_PREFIX: Final = "grpc-metadata-"
JSON: Final[Headers] = (("Content-Type", "application/json"),)
HTTP_STATUSES: Final[Mapping[StatusCode, int]] = {
    StatusCode.CANCELLED: 408,
    StatusCode.INVALID_ARGUMENT: 400,
    StatusCode.DEADLINE_EXCEEDED: 504,
    StatusCode.NOT_FOUND: 404,
    StatusCode.ALREADY_EXISTS: 409,
    StatusCode.PERMISSION_DENIED: 403,
    StatusCode.RESOURCE_EXHAUSTED: 429,
    StatusCode.FAILED_PRECONDITION: 400,
    StatusCode.ABORTED: 409,
    StatusCode.OUT_OF_RANGE: 400,
    StatusCode.UNIMPLEMENTED: 501,
    StatusCode.UNAVAILABLE: 503,
    StatusCode.UNAUTHENTICATED: 401,
}
"""The HTTP status for each gRPC code. The other codes have 500."""


class Gateway:
    """Answers the HTTP requests on one keyspace's port."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._probes: dict[bool, asyncio.Task[str] | None] = {}

    async def serve(self, connection: HttpConnection, request: Request) -> None:
        """Send the response to one request."""
        method = ROUTES.get(request.path)
        allowed = ("GET", "HEAD") if method is None else ("POST",)
        if method is None and request.path not in PUBLIC_PATHS:
            await connection.respond(404, PLAIN_TEXT, b"Not Found\n")
        elif request.method not in allowed:
            headers = (*PLAIN_TEXT, ("Allow", ", ".join(allowed)))
            await connection.respond(405, headers, b"Method Not Allowed\n")
        elif method is None:
            await connection.respond(*await self._public_response(request))
        else:
            try:
                await self._call(connection, request, method)
            except KvnodeError as error:
                await _send_error(connection, error, method.response_streaming)

    async def _call(self, connection: HttpConnection, request: Request, method: EtcdMethod) -> None:
        headers = dict(request.headers)
        if "origin" in headers:
            # Any web page can make a browser send a POST to a local port, with the browser's certificate.
            raise PermissionDenied("the request has the header Origin, but web pages may not use this port")
        metadata = [
            (name.removeprefix(METADATA_PREFIX), value)
            for name, value in request.headers
            if name in METADATA_HEADERS or name.startswith(METADATA_PREFIX)
        ]
        session = Session(
            self._backend, method.label, connection.auth_context, metadata, connection.peer, sender=connection
        )
        response_size_max = _response_size_bytes_max(self._backend)
        session.response_size_bytes_max = response_size_max
        connection.add_done_callback(session.release)
        size_bytes_max = UNAUTHENTICATED_SIZE_BYTES_MAX
        if method.path != AUTHENTICATE:
            session.caller()
            connection.is_authenticated = True
            size_bytes_max = REQUEST_SIZE_BYTES_MAX
        argument: Any
        if method.request_streaming:
            argument = _read_requests(connection, method)
        elif int(headers.get("content-length", 0)) > size_bytes_max:
            raise gateway_json.too_large(size_bytes_max)
        else:
            argument = await _read_request(connection, method, size_bytes_max)
        if method.response_streaming:
            await _send_stream(connection, session, method, method.handler(session, argument))
        else:
            response = await method.handler(session, argument)
            if len(response) > response_size_max and _is_write(method, argument):
                # The error for a range would tell the client that nothing was deleted (invariant 12).
                raise OutcomeUnknown(
                    f"the delete was executed, but its response of {len(response)} bytes exceeds the JSON "
                    f"gateway's limit of {response_size_max}; leave out prev_kv, or use gRPC",
                    executed="true",
                )
            body = await _render(connection, session, method, response)
            del response  # The client may take long to read the body.
            await connection.respond(200, JSON, body)

    async def _public_response(self, request: Request) -> tuple[int, Headers, bytes]:
        if request.path == "/version":
            return 200, JSON, _to_json({"etcdserver": VERSION, "etcdcluster": VERSION})
        if request.path == "/livez":
            return 200, PLAIN_TEXT, b"ok\n"
        options = request.query.split("&")
        problem = await self._shared_probe(request.path == "/readyz" or "serializable=true" not in options)
        if problem == "ALARM NOSPACE" and (request.path == "/readyz" or "exclude=NOSPACE" in options):
            problem = ""  # A full keyspace still serves reads and deletions.
        status = 503 if problem else 200
        if request.path == "/readyz":
            return status, PLAIN_TEXT, f"{problem or 'ok'}\n".encode()
        return status, JSON, _to_json({"health": "false" if problem else "true", "reason": problem})

    async def _shared_probe(self, is_linearizable: bool) -> str:
        """Return why the keyspace is unhealthy, or "". Concurrent checks share one request to the shard."""
        probe = self._probes.get(is_linearizable)
        if probe is None or probe.done():
            probe = self._backend.tasks.start(self._probe(is_linearizable), "check a keyspace's health")
            self._probes[is_linearizable] = probe
        return "STOPPING" if probe is None else await shield(probe)

    async def _probe(self, is_linearizable: bool) -> str:
        request = KeyspaceRequest(describe=KeyspaceDescribe(linearizable=is_linearizable))
        try:
            status = (await self._backend.call_as_node(request, HEALTH_TIMEOUT)).status
        except KeyspaceError:
            return "KEYSPACE NOT ACTIVE"
        except KvnodeError:
            return "RAFT NO LEADER"
        assert status is not None
        assert status.info is not None
        if status.info.state != ACTIVE:
            return "KEYSPACE NOT ACTIVE"
        return "ALARM NOSPACE" if status.is_full else ""


def _response_size_bytes_max(backend: Backend) -> int:
    """Return the size of the largest response, which is in memory serialized, parsed and as JSON at once."""
    return min(RESPONSE_SIZE_BYTES_MAX, backend.memory.gateway_bytes // 4)


def _is_write(method: EtcdMethod, request: bytes) -> bool:
    return method.field > 0 and is_logged(KeyspaceRequest.decode(embed(b"", method.field, request)))


async def _read_request(connection: HttpConnection, method: EtcdMethod, size_bytes_max: int) -> bytes:
    """Return the only request in the body, serialized. An empty body is an empty request."""
    splitter = gateway_json.Splitter(size_bytes_max)
    text = None
    size_bytes = 0
    connection.read_timer.start(REQUEST_TIMEOUT, "the body of a request")
    while data := await connection.read_body():
        size_bytes += len(data)
        if size_bytes > size_bytes_max:
            raise gateway_json.too_large(size_bytes_max)
        connection.hold("request", size_bytes)
        splitter.feed(data)
        text = text or splitter.next_object()
        if text and (splitter.next_object() or len(splitter)):
            raise gateway_json.malformed(ONE_OBJECT)
    connection.read_timer.stop()
    if len(splitter):
        raise gateway_json.malformed(ONE_OBJECT)
    return gateway_json.parse(method.request, text or b"{}")


async def _read_requests(connection: HttpConnection, method: EtcdMethod) -> AsyncGenerator[bytes]:
    """Yield the serialized requests of a stream as they arrive."""
    splitter = gateway_json.Splitter(REQUEST_SIZE_BYTES_MAX)
    try:
        while data := await connection.read_body():
            splitter.feed(data)
            connection.hold("request", len(splitter))
            while text := splitter.next_object():
                connection.read_timer.stop()
                yield gateway_json.parse(method.request, text)
                await asyncio.sleep(0)
            if len(splitter):
                connection.read_timer.start(REQUEST_TIMEOUT, "the rest of a request")
    except ProtocolViolation as violation:
        raise gateway_json.malformed(str(violation)) from None
    if len(splitter):
        raise gateway_json.malformed("the body ends within a JSON object")


async def _send_stream(
    connection: HttpConnection, session: Session, method: EtcdMethod, responses: AsyncGenerator[bytes]
) -> None:
    """Send one chunk for each response, because some clients parse each chunk by itself."""
    async with aclosing(responses):
        async for response in responses:
            try:
                chunk = await _render(connection, session, method, response, b'{"result":', b"}\n")
            except KvnodeError as error:
                raise session.stream_ending(error) from None
            await connection.send_chunk(200, JSON, chunk)
            del response, chunk  # The next response may be hours away.
            connection.hold("response", 0)
    await connection.send_chunk(200, JSON, b"")
    await connection.end_chunks()


async def _render(
    connection: HttpConnection,
    session: Session,
    method: EtcdMethod,
    response: bytes,
    before: bytes = b"",
    after: bytes = b"",
) -> bytearray:
    """Return the JSON of a serialized response. A large one takes turns with other work."""
    size_max = _response_size_bytes_max(session.backend)
    if len(response) > size_max:
        advice = f", or {MEMORY_ADVICE}" if size_max < RESPONSE_SIZE_BYTES_MAX else ""
        raise KeyspaceError(
            f"the response has {len(response)} bytes, but the JSON gateway's limit is "
            f"{size_max}; read the range in pages with a limit, or use gRPC{advice}",
            kind=ErrorKind.TOO_MUCH_WORK,
        )
    authorization = session.response_authorization
    text = bytearray(before)
    turn_end = RENDERED_PER_TURN_BYTES
    for piece in gateway_json.render(method.response.FromString(response)):
        text += piece
        if len(text) > turn_end:
            turn_end = len(text) + RENDERED_PER_TURN_BYTES
            connection.hold("response", 2 * len(response) + len(text))  # It exists serialized and parsed.
            await asyncio.sleep(0)
            check_still_allowed(authorization)
    text += after
    connection.hold("response", len(response) + len(text))
    return text


async def _send_error(connection: HttpConnection, error: KvnodeError, is_stream: bool) -> None:
    """Send etcd's form of an error. The node's own explanation travels in a header."""
    code, text = etcd_status(error)
    status = HTTP_STATUSES.get(CODES[code], 500)
    explanation = error.message[:EXPLANATION_SIZE_MAX].encode("unicode_escape").decode().strip()
    headers = (*JSON, ("Kvnode-Explanation", explanation))
    if not is_stream:
        await connection.respond(status, headers, _to_json({"error": text, "code": code, "message": text}))
        return
    # etcd 3.6 calls the code `code`, and earlier versions call it `grpc_code`.
    details = {"code": code, "grpc_code": code, "http_code": status, "message": text}
    chunk = _to_json({"error": details | {"http_status": HTTPStatus(status).phrase}}) + b"\n"
    await connection.send_chunk(status, headers, chunk)
    await connection.end_chunks()


def _to_json(members: Mapping[str, Any]) -> bytes:
    return json.dumps(members, separators=(",", ":")).encode()
