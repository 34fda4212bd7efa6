"""Liveness checks for a healed cluster: it must accept writes, and its replicas must converge."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable
from kvnode.types import Shard

if TYPE_CHECKING:
    from .world import World


def write_to(shard: Shard, shards: int) -> kv_pb2.PutRequest:
    """Return a strong write whose key belongs to `shard`."""
    key = next(key for n in range(10_000) if shard_of(key := b"progress%d" % n, shards) == shard)
    return kv_pb2.PutRequest(key=key, value=b"x")


async def require_progress(world: World, when: str, through: Sequence[str], bound: float) -> None:
    """Require a strong write on each shard and a transaction over all shards to succeed within `bound`
    seconds.

    Each request is sent through every node in `through`.
    """
    start = world.loop.now
    shards = world.shards
    puts = [write_to(shard, shards) for shard in range(shards)]
    required: dict[str, Any] = {
        f"strong write of shard {shard}": request for shard, request in enumerate(puts)
    }
    required["transaction of all shards"] = kv_pb2.TxnRequest(
        then=[kv_pb2.BatchOperation(put=request) for request in puts]
    )
    endpoint = world.network.endpoint("progress")
    for what, request in required.items():
        for name in through:
            last = ""
            while world.nodes[name].belongs:  # The node may leave the cluster in the meantime.
                if world.violations:
                    return
                if world.loop.now - start > bound:
                    world.violate("progress", f"{when}: no {what} through {name}: {last}")
                    return
                try:
                    await endpoint.ask(name, request, 2.0)
                    break
                except (KvnodeError, PeerUnreachable) as error:
                    last = f"{type(error).__name__}: {error}"
                    await world.sleep(0.05)
    world.note("", f"progress {when} after {world.loop.now - start:.3f} s")


def disagreement(world: World) -> str:
    """Describe why the replicas have not converged yet. Return "" if they have."""
    for shard in range(world.shards):
        states = {}
        for name, sim in world.nodes.items():
            if sim.lost or not sim.belongs:
                continue
            if sim.node is None:
                return f"{name} is not running"
            replica = sim.node.replicas.get(shard)
            if replica is None:
                if shard in sim.node.core.replica_set.stored:
                    return f"shard {shard}: {name} has not finished removing its replica"
                continue
            if replica.pending_writes.size:
                held = [
                    (write.origin.node, write.origin.incarnation, write.sequence)
                    for write in replica.pending_writes.writes()
                ][:5]
                return f"shard {shard}: {name} still has {replica.pending_writes.size} pending writes: {held}"
            machine = replica.machine
            if machine.transactions.prepared or len(machine.eventual.blocked):
                locked = list(map(str, machine.transactions.prepared))
                return (
                    f"shard {shard}: {name} holds locks for {locked}, "
                    f"{len(machine.eventual.blocked)} eventual writes wait for them"
                )
            raft = replica.raft
            if raft.log.last_index != raft.commit or replica.applied != raft.commit:
                return (
                    f"shard {shard}: {name} applied {replica.applied}, "
                    f"committed {raft.commit} of {raft.log.last_index}"
                )
            if replica.proposals:
                return f"shard {shard}: {name} has proposals waiting at {list(replica.proposals.by_index)}"
            states[name] = (replica.applied, replica.machine.state_hash)
        if len(set(states.values())) > 1:
            return f"shard {shard}: {states}"
    return ""
