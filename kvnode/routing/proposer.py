"""Admits writes and proposes them to this node's replicas.

A write is either rejected before it changes anything, or handed to its replica. Nothing here waits.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from kvcommon.keyspaces import prefix_of
from kvcommon.lease_ids import MIGRATED_OWNER, shard_of_lease
from kvnode import limits, rules
from kvnode.cluster_version import NEW_COMMANDS
from kvnode.codec.messages import Command, KeyspaceRequest, SessionPosition
from kvnode.errors import (
    ChangeRefused,
    ErrorKind,
    InvalidRequest,
    NoSpace,
    Overloaded,
    Unavailable,
    lease_of_other_shard,
    split_in_progress,
)
from kvnode.memory_budget import MemoryBudget
from kvnode.observability.stages import WAL_QUEUE, Timeline
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.protocol.eventual.watermarks import EVERYTHING
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write
from kvnode.protocol.waiter import Waiter
from kvnode.routing import session
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.request_context import RequestContext
from kvnode.scheduling.shared_limit import SharedLimit, is_modest, with_margin, with_reserve
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.budget import Budget, write_cost
from kvnode.shard.evaluate import locks_of, new_leases, written_keys
from kvnode.shard.growth import growth_of, part_of
from kvnode.shard.keyspace import commands as keyspace_commands
from kvnode.shard.keyspace.history import ACTIVE, FOLLOWING, state_error
from kvnode.shard.keyspace.request_limits import check_limits
from kvnode.shard.keyspace.requests import operations_of
from kvnode.shard.leases import is_granted_before
from kvnode.shard.prefix_deletion import PrefixPage
from kvnode.shard.replica import Replica
from kvnode.shard.space_budget import Growth
from kvnode.space.accounting import Space
from kvnode.space.log_budget import pending_totals
from kvnode.storage.long_keys import LONG_KEY_FACTOR, LONG_KEY_SIZE_BYTES_MIN
from kvnode.types import Change, Hlc, Index, NodeName, Seconds, Shard

ADDS: Final = Growth.ADDS
ROW_SIZE_BYTES: Final = 64
"""The size of a stored row beyond its key and value."""
RESTORING_MESSAGE: Final = (
    "the cluster was restored and accepts writes only when all replicas are in place: start the other nodes "
    "with empty data directories, or remove the nodes that will not return; see kvctl node list"
)
SEQUENCING_STALL: Final[Seconds] = 1.0
"""After this time without progress, a shard's eventual writes no longer keep pace with its log."""


class _Accepted:
    """The eventual writes of one shard that this node has accepted, and that may still be pending."""

    def __init__(self, shard: Shard) -> None:
        self.writes: deque[tuple[int, str, int]] = deque()
        """The sequence number and the flow of each write, and the bytes that it has added to `paced`."""
        self.paced = SharedLimit("bytes of eventual writes are waiting to be committed", shard=shard)
        self.sequenced_at: Seconds = -SEQUENCING_STALL
        """The time at which one of the writes was last found in the log."""


