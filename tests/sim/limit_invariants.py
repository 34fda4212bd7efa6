"""Invariants of queue limits and deadlines.

No queue exceeds its limit in `kvnode.limits`, and every queue drains once the cluster is healthy and idle.
Nothing is proposed after its deadline, and responses are sent by their deadline. `bounds.py` shrinks the
limits, since a short run would otherwise never reach them. The checks change no state and draw no random
numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from kvnode import limits, rules
from kvnode.leases.lessor import RenewalBatch
from kvnode.routing.operation import Operation
from kvnode.runtime.shard_gc import StepWaiter
from kvnode.scheduling.shared_limit import with_reserve
from kvnode.transactions import pushes
from kvnode.types import NodeName, Seconds, Shard

if TYPE_CHECKING:
    from kvnode.node import Node
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World

LATE_MAX: Seconds = 0.02
"""The lateness that a response may have. A timer must fire and a chain of tasks must pass the result on."""
CLOCK_ERROR = 0.053
"""Further tolerance as a fraction of the timeout, since peer calls use true time and not the node's clock."""
INTERNAL_TOKENS = (RenewalBatch, type(None), StepWaiter)

Queue = tuple[str, int, int]
"""A queue's name, its size and its limit."""


def replica_queues(node: Node, replica: Replica) -> list[Queue]:
    """Return the request queues of one replica."""
    # Internal proposals are not requests: they have no waiter, or they are the single lease renewal entry.
    requests = 0
    for waiting in replica.proposals.by_index.values():
        if not isinstance(waiting.token, INTERNAL_TOKENS):
            requests += 1
    return [
        ("proposals", requests, limits.PROPOSALS_PER_SHARD_MAX),
        ("strong reads", len(replica.raft.reads), limits.READS_PER_SHARD_MAX),
        (
            "lock waiters",
            node.serving.local.locks.waiting(replica.shard),
            with_reserve(limits.LOCK_WAITERS_PER_SHARD_MAX),
        ),
    ]


def state_machine_tables(replica: Replica) -> Iterator[Queue]:
    """Yield the bounded tables of a replica's state machine."""
    machine = replica.machine
    transactions = replica.machine.transactions
    yield "prepared transactions", len(transactions.prepared), rules.TRANSACTIONS_PREPARED_PER_SHARD_MAX
    yield "ended transactions", len(transactions.ended), rules.TRANSACTION_OUTCOMES_PER_SHARD_MAX
    yield "client sessions", len(machine.clients), rules.CLIENT_SESSIONS_PER_SHARD_MAX
    # The leader checks the limit before it proposes an entry, so the entries in flight may exceed it.
    in_flight = limits.SEQUENCE_ENTRIES_IN_FLIGHT_MAX * limits.SEQUENCE_ENTRY_WRITES_MAX
    yield (
        "blocked eventual writes",
        len(machine.eventual.blocked),
        limits.TRANSACTION_WAITING_EVENTUAL_MAX + in_flight,
    )
    yield "superseded writes", len(machine.eventual.superseded), rules.SUPERSEDED_WRITES_PER_SHARD_MAX
    yield "sequenced eventual writes", len(machine.eventual.recent), limits.SEQUENCED_WRITES_PER_SHARD_MAX


class NodeQueues:
    """The queues that all shards of a node share. They are read at every step, so their owners are kept."""

    def __init__(self, node: Node) -> None:
        self._router = node.serving.router
        self._coordinators = node.serving.two_phase.coordinators
        self._pushes = node.serving.two_phase.pushes
        self._outbox = node.peers.outbox
        self._shard_map = node.core.shard_map

    def read(self) -> list[Queue]:
        """Return the current sizes and limits."""
        forwards_max = with_reserve(limits.FORWARDS_IN_FLIGHT_MAX)
        queues = [
            ("forwards", self._router.forwards_in_flight, forwards_max),
            ("requests waiting for a leader", self._router.leader_waits, forwards_max),
            ("coordinated transactions", self._coordinators.running, limits.TRANSACTIONS_COORDINATED_MAX),
            (
                "pushed transactions",
                len(self._pushes._tasks),
                2 * self._shard_map.shards * pushes.IN_FLIGHT_PER_ANCHOR_MAX,
            ),
        ]
        for peer, link in self._outbox._clients.items():
            queues.append((f"appends to {peer}", link.appends._in_flight, limits.APPENDS_IN_FLIGHT_MAX))
        return queues


def nonempty_queues(node: Node) -> Iterator[str]:
    """Describe each queue of the node that should be empty in a healthy, idle cluster but is not."""
    for what, size, _ in NodeQueues(node).read():
        if size and not what.startswith("appends"):
            yield f"{size} {what}"
    for shard, replica in node.replicas.items():
        waits = replica.waiters
        lock_queue = node.serving.local.locks.queues.get(shard)
        where = f"in shard {shard}"
        counts = {
            "proposals": len(replica.proposals),
            "strong reads": len(replica.raft.reads),
            "waits for an index": len(waits._for_applied),
            "waits for a change": len(waits._for_change),
            "waits for a leader": len(waits._for_leader),
            "lock waiters": node.serving.local.locks.waiting(shard),
            "claimed locks": lock_queue.claims.count if lock_queue else 0,
            "proposed releases": len(lock_queue.releasing) if lock_queue else 0,
            "transactions in the contention queue": sum(
                length
                for queue_shard, _, length, _ in node.serving.contention.queues()
                if queue_shard == shard
            ),
            "waits for acks": sum(
                not future.done() for _, _, future in node.serving.local._ack_waiters.get(shard, ())
            ),
            "eventual writes": replica.pending_writes.size,
            "blocked eventual writes": len(replica.machine.eventual.blocked),
            "prepared transactions": len(replica.machine.transactions.prepared),
            "unresolved commits": len(replica.machine.transactions.unresolved_commits),
        }
        yield from (f"{count} {what} {where}" for what, count in counts.items() if count)
    if node.serving.watches.count:
        yield f"{node.serving.watches.count} watches"
    yield from (f"{count} {what}" for what, count in request_state(node).items() if count)


