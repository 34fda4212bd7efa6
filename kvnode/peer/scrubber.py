"""Finds corrupt rows in the background, and repairs their shard with a snapshot from another replica.

The replica's log is intact, so it keeps voting and acknowledging appends, and the shard's majority is not at
risk. It only stops applying entries during the transfer, because the snapshot would otherwise be older than
its state. A leader first transfers its leadership. If the shard has no other voter, its remaining rows are
still served, and an entry that needs the corrupt row stops the node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container
from dataclasses import dataclass

import structlog

from kvapi.v1 import replication_pb2
from kvcommon.futures import shield
from kvnode.errors import Corrupt, KvnodeError, NotLeader
from kvnode.peer.leadership_transfer import LeadershipTransfer
from kvnode.peer.snapshots import Snapshots
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.shard.replica import Replica
from kvnode.storage.io_budget import IoBudget
from kvnode.storage.store import Store
from kvnode.types import NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)

FIRST_SCRUB_AFTER: Seconds = 60.0
SCRUB_PAUSE: Seconds = 600.0
SCRUB_SLICE_BYTES = 32 * 1024
PAUSE_MIN: Seconds = 0.25
PAUSE_MAX: Seconds = 60.0
"""The bounds of the exponential backoff between repair attempts. All replicas may be corrupt."""
REPAIR_TIMEOUT: Seconds = 3_600.0
NO_REPLICA_ADVICE = (
    "no other replica can repair it: restore a backup, or save the remaining keys with `kvnode salvage` "
    "(docs/backup.md)"
)


@dataclass(eq=False, kw_only=True)
class Scrubber(Subsystem):
    """Verifies the stored rows in the background, and repairs corrupt shards from their leaders."""

    me: NodeName
    bytes_per_s: int
    budget: IoBudget
    driver: Driver
    store: Store
    stored_shards: Container[Shard]
    store_worker: Worker
    flusher: Flusher
    transport: Transport
    snapshots: Snapshots
    transfer: LeadershipTransfer

    def __post_init__(self) -> None:
        self._replicas = self.driver.replicas
        self._loop = self.driver.loop
        self._tasks = BackgroundTasks(self.driver.loop, self.driver.fatal)
        self._repairing: dict[Shard, None] = {}
        self._scrub_at = self.driver.time() + FIRST_SCRUB_AFTER
        self.repaired = 0
        self.scrubbed_bytes = 0

    async def stop(self) -> None:
        """Cancel the scrub and all repairs."""
        await self._tasks.stop()

    @property
    def corrupt_shards(self) -> list[Shard]:
        """The corrupt shards that have a replica on this node."""
        return [shard for shard in sorted(self.store.corrupt_shards) if shard in self._replicas]

    def tick(self) -> None:
        """Start the scrub and the repairs that are due. Raise `Corrupt` if a shard can never continue."""
        if self._loop.time() >= self._scrub_at and self.bytes_per_s:
            self._scrub_at = float("inf")
            self._tasks.start(self._scrub(), "scrub")
        for shard, reason in list(self.store.corrupt_shards.items()):
            replica = self._replicas.get(shard)
            if replica is None and shard in self.stored_shards:
                continue  # The replica is being removed, which deletes or rewrites the row.
            if replica is None:
                logger.error(
                    "a stored row that belongs to no shard is corrupt: check the disk and replace this node",
                    why=reason,
                )
                self.store.corrupt_shards.pop(shard, None)
            elif replica.machine.rows.corruption is not None and _is_sole_voter(replica):
                raise Corrupt(f"shard {shard}: {reason}, and {NO_REPLICA_ADVICE}")
            elif (
                replica.machine.rows.corruption is not None
                and replica.takes_proposals
                and shard in self._repairing
            ):
                self.transfer.offer(replica)
            elif shard not in self._repairing:
                advice = NO_REPLICA_ADVICE if _is_sole_voter(replica) else "repairing it from another replica"
                logger.error(f"a stored row is corrupt: check the disk; {advice}", shard=shard, why=reason)
                self._repairing[shard] = None
                self._tasks.start(self._repair(replica), f"repair shard {shard}")

    def every_second(self) -> None:
        """Repair the replicas that have stopped at a corrupt key next to their rows, in another side."""
        for shard, replica in self._replicas.items():
            if replica.machine.rows.corruption is not None and not replica.installing:
                self.store.corrupt_shards.setdefault(shard, "an entry needs a row next to a corrupt key")

    async def _scrub(self) -> None:
        after = b""
        while True:
            after, size = await self.store_worker.submit(self.store.scrub, after, SCRUB_SLICE_BYTES)
            self.scrubbed_bytes += size
            await asyncio.sleep(size / self.bytes_per_s * (1 + self.budget.rest_ratio))
            if not after:
                break
        self._scrub_at = self._loop.time() + SCRUB_PAUSE

    async def _repair(self, replica: Replica) -> None:
        shard = replica.shard
        backoff = PAUSE_MIN
        while self._replicas.get(shard) is replica:
            if replica.is_leader:
                self.transfer.offer(replica)
            elif replica.raft.leader:
                await self._fetch(replica)
            if shard not in self.store.corrupt_shards:
                self.repaired += 1
                logger.info("repaired from another replica", shard=shard)
                break
            if backoff == PAUSE_MAX and not _is_sole_voter(replica):
                logger.error(
                    "the shard is still corrupt after a minute or more. "
                    f"If all its replicas are corrupt, {NO_REPLICA_ADVICE}",
                    shard=shard,
                )
            await asyncio.sleep(backoff)
            backoff = min(PAUSE_MAX, 2 * backoff)
        del self._repairing[shard]

    async def _fetch(self, replica: Replica) -> None:
        leader = replica.raft.leader
        request = replication_pb2.RepairRequest(shard=replica.shard)
        call = self._loop.create_task(self.transport.call(leader, request, REPAIR_TIMEOUT))
        replica.awaits_repair = True
        replica.on_corrupt()
        try:
            while not call.done() and replica.raft.leader == leader:
                await asyncio.wait((call,), timeout=PAUSE_MIN)
            if call.done():
                call.result()
        except (PeerUnreachable, KvnodeError) as error:
            logger.warning("repair failed; retrying", shard=replica.shard, error=str(error))
        finally:
            call.cancel()
            replica.awaits_repair = False
            self.driver.wake(replica.shard)

    async def on_repair(self, request: replication_pb2.RepairRequest) -> replication_pb2.RepairResponse:
        """Send a corrupt follower a snapshot that includes everything that the follower has applied."""
        shard = request.shard
        to = request.message.from_node
        replica = self._replicas.get(shard)
        if (
            replica is None
            or not replica.is_leader
            or to not in replica.raft.progress
            or shard in self.store.corrupt_shards
        ):
            raise NotLeader(
                f"shard {shard}: {self.me} cannot repair {to}: it is not its leader, or is corrupt too",
                shard=shard,
                leader="",
            )
        confirmed = self._loop.create_future()
        replica.read(confirmed, self._loop.time())
        self.driver.wake(shard)
        if await confirmed > replica.flushed:
            await shield(self.flusher.flush())
        await self.snapshots.send(to, shard, "the follower asked for a repair")
        return replication_pb2.RepairResponse()


def _is_sole_voter(replica: Replica) -> bool:
    return list(replica.raft.voters) == [replica.me.node]
