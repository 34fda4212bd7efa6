"""A node as a real process: threads, files, sockets, signals and the service manager around `kvnode.node`.

SIGTERM and SIGINT stop it gracefully: health says NOT_SERVING, leaderships are handed over, streams end, calls in flight are
answered, spans and log are flushed; exit code 0. SIGHUP reloads the configuration. A fatal error ends the process at once:
nothing may be acknowledged after it. Exit codes are `kvnode.process.exit_codes`'.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import signal
import sys
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import structlog
import uvloop

from kvnode import __version__
from kvnode.api.bootstrap_server import BootstrapServer
from kvnode.api.fault_service import FaultService
from kvnode.api.health import KV_SERVICE, LEADER_SERVICE
from kvnode.api.listener import Listener
from kvnode.api.peer_service import PeerService
from kvnode.config.settings import Config, ConfigError
from kvnode.environment import Environment
from kvnode.errors import KvnodeError, UnusableDirectory
from kvnode.faults.injector import Injector
from kvnode.membership.bootstrap import Bootstrapper, NoCluster, found_alone, unconfigured_peers
from kvnode.metrics import collectors
from kvnode.metrics.registry import Metrics
from kvnode.metrics.server import MetricsServer
from kvnode.node import Node
from kvnode.observability.gc_pauses import GcPauses
from kvnode.observability.logging import configure_logging
from kvnode.observability.loop_lag import LoopLag
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.tracing import Tracing
from kvnode.peer.grpc_transport import GrpcTransport
from kvnode.process import reload
from kvnode.process.cert_reloader import CertificateReloader
from kvnode.process.exit_codes import OK, UNUSABLE_CONFIG, exit_code
from kvnode.process.gc_timer import collect_periodically
from kvnode.process.sd_notify import SystemdNotifier
from kvnode.process.status_line import status_line
from kvnode.process.watchdog import Supervision, replaying
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with, peers_in
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import ThreadWorker
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import Server, build_metrics
from kvnode.startup_errors import cannot_start
from kvnode.storage.directory import STORE_NAME, take
from kvnode.storage.disk import DiskFailed, OutOfSpace, RealDisk
from kvnode.storage.store import LmdbStore
from kvnode.types import Seconds

logger = structlog.get_logger(__name__)

STOP_MAX: Seconds = 4.5
"""From the signal to the last step of the stop; what is not done then is left to the next start. The phases and their bounds:
leaving the cluster 2 s (`peer.leadership_transfer`), calls in flight 1 s and their connections 0.5 s, log and flush what is left."""
STOP_GRACE: Seconds = 1.0
"""How long calls in flight may take once the server stops."""
RESERVE: Seconds = 0.1
"""Between the last bound of a step and that of the whole."""
SPANS_MAX: Seconds = 0.3
"""How long the last spans may take to leave; a collector that does not answer must not keep the process."""
GREETING_MAX: Seconds = 0.5
"""How long the start waits for peers that do not answer."""
HEALTH_INTERVAL: Seconds = 0.5
ALLOCATIONS_PER_COLLECTION = 100_000
"""With Python's default of 700, the garbage collector scans the requests in flight hundreds of times a second, which takes a
quarter of a busy event loop's time. `kvnode.process.gc_timer` adds full collections by time."""
THREAD_SWITCH_INTERVAL: Seconds = 0.0005
"""The log and store threads must not hold the interpreter for long while the event loop has work."""

LoadConfig = Callable[[], Config]


def run_node(config: Config, load: LoadConfig) -> None:
    """Runs a node until SIGTERM or SIGINT, and exits; from the main thread.

    `load` reads the configuration again, for SIGHUP; it raises ConfigError where that cannot be used.
    """
    configure_logging(config.log, node=config.node.name)
    if (
        not _has_terminal()
    ):  # Until a reload is possible there is nothing to reload; by default SIGHUP ends a process.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if (
        os.getpid() == 1
    ):  # Of a container: what runs there beside the node, and loses its parent, is left to process 1.
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        code = runner.run(_run(config, load))
        # Not by way of the interpreter's end: it waits for every thread, and one may hang with a disk or a name server.
        sys.stdout.flush()
        os._exit(code)


