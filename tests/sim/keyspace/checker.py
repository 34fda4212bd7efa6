"""Checks the calls of a keyspace's clients against its history (invariants 32 and 33).

Every response names its revision, so linearizability needs no search. A response must equal the model's at
that revision, and the revisions must follow the order of real time.
"""

from __future__ import annotations

import re
import zlib
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from itertools import accumulate
from operator import itemgetter
from typing import Any

from kvapi.v1 import etcd_pb2 as pb
from kvnode.shard.keyspace.evaluate import HASH_SEED
from tests.sim.history import Outcome, Violation

from .calls import EVENTUAL, STRONG, WATCH, Call
from .model import Execution, KeyspaceHistory, MissingRevision, parts, show
from .watches import check_watches

AGREES = "a keyspace's response agrees with its history"
LINEARIZABLE = "a keyspace is linearizable"
ONCE = "each revision is the effect of one request"
LEASE_ENDS_AT_ONCE = "a lease's keys are deleted in one revision"
ERRORS = "a keyspace's errors are justified"
DROPPED = "a dropped keyspace serves no request"

EXPIRING = b"t/"
"""The prefix of the keys that may have a native TTL."""
LONG_TTL_S = 1_000_000
"""A lease with this TTL ends only if it is revoked."""
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
FUTURE = "etcdserver: mvcc: required revision is a future revision"
NO_LEASE = "etcdserver: requested lease not found"
MISSING = re.compile(r"keyspace (\w+ )?(does not exist|is being dropped|was dropped and created again)")
_MODELLED = ("Range", "Put", "DeleteRange", "Txn")


def check_keyspace(history: KeyspaceHistory, calls: Sequence[Call]) -> list[Violation]:
    """Return all violations. `calls` must be in the order of their invocation."""
    calls = [
        call
        for call in calls
        if not call.response or history.cluster_id in (0, call.response.header.cluster_id)
    ]
    return [*_Checker(history, calls).check(), *check_watches(history, calls)]


