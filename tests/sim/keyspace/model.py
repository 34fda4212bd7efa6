"""A keyspace's history, and etcd's requests as pure functions of it. It shares no code with the product."""

from __future__ import annotations

import math
import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from google.protobuf import text_format

from kvapi.v1 import etcd_pb2 as pb
from tests.sim.history import Violation

State = Mapping[bytes, pb.EtcdKeyValue]
NO_END = b"\0"
KEYSPACE = "tested"
"""The name of the simulator's keyspace."""
NO_GAPS = "a keyspace's revisions have no gaps"
REPLAYS = "a keyspace's history replays to its keys"

_COMPARED = ("version", "create_revision", "mod_revision", "value", "lease")
"""The field for each `CompareTarget`."""
_RELATIONS = (operator.eq, operator.gt, operator.lt, operator.ne)
"""The relation for each `CompareResult`."""
_SORTED_BY = ("key", "version", "create_revision", "mod_revision", "value")
"""The field for each `SortTarget`."""


class MissingRevision(Exception):
    """A revision is not in the recorded history."""


def show(*messages: Any) -> str:
    """Format messages as one line."""
    return ", ".join(f"{{{text_format.MessageToString(each, as_one_line=True)}}}" for each in messages)


def covers(request: Any, key: bytes) -> bool:
    """Return True if `key` is in the range that a request names with `key` and `range_end`."""
    end = getattr(request, "range_end", b"")
    return bool(key == request.key if not end else request.key <= key and (end == NO_END or key < end))


def _selected(state: State, request: Any) -> list[pb.EtcdKeyValue]:
    return [state[key] for key in sorted(state) if covers(request, key)]


def _put_event(state: State, revision: int, key: bytes, value: bytes, lease: int) -> pb.EtcdEvent:
    old = state.get(key)
    new = pb.EtcdKeyValue(
        key=key,
        value=value,
        lease=lease,
        mod_revision=revision,
        create_revision=old.create_revision if old else revision,
        version=old.version + 1 if old else 1,
    )
    return pb.EtcdEvent(kv=new, prev_kv=old)


def _delete_event(state: State, revision: int, key: bytes) -> pb.EtcdEvent:
    tombstone = pb.EtcdKeyValue(key=key, mod_revision=revision)
    return pb.EtcdEvent(type=pb.EtcdEvent.DELETE, kv=tombstone, prev_kv=state.get(key))


def _apply(state: dict[bytes, pb.EtcdKeyValue], event: pb.EtcdEvent) -> None:
    if event.type == event.DELETE:
        state.pop(event.kv.key, None)
    else:
        state[event.kv.key] = event.kv


class KeyspaceHistory:
    """The events of each revision, and the keys after it. A drop or a restore begins another history."""

    def __init__(self, cluster_id: int = 0, created_at: int = 0) -> None:
        """`cluster_id` is that of the history's responses, or 0 if all responses belong to it."""
        self.cluster_id = cluster_id
        self.created_at = created_at
        """The tick at which the keyspace was created again, or 0 if it is the first of its name."""
        self.dropped_at: float = math.inf
        self.first_revision = 1
        self.revision = 1
        self.events: dict[int, Sequence[pb.EtcdEvent]] = {}
        self.states: dict[int, State] = {1: {}}
        self.compactions: list[tuple[int, int]] = []
        """The earliest tick at which each compaction may have happened, and its revision."""
        self.stepped: dict[int, Sequence[pb.EtcdEvent]] = {}
        """The events of the revisions that were deleted in steps."""
        self.empty_deletions: list[int] = []
        """The revisions that deletions in steps would have got if they had found a key."""

    def append(self, revision: int, events: Sequence[pb.EtcdEvent]) -> Iterator[Violation]:
        """Add the next revision, whose events have their previous versions. Yield what is wrong with it."""
        if revision != self.revision + 1 or not events:
            yield Violation(NO_GAPS, f"{self.revision} is followed by {revision} with {len(events)} events")
        state = dict(self.states[self.revision])
        for event in events:
            kv = event.kv
            if event.type == event.DELETE:
                is_valid = kv.key in state and event == _delete_event(state, revision, kv.key)
            else:
                is_valid = event == _put_event(state, revision, kv.key, kv.value, kv.lease)
            if not is_valid:
                before = show(state[kv.key]) if kv.key in state else "no key"
                yield Violation(REPLAYS, f"revision {revision}: {show(event)} cannot follow {before}")
            _apply(state, event)
        self.revision = revision
        self.events[revision] = events
        self.states[revision] = state

    def skip_to(self, revision: int, keys: Sequence[pb.EtcdKeyValue]) -> None:
        """Continue from a listing, because the revisions before it were compacted before they were read."""
        self.revision = revision
        self.states[revision] = {kv.key: kv for kv in keys}

    def state(self, revision: int) -> State:
        """Return the keys at a revision. Raise `MissingRevision` if it was skipped."""
        if revision not in self.states:
            raise MissingRevision(revision)
        return self.states[revision]

    def compacted_at(self, tick: int) -> int:
        """Return the highest revision to which the keyspace may have been compacted by this tick."""
        return max((revision for at, revision in self.compactions if at <= tick), default=0)


