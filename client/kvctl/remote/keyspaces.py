"""A client for the `kvapi.v1.Keyspaces` service, which administers and reads the keyspaces of etcd's API."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from kvapi.v1 import keyspaces_pb2 as pb
from kvapi.v1.etcd_pb2 import EtcdEvent, EtcdKeyValue
from kvapi.v1.keyspaces_pb2_grpc import KeyspacesStub
from kvcommon.keyspaces import NAME_PATTERN, NAME_RULE
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.remote.admin import Admin

DROP_POLL_INTERVAL_S = 0.1


class KeyspaceClient:
    """Sends requests to one keyspace. Each request has the whole timeout of `admin`."""

    def __init__(self, admin: Admin, name: str) -> None:
        """Raise a usage error if `name` cannot be the name of a keyspace."""
        if not NAME_PATTERN.fullmatch(name):
            raise usage(f"{name!r} is not a valid name for a keyspace", NAME_RULE)
        self._admin = admin
        self.name = name

    def read(self, **operation: Any) -> pb.KeyspaceResponse:
        """Send a request that needs read permission. The arguments are fields of `KeyspaceRequest`."""
        return _call(self._admin, "Keyspace", pb.KeyspaceRequest(keyspace=self.name, **operation))

    def change(self, **operation: Any) -> pb.KeyspaceResponse:
        """Send a request that needs the role admin. The arguments are fields of `KeyspaceRequest`."""
        return _call(self._admin, "ChangeKeyspace", pb.KeyspaceRequest(keyspace=self.name, **operation))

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
    admin.restart_timeout()
    response: pb.KeyspaceResponse
    try:
        address, response = admin.any(
            lambda stub, timeout_s: getattr(stub, method)(request, timeout=timeout_s),
            KeyspacesStub,
            is_change=method == "ChangeKeyspace",
        )
    except CliError as error:
        if kind_of(error) == "missing" and error.code is not ExitCode.OUTCOME_UNKNOWN:
            error.code = ExitCode.NOT_FOUND
        raise
    # Otherwise, each further request would wait for an unreachable node again.
    admin.endpoints.sort(key=lambda endpoint: endpoint != address)
    return response
