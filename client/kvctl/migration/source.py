"""A client of the etcd cluster that a migration copies. It only reads."""

from __future__ import annotations

import queue
import threading
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import grpc

from kvapi.v1 import etcd_pb2 as pb
from kvcommon.transport import etcd_channel
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.options import parse_endpoints

PAGE_KEYS = 500
READ_AHEAD_SIZE_BYTES = 4 << 20
"""The size of changes after which the watch is not read until the copy has taken them."""
IDLE_AFTER_S = 0.5
OPTIONS = [
    ("grpc.max_receive_message_length", -1),  # etcd does not limit the size of a page or a revision.
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.keepalive_time_ms", 30_000),  # etcd disconnects a client that pings more often than every 5 s.
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.use_local_subchannel_pool", 1),
]
TRANSIENT = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED")
"""The gRPC statuses after which another member, or a later attempt, may succeed."""
ACCESS_HINT = "pass --from-user with a user who may read all keys, and set ETCDCTL_PASSWORD"


@dataclass(frozen=True)
class SourceAccess:
    """The files and the user with which kvctl connects to etcd."""

    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    user: str = ""
    password: str = field(default="", repr=False)

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the credentials for TLS. Without `ca`, gRPC trusts its default authorities."""
        if (self.certificate is None) != (self.key is None):
            raise usage("--from-cert and --from-key must be given together")
        ca, key, chain = (
            path.read_bytes() if path else None for path in (self.ca, self.key, self.certificate)
        )
        return grpc.ssl_channel_credentials(ca, key, chain)


class Source:
    """The connections to the members of an etcd cluster. Use it as a context manager to close them."""

    def __init__(self, urls: str, access: SourceAccess, timeout_s: float) -> None:
        """Create a client of comma-separated URLs. It uses TLS for https://, or if `access` names a file."""
        parts = [url.strip().rstrip("/") for url in urls.split(",")]
        has_tls = any(url.startswith("https://") for url in parts) or any(
            (access.ca, access.certificate, access.key)
        )
        if has_tls and any(url.startswith("http://") for url in parts):
            raise usage("--from has a URL with http://, but other arguments ask for TLS", "use https://")
        hosts = ",".join(url.removeprefix("http://").removeprefix("https://") for url in parts)
        try:
            self._addresses = parse_endpoints(hosts, "--from")
        except CliError as error:
            raise usage(
                error.message, "give etcd's client URLs, as in --from https://10.0.0.1:2379"
            ) from None
        credentials = access.credentials() if has_tls else None
        self._channels = {address: etcd_channel(address, OPTIONS, credentials) for address in self._addresses}
        self._access = access
        self._timeout_s = timeout_s
        self._token = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for channel in self._channels.values():
            channel.close()

    def revision(self) -> int:
        """Return etcd's current revision."""
        request = pb.EtcdRangeRequest(key=b"\0", count_only=True)
        return int(self._call("KV/Range", request, pb.EtcdRangeResponse).header.revision)

    def pages(self, revision: int) -> Iterator[pb.EtcdRangeResponse]:
        """Yield all keys as of a revision, in order. The `count` of a page includes the following pages."""
        request = pb.EtcdRangeRequest(key=b"\0", range_end=b"\0", limit=PAGE_KEYS, revision=revision)
        while True:
            page = self._call("KV/Range", request, pb.EtcdRangeResponse)
            yield page
            if not page.more:
                return
            request.key = page.kvs[-1].key + b"\0"

    def leases(self) -> list[int]:
        """Return the ids of all leases."""
        listed = self._call("Lease/LeaseLeases", pb.EtcdEmptyRequest(), pb.EtcdLeaseLeasesResponse)
        return [lease.ID for lease in listed.leases]

    def granted_ttl_s(self, lease: int) -> int:
        """Return the TTL with which a lease was granted, or 0 if it has ended."""
        request = pb.EtcdLeaseTimeToLiveRequest(ID=lease)
        return int(self._call("Lease/LeaseTimeToLive", request, pb.EtcdLeaseTimeToLiveResponse).grantedTTL)

    def changes(self, start_revision: int) -> Generator[list[pb.EtcdEvent], None, None]:
        """Yield all changes from a revision on, in whole revisions. While idle, yield empty lists."""
        # etcd accepts a watch from the compacted revision, but omits its deletes, so the revision before it
        # must be readable. The call also finds a member that responds, and renews the token.
        before = pb.EtcdRangeRequest(key=b"\0", count_only=True, revision=start_revision - 1)
        self._call("KV/Range", before, pb.EtcdRangeResponse)
        watch = self._channels[self._addresses[0]].stream_stream(
            "/etcdserverpb.Watch/Watch",
            pb.EtcdWatchRequest.SerializeToString,
            pb.EtcdWatchResponse.FromString,
        )
        create = pb.EtcdWatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=start_revision)
        # With `hasleader`, a partitioned member ends the watch instead of falling silent.
        metadata = (*self._metadata(), ("hasleader", "true"))
        call = watch(iter([pb.EtcdWatchRequest(create_request=create)]), metadata=metadata)
        received: queue.Queue[Any] = queue.Queue()
        reader = threading.Thread(target=_receive, args=(call, received), daemon=True)
        reader.start()
        try:
            while True:
                yield [event for response in _take(received) for event in self._events_of(response)]
        finally:
            call.cancel()
            while reader.is_alive():  # The reader may be waiting for room in the queue.
                _take(received, timeout_s=0.01)

    def _events_of(self, response: pb.EtcdWatchResponse | grpc.RpcError | None) -> Sequence[pb.EtcdEvent]:
        if response is None:
            raise CliError(
                ExitCode.UNAVAILABLE, "UNAVAILABLE", f"etcd at {self._addresses[0]} ended the watch"
            )
        if isinstance(response, grpc.RpcError):
            raise self._failure_of(response)
        if response.compact_revision:
            raise _compacted_error()
        if response.canceled:
            message = f"etcd refused to watch all keys: {response.cancel_reason}"
            raise CliError(ExitCode.REFUSED, "PERMISSION_DENIED", message, ACCESS_HINT)
        return response.events

    def _call(self, method: str, request: Any, response: Any) -> Any:
        """Call the members in turn until one responds. That member is asked first from then on."""
        for left in reversed(range(len(self._addresses))):
            try:
                return self._call_as_user(method, request, response)
            except grpc.RpcError as error:
                failure = self._failure_of(error)
                if failure.code is not ExitCode.UNAVAILABLE or not left:
                    raise failure from None
                self._addresses.append(self._addresses.pop(0))
        raise AssertionError("there is at least one address")

    def _call_as_user(self, method: str, request: Any, response: Any) -> Any:
        if self._token or not self._access.user:
            try:
                return self._send(method, request, response)
            except grpc.RpcError as error:
                is_stale = error.code().name == "UNAUTHENTICATED" or "revision of auth store" in str(error)
                if not (self._token and is_stale):
                    raise
        self._token = ""
        login = pb.EtcdAuthenticateRequest(name=self._access.user, password=self._access.password)
        self._token = self._send("Auth/Authenticate", login, pb.EtcdAuthenticateResponse).token
        return self._send(method, request, response)

    def _send(self, method: str, request: Any, response: Any) -> Any:
        send = self._channels[self._addresses[0]].unary_unary(
            f"/etcdserverpb.{method}", type(request).SerializeToString, response.FromString
        )
        return send(request, timeout=self._timeout_s, metadata=self._metadata())

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self._token),) if self._token else ()

    def _failure_of(self, error: grpc.RpcError) -> CliError:
        details = error.details() or error.code().name
        message = f"etcd at {self._addresses[0]}: {details}"
        if error.code().name in TRANSIENT:
            hint = "check --from, and whether etcd needs --from-cacert, --from-cert and --from-key"
            return CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", message, hint)
        if "has been compacted" in details:
            return _compacted_error()
        is_denial = any(word in details for word in ("auth", "permission", "user name"))
        if is_denial:
            return CliError(ExitCode.REFUSED, "PERMISSION_DENIED", message, ACCESS_HINT)
        return CliError(ExitCode.REFUSED, "SOURCE_REFUSED", message)


def _compacted_error() -> CliError:
    return CliError(
        ExitCode.REFUSED,
        "COMPACTED",
        "etcd has compacted revisions that the copy still needs",
        "let etcd keep more history, drop the keyspace with kvctl etcd drop, and run kvctl etcd follow again",
    )


def _receive(call: Any, received: queue.Queue[Any]) -> None:
    """Queue the responses of a stream, followed by its error or None."""
    try:
        size_bytes = 0
        for response in call:
            received.put(response)
            size_bytes += response.ByteSize()
            if size_bytes >= READ_AHEAD_SIZE_BYTES:
                received.join()
                size_bytes = 0
        received.put(None)
    except grpc.RpcError as error:
        received.put(error)


def _take(received: queue.Queue[Any], timeout_s: float = IDLE_AFTER_S) -> list[Any]:
    """Wait for an item, and return it with all others that are queued, or an empty list after the timeout."""
    try:
        first = received.get(timeout=timeout_s)
    except queue.Empty:
        return []
    items = [first, *(received.get() for _ in range(received.qsize()))]
    for _ in items:
        received.task_done()
    return items