class _Checker:
    """The checks of all calls except watches."""

    def __init__(self, history: KeyspaceHistory, calls: Sequence[Call]) -> None:
        self._history = history
        self._calls = [call for call in calls if call.method != WATCH]
        seen = sorted((call.answered or 0, call.response.header.revision) for call in calls if call.response)
        self._seen_at = [tick for tick, _ in seen]
        self._seen = list(accumulate((revision for _, revision in seen), max, initial=1))
        self._writers: dict[int, Call] = {}
        self._grants = {
            (call.response or call.request).ID: call for call in calls if call.method == "LeaseGrant"
        }
        self._revokes = {call.request.ID: call for call in reversed(calls) if call.method == "LeaseRevoke"}
        self._compactions = [call for call in calls if call.method == "Compact" and call.response]
        self._ends: dict[int, int] = {}
        """For each ended lease, a revision from which no key may have it."""
        self._strong_writes: list[tuple[int, Call]] = []
        """The acknowledged native writes and their revisions, in the order of the revisions."""

    def check(self) -> Iterator[Violation]:
        """Yield the violations."""
        for call in self._calls:
            if call.response is not None:
                with suppress(MissingRevision):
                    yield from self._check_response(call, call.response.header.revision)
            elif call.outcome is Outcome.FAILED and not self._is_justified(call):
                yield Violation(ERRORS, str(call))
        yield from self._check_other_revisions()
        yield from self._check_native_writes_are_seen()
        for revision, state in self._history.states.items():
            for kv in state.values():
                if self._ends.get(kv.lease, revision + 1) <= revision:
                    message = f"its lease ended by revision {self._ends.pop(kv.lease)}"
                    yield Violation(LEASE_ENDS_AT_ONCE, f"{show(kv)} exists at {revision}, but {message}")

    def _seen_before(self, call: Call) -> int:
        """Return the highest revision that any client had received when the call began."""
        return self._seen[bisect_left(self._seen_at, call.invoked)]

    # ---- Responses ----

    def _check_response(self, call: Call, revision: int) -> Iterator[Violation]:
        if not 1 <= revision <= self._history.revision:
            yield Violation(AGREES, f"the history ends at revision {self._history.revision}: {call}")
        has_written = any(
            isinstance(part, pb.EtcdPutResponse) or getattr(part, "deleted", 0)
            for part in parts(call.response)
        )
        if _is_linearizable(call) and revision - has_written < self._seen_before(call):
            yield Violation(LINEARIZABLE, f"revision {self._seen_before(call)} was seen before {call}")
        if _is_linearizable(call) and call.invoked > self._history.dropped_at:
            yield Violation(DROPPED, f"the keyspace was dropped at {self._history.dropped_at}: {call}")
        if has_written and self._writers.setdefault(revision, call) is not call:
            yield Violation(ONCE, f"{self._writers[revision]} and {call}")
        if call.method == "LeaseRevoke":
            self._ends[call.request.ID] = min(revision, self._ends.get(call.request.ID, revision))
        if call.method == "Range" and _is_linearizable(call) and call.request.revision:
            for compaction in self._compactions:
                is_earlier = (compaction.answered or 0) < call.invoked
                if is_earlier and call.request.revision < compaction.request.revision:
                    yield Violation(LINEARIZABLE, f"{compaction} came before {call}")
        if call.method in _MODELLED:
            expected = Execution(self._history, revision - has_written, call.request)
            events = list(self._history.events.get(revision, expected.events)) if has_written else []
            if revision in self._history.stepped:  # Its puts come before the deletes that were deferred.
                expected.events.sort(key=_key_of)
                events.sort(key=_key_of)
            if expected.response != _without_headers(call.response):
                yield Violation(AGREES, f"{call}, but expected {show(expected.response)}")
            elif expected.events != events:
                yield Violation(AGREES, f"{call}, but revision {revision} has {show(*events)}")
        elif not self._agrees(call, revision):
            yield Violation(
                AGREES, f"{call}, but the keys are {show(*self._history.state(revision).values())}"
            )

    def _agrees(self, call: Call, revision: int) -> bool:
        """Return True if the response of a lock, a hash or a lease matches the keys."""
        request = call.request
        response = call.response
        state = self._history.state(response.hash_revision if call.method == "HashKV" else revision)
        keys = [state[key] for key in sorted(state)]
        if call.method == "Lock":
            queue = sorted((kv.create_revision, kv.key) for kv in keys if kv.key.startswith(request.name))
            return bool(queue) and queue[0][1] == response.key == lock_key(request)
        if call.method == "HashKV":
            return bool(
                response.hash == zlib.crc32(b"".join(kv.SerializeToString() for kv in keys), HASH_SEED)
            )
        if call.method == "LeaseTimeToLive" and response.TTL >= 0:
            return sorted(response.keys) == [kv.key for kv in keys if kv.lease == request.ID]
        if call.method in ("LeaseTimeToLive", "LeaseKeepAlive") and response.TTL <= 0:
            return self._may_be_missing(request.ID, call)
        return True

    def _is_justified(self, call: Call) -> bool:
        """Return False if the request cannot have deserved its definite error."""
        history = self._history
        may_be_earlier = history.created_at and (
            call.invoked <= history.created_at or not _is_linearizable(call)
        )
        if may_be_earlier or history.dropped_at < (call.answered or 0):
            return True  # The error may come from another keyspace of this name, or from the time between.
        if MISSING.search(call.error):
            return False
        requests = list(parts(call.request))
        revisions = [part.revision for part in requests if getattr(part, "revision", 0)]
        if call.error == COMPACTED:
            compacted = history.compacted_at(call.answered or 0)
            return any(revision < compacted + (call.method == "Compact") for revision in revisions)
        if call.error == FUTURE and _is_linearizable(call):
            return any(revision > self._seen_before(call) for revision in revisions)
        if call.error == NO_LEASE:
            leases = [getattr(part, "lease", 0) or getattr(part, "ID", 0) for part in requests]
            return any(self._may_be_missing(lease, call) for lease in leases if lease)
        return True

    def _may_be_missing(self, lease: int, call: Call) -> bool:
        grant = self._grants.get(lease)
        if grant is None:  # Another keyspace of this name has granted it.
            return True
        is_granted = grant.response is not None and (grant.answered or 0) < call.invoked
        revoke = self._revokes.get(lease)
        is_revoked = revoke is not None and revoke.invoked < (call.answered or 0)
        return not is_granted or is_revoked or grant.request.TTL != LONG_TTL_S

    # ---- Revisions that no response names ----

    def _check_other_revisions(self) -> Iterator[Violation]:
        """Check that each comes from an expiry, a native write or a request with an unknown outcome."""
        by_value: dict[bytes, list[tuple[Call, Any]]] = {}
        """The possible causes, by the values that they put. Those that may put no new value are under b""."""
        for call in self._calls:
            for request in _unconfirmed_writes(call):
                for value in dict.fromkeys(getattr(part, "value", b"") for part in parts(request)):
                    by_value.setdefault(value, []).append((call, request))
        used: dict[tuple[Call, type], int] = {}
        for revision, events in self._history.events.items():
            if revision in self._writers:
                continue
            is_new = [event.kv.value for event in events if event.kv.value != event.prev_kv.value]
            values = [max(is_new)] if any(is_new) else ["", *(event.kv.value for event in events)]
            candidates = {id(each): each for value in values for each in by_value.get(value or b"", ())}
            causes = {
                (call, type(request)): None
                for call, request in candidates.values()
                if self._seen_before(call) < revision and self._produces(request, revision)
            }
            if self._is_expiry(events):
                if not causes:
                    self._ends.update({event.prev_kv.lease: revision for event in _of_leases(events)})
            elif not causes:
                yield Violation(ONCE, f"no request explains revision {revision}: {show(*events)}")
            elif len(causes) == 1:
                (cause,) = causes
                if used.setdefault(cause, revision) != revision and cause[0].method != "Lock":
                    yield Violation(ONCE, f"revisions {used[cause]} and {revision} come from {cause[0]}")
                if cause[0].method == STRONG and cause[0].outcome is Outcome.OK:
                    self._strong_writes.append((revision, cause[0]))

    def _produces(self, request: Any, revision: int) -> bool:
        try:
            events = Execution(self._history, revision - 1, request).events
        except MissingRevision:  # The request reads a revision that was skipped or does not exist.
            return False
        return sorted(events, key=_key_of) == sorted(self._history.events[revision], key=_key_of)

    def _is_expiry(self, events: Sequence[pb.EtcdEvent]) -> bool:
        leases = [event.prev_kv.lease for event in _of_leases(events)]
        return all(event.type == event.DELETE for event in events) and all(
            lease in self._revokes
            or (lease in self._grants and self._grants[lease].request.TTL != LONG_TTL_S)
            for lease in leases
        )

    def _check_native_writes_are_seen(self) -> Iterator[Violation]:
        """Check that requests wait for a transaction over shards, which is acknowledged before it applies.

        This also holds for requests with other keys, because revisions order all keys of the keyspace.
        """
        writes = sorted(self._strong_writes, key=lambda write: write[1].answered or 0)
        answered = [write.answered or 0 for _, write in writes]
        newest = list(accumulate(writes, lambda *pair: max(pair, key=itemgetter(0))))
        responses = [
            (call.response.header.revision, call)
            for call in self._calls
            if call.method in _MODELLED and call.response and _is_linearizable(call)
            if not getattr(call.request, "revision", 0)
        ]
        for seen, call in (*responses, *writes):
            if earlier := bisect_left(answered, call.invoked):
                revision, write = newest[earlier - 1]
                if seen < revision:
                    yield Violation(
                        LINEARIZABLE,
                        f"{write} has revision {revision}, but preceded {call}, which has {seen}",
                    )


