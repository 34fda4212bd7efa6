"""A client for the `kvapi.v1.Keyspaces` service, which administers and reads the keyspaces of etcd's API."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

from kvapi.v1 import keyspaces_pb2 as pb
from kvapi.v1.etcd_pb2 import EtcdEvent, EtcdKeyValue, EtcdRangeRequest
from kvapi.v1.keyspaces_pb2_grpc import KeyspacesStub
from kvcommon.keyspaces import NAME_PATTERN, NAME_RULE
from kvctl.cli.errors import CliError, ExitCode, from_rpc_error, usage
from kvctl.remote.admin import Admin
from kvctl.remote.retries import Retrier

DROP_POLL_INTERVAL_S = 0.1
IN_FLIGHT_MAX = 64
PAGE_KEYS_MAX = 500
PAGE_SIZE_BYTES_TARGET = 4 << 20


class KeyspaceClient:
    """Sends requests to one keyspace. Each request has the whole timeout of `admin`."""

    def __init__(self, admin: Admin, name: str, patience_s: float = 0) -> None:
        """Create a client that repeats a request for `patience_s` seconds after a transient error.

        Raise a usage error if `name` cannot be the name of a keyspace.
        """
        if not NAME_PATTERN.fullmatch(name):
            raise usage(f"{name!r} is not a valid name for a keyspace", NAME_RULE)
        self.admin = admin
        self.name = name
        self._retrier = Retrier(patience_s)

    def read(self, **operation: Any) -> pb.KeyspaceResponse:
        """Send a request that needs read permission. The arguments are fields of `KeyspaceRequest`."""
        return self._call("Keyspace", pb.KeyspaceRequest(keyspace=self.name, **operation))

    def change(self, **operation: Any) -> pb.KeyspaceResponse:
        """Send a request that needs the role admin. The arguments are fields of `KeyspaceRequest`."""
        return self._call("ChangeKeyspace", pb.KeyspaceRequest(keyspace=self.name, **operation))

    def change_once(self, kind: str, **operation: Any) -> None:
        """Do the same as `change` for a request that is refused with `kind` once it has taken effect."""
        try:
            self.change(**operation)
        except CliError as error:
            if kind_of(error) != kind:
                raise

    def call_admin[Response](self, send: Callable[[Admin], Response]) -> Response:
        """Make a repeatable call to another service of the cluster, with the same timeout and retries."""

        def attempt() -> Response:
            self.admin.restart_timeout()
            return send(self.admin)

        return self._retrier.call(attempt)

    def _call(self, method: str, request: pb.KeyspaceRequest) -> pb.KeyspaceResponse:
        may_be_too_large = request.range.limit > 1 or request.HasField("changes")  # See `keys`.
        return self._retrier.call(
            partial(_call, self.admin, method, request),
            lambda error: error.reason == "OVERLOADED" and may_be_too_large,
        )

    def call_all(
        self, method: str, operations: Sequence[dict[str, Any]], ignored: Sequence[str] = ()
    ) -> list[pb.KeyspaceResponse]:
        """Send repeatable requests to a method of the service, with many in flight.

        A request whose refusal has a kind in `ignored` gets an empty response.
        """

        def send(part: Sequence[dict[str, Any]], stub: Any, timeout_s: float) -> list[pb.KeyspaceResponse]:
            start = getattr(stub, method).future
            calls = [start(pb.KeyspaceRequest(keyspace=self.name, **one), timeout=timeout_s) for one in part]
            return [
                pb.KeyspaceResponse()
                if call.exception() and kind_of(from_rpc_error(call.exception(), "", None)) in ignored
                else call.result()
                for call in calls
            ]

        responses: list[pb.KeyspaceResponse] = []
        for first in range(0, len(operations), IN_FLIGHT_MAX):
            part = operations[first : first + IN_FLIGHT_MAX]
            responses += self._retrier.call(partial(_at_any_node, self.admin, method, partial(send, part)))
        return responses

    def copy(self, request: pb.KeyspaceImport) -> int:
        """Send keys or events to a following keyspace, and return its revision.

        Only the keyspace knows the sizes of the values that events replace, so it may ask for single events.
        """
        try:
            return self.change(copy=request).done.header.revision
        except CliError as error:
            if kind_of(error) != "too_much_work" or len(request.events) < 2:
                raise
        return max(self.copy(single) for single in _single_events(request))

    def status(self) -> pb.KeyspaceStatus:
        """Return the keyspace's current state. Raise `CliError` if it does not exist."""
        return self.read(describe=pb.KeyspaceDescribe(linearizable=True)).status

    def find(self) -> pb.KeyspaceStatus | None:
        """Return the keyspace's current state, or None if it does not exist."""
        try:
            return self.status()
        except CliError as error:
            if kind_of(error) != "missing":
                raise
            return None

    def drop(self, info: pb.KeyspaceInfo) -> Iterator[pb.KeyspaceInfo]:
        """Delete the keyspace that `info` describes, and yield what is left of it until it is gone."""
        self.change(drop={})
        # Another client may create the keyspace again at any time.
        while (status := self.find()) is not None and status.info.created == info.created:
            yield status.info
            time.sleep(DROP_POLL_INTERVAL_S)

    def get(self, key: bytes, revision: int = 0, *, serializable: bool = False) -> EtcdKeyValue | None:
        """Return a key as of a revision, or None if it did not exist. 0 means the current revision."""
        found = self.read(range={"key": key, "revision": revision, "serializable": serializable}).range.kvs
        return found[0] if found else None

    def keys(self, revision: int, *, importing: bool = False) -> Iterator[EtcdKeyValue]:
        """Yield all keys as of a revision, in pages that adapt to the size of the values."""
        request = EtcdRangeRequest(key=b"\0", range_end=b"\0", limit=8, revision=revision)
        while True:
            try:
                page = (self.change if importing else self.read)(importing=importing, range=request).range
            except CliError as error:
                # gRPC reports a message that is too large with the same status as an overload.
                if error.reason != "OVERLOADED" or request.limit == 1:
                    raise
                request.limit = max(1, request.limit // 8)
                continue
            yield from page.kvs
            if not page.more:
                return
            request.key = page.kvs[-1].key + b"\0"
            if page.ByteSize() < PAGE_SIZE_BYTES_TARGET:
                request.limit = min(2 * request.limit, PAGE_KEYS_MAX)

    def last_changes(self, revision: int, count_max: int) -> list[EtcdEvent]:
        """Return the events of some revisions up to `revision`, with their previous versions."""
        events: list[EtcdEvent] = []
        start = max(1, revision + 1 - count_max)
        while start <= revision:
            asked = {"key": b"\0", "range_end": b"\0", "start_revision": start, "prev_kv": True}
            changes = self.read(changes=asked).changes
            events += changes.events
            start = changes.compact_revision or changes.header.revision + 1
        return events

    def leases(self, *, importing: bool = False) -> list[int]:
        """Return the ids of all leases."""
        listed = (self.change if importing else self.read)(importing=importing, lease_leases={})
        return [lease.ID for lease in listed.lease_leases.leases]

    def renew(self, leases: Sequence[int]) -> dict[int, int]:
        """Renew leases. Return their TTLs in seconds, or 0 for those that have ended."""
        responses = self.call_all("KeepAlive", [{"lease_keep_alive": {"ID": lease}} for lease in leases])
        return {response.lease.ID: response.lease.TTL for response in responses}

    def history(self, key: bytes) -> Iterator[EtcdEvent]:
        """Yield the known versions of a key from the oldest on, including the one before the history."""
        end = self.status().info.revision
        start = 0
        is_first = True
        while start <= end:
            changes = self.read(changes={"key": key, "start_revision": start, "prev_kv": is_first}).changes
            if changes.compact_revision and not is_first:
                raise CliError(
                    ExitCode.REFUSED, "COMPACTED", "the history was compacted while it was read", "try again"
                )
            if is_first and changes.events and changes.events[0].HasField("prev_kv"):
                yield EtcdEvent(kv=changes.events[0].prev_kv)
            yield from changes.events
            is_first = is_first and not changes.events
            start = changes.compact_revision or changes.header.revision + 1
        if is_first and (current := self.get(key)) is not None:
            yield EtcdEvent(kv=current)


def list_keyspaces(admin: Admin) -> list[pb.KeyspaceStatus]:
    """Return the keyspaces of all shards, sorted by name."""
    found: list[pb.KeyspaceStatus] = []
    for shard in range(len(admin.topology().shards)):
        found += _call(admin, "Keyspace", pb.KeyspaceRequest(list_shard=shard)).keyspaces.keyspaces
    return sorted(found, key=lambda status: status.info.name)


def kind_of(error: CliError) -> str:
    """Return why a keyspace has refused a request, such as "missing", or "" for any other error.

    If an earlier attempt of a change may have taken effect, this is the refusal of the last attempt.
    """
    return error.metadata.get("kind", "") if error.reason in ("KEYSPACE_ERROR", "OUTCOME_UNKNOWN") else ""


def _single_events(request: pb.KeyspaceImport) -> Iterator[pb.KeyspaceImport]:
    ordinal = request.first_ordinal
    for event, following in pairwise(request.events):
        # The copy is complete up to the revision before that of the following event.
        yield pb.KeyspaceImport(events=[event], first_ordinal=ordinal, revision=following.kv.mod_revision - 1)
        ordinal = ordinal + 1 if following.kv.mod_revision == event.kv.mod_revision else 0
    yield pb.KeyspaceImport(events=request.events[-1:], first_ordinal=ordinal, revision=request.revision)


def _call(admin: Admin, method: str, request: pb.KeyspaceRequest) -> pb.KeyspaceResponse:
    def send(stub: Any, timeout_s: float) -> pb.KeyspaceResponse:
        response: pb.KeyspaceResponse = getattr(stub, method)(request, timeout=timeout_s)
        return response

    return _at_any_node(admin, method, send)


def _at_any_node[Response](admin: Admin, method: str, send: Callable[[Any, float], Response]) -> Response:
    admin.restart_timeout()
    try:
        address, response = admin.any(send, KeyspacesStub, is_change=method == "ChangeKeyspace")
    except CliError as error:
        if kind_of(error) == "missing" and error.code is not ExitCode.OUTCOME_UNKNOWN:
            error.code = ExitCode.NOT_FOUND
        raise
    # Otherwise, each further request would wait for an unreachable node again.
    admin.endpoints.sort(key=lambda endpoint: endpoint != address)
    return response