async def _run(config: Config, load: LoadConfig) -> int:
    return await Process(config, load, SystemdNotifier(os.environ)).run()


class Process:
    """One node's process, from its start to its exit code."""

    def __init__(self, config: Config, load: LoadConfig, manager: SystemdNotifier) -> None:
        """Within the running event loop."""
        self._config = config
        self._load = load
        self._manager = manager
        self._loop = asyncio.get_running_loop()
        self._over: asyncio.Future[int] = self._loop.create_future()
        self._fatal: asyncio.Future[BaseException] = self._loop.create_future()
        self._metrics: MetricsServer | None = None
        self._note = ""
        """What the status says beside the node's state."""
        self._is_warned = False
        self._guard = Authenticator(config.security, Audit(self._loop))
        self._tasks = BackgroundTasks(self._loop, self._on_fatal)
        self._port: Listener | None = None

    async def run(self) -> int:
        """Starts, serves, stops; answers the exit code."""
        try:
            await self._start()
        except ConfigError as error:
            logger.critical("cannot start", error="; ".join(error.problems))
            return UNUSABLE_CONFIG
        except (KvnodeError, UnusableDirectory, DiskFailed, OutOfSpace, OSError) as error:
            logger.critical("cannot start", error=cannot_start(error))
            return exit_code(error)
        code = await self._over
        self._health.cancel()
        await self._tasks.stop()
        return code or await self._stop()

    def _end(self, code: int) -> None:
        if not self._over.done():
            self._over.set_result(code)

    def _on_fatal(self, error: BaseException) -> None:
        if not self._fatal.done():
            self._fatal.set_result(error)
        logger.critical(
            "fatal: the node stops, nothing is acknowledged any more", error=repr(error), exc_info=error
        )
        self._end(exit_code(error))

    # ---- start ------------------------------------------------------------------------------------------------------

    async def _start(self) -> None:
        """Until the log is replayed and the port is bound. Raises what makes that impossible."""
        config = self._config
        loop = self._loop
        sys.setswitchinterval(THREAD_SWITCH_INTERVAL)
        # Frozen objects are never collected, so this comes before the replicas exist: they may move to another node.
        gc.collect()
        gc.freeze()
        self._certificates = CertificateReloader(config, self._guard, self._on_certificates)
        env = self._open()
        self._tasks.start(self._certificates.follow_files(), "certificates")
        injector = self._make_injector(env) if config.faults.enabled else None
        node = await self._make_node(injector.env if injector else env)
        self._node: Node = node
        if member_with(node.map, node.core.identity.uid) is None:
            raise UnusableDirectory(
                f"{config.node.name} is no member of {config.cluster.id} any more: it was removed. Delete "
                f"{config.node.data_dir}; to join again, start with an empty one, and: kvctl node add "
                f"{config.node.name}={config.node.advertise}"
            )
        node.add_map_listener(self._on_map)
        listener = self._new_port()
        metrics = self._measure(listener)
        self._server = Server(
            listener,
            node,
            PeerService(injector.endpoint(node.peer_handler) if injector else node.peer_handler),
            self._guard,
            metrics,
            FaultService(injector) if injector else None,
        )
        shown = self._serve_metrics(metrics)
        # From here on others count on this node, so that it leaves in order; before that `__main__` ends the process at once.
        loop.add_signal_handler(signal.SIGTERM, self._end, OK)
        loop.add_signal_handler(signal.SIGINT, self._end, OK)
        node.start()
        port = await self._server.port.start()
        self._tasks.start(self._learn_rules(), "rules")
        # Who is told that this node is ready may stop the next one at once: its peers must know by then that it catches up.
        await node.peers.heartbeats.wait_heard(loop.time() + GREETING_MAX)
        self._server.set_health({"": True, KV_SERVICE: True, LEADER_SERVICE: False})
        loop.add_signal_handler(signal.SIGHUP, self._on_hangup)
        gc.set_threshold(ALLOCATIONS_PER_COLLECTION)
        self._tasks.start(collect_periodically(), "garbage collection")
        logger.info(
            "serving", listen=config.node.listen, port=port, **shown, version=__version__, pid=os.getpid()
        )
        self._health = loop.create_task(self._report_leadership(), name="health")
        self._supervision = Supervision(
            self._manager, loop, self._status, lambda: node.lifecycle.ticks, env.log_worker
        )
        self._supervision.start()

    def _make_injector(self, env: Environment) -> Injector:
        """Return the fault injector. It wraps the node's environment, so it is created before the node."""
        return Injector(
            self._config.node.name,
            env,
            peers=lambda: self._node.peers.headers.uids.keys() - {self._node.me.node},
            on_disk_full=lambda: self._node.storage.driver.set_out_of_space(True, "a full disk is injected"),
        )

    async def _make_node(self, env: Environment) -> Node:
        """The node; one with an empty data directory belongs to a cluster first."""
        try:
            return Node(self._config, env)
        except NoCluster as new:
            node = Node(self._config, env, await self._join(env, new.uid))
        for replica in node.replicas.values():
            replica.raft.defer_first_campaign()
        return node

    async def _join(self, env: Environment, uid: str) -> ClusterMap:
        """Founds the cluster with the others, or waits until it takes this node in."""
        config = self._config
        if len(config.cluster.members) == 1:
            return found_alone(config, uid, _new_history())
        newcomer = Bootstrapper(config, uid, env.transport, self._loop, _new_history, self._say_waiting)
        room = BootstrapServer(self._new_port(), newcomer.handle, lambda: newcomer.waits_for)
        await room.port.start()
        try:
            return await newcomer.run()
        finally:
            await room.stop()

    def _say_waiting(self, why: str) -> None:
        """It may take long, and whoever starts the others may wait for this one: the service manager need not."""
        self._manager.status(f"waits to become a member: {why}")
        self._manager.ready()

    def _new_port(self) -> Listener:
        self._port = Listener(self._config.node.transport, self._config.node.listen, self._guard)
        return self._port

    async def _learn_rules(self) -> None:
        if self._guard.tls is not None or self._guard.rules.epoch:
            await self._node.membership.controller.exchange()
        self._guard.is_informed = True

    def _on_map(self, cluster_map: ClusterMap) -> None:
        self._guard.follow(cluster_map)
        self._transport.access_epoch = cluster_map.access.epoch

    def _on_certificates(self) -> None:
        self._transport.use(self._certificates.for_peers)
        if self._port is not None:
            self._port.renew()

    def _on_removed(self) -> None:
        logger.warning(
            "the cluster has let this node go: it holds nothing any more, and its data directory may be deleted"
        )
        self._end(OK)

    def _open(self) -> Environment:
        """The world as the node will see it. Raises OSError, `OutOfSpace`, `Corrupt`, `UnusableDirectory`."""
        config = self._config
        loop = self._loop
        directory = Path(config.node.data_dir)
        peers = {
            name: address for name, address in config.cluster.members.items() if name != config.node.name
        }
        take(directory)  # and hold it until this process ends
        self._tracing = tracing = Tracing(config.tracing, config.node.name, config.node.advertise)
        self._disk = RealDisk(directory, config.storage.quota_bytes, config.storage.ballast_size_bytes)
        self._transport = GrpcTransport(peers, config.node.transport, loop, self._certificates.for_peers)
        return Environment(
            loop=loop,
            disk=self._disk,
            store=LmdbStore(directory / STORE_NAME, config.storage.store_size_bytes_max),
            log_worker=ThreadWorker("log", loop),
            store_worker=ThreadWorker("store", loop),
            transport=self._transport,
            wall_ms=_wall_ms,
            rng=random.Random(),
            new_uid=lambda: uuid.uuid4().hex,
            on_fatal=self._on_fatal,
            on_removed=self._on_removed,
            telemetry=Telemetry(tracing, time.perf_counter, loop.call_later, _wall_ms),
            watch_replay=partial(replaying, manager=self._manager),
            monotonic=time.monotonic,
        )

    def _measure(self, listener: Listener) -> Metrics:
        """Begin to measure the process, and return its metrics together with the node's."""
        loop_lag = LoopLag(self._loop)
        gc_pauses = GcPauses()
        loop_lag.start()
        gc_pauses.start()
        process_collectors: list[collectors.Collector] = [
            partial(collectors.collect_security, self._guard),
            partial(collectors.collect_process, loop_lag, gc_pauses),
        ]
        if listener.wire is not None:
            process_collectors.append(partial(collectors.collect_grpc, listener.wire))
        return build_metrics(self._node, process_collectors)

    def _serve_metrics(self, metrics: Metrics) -> dict[str, str]:
        """Start the metrics server if one is configured. Return its address as a field for the log."""
        if not self._config.metrics.listen:
            return {}
        self._metrics = MetricsServer(self._config.metrics.listen, metrics, self._loop)
        return {"metrics": self._metrics.start()}

    # ---- while it serves --------------------------------------------------------------------------------------------

    async def _report_leadership(self) -> None:
        while True:
            self._warn_if_alone()
            self._server.set_health(
                {LEADER_SERVICE: any(replica.is_leader for replica in self._node.replicas.values())}
            )
            await asyncio.sleep(HEALTH_INTERVAL)

    def _warn_if_alone(self) -> None:
        """Once, also if the cluster grows while this node runs."""
        others = unconfigured_peers(self._config, peers_in(self._node.map, self._node.me.node))
        if others and not self._is_warned:
            self._is_warned = True
            logger.warning(
                "cluster.members names only this node: with an empty disk it would found a second cluster; name the others too",
                others=others,
            )

    def _status(self) -> str:
        node = self._node
        return (
            status_line(
                node.state, not node.storage.space.has_room(node.me.node), node.replicas, self._loop.time()
            )
            + self._note
        )

    def _on_hangup(self) -> None:
        if _has_terminal():  # It was run by hand, and its terminal is gone.
            self._end(OK)
        elif not self._over.done():
            self._reload()

    def _reload(self) -> None:
        """Applies what can be applied of the configuration as it is now, and says what cannot."""
        self._manager.reloading()
        try:
            applied, waiting = reload.apply(
                reload.Running(self._node, self._disk, self._certificates), self._load()
            )
        except ConfigError as error:
            logger.error(
                "not reloaded: the configuration cannot be used; all stays as it was",
                problems=list(error.problems),
            )
            self._note = "; the configuration was not reloaded: it cannot be used, see the journal"
        else:
            logger.info("reloaded", applied=[str(change) for change in applied])
            if waiting:
                logger.warning("these settings take a restart", settings=[str(change) for change in waiting])
            needs = ", ".join(change.setting for change in waiting)
            self._note = f"; a restart is needed for {needs}" if needs else ""
        self._manager.status(self._status())
        self._manager.ready()

    # ---- stop -------------------------------------------------------------------------------------------------------

    async def _stop(self) -> int:
        self._supervision.stop()
        logger.info("stopping")
        began = self._loop.time()
        stop = self._loop.create_task(self._stop_in_order(began + STOP_MAX), name="stop")
        waiting: list[asyncio.Future[Any]] = [stop, self._fatal]
        await asyncio.wait(waiting, timeout=STOP_MAX, return_when=asyncio.FIRST_COMPLETED)
        late = TimeoutError(f"not done after {STOP_MAX} s")
        error = self._fatal.result() if self._fatal.done() else stop.exception() if stop.done() else late
        if error is not None:
            logger.critical(
                "not stopped in good order: what was not acknowledged may be lost", error=str(error)
            )
            return exit_code(error)
        self._node.env.telemetry.recorder.flush()
        self._guard.audit.flush()
        self._tracing.shutdown(SPANS_MAX)
        logger.info("stopped", seconds=round(self._loop.time() - began, 3))
        return OK

    async def _stop_in_order(self, until: Seconds) -> None:
        self._server.set_health({"": False, KV_SERVICE: False, LEADER_SERVICE: False})
        await self._node.drain()
        await self._server.stop(STOP_GRACE)
        if self._metrics:
            await self._metrics.stop()
        await self._node.stop(until - RESERVE - self._loop.time())


def _new_history() -> int:
    return random.getrandbits(64) or 1


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000
