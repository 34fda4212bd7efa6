"""A machine: what survives its processes, and the process that runs now.

Owns: the lives of one node (start, kill, power loss, graceful stop), its disk, store, threads and clocks. Never: decides when
what fails (`faults` does), or looks into the node (`witness` does).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from kvapi.v1 import kv_pb2, members_pb2
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.peer_service import PeerService
from kvnode.environment import Environment
from kvnode.errors import Corrupt, NotAMember, OldCopy, WrongCluster
from kvnode.invariant import InvariantViolated
from kvnode.membership.bootstrap import Bootstrapper, NoCluster
from kvnode.membership.replica_manager import KEEP_NO_ROWS
from kvnode.node import Node
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.request_context import RequestContext, time_to_serve
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import CLOSE_MAX, add_services, build_metrics
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.superseded import parse_operation_id
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.memory_store import MemoryStore
from kvnode.types import NodeName, Shard
from tests.support.cluster_map import founded
from tests.support.node_services import dispatch

from .disk import SimulatedDisk
from .durable import DurableNode
from .loop import Group, SimulatedWorker
from .named_crash_points import PowerCut
from .rights import watch_call
from .wire import SimulatedServer

if TYPE_CHECKING:
    from .directories import Directory
    from .world import World

EPOCH_MS = 1_700_000_000_000
LOCAL_END = bytes([LOCAL[0] + 1])
STOP_GRACE_S = 1.0
STOP_S_MAX = 4.4
"""For calls under way, and for the whole stop, as `kvnode.process.daemon` has them."""
STOP_S_ALLOWED = 5.0
"""A stop that takes longer is a bug, whatever its disk and its peers do."""


class SimNode:
    """One machine: what survives its processes, and the process that runs now."""

    def __init__(self, world: World, name: NodeName) -> None:
        self.world = world
        self.name = name
        self.life = 0
        self.group: Group | None = None
        self.node: Node | None = None
        self.server: SimulatedServer | None = None
        self.log_worker: SimulatedWorker | None = None
        self.store_worker: SimulatedWorker | None = None
        self.starting = False
        """A process recovers from its disk."""
        self.waiting = False
        """A process runs that belongs to no cluster yet."""
        self.lost = False
        """Its disk was lost or damaged, or is an old copy: its peers refuse it, or it refuses to start, from then on."""
        self.is_copy = False
        """Its data directory is an older copy of the one that it had."""
        self.has_joined = False
        """Its data directory belongs to a cluster, and knows its map."""
        self.belongs = name in world.founders
        """Whether it is a member of the cluster, or was asked to be one."""
        self.damage = ""
        """What of its disk was damaged."""
        self.former: DurableNode | None = None
        """What was on the disk that was lost."""
        self.stopping = False
        self.failed = False
        """A fatal error was reported; the process is about to end."""
        self.disks = 0
        self.clock_offset_ms = 0.0
        self.clock_rate = 1.0
        self.dates_around_jumps: list[int] = []
        """The dates that its wall clock showed before and after each time that it was set far off or back."""
        self.monotonic_rate, self.monotonic_offset_s = world.monotonic_clock(name)
        self._clock_at = 0.0
        self._clock_ms = 0.0
        self.all_durable: list[DurableNode] = []
        """Of each disk that it has had."""
        self.new_disk()

    def new_disk(self, copy: Directory | None = None) -> None:
        """An empty disk, or one with a copied data directory."""
        self.disks += 1
        rng = self.world.loop.random(f"disk {self.name} {self.disks}")
        self.disk = SimulatedDisk(rng, ballast_size_bytes=self.world.config.storage.ballast_size_bytes)
        self.disk_size_bytes = self.disk.capacity_bytes
        """The capacity that the disk has when no fault fills it."""
        self.store = MemoryStore(rng)
        self.durable = DurableNode(self.store)
        self.has_joined = self.is_copy = copy is not None
        if copy is not None:
            self.disk.put(copy.files)
            self.store.commit(copy.rows)
            self.durable = copy.durable.copied(self.store)
        self.all_durable.append(self.durable)
        self._watch_store()
        self.world.places.watch_disk(self)
        self.world.places.watch_store(self)

    def limit_disk(self, capacity_bytes: int) -> None:
        """Make the log and the store share a disk of this size."""
        self.disk_size_bytes = capacity_bytes
        self.disk.capacity_bytes = capacity_bytes
        self.disk.store_bytes = lambda: self.store.size_bytes
        self.store.free_bytes = self.disk.free_bytes

    def _watch_store(self) -> None:
        original = self.store.replace

        def replace(shard: Shard, keep: bytes, rows: Any) -> None:
            kept = dict(self.store.scan(shard, LOCAL, LOCAL_END))
            if keep == KEEP_NO_ROWS:  # The shard was given away.
                self.durable.on_given_up(shard)
            original(shard, keep, rows)
            self.durable.on_replaced(shard)
            if keep == KEEP_NO_ROWS:
                return
            if kept != dict(self.store.scan(shard, LOCAL, LOCAL_END)):
                self.world.violate(
                    "a snapshot keeps the rows of the replica itself",
                    f"{self.name}, shard {shard}: {list(kept)}",
                )

        self.store.replace = replace  # type: ignore[method-assign]

    @property
    def up(self) -> bool:
        """Whether a process runs (perhaps paused)."""
        return self.node is not None or self.waiting

    # ---- the wall clock ---------------------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        """The machine's wall clock: drifting, and moved by `clock_offset_ms`."""
        now = self.world.loop.now
        self._clock_ms += (now - self._clock_at) * 1000 * self.clock_rate
        self._clock_at = now
        return self.world.epoch_ms + int(self._clock_ms + self.clock_offset_ms)

    def _wall_s(self) -> float:
        return self.wall_ms() / 1000

    # ---- lives ------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """A new process on the same disk."""
        if self.up or (self.lost and self.damage):
            return
        self.life += 1
        self.failed = self.stopping = False
        self.disk.restart()
        self.store.crash()
        self.group = self.world.loop.group(self.name, self.monotonic_rate, self.monotonic_offset_s)
        self.group.run(self._start)

    def _start(self) -> None:
        world = self.world
        loop = self.world.loop
        self.log_worker, self.store_worker = loop.worker(), loop.worker()
        ports = Environment(
            loop=loop,
            disk=self.disk,
            store=self.store,
            log_worker=self.log_worker,
            store_worker=self.store_worker,
            transport=world.network.endpoint(self.name),
            wall_ms=self.wall_ms,
            rng=loop.random(f"node {self.name} {self.life}"),
            new_uid=lambda: f"{self.name}-disk{self.disks}",
            on_fatal=self._on_fatal,
            on_removed=self._on_removed,
        )
        is_founder = world.is_founded and self.name in world.founders and self.disks == 1
        first_map = founded(world.config, world.founders) if is_founder else None
        if first_map is not None and world.first_rules is not None:
            first_map.access.CopyFrom(world.first_rules)
        self._run_node(ports, first_map)

    def _run_node(self, ports: Environment, first_map: ClusterMap | None) -> None:
        world = self.world
        self.starting = True
        try:
            node = Node(world.config_of(self.name), ports, first_map)
        except NoCluster as new:
            self._wait(ports, new.uid)
            return
        except (PowerCut, DiskFailed, OutOfSpace, WrongCluster, Corrupt, InvariantViolated) as error:
            if isinstance(error, OutOfSpace):
                world.outside(0.5, self.start)
            elif isinstance(error, Corrupt) and self.damage:
                world.counts["damage found"] += 1
                self.lost = True
            elif not isinstance(error, (PowerCut, DiskFailed)):
                world.violate("a node starts", f"{self.name}: {error!r}")
            world.note(self.name, f"start failed: {error!r}")
            if self.group is not None and not self.group.killed:
                self.group.kill()
            self.group = None
            return
        finally:
            self.starting = False
        self.node = node
        self.has_joined = True
        world.witness.watch(self, node)
        node.start()
        self.server = SimulatedServer(world.network, self._watch_request, partial(watch_call, self))
        guard = self._guard_of(node)
        add_services(
            AuthInterceptor(self.server, guard),
            node,
            PeerService(node.peer_handler),
            guard,
            build_metrics(node),
        )
        world.network.register(
            self.name, self._handle, node.peer_handler.install_snapshot, self._forward, self.server
        )
        world.note(self.name, f"started, life {self.life}")

    def _guard_of(self, node: Node) -> Authenticator:
        """Return a guard without TLS, so only tokens identify users. It starts from the rules on the disk."""
        guard = Authenticator(node.config.security, Audit(node.loop, self._wall_s), self._wall_s)
        node.add_map_listener(guard.follow)
        guard.is_informed = True
        return guard

    def _wait(self, ports: Environment, uid: str) -> None:
        """Its data directory is empty: it asks until the cluster has taken it in."""
        world = self.world
        rng = world.loop.random(f"newcomer {self.name} {self.life}")
        newcomer = Bootstrapper(
            world.config_of(self.name), uid, ports.transport, ports.loop, lambda: rng.getrandbits(63) or 1
        )

        async def answer(request: Any) -> Any:
            """As `kvnode.api.bootstrap_server` does."""
            if isinstance(request, members_pb2.IntroduceRequest):
                return await newcomer.handle(request)
            raise NotAMember(f"this node is not serving yet: {newcomer.waits_for}")

        world.network.register(self.name, answer)
        world.note(self.name, "waits to be taken in")
        self.waiting = True

        async def join() -> None:
            first_map = await newcomer.run()
            self.waiting = False
            self.belongs = True
            if any(member.uid == uid for member in first_map.members):
                # (What it had before was never missed: the cluster has been founded since.)
                self.lost = False
                self.former = None
            world.network.unregister(self.name)
            self._run_node(ports, first_map)

        assert self.group is not None
        self.group.create_task(join(), name=f"join {self.name}")

    def _on_removed(self) -> None:
        """The cluster has let it go: it ends by itself."""
        assert self.node is not None
        if any(replica.holder.size for replica in self.node.core.replica_set.stored.values()):
            self.lost = True  # It was forgotten while it was dead: what only it held is lost.
        self.belongs = False
        self.world.outside(0.0, self.kill, "removed")

    async def _handle(self, request: Any) -> Any:
        assert self.node is not None
        at_arrival = self.world.witness.log_at_arrival(self, request)
        response = await self.node.peer_handler.handle(request)
        self.world.witness.check_answer(self, request, response, at_arrival)
        return response

    async def _forward(self, request: Any, timeout: float, hops: int) -> Any:
        assert self.node is not None
        check = self._watch_request(request)
        loop = self.world.loop
        deadline = loop.time() + timeout
        life = self.life
        try:
            response = await dispatch(
                self.node.kv, request, RequestContext(loop.time() + time_to_serve(timeout), hops)
            )
        finally:
            if self.life == life:
                self.world.witness.bounds.check_answered(self, loop.time(), deadline, timeout, request)
        check(response)
        return response

    def _watch_request(self, request: Any) -> Callable[[Any], None]:
        """A client's request arrived; what is returned checks its response."""
        node = self.node
        failed_before = self.failed
        assert node is not None

        def check(response: Any) -> None:
            for one in parts_of(response):
                kind = one.DESCRIPTOR.name
                if self.failed and failed_before and kind in ("PutResponse", "DeleteResponse", "TxnResponse"):
                    # (It may pass on what another node says. Of a transaction, the anchor's is the last word.)
                    served = one.served[-1] if kind == "TxnResponse" else one.served
                    if served.node == self.name:
                        self.world.violate(
                            "nothing is acknowledged after a fatal error", f"{self.name} answered {one}"
                        )
                if getattr(one, "operation_id", ""):
                    self._check_acknowledged(node, one.operation_id)
                    if hasattr(one, "acks"):
                        self.world.witness.promises.check_copies(self, one.operation_id, one.acks)

        return check

    def _check_acknowledged(self, node: Node, operation: str) -> None:
        """An eventual write is answered by who accepted it: it must be on this disk, or have its place in the log."""
        shard, origin, sequence = parse_operation_id(operation)
        if origin != node.me or sequence in self.durable.shard(shard).eventual.get(origin, {}):
            return
        if shard in node.replicas and node.replicas[shard].machine.sequenced[origin] < sequence:
            self.world.violate(
                "an eventual write is acknowledged behind its record", f"{self.name}: {operation}"
            )

    def _on_fatal(self, error: BaseException) -> None:
        if isinstance(error, OldCopy) and self.is_copy:
            self.world.counts["old copies ended"] += 1
            self.failed = True
            self.damage = "an old copy"
            self.world.outside(0.0, self.kill, "ends: its data directory is an old copy")
            return
        by_disk = isinstance(error, (DiskFailed, PowerCut))
        if self.failed or not self.up:
            if not by_disk:
                self.world.violate("a node does not stop by itself", f"{self.name}, also: {error!r}", error)
            return
        self.failed = True
        if by_disk:
            self.world.faults["node stopped by its disk"] += 1
            if self.disk._failed is None and self.store._failed is None and isinstance(error, DiskFailed):
                self.world.violate(
                    "a node stops only by a disk that failed", f"{self.name}: {error!r}", error
                )
        else:
            self.world.violate("a node does not stop by itself", f"{self.name}: {error!r}", error)
        # The process ends a moment later; what still runs meanwhile must not acknowledge anything.
        delay = self.world.rng.random() * 0.005
        self.world.outside(delay, self._end_failed, self.life)

    def _end_failed(self, life: int) -> None:
        if self.life == life and self.up:
            self.kill("stopped by a fatal error")
            if self.world.loop.random(f"after failure {self.name} {life}").random() < 0.5:
                # (What the kernel could not write it need not have kept: the machine is started anew.)
                self.disk.crash()
            self.disk.restart()
            self.store.crash()
            self.world.outside(self.world.rng.uniform(0.05, 1.0), self.start)

    def kill(self, why: str = "kill -9") -> None:
        """SIGKILL: the page cache survives."""
        if not self.up:
            return
        assert self.group is not None
        self.world.note(self.name, why)
        self.group.kill()
        self.world.network.crash(self.name)
        self.world.witness.forget_leader(self.name)
        self.world.witness.promises.on_end(self)
        self.group = self.node = self.log_worker = self.store_worker = None
        self.disk.on_sync = None
        self.waiting = False

    def lose_power(self) -> None:
        """What was not synced is lost, wholly or in parts."""
        self.kill("power loss")
        self.disk.crash()
        self.store.crash()

    def lose_disk(self, copy: Directory | None = None) -> None:
        """A new, empty disk under the old name, or one with an old copy: its peers must not let it vote."""
        self.kill("its data directory is replaced by an old copy" if copy else "disk lost")
        self.lost = True
        self.former = self.former or self.durable
        self.new_disk(copy)

    def flip_bits(self, count: int) -> None:
        """Bits of its log turn around while it is off. It may find that nothing is missing; it never takes damage for less."""
        self.kill("bits flip")
        rng = self.world.rng
        segments = [
            (name, size)
            for name in self.disk.names()
            if name.startswith("log-0") and (size := self.disk.size(name))
        ]
        for _ in range(count if segments else 0):
            name, size = rng.choice(segments)
            written = len(self.disk.read(name).rstrip(b"\0"))
            bit = rng.randrange(8 * (written if rng.random() < 0.9 else size))
            self.disk.flip_bit(name, bit)
            self.damage += f" {name}:{bit // 8}.{bit % 8}"
        self.world.note(self.name, f"bits flipped:{self.damage}")

    def die_at_sync(self, count: int, power: bool) -> None:
        """Dies in the middle of the `count`-th sync from now."""

        def on_sync(_: str) -> None:
            nonlocal count
            count -= 1
            if count <= 0 and self.disk.on_sync is not None:
                self.disk.on_sync = None
                self.kill("died within a sync")
                if power:
                    # After the interrupted call has left the disk.
                    self.world.outside(0.0, self._crash_disk, self.life)
                self.world.outside(self.world.rng.uniform(0.01, 2.0), self.start)
                raise PowerCut

        self.disk.on_sync = on_sync

    def die(self, place: str, power: bool) -> None:
        """Dies at a named place, and comes back."""
        self.world.faults["died at a place"] += 1
        self.kill(f"dies {place}" + (", power lost" if power else ""))
        if power:
            self.world.outside(0.0, self._crash_disk, self.life)
        self.world.outside(self.world.rng.uniform(0.01, 2.0), self.start)

    def _crash_disk(self, life: int) -> None:
        if self.life == life and not self.up:
            self.disk.crash()
            self.store.crash()

    async def stop(self) -> None:
        """SIGTERM."""
        node = self.node
        group = self.group
        life = self.life
        if node is None or group is None or self.stopping:
            return
        self.stopping = True
        self.world.note(self.name, "SIGTERM")
        task = group.create_task(self._stop(node), name=f"stop {self.name}")
        waited = 0.0
        paused = False
        while not task.done() and self.life == life and self.up and waited < 30.0:
            await self.world.sleep(0.05)
            waited += 0.05
            paused = paused or group.paused
        if self.life == life and self.up:
            if not self.failed and not paused and waited > STOP_S_ALLOWED:
                self.world.violate(
                    "a stop is bounded", f"{self.name}: {waited:.2f} s after SIGTERM it still runs"
                )
            self.kill("ended after SIGTERM" if task.done() else "kill -9 after SIGTERM")

    async def _stop(self, node: Node) -> None:
        loop = self.world.loop
        until = loop.time() + STOP_S_MAX
        await node.drain()
        self.world.network.unregister(self.name)
        if self.server is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOP_GRACE_S + CLOSE_MAX):
                    await self.server.stop(STOP_GRACE_S)
        await node.stop(until - loop.time())


def parts_of(response: Any) -> list[Any]:
    """The response itself; of a batch, those of its operations."""
    if not isinstance(response, kv_pb2.BatchResponse):
        return [response]
    return [getattr(result, result.WhichOneof("result")) for result in response.results]
