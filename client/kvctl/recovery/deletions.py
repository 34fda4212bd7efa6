"""Finds the keys of a restore plan that other clients have created and deleted again.

A missing key has no revision, so a transaction's condition cannot show that. Invariant 44 therefore needs
every deletion from the plan's cut up to its last write. A delta of the backup protocol names those until the
command begins, and a watch that was opened before it reports the later ones. The plan's cut advances with the
watch, so that a later command does not take the plan's own deletes for those of another client.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BeginBackupRequest
from kvapi.v1.kv_pb2 import SessionPosition, SessionToken
from kvclient import Change, ChangeKind, Client, Compacted, Watch
from kvcommon.hashing import shards_of_prefix
from kvctl.cli.errors import CliError, ExitCode
from kvctl.recovery.plan_file import PlanFile

WATCH_TIMEOUT_S = 30.0
"""The longest wait for an event. It is long enough for an election, and for a switch to another replica."""
POLL_INTERVAL_S = 0.1
"""A watch's token also advances without events, which wakes no reader."""
ARRIVED_EVENTS_MAX = 10_000
"""The events that are read between two transactions, so that busy keys cannot stop the restore."""

type ReadSnapshot = Callable[[BeginBackupRequest, Callable[[Iterable[BackupChunk]], object]], BackupHeader]
"""Passes the chunks of a snapshot to a function, and returns the snapshot's header."""


class Deletions:
    """Follows the deletions of a plan's keys. Call `start` first. The watch ends with the client."""

    def __init__(self, plan: PlanFile, client: Client, read_snapshot: ReadSnapshot) -> None:
        self._plan = plan
        self._client = client
        self._read_snapshot = read_snapshot
        self._prefix = plan.common_prefix()
        self._watch: Watch[Change]
        self._start_cut: Sequence[int]
        """The cut up to which `start` has recorded the deletions."""
        self._deleted: set[bytes] = set()
        """The deletions that the watch has reported since the last call of `record`."""

    def start(self) -> None:
        """Open the watch, and record the deletions since the plan's cut. Raise `CliError` or `KvError`."""
        plan = self._plan
        self._watch = self._client.watch(prefix=self._prefix, keys_only=True, resync=False).open()
        request = BeginBackupRequest(
            continuous=True, since=plan.subject.cut, since_generation=plan.subject.generation
        )
        try:
            header = self._read_snapshot(
                request, lambda chunks: plan.mark_deleted(key for each in chunks for key in each.deleted_keys)
            )
        except CliError as failure:
            if failure.reason != "COMPACTED":
                raise
            header = self._read_snapshot(BeginBackupRequest(prefix=self._prefix), lambda _: None)
            try:
                events = self._replay(plan.subject.cut, header.cut)
                plan.mark_deleted(event.key for event in events if event.kind is ChangeKind.DELETE)
            except Compacted:
                plan.mark_all_unchecked()
        self._start_cut = header.cut

    def histories(self, keys: Iterable[bytes]) -> dict[bytes, list[Change]] | None:
        """Return each key's events from the plan's cut until `start`, or None if no node has them any longer.

        A delta shows only the last change of a key, and not who has made it. Call this before `record`, which
        advances the plan's cut.
        """
        histories: dict[bytes, list[Change]] = {key: [] for key in keys}
        try:
            for event in self._replay(self._plan.subject.cut, self._start_cut):
                if event.key in histories:
                    histories[event.key].append(event)
        except Compacted:
            return None
        return histories

    def _replay(self, since: Sequence[int], until: Sequence[int]) -> Iterator[Change]:
        """Yield the events between two cuts, or raise `Compacted`.

        Only leaders serve a delta. A watch reaches less far back, but it also finds a replica that has not
        been restarted.
        """
        positions = (
            SessionPosition(shard=shard, revision=index, shards=len(since))
            for shard, index in enumerate(since)
        )
        token = SessionToken(positions=positions).SerializeToString()
        shards = shards_of_prefix(self._prefix, len(until))
        deadline = time.monotonic() + WATCH_TIMEOUT_S
        with self._client.watch(
            prefix=self._prefix, resume_token=token, keys_only=True, resync=False
        ) as watch:
            while True:
                reached = cut_after(since, watch.resume_token)
                if all(reached[shard % len(reached)] >= until[shard] for shard in shards):
                    return
                if (event := watch.next(POLL_INTERVAL_S)) is not None:
                    deadline = time.monotonic() + WATCH_TIMEOUT_S
                    yield event
                elif time.monotonic() > deadline:
                    raise _stalled()

    def _start_again(self) -> None:
        self._watch.close()
        self.start()

    def confirm(self, revisions: Mapping[bytes, int]) -> set[bytes] | None:
        """Wait until the watch reports the plan's own transaction, which has written these revisions.

        Returns:
            The keys that another client had deleted just before that transaction, or None if the watch has
            missed changes and has been started again.

        Raises:
            CliError: The watch has stalled.
        """
        waiting = dict(revisions)
        overtaken: set[bytes] = set()
        try:
            while waiting:
                event = self._watch.next(WATCH_TIMEOUT_S)
                if event is None:
                    raise _stalled()
                if event.key in waiting and event.revision >= waiting[event.key]:
                    del waiting[event.key]
                elif event.kind is ChangeKind.DELETE:
                    (overtaken if event.key in waiting else self._deleted).add(event.key)
        except Compacted:
            self._start_again()
            return None
        return overtaken

    def record(self) -> None:
        """Record the deletions that have arrived. The plan must already have its own confirmed writes."""
        try:
            for _ in range(ARRIVED_EVENTS_MAX):
                if (event := self._watch.next(0)) is None:
                    break
                if event.kind is ChangeKind.DELETE:
                    self._deleted.add(event.key)
        except Compacted:
            self._advance()  # The next delta must not report the plan's own deletes.
            self._start_again()
        self._advance()

    def _advance(self) -> None:
        self._plan.mark_deleted(self._deleted)
        self._deleted.clear()
        self._plan.advance_to(cut_after(self._start_cut, self._watch.resume_token))


def _stalled() -> CliError:
    message = f"no node has reported the changes of the plan's keys for {WATCH_TIMEOUT_S:g} s"
    return CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", message, "check kvctl health")


def cut_after(cut: Sequence[int], token: bytes) -> list[int]:
    """Return the index of each shard up to which either `cut` or a watch's resume token reaches."""
    positions = SessionToken.FromString(token).positions
    # After a split, each child continues the positions of its parent.
    shards = max([len(cut), *(position.shards for position in positions)])
    indexes = [cut[shard % len(cut)] for shard in range(shards)]
    for position in positions:
        complete = position.revision - bool(position.ordinal)
        indexes[position.shard] = max(indexes[position.shard], complete)
    return indexes
