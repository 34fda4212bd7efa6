"""A simulated machine: its disk, store, clocks and worker threads, and the node process that runs on it.

This module implements start, kill, power loss and graceful stop. `faults` decides when they happen.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from kvapi.v1 import kv_pb2, members_pb2
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.peer_service import PeerService
from kvnode.environment import Environment
from kvnode.errors import Corrupt, KvnodeError, NotAMember, StaleDataDir, UnusableDirectory, WrongCluster
from kvnode.invariant import InvariantViolated
from kvnode.membership.bootstrap import Bootstrapper, NoCluster
from kvnode.node import Node
from kvnode.peer.transport import OnRelayResponse, RelayReceiver
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import CLOSE_MAX, add_services, build_metrics
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.row_layout import META
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.superseded import parse_operation_id
from kvnode.space.capacity import layout_of
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.store import Row
from kvnode.types import NodeName, Shard
from tests.support.cluster_map import bootstrap_map
from tests.support.memory_store import MemoryStore
from tests.support.node_services import serve
from tests.support.page_model import PageModel
from tests.support.snapshot_rows import checked

from .disk import SimulatedDisk
from .durable import DurableNode
from .forwarded_calls import CheckedReceiver
from .loop import Group, SimulatedWorker
from .named_crash_points import PowerCut
from .processor import Processor
from .rights import watch_call
from .wall_clock import WallClock
from .wire import SimulatedServer

if TYPE_CHECKING:
    from .directories import Directory
    from .world import World

EPOCH_MS = 1_700_000_000_000
LOCAL_END = bytes([LOCAL[0] + 1])
STOP_GRACE_S = 1.0
"""The grace period for calls in flight, as in `kvnode.process.daemon`."""
STOP_S_MAX = 4.4
"""The time limit for the whole shutdown, as in `kvnode.process.daemon`."""
STOP_S_ALLOWED = 5.0
"""A shutdown that takes longer is a bug, regardless of the disk and the peers."""


class SimNode:
    """One machine: the state that survives a restart, and the process that is running now."""

    def __init__(self, world: World, name: NodeName) -> None:
        self.world = world
        self.name = name
        self.life = 0
        self.group: Group | None = None
        self.node: Node | None = None
        self.server: SimulatedServer | None = None
        self.log_worker: SimulatedWorker | None = None
        self.store_worker: SimulatedWorker | None = None
        self.prefetch_worker: SimulatedWorker | None = None
        self.starting = False
        """True while a process recovers from the disk."""
        self.waiting = False
        """True while a process runs that has not joined a cluster yet."""
        self.lost = False
        """True if the disk was lost, is corrupt or is a stale copy.

        Peers reject the node, or it refuses to start.
        """
        self.is_copy = False
        """True if the data directory is a stale copy."""
        self.has_joined = False
        """True if the data directory belongs to a cluster and holds its map."""
        self.belongs = name in world.initial_members
        """True if the node is a member of the cluster, or has been asked to join."""
        self.damage = ""
        """A description of the corruption on the disk, or ""."""
        self.former: DurableNode | None = None
        """The durability model of the disk that was lost."""
        self.stopping = False
        self.failed = False
        """True after a fatal error, while the process is about to exit."""
        self.disks = 0
        self.clock = WallClock(world)
        self.wall_ms = self.clock.read_ms
        self.dates_around_jumps: list[int] = []
        """The wall-clock times before and after each change to or from a wrong date."""
        self.monotonic_rate, self.monotonic_offset_s = world.monotonic_clock(name)
        self.processor = Processor(0.0)
        """The processor of the current process."""
        self.all_durable: list[DurableNode] = []
        """The durability model of every disk that the machine has had."""
        self.new_disk()

    def new_disk(self, copy: Directory | None = None) -> None:
        """Install an empty disk, or one with a copied data directory."""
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
        self.world.crash_points.watch_disk(self)
        self.world.crash_points.watch_store(self)

    def limit_disk(self, capacity_bytes: int) -> None:
        """Leave this size to the store, the ballast and two segments, whatever the rest of the WAL takes."""
        layout = layout_of(self.world.config.storage, 0)
        capacity_bytes += layout.wal_bytes - 2 * layout.segment_bytes
        if self.store.pages is None:
            # Pages shrink with the other sizes of a run.
            self.store.pages = PageModel(min(4096, layout.log_bytes // 96), self.store.size_bytes)
        self.disk_size_bytes = capacity_bytes
        self.disk.capacity_bytes = capacity_bytes
        self.disk.store_bytes = lambda: self.store.size_bytes
        self.store.free_bytes = self.disk.free_bytes

    def _watch_store(self) -> None:
        original = self.store.switch

        def switch(shard: Shard, keeps_local: bool, local_copy: Callable[[], Iterable[Row]] = tuple) -> None:
            is_removed = not keeps_local or self.durable.shard(shard).is_removed
            is_removal = is_removed and shard not in self.store.shards_with_inactive_rows
            kept = self.store.intact_local_rows(shard)
            if shard in self.store.corrupt_shards:
                kept |= local_copy()
            if is_removal:
                self.durable.on_replica_removed(shard)
            original(shard, keeps_local, local_copy)
            self.durable.on_replaced(shard)
            if is_removal:
                self.world.checker.raft_invariants.check_replica_removed(self, shard)
                return
            rows = (row for row in self.store.scan(shard, b"", None) if not row[0].startswith(LOCAL))
            try:
                checked(rows, StateMachine.position(self.store.get(shard, META)))
            except Corrupt as error:
                self.world.violate(
                    "a switch activates exactly one whole snapshot", f"{self.name}, shard {shard}: {error}"
                )
            if kept != self.store.intact_local_rows(shard):
                self.world.violate(
                    "a snapshot preserves replica-local rows",
                    f"{self.name}, shard {shard}: {list(kept)}",
                )

        switch_all = self.store.switch_all

        def switch_all_and_check(rows: Any, node_rows: Any) -> None:
            switch_all(rows, node_rows)
            self.world.checker.on_switched(self, list(rows))

        self.store.switch = switch  # type: ignore[method-assign]
        self.store.switch_all = switch_all_and_check  # type: ignore[method-assign]

    @property
    def up(self) -> bool:
        """True if a process exists, even if it is paused."""
        return self.node is not None or self.waiting

    # ---- The wall clock ----

    @property
    def clock_offset_ms(self) -> float:
        """The error of the wall clock, apart from its drift."""
        return self.clock.offset_ms

    @clock_offset_ms.setter
    def clock_offset_ms(self, offset_ms: float) -> None:
        self.clock.offset_ms = offset_ms

    def _wall_s(self) -> float:
        return self.wall_ms() / 1000

    def _stage_clock(self) -> float:
        return self.monotonic_offset_s + self.monotonic_rate * self.processor.time(self.world.loop.now)

    # ---- Process lifecycle ----

    def start(self) -> None:
        """Start a new process on the same disk, unless one is running or the disk is known to be corrupt."""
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
        prefetch_worker = self.prefetch_worker = loop.worker()
        environment = Environment(
            loop=loop,
            disk=self.disk,
            store=self.store,
            log_worker=self.log_worker,
            store_worker=self.store_worker,
            catch_up_worker=loop.worker(),
            password_worker=loop.worker(),
            load_pages=lambda pages: prefetch_worker.submit(self.store.load, pages),
            transport=world.network.endpoint(self.name),
            wall_ms=self.wall_ms,
            rng=loop.random(f"node {self.name} {self.life}"),
            secrets=loop.random(f"secrets {self.name} {self.life}"),
            new_uid=lambda: f"{self.name}-disk{self.disks}",
            on_fatal=self._on_fatal,
            on_removed=self._on_removed,
        )
        self.processor = Processor(world.work_unit_s)
        if world.work_unit_s:
            assert self.group is not None
            self.group.processor = self.processor
            environment = replace(environment, stage_clock=self._stage_clock)
        is_initial_member = world.is_bootstrapped and self.name in world.initial_members and self.disks == 1
        first_map = bootstrap_map(world.config, world.initial_members) if is_initial_member else None
        if first_map is not None and world.first_rules is not None:
            first_map.access.CopyFrom(world.first_rules)
        self._run_node(environment, first_map)

    def _run_node(self, environment: Environment, first_map: ClusterMap | None) -> None:
        world = self.world
        self.starting = True
        try:
            node = Node(world.config_of(self.name), environment, first_map)
        except NoCluster as new:
            self._bootstrap(environment, new.uid)
            return
        except (
            PowerCut,
            DiskFailed,
            OutOfSpace,
            UnusableDirectory,
            WrongCluster,
            Corrupt,
            InvariantViolated,
        ) as error:
            # An injected failure can wait for the first write of a node that joins after the healing.
            if isinstance(error, (OutOfSpace, DiskFailed)) or "is too small" in str(error):
                world.outside(0.5, self.start)
            elif isinstance(error, Corrupt) and self.damage:
                world.counts["corruption detected"] += 1
                self.lost = True
            elif isinstance(error, StaleDataDir) and self.is_copy:
                self.damage = "a stale data directory"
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
        if not self.has_joined:  # An earlier process may have stored the first map, and then failed to start.
            self.has_joined = self.belongs = True
        self.processor.attach(node.core.replica_set.meter)
        world.checker.watch(self, node)
        node.start()
        self.server = SimulatedServer(world.network, self.watch_request, partial(watch_call, self))
        authenticator = self._create_authenticator(node)
        add_services(
            AuthInterceptor(self.server, authenticator),
            node,
            PeerService(node.peer_handler, node.core.memory),
            authenticator,
            build_metrics(node),
        )
        world.on_serving(self, authenticator)
        world.network.register(
            self.name,
            self._handle,
            node.peer_handler.install_snapshot,
            self._serve_client,
            self.server,
            self._open_relay,
        )
        world.note(self.name, f"started, process {self.life}")

    def _create_authenticator(self, node: Node) -> Authenticator:
        """Return an authenticator without TLS, so only tokens identify users.

        It starts with the stored rules.
        """
        authenticator = Authenticator(node.config.security, Audit(node.loop, self._wall_s), self._wall_s)
        node.add_map_listener(authenticator.apply_cluster_map)
        authenticator.has_current_rules = True
        return authenticator

    def _bootstrap(self, environment: Environment, uid: str) -> None:
        """Bootstrap a node with an empty data directory, and start it once it has joined a cluster."""
        world = self.world
        rng = world.loop.random(f"newcomer {self.name} {self.life}")
        bootstrapper = Bootstrapper(
            world.config_of(self.name),
            uid,
            environment.transport,
            environment.loop,
            lambda: rng.getrandbits(63) or 1,
        )

        async def handle(request: Any) -> Any:
            """Serve only introductions, like `kvnode.api.bootstrap_server`."""
            if isinstance(request, members_pb2.JoinRequest):
                return await bootstrapper.handle(request)
            raise NotAMember(f"this node is not serving yet: {bootstrapper.wait_reason}")

        world.network.register(self.name, handle)
        world.note(self.name, "waits to join a cluster")
        self.waiting = True

        async def join() -> None:
            first_map = await bootstrapper.run()
            self.waiting = False
            self.belongs = True
            if any(member.uid == uid for member in first_map.members):
                # The cluster was bootstrapped after the old disk was lost, so no data was lost with it.
                self.lost = False
                self.former = None
            world.network.unregister(self.name)
            self._run_node(environment, first_map)

        assert self.group is not None
        self.group.create_task(join(), name=f"join {self.name}")

    def _on_removed(self) -> None:
        """Exit the process, because the node was removed from the cluster."""
        assert self.node is not None
        if any(replica.pending_writes.size for replica in self.node.core.replica_set.stored.values()):
            self.lost = True  # It was removed while it was down, so writes that only it had are lost.
        self.belongs = False
        self.world.outside(0.0, self.kill, "removed")

    async def _handle(self, request: Any) -> Any:
        assert self.node is not None
        at_arrival = self.world.checker.log_at_arrival(self, request)
        members = self.node.map.members
        response = await self.node.peer_handler.handle(request)
        sender = request.message.from_node
        if type(request) is not members_pb2.JoinRequest and all(each.name != sender for each in members):
            message = f"{self.name} answered the {type(request).__name__} of {sender}"
            self.world.violate("a node serves only the members in its map", message)
        self.world.checker.check_peer_response(self, request, response, at_arrival)
        return response

    def _open_relay(
        self, peer: str, send: OnRelayResponse, end: Callable[[KvnodeError | None], None]
    ) -> RelayReceiver:
        assert self.node is not None
        return CheckedReceiver(self, partial(self.node.peer_handler.open_relay, peer), send, end)

    async def _serve_client(self, request: Any, timeout: float) -> Any:
        assert self.node is not None
        check = self.watch_request(request)
        loop = self.world.loop
        deadline = loop.time() + timeout
        life = self.life
        busy_s_before = self.processor.busy_s
        try:
            response = await serve(self.node.kv, request, timeout)
        finally:
            if self.life == life:
                deadline += self.processor.busy_s - busy_s_before  # A busy node's timers fire late.
                self.world.checker.bounds.check_response_time(self, loop.time(), deadline, timeout, request)
        check(response)
        return response

    def watch_request(self, request: Any) -> Callable[[Any], None]:
        """Note the arrival of a client request, and return a function that checks the response."""
        node = self.node
        failed_before = self.failed
        assert node is not None

        def check(response: Any) -> None:
            for part in parts_of(response):
                kind = part.DESCRIPTOR.name
                if self.failed and failed_before and kind in ("PutResponse", "DeleteResponse", "TxnResponse"):
                    # The node may still relay another node's response. For a transaction, the last entry is
                    # the anchor's.
                    served = part.served[-1] if kind == "TxnResponse" else part.served
                    # A transaction that has written nothing is a read of committed rows, like a get.
                    is_read = kind == "TxnResponse" and all(
                        result.WhichOneof("result") in ("get", "range") for result in part.results
                    )
                    if served.node == self.name and not is_read:
                        self.world.violate(
                            "nothing is acknowledged after a fatal error", f"{self.name} answered {part}"
                        )
                if getattr(part, "operation_id", ""):
                    self._check_acknowledged(node, part.operation_id)
                    if hasattr(part, "acks"):
                        self.world.checker.raft_invariants.check_acks(self, part.operation_id, part.acks)

        return check

    def _check_acknowledged(self, node: Node, operation: str) -> None:
        """Check that an eventual write that this node accepted is on its disk or already sequenced."""
        shard, origin, sequence = parse_operation_id(operation)
        if origin != node.me or sequence in self.durable.shard(shard).eventual.get(origin, {}):
            return
        if shard in node.replicas and node.replicas[shard].machine.eventual.sequenced[origin] < sequence:
            self.world.violate(
                "an eventual write is durable before it is acknowledged", f"{self.name}: {operation}"
            )

    def _on_fatal(self, error: BaseException) -> None:
        if isinstance(error, StaleDataDir) and self.is_copy:
            self.world.counts["stale data directories rejected"] += 1
            self.failed = True
            self.damage = "a stale data directory"
            self.world.outside(0.0, self.kill, "exits: its data directory is stale")
            return
        by_disk = isinstance(error, (DiskFailed, PowerCut))
        if self.failed or not self.up:
            if not by_disk:
                self.world.violate(
                    "a node has no unexpected fatal error", f"{self.name}, also: {error!r}", error
                )
            return
        self.failed = True
        if by_disk:
            self.world.faults["node stopped by its disk"] += 1
            if self.disk._failed is None and self.store._failed is None and isinstance(error, DiskFailed):
                self.world.violate("a disk error has an injected cause", f"{self.name}: {error!r}", error)
        else:
            self.world.violate("a node has no unexpected fatal error", f"{self.name}: {error!r}", error)
        # The process exits after a short delay, during which it must not acknowledge anything.
        delay = self.world.rng.random() * 0.005
        self.world.outside(delay, self._end_failed, self.life)

    def _end_failed(self, life: int) -> None:
        if self.life == life and self.up:
            self.kill("stopped by a fatal error")
            if self.world.loop.random(f"after failure {self.name} {life}").random() < 0.5:
                # Simulate a reboot, since the kernel may have dropped the pages that it could not write.
                self.disk.crash()
            self.disk.restart()
            self.store.crash()
            self.world.outside(self.world.rng.uniform(0.05, 1.0), self.start)

    def kill(self, why: str = "kill -9") -> None:
        """Kill the process, as SIGKILL does. The page cache survives."""
        if not self.up:
            return
        assert self.group is not None
        self.world.note(self.name, why)
        self.group.kill()
        self.world.network.crash(self.name)
        self.world.checker.forget_leader(self.name)
        self.world.checker.raft_invariants.on_end(self)
        self.group = self.node = self.log_worker = self.store_worker = None
        self.disk.on_sync = None
        self.waiting = False

    def lose_power(self) -> None:
        """Cut the power. Unsynced writes are lost, wholly or in part."""
        self.kill("power loss")
        self.disk.crash()
        self.store.crash()

    def lose_disk(self, copy: Directory | None = None) -> None:
        """Replace the disk with an empty one or a stale copy. The peers must not let the node vote again."""
        self.kill("its data directory is replaced by a stale copy" if copy else "disk lost")
        self.lost = True
        self.former = self.former or self.durable
        self.new_disk(copy)

    def flip_bits(self, count: int) -> None:
        """Kill the node and flip bits in its WAL. Recovery must lose nothing or report the corruption."""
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
        """Crash in the middle of the `count`-th sync from now."""

        def on_sync(_: str) -> None:
            nonlocal count
            count -= 1
            if count <= 0 and self.disk.on_sync is not None:
                self.disk.on_sync = None
                self.kill("died within a sync")
                if power:
                    # Deferred, because the interrupted disk call is still on the stack.
                    self.world.outside(0.0, self._crash_disk, self.life)
                self.world.outside(self.world.rng.uniform(0.01, 2.0), self.start)
                raise PowerCut

        self.disk.on_sync = on_sync

    def die(self, point: str, power: bool) -> None:
        """Crash at a named crash point, and restart later."""
        self.world.faults["died at a point"] += 1
        self.kill(f"dies {point}" + (", power lost" if power else ""))
        if power:
            self.world.outside(0.0, self._crash_disk, self.life)
        self.world.outside(self.world.rng.uniform(0.01, 2.0), self.start)

    def _crash_disk(self, life: int) -> None:
        if self.life == life and not self.up:
            self.disk.crash()
            self.store.crash()

    async def stop(self) -> None:
        """Stop the process gracefully, as SIGTERM does, and check that it exits in time."""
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
                    "shutdown completes in time",
                    f"{self.name}: {waited:.2f} s after SIGTERM it is still running",
                )
            self.kill("ended after SIGTERM" if task.done() else "kill -9 after SIGTERM")

    async def _stop(self, node: Node) -> None:
        loop = self.world.loop
        until = loop.time() + STOP_S_MAX
        await node.drain()
        network = self.world.network
        network.unregister(self.name)
        grace_ends = loop.time() + STOP_GRACE_S
        if self.server is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOP_GRACE_S + CLOSE_MAX):
                    await self.server.stop(STOP_GRACE_S)
        while network.relays_to(self.name) and loop.time() < grace_ends:
            await asyncio.sleep(0.005)
        for stream in network.relays_to(self.name):
            stream.abort()
        await node.stop(until - loop.time())


def parts_of(response: Any) -> list[Any]:
    """Return the results of a batch response, or else a list with the response itself."""
    if not isinstance(response, kv_pb2.BatchResponse):
        return [response]
    return [getattr(result, result.WhichOneof("result")) for result in response.results]
