"""A client of the etcd cluster that a migration copies from, or back to."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Self

import grpc

from kvapi.v1 import etcd_pb2 as pb
from kvcommon.transport import etcd_channel
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.options import parse_endpoints
from kvctl.remote.retries import Retrier, is_transient

PAGE_KEYS = 500
READ_AHEAD_SIZE_BYTES = 4 << 20
"""The size of changes after which the watch is not read until the copy has taken them."""
IDLE_AFTER_S = 0.05
"""A promotion may have to wait this long for the watch while the applications are cut off."""
IN_FLIGHT_MAX = 128
STREAM_RENEWALS_MAX = 1_000
"""A stream of renewals must end within the timeout."""
WATCH_RETRY_DELAY_S = 0.2
LEADER_SEARCH_TIMEOUT_S = 0.5
OPTIONS = [
    ("grpc.max_receive_message_length", -1),  # etcd does not limit the size of a page or a revision.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.keepalive_time_ms", 30_000),  # etcd disconnects a client that pings more often than every 5 s.
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.use_local_subchannel_pool", 1),
]
TRANSIENT = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED")
"""The gRPC statuses after which another member, or a later attempt, may succeed."""
TRANSIENT_TEXTS = ("too many requests", "context deadline exceeded", "context canceled")
"""The errors of that kind that etcd reports with other statuses."""
LEASE_EXISTS = "etcdserver: lease already exists"
LEASE_NOT_FOUND = "etcdserver: requested lease not found"
HINTS = {
    "request is too large": "raise etcd's --max-request-bytes",
    "larger than max": "raise etcd's --max-request-bytes",
    "too many operations": "raise etcd's --max-txn-ops",
    "database space exceeded": "raise etcd's --quota-backend-bytes, and run etcdctl alarm disarm",
}


@dataclass(frozen=True)
class EtcdAccess:
    """The files and the user with which kvctl connects to etcd."""

    ca: Path | None = None
    certificate: Path | None = None
    key: Path | None = None
    user: str = ""
    password: str = field(default="", repr=False)
    option: str = "--from"
    """The option that names the cluster, for error messages."""

    def credentials(self) -> grpc.ChannelCredentials:
        """Return the credentials for TLS. Without `ca`, gRPC trusts its default authorities."""
        if (self.certificate is None) != (self.key is None):
            raise usage(f"{self.option}-cert and {self.option}-key must be given together")
        ca, key, chain = (
            path.read_bytes() if path else None for path in (self.ca, self.key, self.certificate)
        )
        return grpc.ssl_channel_credentials(ca, key, chain)


class EtcdCluster:
    """The connections to the members of an etcd cluster. Use it as a context manager to close them.

    After a transient error, a request is repeated for as long as its timeout.
    """

    def __init__(self, urls: str, access: EtcdAccess, timeout_s: float) -> None:
        """Create a client of comma-separated URLs. It uses TLS for https://, or if `access` names a file."""
        parts = [url.strip().rstrip("/") for url in urls.split(",")]
        has_tls = any(url.startswith("https://") for url in parts) or any(
            (access.ca, access.certificate, access.key)
        )
        if has_tls and any(url.startswith("http://") for url in parts):
            raise usage(
                f"{access.option} has a URL with http://, but other arguments ask for TLS", "use https://"
            )
        hosts = ",".join(url.removeprefix("http://").removeprefix("https://") for url in parts)
        try:
            self._addresses = parse_endpoints(hosts, access.option)
        except CliError as error:
            raise usage(
                error.message, f"give etcd's client URLs, as in {access.option} https://10.0.0.1:2379"
            ) from None
        credentials = access.credentials() if has_tls else None
        self._channels = {address: etcd_channel(address, OPTIONS, credentials) for address in self._addresses}
        self.has_tls = has_tls
        self.access = access
        self._urls = urls
        self._timeout_s = timeout_s
        self._token = ""
        self._retrier = Retrier(timeout_s)
        self._term = 0
        """The Raft term in which the addresses were put in order, or 0."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for channel in self._channels.values():
            channel.close()

    def connect_again(self, access: EtcdAccess | None = None) -> EtcdCluster:
        """Return a separate client, for another thread or with other credentials."""
        other = EtcdCluster(self._urls, access or self.access, self._timeout_s)
        if other.access.certificate == self.access.certificate:
            other._retrier = self._retrier  # It knows whether etcd accepts such a connection.
        return other

    def revision(self) -> int:
        """Return etcd's current revision. If the leader has changed, find the new one."""
        request = pb.EtcdRangeRequest(key=b"\0", count_only=True)
        header = self.call("KV/Range", request, pb.EtcdRangeResponse).header
        if header.raft_term != self._term:
            self._term = header.raft_term
            self._prefer_leader()
        return int(header.revision)

    def count(self, revision: int = 0) -> int:
        """Return the number of keys at a revision. 0 means the current one."""
        request = pb.EtcdRangeRequest(key=b"\0", range_end=b"\0", count_only=True, revision=revision)
        return int(self.call("KV/Range", request, pb.EtcdRangeResponse).count)

    def pages(self, revision: int) -> Iterator[pb.EtcdRangeResponse]:
        """Yield all keys as of a revision, in order. The `count` of a page includes the following pages."""
        request = pb.EtcdRangeRequest(key=b"\0", range_end=b"\0", limit=PAGE_KEYS, revision=revision)
        while True:
            page = self.call("KV/Range", request, pb.EtcdRangeResponse)
            yield page
            if not page.more:
                return
            request.key = page.kvs[-1].key + b"\0"

    def keys(self, revision: int) -> Iterator[pb.EtcdKeyValue]:
        """Yield all keys as of a revision, in order."""
        return (item for page in self.pages(revision) for item in page.kvs)

    def leases(self) -> list[int]:
        """Return the ids of all leases. etcd lists those first that expire first."""
        self.revision()  # A member lists leases from its own state, which this read brings up to date.
        listed = self.call("Lease/LeaseLeases", pb.EtcdEmptyRequest(), pb.EtcdLeaseLeasesResponse)
        return [lease.ID for lease in listed.leases]

    def granted_ttls_s(self, leases: Sequence[int]) -> dict[int, int]:
        """Return the TTL with which each lease was granted, or 0 if it has ended."""
        requests = [pb.EtcdLeaseTimeToLiveRequest(ID=lease) for lease in leases]
        responses = self.call_all("Lease/LeaseTimeToLive", requests, pb.EtcdLeaseTimeToLiveResponse)
        return {lease: response.grantedTTL for lease, response in zip(leases, responses, strict=True)}

    def renew(self, leases: Sequence[int]) -> dict[int, int]:
        """Renew leases on streams, without a round trip for each. Return their TTLs, or 0 if ended."""

        def send(part: Sequence[int]) -> list[tuple[int, int]]:
            start = self._channels[self._addresses[0]].stream_stream(
                "/etcdserverpb.Lease/LeaseKeepAlive",
                pb.EtcdLeaseRequest.SerializeToString,
                pb.EtcdLeaseResponse.FromString,
            )
            requests = (pb.EtcdLeaseRequest(ID=lease) for lease in part)
            responses = start(requests, timeout=self._timeout_s, metadata=self._metadata())
            return [(response.ID, max(0, response.TTL)) for response in responses]

        return dict(self._in_parts(send, leases, STREAM_RENEWALS_MAX))

    def _prefer_leader(self) -> None:
        """Call the leader first, if it is among the URLs. Other members forward renewals one at a time."""
        for address in self._addresses if len(self._addresses) > 1 else ():
            send = self._method(address, "Maintenance/Status", pb.EtcdStatusResponse)
            with suppress(grpc.RpcError):
                status = send(pb.EtcdEmptyRequest(), LEADER_SEARCH_TIMEOUT_S, self._metadata())
                if status.leader == status.header.member_id:
                    self._addresses = [address, *(other for other in self._addresses if other != address)]
                    return

    def changes(self, start_revision: int, *, prev_kv: bool = False) -> Generator[list[pb.EtcdEvent]]:
        """Yield all changes from a revision on, in whole revisions. While idle, yield empty lists."""
        failed_at = float("inf")
        while True:
            began = time.monotonic()
            # etcd accepts a watch from the compacted revision, but omits its deletes, so the revision before
            # it must be readable. The call also finds a member that responds, and renews the token.
            before = pb.EtcdRangeRequest(key=b"\0", count_only=True, revision=start_revision - 1)
            self.call("KV/Range", before, pb.EtcdRangeResponse)
            try:
                with closing(self._watch(start_revision, prev_kv)) as watch:
                    for events in watch:
                        if events:
                            start_revision = events[-1].kv.mod_revision + 1
                        if events or time.monotonic() > began + self._timeout_s:
                            failed_at = float("inf")
                        yield events
            except CliError as error:
                failed_at = min(failed_at, time.monotonic())
                if not is_transient(error) or time.monotonic() > failed_at + self._timeout_s:
                    raise
                time.sleep(WATCH_RETRY_DELAY_S)

    def _watch(self, start_revision: int, prev_kv: bool) -> Generator[list[pb.EtcdEvent]]:
        watch = self._channels[self._addresses[0]].stream_stream(
            "/etcdserverpb.Watch/Watch",
            pb.EtcdWatchRequest.SerializeToString,
            pb.EtcdWatchResponse.FromString,
        )
        create = pb.EtcdWatchCreateRequest(
            key=b"\0", range_end=b"\0", start_revision=start_revision, prev_kv=prev_kv
        )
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

    def last_changes(self, revision: int, count_max: int) -> list[pb.EtcdEvent]:
        """Return the events of some revisions up to `revision`, with their previous versions."""
        count = min(count_max, revision - 1)  # Revision 1 is the empty store.
        while count:
            events: list[pb.EtcdEvent] = []
            try:
                with closing(self.changes(revision + 1 - count, prev_kv=True)) as changes:
                    while not events or events[-1].kv.mod_revision < revision:
                        events += next(changes)
                return events
            except CliError as error:
                if error.reason != "COMPACTED":
                    raise
                count //= 2
        return []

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
            raise CliError(ExitCode.REFUSED, "PERMISSION_DENIED", message, self._access_hint())
        return response.events

    def call(self, method: str, request: Any, response: Any) -> Any:
        """Call a method such as "KV/Range", whose response has the type `response`. It may be repeated."""
        return self._retrier.call(
            partial(self._at_any_member, partial(self._send, method, request, response))
        )

    def call_all(self, method: str, requests: Sequence[Any], response: Any, ignored: str = "") -> list[Any]:
        """Do the same as `call` for each request, with many in flight.

        A request whose error has the text `ignored` gets an empty response.
        """

        def send(part: Sequence[Any]) -> list[Any]:
            start = self._method(self._addresses[0], method, response).future
            calls = [start(request, self._timeout_s, self._metadata()) for request in part]
            # No call is left in flight, where it would compete with the next attempt.
            details = [call.exception() and call.details() for call in calls]
            return [
                response() if ignored and text == ignored else call.result()
                for call, text in zip(calls, details, strict=True)
            ]

        return self._in_parts(send, requests, IN_FLIGHT_MAX)

    def _in_parts(
        self, send: Callable[[Sequence[Any]], list[Any]], items: Sequence[Any], size: int
    ) -> list[Any]:
        sends = (partial(send, items[first : first + size]) for first in range(0, len(items), size))
        return [each for one in sends for each in self._retrier.call(partial(self._at_any_member, one))]

    def _at_any_member[Response](self, send: Callable[[], Response]) -> Response:
        """Try the members in turn until one responds. That member is asked first from then on."""
        for left in reversed(range(len(self._addresses))):
            try:
                return self._as_user(send)
            except grpc.RpcError as error:
                failure = self._failure_of(error)
                if failure.code is not ExitCode.UNAVAILABLE or not left:
                    raise failure from None
                self._addresses.append(self._addresses.pop(0))
                self._term = 0
        raise AssertionError("there is at least one address")

    def _as_user[Response](self, send: Callable[[], Response]) -> Response:
        if self._token or not self.access.user:
            try:
                return send()
            except grpc.RpcError as error:
                texts = ("revision of auth store", "invalid auth token")
                is_stale = error.code().name == "UNAUTHENTICATED" or any(text in str(error) for text in texts)
                if not (self._token and is_stale):
                    raise
        self._token = ""
        login = pb.EtcdAuthenticateRequest(name=self.access.user, password=self.access.password)
        self._token = self._send("Auth/Authenticate", login, pb.EtcdAuthenticateResponse).token
        return send()

    def _send(self, method: str, request: Any, response: Any) -> Any:
        return self._method(self._addresses[0], method, response)(request, self._timeout_s, self._metadata())

    def _method(self, address: str, method: str, response: Any) -> Any:
        return self._channels[address].unary_unary(
            f"/etcdserverpb.{method}", lambda request: request.SerializeToString(), response.FromString
        )

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self._token),) if self._token else ()

    def _access_hint(self) -> str:
        return f"pass {self.access.option}-user with a user who has the role root, and set ETCDCTL_PASSWORD"

    def _failure_of(self, error: grpc.RpcError) -> CliError:
        details = error.details() or error.code().name
        message = f"etcd at {self._addresses[0]}: {details}"
        is_unavailable = error.code().name in TRANSIENT
        if (is_unavailable and details.startswith("etcdserver:")) or details.endswith(TRANSIENT_TEXTS):
            hint = "check the health and the load of etcd, and repeat the command"
            return CliError(ExitCode.UNAVAILABLE, "OVERLOADED", message, hint)
        if is_unavailable:
            option = self.access.option
            hint = f"check {option}, and whether etcd needs {option}-cacert, {option}-cert and {option}-key"
            return CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", message, hint)
        if "has been compacted" in details:
            return _compacted_error()
        if hint := next((hint for text, hint in HINTS.items() if text in details), ""):
            return CliError(ExitCode.REFUSED, "SOURCE_REFUSED", message, hint)
        is_denial = any(word in details for word in ("auth", "permission", "user name"))
        if is_denial:
            return CliError(ExitCode.REFUSED, "PERMISSION_DENIED", message, self._access_hint())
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