class Execution:
    """The response and the events of one request that runs after a given revision. Headers are left out."""

    def __init__(self, history: KeyspaceHistory, revision: int, request: Any) -> None:
        """Run a range, put, delete or transaction. Raise `MissingRevision` if the history has a gap there."""
        self._history = history
        self._revision = revision + 1
        self._before = history.state(revision)
        self._state = dict(self._before)
        self.events: list[pb.EtcdEvent] = []
        self.response = self._run(request)

    def _run(self, request: Any) -> Any:
        if isinstance(request, pb.EtcdRangeRequest):
            return self._range(request)
        if isinstance(request, pb.EtcdPutRequest):
            return self._put(request)
        if isinstance(request, pb.EtcdDeleteRangeRequest):
            return self._delete(request)
        return self._txn(request)

    def _emit(self, event: pb.EtcdEvent) -> None:
        self.events.append(event)
        _apply(self._state, event)

    def _range(self, request: pb.EtcdRangeRequest) -> pb.EtcdRangeResponse:
        found = _selected(self._history.state(request.revision) if request.revision else self._state, request)
        response = pb.EtcdRangeResponse(count=len(found))
        if request.count_only:
            return response
        found = [kv for kv in found if kv.mod_revision >= request.min_mod_revision]
        field = operator.attrgetter(_SORTED_BY[request.sort_target])
        found.sort(key=field, reverse=request.sort_order == request.DESCEND)
        response.more = 0 < request.limit < len(found)
        response.kvs.extend(found[: request.limit or None])
        if request.keys_only:
            for kv in response.kvs:
                kv.ClearField("value")
        return response

    def _put(self, request: pb.EtcdPutRequest) -> pb.EtcdPutResponse:
        old = self._state.get(request.key)
        value = old.value if old and request.ignore_value else request.value
        lease = old.lease if old and request.ignore_lease else request.lease
        self._emit(_put_event(self._state, self._revision, request.key, value, lease))
        return pb.EtcdPutResponse(prev_kv=old if request.prev_kv else None)

    def _delete(self, request: pb.EtcdDeleteRangeRequest) -> pb.EtcdDeleteRangeResponse:
        found = _selected(self._state, request)
        for kv in found:
            self._emit(_delete_event(self._state, self._revision, kv.key))
        return pb.EtcdDeleteRangeResponse(deleted=len(found), prev_kvs=found if request.prev_kv else ())

    def _txn(self, request: pb.EtcdTxnRequest) -> pb.EtcdTxnResponse:
        response = pb.EtcdTxnResponse(succeeded=all(map(self._holds, request.compare)))
        for operation in request.success if response.succeeded else request.failure:
            kind = operation.WhichOneof("request") or ""
            result = self._run(getattr(operation, kind))
            response.responses.add(**{kind.replace("request", "response"): result})
        return response

    def _holds(self, compare: pb.EtcdCompare) -> bool:
        """Evaluate a comparison. Nested ones also see the state before the transaction."""
        field = _COMPARED[compare.target]
        found = _selected(self._before, compare)
        if not found and field == "value":
            return False
        relation = _RELATIONS[compare.result]
        return all(
            relation(getattr(kv, field), getattr(compare, field)) for kv in found or [pb.EtcdKeyValue()]
        )


def parts(message: Any) -> Iterator[Any]:
    """Yield a request or a response, and all those that are nested in it."""
    yield message
    if isinstance(message, pb.EtcdTxnRequest):
        for operation in (*message.success, *message.failure):
            yield from parts(getattr(operation, operation.WhichOneof("request") or ""))
    elif isinstance(message, pb.EtcdTxnResponse):
        for result in message.responses:
            yield from parts(getattr(result, result.WhichOneof("response") or ""))