def lock_key(request: pb.EtcdLockRequest) -> bytes:
    """Return the key with which a request waits for a lock and holds it."""
    return b"%b/%x" % (request.name, request.lease)


def _unconfirmed_writes(call: Call) -> Iterator[Any]:
    """Yield the requests that the call may have executed at a revision that it does not know."""
    if call.method == "Lock":
        yield pb.EtcdPutRequest(key=lock_key(call.request), lease=call.request.lease)
        if call.response is None:
            yield pb.EtcdDeleteRangeRequest(key=lock_key(call.request))
    elif call.method in (*_MODELLED, STRONG, EVENTUAL) and call.method != "Range":
        if call.response is None and call.outcome is not Outcome.FAILED:
            yield call.request


def _of_leases(events: Sequence[pb.EtcdEvent]) -> list[pb.EtcdEvent]:
    """Return the events that a native TTL cannot have caused."""
    return [event for event in events if event.prev_kv.lease or not event.kv.key.startswith(EXPIRING)]


def _is_linearizable(call: Call) -> bool:
    """Return False if a stale replica may answer the call. It alone accepts or refuses an eventual write."""
    is_local = call.method in ("HashKV", "LeaseKeepAlive", EVENTUAL)
    return not is_local and not getattr(call.request, "serializable", False)


def _without_headers(response: Any) -> Any:
    response = deepcopy(response)
    for part in parts(response):
        part.ClearField("header")
    return response


def _key_of(event: pb.EtcdEvent) -> bytes:
    return event.kv.key