def request_state(node: Node) -> dict[str, int]:
    """Return the size of everything that a node keeps for requests in progress."""
    services = node.kv.services
    admission = node.kv.admission
    two_phase = node.serving.two_phase
    decisions = two_phase.coordinators.decisions
    lanes = node.peers.relay._lanes.values()
    return {
        "items with a deadline": len(services.deadlines),
        "unsent relayed calls": sum(len(lane._unsent) for lane in lanes),
        "relayed calls without a result": sum(len(lane._sent) for lane in lanes),
        "shared calls of ReadIndex": len(services.read_indexes._latest),
        "queued requests": services.scheduler.turns.length,
        "writes that wait for seats": services.scheduler.writes.length,
        "seats": services.scheduler.seats,
        "prepares that have or await room": sum(
            queue.prepares.granted + len(queue.prepares.waiting) for queue in services.locks.queues.values()
        ),
        "admitted requests": admission.in_flight,
        "flows with requests": len(admission.direct.by_flow) + len(admission.forwarded.by_flow),
        "bytes of large requests": admission.large_bytes.total,
        "parked operations": admission.parked.total,
        "bytes of parked requests": admission.parked_bytes.total,
        "flows with renewals": len(admission.renewals.by_flow),
        "requests of coordinators": len(two_phase.coordinators.requests),
        "decisions being committed": len(decisions._committing),
        "decisions to forget": len(decisions._forgettable),
    }


class LimitInvariants:
    """Checks the limits and deadlines during one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._full: dict[tuple[NodeName, Shard | None, str], None] = {}

    def watch(self, sim: SimNode, node: Node, replica: Replica) -> None:
        """Check the replica's queues on each call of `ready`, and the deadline of each proposal."""
        ready = replica.ready
        propose = replica.propose
        recovered_count = replica.pending_writes.size
        shared = NodeQueues(node)
        applied = -1

        def ready_and_check(now: Seconds) -> Any:
            nonlocal applied
            due = ready(now)
            self.check(sim, replica.shard, replica_queues(node, replica))
            # Recovery may load more writes than the limit, until the replayed log shows which are sequenced.
            pending = (
                "eventual writes",
                replica.pending_writes.size,
                max(recovered_count, limits.PENDING_EVENTUAL_PER_SHARD_MAX),
            )
            self.check(sim, replica.shard, [pending])
            self.check(sim, None, shared.read())
            if replica.applied != applied:
                applied = replica.applied
                self.check(sim, replica.shard, list(state_machine_tables(replica)))
            return due

        def propose_and_check(proposals: Any, is_map: bool = False) -> None:
            for waiter, _ in proposals:
                if isinstance(waiter, Operation):
                    self.check_deadline(sim, node.loop.time(), waiter.context.deadline)
            propose(proposals, is_map)

        replica.ready = ready_and_check  # type: ignore[method-assign]
        replica.propose = propose_and_check  # type: ignore[method-assign]

    def check(self, sim: SimNode, shard: Shard | None, queues: list[Queue]) -> None:
        """Report each queue that exceeds its limit, and count those that reach it."""
        for what, size, limit in queues:
            if size < limit:
                if self._full:
                    self._full.pop((sim.name, shard, what), None)
                continue
            if size == limit:
                if (sim.name, shard, what) not in self._full:
                    self._full[sim.name, shard, what] = None
                    self._world.counts[f"full: {what.split(' to ')[0]}"] += 1
                continue
            where = "" if shard is None else f", shard {shard}"
            self._world.violate(
                "queues are bounded", f"{sim.name}{where}: {size} {what} exceed the limit of {limit}"
            )

    # ---- Deadlines ----

    def check_deadline(self, sim: SimNode, now: Seconds, deadline: Seconds) -> None:
        """Check that a request is proposed before its deadline."""
        self._world.counts["proposals with a deadline"] += 1
        if now > deadline:
            self._world.violate(
                "nothing is proposed after its deadline", f"{sim.name}: {now - deadline:.6f} s late"
            )

    def check_response_time(
        self, sim: SimNode, now: Seconds, deadline: Seconds, timeout: Seconds, request: object
    ) -> None:
        """Check that a response or error was sent in time, unless a pause outlasted the deadline."""
        self._world.counts["answers with a deadline"] += 1
        if sim.group is None or deadline < sim.group.resumed_at:
            return
        if now > deadline + LATE_MAX + CLOCK_ERROR * timeout:
            message = f"{sim.name}: {now - deadline:.6f} s late: {type(request).__name__} {request}"
            self._world.violate("requests are answered by their deadline", message)

    # ---- Final check ----

    def undrained(self) -> str:
        """Describe the non-empty queues of the first node that has any. Return "" if all are empty."""
        for sim in self._world.live():
            assert sim.node is not None
            left = list(nonempty_queues(sim.node))
            if served := sum(stream.calls_served for stream in self._world.network.relays_to(sim.name)):
                left.append(f"{served} calls of peers")
            if left:
                return f"{sim.name}: {', '.join(left)}"
        return ""