class Proposer:
    """Checks that this node can take a write, timestamps it, and hands it to the shard's replica."""

    def __init__(
        self,
        me: NodeName,
        driver: Driver,
        clock: Callable[[], Hlc],
        shard_map: ShardMap,
        replicas: Mapping[Shard, Replica],
        space: Space,
        memory: MemoryBudget,
        is_rejected: Callable[[], bool],
        corrupt_shards: dict[Shard, str],
    ) -> None:
        self._me = me
        self.driver = driver
        self._clock = clock
        self._map = shard_map
        self._replicas = replicas
        self._space = space
        self._memory = memory
        self._is_rejected = is_rejected
        self._pending = SharedLimit("eventual writes are pending", node=me)
        self._accepted: dict[Shard, _Accepted] = {}
        self.serving = True
        self.refusal = ""
        """The reason for rejecting all data requests, or an empty string. See `membership.split_restore`."""
        self.corrupt_shards = corrupt_shards
        """The shards with corrupt rows. This is the same dictionary as `Store.corrupt_shards`."""

    def set_refusal(self, reason: str) -> None:
        """Reject all data requests with this reason, or serve them again if it is empty."""
        self.refusal = reason

    def check_serving(self) -> None:
        """Raise `Unavailable` if the node is stopping."""
        if not self.serving:
            raise self.stopping_error()

    def check_no_split_restore(self) -> None:
        """Raise `Unavailable` if another cluster may have the same id, which makes the data unsafe."""
        if self.refusal:
            raise Unavailable(self.refusal)

    def check_generation(self, token: bytes) -> None:
        """Check that this node has the right data for a request with this session token, if any.

        Raises:
            SessionLost: The token is from another generation of the cluster.
            StaleShardMap: The session has used a shard that this node does not know.
            Unavailable: Another cluster may have the same id. See `membership.split_restore`.
        """
        self.check_no_split_restore()
        if not len(token):
            return
        parsed = session.parsed(token)
        if parsed.is_of_other_generation(self._map):
            raise session.session_lost()
        session.check_shards_known(parsed.positions.values(), self._map)

    def stopping_error(self) -> Unavailable:
        """Return the error that clients receive while the node is stopping."""
        return Unavailable(f"{self._me} is stopping; use another node")

    def check_writable(self) -> None:
        """Raise `Unavailable` or `NoSpace` if this node cannot take any write now."""
        self.check_serving()
        if self._is_rejected():
            raise Unavailable(
                f"{self._me} cannot accept writes because its peers reject it; use another node, "
                f"and check the log of {self._me}"
            )
        if self.driver.out_of_space:
            raise NoSpace(
                f"{self._me} has no disk space left, even for deletes. Reads still work, "
                "and the node retries automatically. If this persists, free space on its file system"
            )

    def _check_space(self, replica: Replica, growth: Growth, size_bytes: int, is_entry: bool = False) -> None:
        """Raise the error of `Space.admit` unless the store has disk space.

        Every client write passes this check (invariant 31).
        """
        space = self._space
        size_bytes += ROW_SIZE_BYTES
        if space.is_restricted or size_bytes > space.headroom_bytes:
            space.admit(replica, growth, size_bytes)
        if is_entry:
            space.admit_entry(replica, size_bytes if growth is ADDS else 0)
        else:  # An eventual write needs no peer. It stays pending until the peers have space.
            space.admit_eventual()
        if growth is ADDS:
            space.on_admitted(size_bytes)

    def _frees(self, replica: Replica, key: bytes) -> bool:
        """Return True if deleting the key frees space. The key is looked up only while the node is full.

        Raise `Overloaded` if the key is long and its tombstone does not fit yet.
        """
        if len(key) >= LONG_KEY_SIZE_BYTES_MIN:
            self._space.admit_long_tombstone(replica, len(key))
        if not self._space.is_full:
            return True
        version = replica.machine.rows.version(key)
        return version is not None and version.value is not None

    def deletes_per_entry_max(self, count: int) -> int:
        """Return `count`, or less if the node has no disk space to flush that many deletes."""
        return self._space.rows_per_shard_max(count)

    def shared_writes_max(self, shard: Shard) -> int:
        """Return the number of a batch's writes that may share an entry now."""
        if not self._space.is_ample:  # The accounting of the log allows for the overhead of one row an entry.
            return 1
        replica = self._replicas.get(shard)
        is_local = replica is not None and replica.is_leader
        return self.deletes_per_entry_max(
            limits.BATCH_OPERATIONS_MAX if is_local else limits.SMALL_REQUEST_OPERATIONS_MAX
        )

    def propose(
        self, replica: Replica, command: Command, waiter: Waiter[ApplyResult], timeline: Timeline
    ) -> Index:
        """Propose a command and return its log index. `waiter` receives the result.

        Raise a `KvnodeError` if the write cannot be admitted now.
        """
        self.check_writable()
        if self._map.is_restoring and command.cluster is None:
            raise Unavailable(RESTORING_MESSAGE)
        if self._map.is_frozen and command.cluster is None:
            raise split_in_progress()
        if NEW_COMMANDS:
            _check_cluster_version(command.which_operation, self._map.cluster_version)
        count = len(replica.proposals) + 1
        limits.admit(count, limits.PROPOSALS_PER_SHARD_MAX, "writes are waiting", shard=replica.shard)
        if (owner := _prepare_lease(replica, command)) is not None:
            self._admit_lease(replica, owner)
        if self._map.splits:
            _check_leases_of_ancestors(replica, command, self._map)
        if command.keyspace is not None:
            _check_keyspace_limits(replica, command.keyspace)
        # The only intact copy of a shard must not propose a write to a corrupt row, because it could not
        # apply the entry.
        if replica.shard in self.corrupt_shards or len(replica.raft.voters) == 1:
            _verify_rows(replica, command)
        copies = 1
        if replica.machine.keyspaces.by_name and command.keyspace is None:
            copies += _check_keyspaces(replica, _native_writes(command))
            _check_unnamed_deletes(replica, command)
        if replica.pending_writes.size and _follows_pending(replica, command):
            replica.sequence_now(self.driver.time())
            self.driver.wake(replica.shard)
        command.hlc = self._clock()
        # A new map must not change the lease time, because a frozen shard 0 still takes maps.
        command.age_ms = replica.lease_time_ms() if command.cluster is None else 0
        command.space_allowance = replica.space_allowance
        # The events of two-phase commit take their trace from the transaction's part.
        if command.prepare is None and command.decide is None and command.resolve is None:
            command.traceparent = timeline.traceparent
        data = command.encode()
        growth = growth_of(command, lambda key: self._frees(replica, key))
        size_bytes = (len(data) + _kept_bytes(replica, command)) * copies
        if command.keyspace is not None:
            size_bytes += _replaced_bytes(replica, command.keyspace, len(data))
        if command.batch is not None:
            size_bytes += ROW_SIZE_BYTES * (len(command.batch.writes) - 1)
        if len(data) >= LONG_KEY_SIZE_BYTES_MIN:
            size_bytes += _link_bytes_of(command)
            # On a small disk, one entry can exceed the log. The WAL then borrows the space until a flush.
            size_bytes += 2 * max(0, len(data) - self._space.layout.log_bytes)
        self._check_space(replica, growth, size_bytes, is_entry=True)
        self._space.on_appended(replica, len(data))
        timeline.enter(WAL_QUEUE)
        index = replica.raft.log.last_index + 1
        replica.propose([(waiter, data)], command.cluster is not None)
        is_commit = (command.decide is not None and command.decide.commit) or (
            command.resolve is not None and command.resolve.commit
        )
        if is_commit and not replica.waiters.awaits_release:
            # The transaction's client has its response, and no request here waits for its locks.
            self.driver.wake_later(replica.shard)
        else:
            self.driver.wake(replica.shard)
        return index

    def accept_eventual(
        self,
        replica: Replica,
        key: bytes,
        change: Change,
        acks: int,
        seen: SessionPosition | None,
        waiter: Waiter[Write],
        context: RequestContext,
        ttl: Ttl = NO_TTL,
    ) -> None:
        """Accept an eventual write. `waiter` receives the write once it is durable on this node.

        Raise a `KvnodeError` if the write cannot be admitted now.
        """
        self.check_writable()
        if self._map.is_restoring:
            raise Unavailable(RESTORING_MESSAGE)
        copies = 1
        if replica.machine.keyspaces.by_name:
            copies += _check_keyspaces(replica, [key])
        replicas = len(replica.raft.configuration.replicas)
        if acks > replicas:
            raise InvalidRequest(
                "acks", f"{acks} is more than the {replicas} replicas of shard {replica.shard}"
            )
        if replica.pending_writes.held(replica.me) < replica.pending_writes.numbered:
            raise Unavailable(
                f"shard {replica.shard} has moved back to {self._me}, "
                "which has not yet caught up with its own earlier writes; use another node",
                shard=replica.shard,
            )
        now = self.driver.time()
        replica.pending_writes.coalesce(now)
        self._check_backlog(replica.pending_writes, key, context.flow)
        size_bytes = len(key) + (len(change) if isinstance(change, bytes) else 0)
        accepted = self._accepted_by(replica.shard, now)
        # Without a majority, the backlog may grow to its own limit, and it does not count here later either.
        paced_bytes = size_bytes if now < accepted.sequenced_at + SEQUENCING_STALL else 0
        if paced_bytes:
            accepted.paced.check(context.flow, limits.PENDING_PACED_SIZE_BYTES_MAX)
        if change is not None:
            self._check_space(replica, ADDS, size_bytes * copies + _link_bytes(len(key)))
        else:
            is_first = self._frees(replica, key) and not replica.pending_writes.count_at_key(key)
            self._check_space(replica, Growth.FREES if is_first else Growth.RESIDUE, len(key))
        # The session token is untrusted input, so clamp its timestamp to now + the maximum clock skew.
        above = min(seen.hlc, self._clock() + (rules.CLOCK_SKEW_MS_MAX << 16)) if seen else 0
        timeline = context.timeline
        timeline.enter(WAL_QUEUE)
        preceding = session.preceding(seen, self._me)
        replica.accept(key, change, above, waiter, now, timeline.traceparent, ttl, preceding, acks > 1)
        accepted.writes.append((replica.pending_writes.numbered, context.flow, paced_bytes))
        accepted.paced.add(context.flow, paced_bytes)
        self._pending.add(context.flow)
        self.driver.wake(replica.shard)

    def _accepted_by(self, shard: Shard, now: Seconds) -> _Accepted:
        """Return the shard's writes that are not in its log yet. Coalesced writes count until then."""
        accepted = self._accepted.get(shard)
        if accepted is None:
            accepted = self._accepted[shard] = _Accepted(shard)
        replica = self._replicas.get(shard)
        sequenced = EVERYTHING if replica is None else replica.machine.eventual.sequenced[replica.me]
        writes = accepted.writes
        if writes and writes[0][0] <= sequenced:
            accepted.sequenced_at = now
        while writes and (writes[0][0] <= sequenced or len(writes) > limits.PENDING_EVENTUAL_MAX):
            _, flow, paced_bytes = writes.popleft()
            self._pending.release(flow)
            accepted.paced.release(flow, paced_bytes)
        return accepted

    def _check_backlog(self, pending: PendingWrites, key: bytes, flow: str) -> None:
        """Raise `Overloaded` if the key, its shard or this node has too many pending eventual writes.

        Replication relies on these limits, so the reserve for other flows lies below them.
        """
        if pending.count_at_key(key) >= limits.PENDING_EVENTUAL_PER_KEY_MAX:
            scope = "this key"
        else:
            scope = self._full_scope(pending, with_reserve(pending.size), with_reserve(pending.size_bytes))
            if scope:
                for shard in self._accepted:
                    self._accepted_by(shard, self.driver.time())
                # The writes of other nodes count as one more flow.
                held = self._pending.by_flow.get(flow, 0)
                total = pending_totals(self._replicas.values())[0]
                if is_modest(held, total, len(self._pending.by_flow) + (total > self._pending.total)):
                    size_bytes = with_margin(pending.size_bytes, pending.size_bytes * held // max(1, total))
                    count = with_margin(pending.size, pending.size * held // max(1, total))
                    scope = self._full_scope(pending, count, size_bytes)
            if not scope:
                return
        raise Overloaded(
            f"shard {pending.shard}: on {self._me}, the eventual writes that are waiting to be committed "
            f"have reached the limit for {scope}; write more slowly, and check with kvctl status that every "
            "shard has a leader",
            shard=pending.shard,
            kind=ErrorKind.BACKLOG,
        )

    def _full_scope(self, pending: PendingWrites, count: int, size_bytes: int) -> str:
        """Return the limit that is reached if the shard has these pending writes, or an empty string.

        The node's limit applies only to a shard that has its share of it. That keeps a shard without a
        majority from blocking the eventual writes of the other shards.
        """
        if count >= pending.held_max:
            return "this shard"
        replicas = len(self._replicas)
        if not self._memory.is_pending_full(count * replicas, size_bytes * replicas):
            return ""
        total, total_bytes = pending_totals(self._replicas.values())
        is_full = self._memory.is_pending_full(
            total - pending.size + count, total_bytes - pending.size_bytes + size_bytes
        )
        return "all shards together" if is_full else ""

    def _admit_lease(self, replica: Replica, owner: int) -> None:
        """Raise `Overloaded` if the shard or the node is at its limit of leases for this user."""
        # Any unapplied entry may grant one lease. `replica.proposals` omits the entries of earlier leaders.
        in_flight = replica.raft.log.last_index - replica.applied
        if not _is_within_lease_limit([replica], owner, in_flight, limits.LEASES_PER_SHARD_MAX):
            what = "leases are active or may be in flight"
            raise limits.reached(limits.LEASES_PER_SHARD_MAX, what, shard=replica.shard)
        limit = self._memory.leases_max
        if not _is_within_lease_limit(list(self._replicas.values()), owner, in_flight, limit):
            raise limits.reached(limit, "leases fit into node.memory_bytes", node=self._me)


def _is_within_lease_limit(replicas: list[Replica], owner: int, in_flight: int, limit: int) -> bool:
    tables = [each.machine.expiry.leases for each in replicas]
    total = sum([len(each.active) for each in tables]) + in_flight
    held = sum([each.held_by(owner) for each in tables]) + in_flight
    owners = max([1] + [each.owners for each in tables])
    return total < limit or (
        with_margin(total, held) < with_reserve(limit) and is_modest(held, total, owners)
    )


def _check_cluster_version(operation: str, version: int) -> None:
    """Raise `ChangeRefused` if a replica may run a release that cannot apply the command (invariant 37)."""
    needed = NEW_COMMANDS.get(operation, version)
    if version < needed:
        raise ChangeRefused(
            f"{operation} needs cluster version {needed}, but the cluster has version {version}: upgrade all "
            "nodes, and run kvctl node finish-upgrade"
        )


def _prepare_lease(replica: Replica, command: Command) -> int | None:
    """Complete a command that grants a lease, and return the lease's owner. Otherwise return None."""
    if command.grant is not None:
        return command.grant.owner
    if command.keyspace is not None and command.keyspace.lease_grant is not None:
        return MIGRATED_OWNER if command.keyspace.importing else command.keyspace.owner
    transact = command.transact
    if transact is None or transact.part is None or not (wanted := new_leases(transact.part.then)):
        return None
    transact.shard = replica.shard
    transact.clock_drift_ppm_max = math.ceil(replica.raft.settings.clock_drift_max * 1e6)
    return wanted[0].owner


def _check_leases_of_ancestors(replica: Replica, command: Command, shard_map: ShardMap) -> None:
    """Reject a lease whose id names an ancestor of the shard, but which was granted after their split."""
    leases = [] if command.put is None else [command.put.lease]
    if (part := part_of(command)) is not None:
        leases = [each.put.lease for each in part.then + part.otherwise if each.put is not None]
    for lease in leases:
        home = shard_of_lease(lease)
        if lease and home != replica.shard and lease not in replica.machine.expiry.leases.active:
            parted_at = max(
                [first for count, first in shard_map.earlier if replica.shard % count == home], default=0
            )
            if not is_granted_before(lease, replica.machine.generation, parted_at):
                raise lease_of_other_shard(home, replica.shard)


def _follows_pending(replica: Replica, command: Command) -> bool:
    """Return True if the command uses a key with pending eventual writes, which should take effect first."""
    part = part_of(command)
    if part is None:
        keys = _native_writes(command)
        return command.delete_prefix is not None or any(replica.pending_writes.count_at_key(k) for k in keys)
    locks = locks_of(part)
    return bool(locks.ranges) or any(
        replica.pending_writes.count_at_key(k) for k in locks.writes + locks.reads
    )


def _native_writes(command: Command) -> list[bytes]:
    """Return the keys that a command names for writing."""
    if command.put is not None:
        return [command.put.key]
    if command.delete is not None:
        return [command.delete.key]
    if command.batch is not None:
        return [write.key for write in command.batch.writes]
    part = part_of(command)
    return [] if part is None else written_keys(part.then + part.otherwise)


def _link_bytes(key_size_bytes: int) -> int:
    """Return the space that a key may take beyond its own size. Only a long key has links."""
    return (LONG_KEY_FACTOR - 1) * key_size_bytes if key_size_bytes >= LONG_KEY_SIZE_BYTES_MIN else 0


def _link_bytes_of(command: Command) -> int:
    """Return the space for the links of all keys that a command names for writing."""
    if command.keyspace is None:
        return sum(_link_bytes(len(key)) for key in _native_writes(command))
    prefix_size_bytes = len(prefix_of(command.keyspace.keyspace))
    puts = [operation.request_put for operation in operations_of(command.keyspace)]
    return sum(_link_bytes(prefix_size_bytes + len(put.key)) for put in puts if put is not None)


def _check_keyspace_limits(replica: Replica, request: KeyspaceRequest) -> None:
    """Raise `KeyspaceError` if a write exceeds the limits of its keyspace."""
    keyspace = replica.machine.keyspaces.by_name.get(request.keyspace)
    if keyspace is not None:
        check_limits(request, keyspace.request_limits)


def _check_keyspaces(replica: Replica, keys: list[bytes]) -> int:
    """Return 1 if a keyspace's history will hold a copy of a write to these keys, and otherwise 0.

    Raise `KeyspaceError` if one of the keys is in a keyspace that is being filled or dropped.
    """
    copies = 0
    for key in keys:
        keyspace = replica.machine.keyspaces.of_key(key)
        if keyspace is not None:
            if keyspace.info.state != ACTIVE:
                raise state_error(keyspace.info)
            copies = 1
    return copies


def _check_unnamed_deletes(replica: Replica, command: Command) -> None:
    """Raise `KeyspaceError` if a prefix or a lease to delete reaches into a keyspace that follows etcd."""
    if command.delete_prefix is not None:
        name = command.delete_prefix.prefix
    elif command.revoke is not None and command.revoke.lease in replica.machine.expiry.names.by_lease:
        name = replica.machine.expiry.names.by_lease[command.revoke.lease]
    else:
        return
    for keyspace in replica.machine.keyspaces.by_name.values():
        overlaps = name.startswith(keyspace.prefix) or keyspace.prefix.startswith(name)
        if overlaps and keyspace.info.state == FOLLOWING:
            raise state_error(keyspace.info)


def _history_bytes(replica: Replica, request: KeyspaceRequest) -> int:
    """Return the size that a keyspace's puts add beyond their request, mostly to the history."""
    size_bytes = 0
    budget = Budget(replica.machine.meter, rules.ENTRY_WORK_MAX)
    for operation in operations_of(request):
        if (put := operation.request_put) is not None:
            size_bytes += len(put.key) + len(put.value) + 3 * ROW_SIZE_BYTES
            if put.ignore_value and budget.left >= 0:
                version = replica.machine.rows.version(prefix_of(request.keyspace) + put.key)
                kept_bytes = 0 if version is None else len(version.value or b"")
                budget.reserve(write_cost(put.key, kept_bytes, version))
                size_bytes += 2 * kept_bytes
    return size_bytes


def _replaced_bytes(replica: Replica, request: KeyspaceRequest, entry_size_bytes: int) -> int:
    """Return the history's share of a migration's events, or of the values that a large write replaces.

    The shard's space allowance covers the old values of other writes. It does not apply to a migration, and
    it is too coarse for a write that takes most of the free space by itself.
    """
    size_bytes = 0
    written: list[tuple[bytes, int]] = []
    if request.copy is not None:
        for event in request.copy.events:
            if (kv := event.kv) is not None:
                size_bytes += len(kv.key) + len(kv.value) + 3 * ROW_SIZE_BYTES
                written.append((kv.key, len(kv.value)))
    elif entry_size_bytes > limits.VALUE_SIZE_BYTES_MAX:
        for operation in operations_of(request):
            if (put := operation.request_put) is not None:
                written.append((put.key, len(put.value)))
    budget = Budget(replica.machine.meter, rules.ENTRY_WORK_MAX)
    for key, new_bytes in written:
        if budget.left < 0:  # Applying the entry will refuse it.
            break
        old = replica.machine.rows.version(prefix_of(request.keyspace) + key)
        budget.reserve(write_cost(key, new_bytes, old))
        # A write in flight may replace the stored value first, probably with one of this write's size.
        size_bytes += max(new_bytes, 0 if old is None else len(old.value or b""))
    return size_bytes


def _kept_bytes(replica: Replica, command: Command) -> int:
    """Return the size of the values that the command writes again although it does not contain them."""
    if command.keyspace is not None:
        return _history_bytes(replica, command.keyspace)
    part = part_of(command)
    if part is None:
        return 0
    size_bytes = 0
    for operation in part.then + part.otherwise:
        put = operation.put
        if put is not None and put.keep_value and size_bytes <= rules.TRANSACTION_RESULTS_SIZE_BYTES_MAX:
            version = replica.machine.rows.version(put.key)
            size_bytes += 0 if version is None else len(version.value or b"")
    return size_bytes


def _verify_sequences(replica: Replica, keys: list[bytes]) -> None:
    sequences = replica.machine.sequences
    budget = sequences.budget()
    try:
        for key in keys:
            sequences.next_number(key, replica.applied + 1, budget)
    except InvalidRequest:
        return  # Only the state machine may refuse the request, because an earlier attempt may have a result.


def _verify_rows(replica: Replica, command: Command) -> None:
    """Read the command's rows, so that a corrupt one raises `CorruptRow` before the proposal."""
    machine = replica.machine
    if command.put is not None:
        machine.rows.version(command.put.key)
        if command.put.sequential:
            _verify_sequences(replica, [command.put.key])
    elif command.delete is not None or command.batch is not None:
        _verify_keys(replica, _native_writes(command))
    elif command.delete_prefix is not None:
        PrefixPage(machine.rows, command.delete_prefix)
    elif command.keyspace is not None:
        keyspace_commands.verify_rows(machine.rows, command.keyspace)
    elif (part := part_of(command)) is not None:
        puts = [operation.put for operation in part.then + part.otherwise]
        _verify_sequences(replica, [put.key for put in puts if put is not None and put.sequential])
        locks = locks_of(part)
        _verify_keys(replica, [*locks.writes, *locks.reads])


def _verify_keys(replica: Replica, keys: list[bytes]) -> None:
    budget = Budget(replica.machine.meter, rules.ENTRY_WORK_MAX)
    for key in keys:
        if budget.left >= 0:
            replica.machine.rows.version(key)
