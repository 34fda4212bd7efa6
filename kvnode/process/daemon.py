"""Runs a node as an operating system process, with real threads, files, sockets and signals.

SIGTERM and SIGINT cause a graceful shutdown with exit code 0: the health service reports NOT_SERVING,
leadership is transferred, streams are closed, calls in flight complete, and the WAL and spans are flushed.
SIGHUP reloads the configuration. A fatal error ends the process immediately, because nothing may be
acknowledged after it. `kvnode.process.exit_codes` defines the exit codes.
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
from typing import Any, NoReturn

import structlog
import uvloop

from kvcommon.addresses import is_loopback
from kvnode import __version__, is_compiled
from kvnode.api.bootstrap_server import BootstrapServer
from kvnode.api.fault_service import FaultService
from kvnode.api.health import KV_SERVICE, LEADER_SERVICE, NOT_STARTED, READINESS
from kvnode.api.listener import Listener
from kvnode.api.peer_service import PeerService
from kvnode.config.settings import Config, ConfigError
from kvnode.environment import Environment
from kvnode.errors import NotAMember, UnusableDirectory
from kvnode.etcd.port import Port
from kvnode.faults.injector import Injector
from kvnode.membership.bootstrap import Bootstrapper, NoCluster, single_node_map, unconfigured_peers
from kvnode.metrics import collectors
from kvnode.metrics.registry import Metrics
from kvnode.metrics.server import MetricsServer, RunningNode
from kvnode.node import Node
from kvnode.observability.gc_pauses import GcPauses
from kvnode.observability.logging import configure_logging
from kvnode.observability.loop_lag import LoopLag
from kvnode.observability.tracing import Tracing
from kvnode.peer.grpc_transport import GrpcTransport
from kvnode.process import reload
from kvnode.process.apply_marker import ApplyMarker
from kvnode.process.cert_reloader import CertificateReloader
from kvnode.process.crashes import RunMarker
from kvnode.process.exit_codes import EXPECTED_ERRORS, OK, UNUSABLE_CONFIG, exit_code
from kvnode.process.memory import INTERVAL_MIN, collect_periodically, collection_threshold, use_one_heap
from kvnode.process.sd_notify import SystemdNotifier
from kvnode.process.status_line import status_line, why_not_ready
from kvnode.process.watchdog import Watchdog, report_replay_progress
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with, peers_in
from kvnode.runtime.clock import system_wall_ms
from kvnode.runtime.page_loader import PageLoader
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import ThreadWorker
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.server import Server, build_history, build_metrics
from kvnode.shard.failed_entry import failure_in
from kvnode.startup_errors import cannot_start
from kvnode.storage.directory import (
    STORE_NAME,
    delete_data_dir,
    finish_deletion,
    has_only_own_files,
    lock_data_dir,
)
from kvnode.storage.disk import OutOfSpace, RealDisk
from kvnode.storage.io_budget import IoBudget
from kvnode.storage.read_ahead import memory_bytes
from kvnode.storage.store import LmdbStore
from kvnode.types import Seconds

logger = structlog.get_logger(__name__)

STOP_MAX: Seconds = 4.5
"""The time limit of a graceful shutdown. Unfinished work is left to the next start.

Leadership transfer may take 2 s, calls in flight 1 s, and closing their connections 0.5 s. The WAL and the
final flush get the remaining time.
"""
STOP_GRACE: Seconds = 1.0
"""The time limit for calls in flight after the server begins to stop."""
STOP_MARGIN: Seconds = 0.1
"""The margin between the deadline of the last shutdown step and `STOP_MAX`."""
SPANS_MAX: Seconds = 0.3
"""The time limit for exporting the last spans. An unresponsive collector must not delay the exit."""
HISTORY_MAX: Seconds = 0.2
"""The time limit for storing the last interval of the history."""
FIRST_HEARTBEAT_TIMEOUT: Seconds = 0.5
"""The time limit at startup for the first heartbeat exchange with each peer."""
HEALTH_INTERVAL: Seconds = 0.5
THREAD_SWITCH_INTERVAL: Seconds = 0.0005
"""Keeps the WAL and store threads from holding the GIL for long while the event loop has work."""

LoadConfig = Callable[[], Config]


def run_node(config: Config, load: LoadConfig) -> None:
    """Run a node until SIGTERM or SIGINT, then exit the process. Call this from the main thread.

    Args:
        config: The initial configuration.
        load: Reads the configuration again on SIGHUP, and raises `ConfigError` if it is invalid.
    """
    use_one_heap()
    configure_logging(config.log, node=config.node.name)
    if not _has_terminal():
        # SIGHUP would end the process by default. Ignore it until the node can reload.
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if os.getpid() == 1:
        # Process 1 of a container inherits orphaned processes. Let the kernel reap them.
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        code = runner.run(_run(config, load))
        # Skip the interpreter's shutdown. It joins all threads, and one may be stuck on a disk or a DNS
        # lookup.
        sys.stdout.flush()
        os._exit(code)


async def _run(config: Config, load: LoadConfig) -> int:
    process = Process(config, load, SystemdNotifier(os.environ))
    code = await process.run()
    if process.run_marker is not None:
        process.run_marker.remove()
    return code


class Process:
    """Starts, runs and stops a node. It must be created inside the running event loop."""

    def __init__(self, config: Config, load: LoadConfig, notifier: SystemdNotifier) -> None:
        self._config = config
        self._load = load
        self._notifier = notifier
        self._loop = asyncio.get_running_loop()
        self._exit_code: asyncio.Future[int] = self._loop.create_future()
        self._fatal: asyncio.Future[BaseException] = self._loop.create_future()
        self._metrics: MetricsServer | None = None
        self._status_suffix = ""
        """A suffix for the systemd status line that describes the last reload."""
        self._is_warned = False
        self._authenticator = Authenticator(config.security, Audit(self._loop))
        self._tasks = BackgroundTasks(self._loop, self._on_fatal)
        self._listener: Listener | None = None
        self._etcd_ports: list[Port] = []
        self.run_marker: RunMarker | None = None

    async def run(self) -> int:
        """Run the node until it stops, and return the exit code."""
        try:
            await self._start()
        except ConfigError as error:
            logger.critical("cannot start", error="; ".join(error.problems))
            return UNUSABLE_CONFIG
        except EXPECTED_ERRORS as error:
            logger.critical("cannot start", error=cannot_start(error))
            return exit_code(error)
        code = await self._exit_code
        self._health.cancel()
        await self._tasks.stop()
        return code or await self._stop()

    def _end(self, code: int) -> None:
        if not self._exit_code.done():
            self._exit_code.set_result(code)

    def _on_fatal(self, error: BaseException) -> None:
        if not self._fatal.done():
            self._fatal.set_result(error)
        fields = {"entry": entry} if (entry := failure_in(error)) else {}
        logger.critical(
            "fatal error; the node stops and acknowledges no more requests",
            error=repr(error),
            **fields,
            exc_info=error,
        )
        self._end(exit_code(error))

    # ---- startup -------------------------------------------------------------------------------------------

    async def _start(self) -> None:
        """Replay the WAL, bind the port and start serving."""
        config = self._config
        loop = self._loop
        sys.setswitchinterval(THREAD_SWITCH_INTERVAL)
        # Frozen objects are never collected. Freeze before the replicas exist, because a replica that moves
        # to another node must be freed.
        gc.collect()
        gc.freeze()
        self._certificates = CertificateReloader(config, self._authenticator, self._on_certificates)
        env = self._open_environment()
        log_fields = self._serve_metrics()
        self._warn_if_insecure()
        self._tasks.start(self._certificates.watch_files(), "certificates")
        injector = self._make_injector(env) if config.faults.enabled else None
        node = await self._make_node(injector.env if injector else env)
        self._node: Node = node
        if member_with(node.map, node.core.identity.uid) is None:
            self._exit_as_removed(has_replicas=not node.core.replica_set.is_empty)
        ApplyMarker(Path(config.node.data_dir)).attach(node.replicas)
        node.add_map_listener(self._on_map)
        listener = self._new_listener(env)
        loop_lag = LoopLag(loop)
        metrics = self._build_metrics(listener, loop_lag)
        self._history = build_history(node, loop_lag.lags, self._disk, ThreadWorker("history", loop))
        self._server = Server(
            listener,
            node,
            PeerService(
                injector.endpoint(node.peer_handler) if injector else node.peer_handler, node.core.memory
            ),
            self._authenticator,
            metrics,
            FaultService(injector, node.serving.lessor) if injector else None,
            self._history,
        )
        # From now on peers rely on this node, so a signal must cause a graceful shutdown. Until now, the
        # handler in `__main__` has exited immediately.
        loop.add_signal_handler(signal.SIGTERM, self._end, OK)
        loop.add_signal_handler(signal.SIGINT, self._end, OK)
        node.start()
        self._history.start()
        port = await self._server.listener.start()
        self._etcd_ports = self._server.etcd_ports
        for etcd_port in self._etcd_ports:
            etcd_port.bind()
        fetching = self._tasks.start(self._fetch_access_rules(), "rules")
        # A rolling restart may stop the next node as soon as this one is ready, so the peers must already
        # know that this node is catching up.
        await node.peers.heartbeats.wait_announced(loop.time() + FIRST_HEARTBEAT_TIMEOUT)
        if fetching is not None and self._etcd_ports:
            await asyncio.wait([fetching])  # Until then, the ports would reject their clients.
        for etcd_port in self._etcd_ports:
            await etcd_port.start()
        self._server.set_health({"": True, KV_SERVICE: True})
        if self._metrics is not None:
            self._metrics.node = RunningNode(metrics, self._why_not_ready)
        loop.add_signal_handler(signal.SIGHUP, self._on_hangup)
        gc.set_threshold(collection_threshold(node.core.memory.size_bytes))
        self._tasks.start(collect_periodically(random.uniform(0, INTERVAL_MIN)), "garbage collection")
        logger.info(
            "serving",
            listen=config.node.listen,
            port=port,
            **log_fields,
            version=__version__,
            compiled=is_compiled(),
            pid=os.getpid(),
        )
        self._health = loop.create_task(self._report_health(), name="health")
        self._watchdog = Watchdog(
            self._notifier, loop, self._status, lambda: node.lifecycle.ticks, env.log_worker
        )
        self._watchdog.start()

    def _exit_as_removed(self, *, has_replicas: bool) -> NoReturn:
        """End the start of a node that is no longer a member, after any reset of its data directory."""
        node = self._config.node
        removed = f"{node.name} was removed from cluster {self._config.cluster.id}"
        # A node that was removed while it was down may have the only copy of some eventual writes. A node
        # without configured peers would bootstrap a second cluster from an empty directory.
        is_safe = not has_replicas and bool(self._config.peer_addresses)
        if node.reset_when_removed and is_safe and has_only_own_files(node.data_dir):
            delete_data_dir(node.data_dir)
            raise NotAMember(
                f"{removed}, so {node.data_dir} has been deleted (node.reset_when_removed). "
                "Start the node again, and it waits to be added"
            )
        raise UnusableDirectory(
            f"{removed}. Delete {node.data_dir}. To rejoin, start with an empty data directory and run: "
            f"kvctl node add {node.name}={node.advertise}"
        )

    def _warn_if_insecure(self) -> None:
        security = self._config.security
        requires_tls = security.credentials and security.tls_mode == "require"
        if not requires_tls and not is_loopback(self._config.node.listen):
            logger.warning(
                "insecure mode: anyone who can reach the port can read, change and delete all data; "
                "see docs/security.md to require TLS",
                listen=self._config.node.listen,
            )

    def _make_injector(self, env: Environment) -> Injector:
        """Return the fault injector. It wraps the node's environment, so it is created before the node."""
        return Injector(
            self._config.node.name,
            env,
            peers=lambda: self._node.peers.headers.uids.keys() - {self._node.me.node},
            on_disk_full=lambda: self._node.storage.driver.set_out_of_space(True, "a full disk is injected"),
        )

    async def _make_node(self, env: Environment) -> Node:
        """Create the node. If its data directory is empty, bootstrap or join a cluster first."""
        try:
            return Node(self._config, env)
        except NoCluster as new:
            node = Node(self._config, env, await self._join(env, new.uid))
        for replica in node.replicas.values():
            replica.raft.schedule_first_campaign(self._loop.time())
        return node

    async def _join(self, env: Environment, uid: str) -> ClusterMap:
        """Bootstrap a new cluster or wait to join an existing one. Return the cluster map."""
        config = self._config
        if not config.peer_addresses:
            return single_node_map(config, uid, _new_generation())
        bootstrapper = Bootstrapper(
            config, uid, env.transport, self._loop, _new_generation, self._report_waiting
        )
        server = BootstrapServer(
            self._new_listener(env), bootstrapper.handle, lambda: bootstrapper.wait_reason
        )
        await server.listener.start()
        try:
            return await bootstrapper.run()
        finally:
            await server.stop()

    def _report_waiting(self, reason: str) -> None:
        """Report the reason for waiting, and report readiness so that systemd does not wait.

        Joining may take long, and the operator may start the other nodes only after this one has started.
        """
        status = f"waiting to join the cluster: {reason}"
        if self._metrics is not None:
            self._metrics.node = status
        self._notifier.status(status)
        self._notifier.ready()

    def _new_listener(self, env: Environment) -> Listener:
        node = self._config.node
        memory = node.memory_budget(env.memory_bytes)
        self._listener = Listener(node.transport, node.listen, self._authenticator, memory)
        return self._listener

    async def _fetch_access_rules(self) -> None:
        authenticator = self._authenticator
        if authenticator.tls is not None or self._etcd_ports or authenticator.rules.epoch:
            await self._node.membership.controller.exchange()
        authenticator.has_current_rules = True

    def _on_map(self, cluster_map: ClusterMap) -> None:
        self._authenticator.apply_cluster_map(cluster_map)
        for etcd_port in self._etcd_ports:
            etcd_port.update_header_filter()

    def _on_certificates(self) -> None:
        self._transport.use(self._certificates.for_peers)
        if self._listener is not None:
            self._listener.reload_tls()
        for etcd_port in self._etcd_ports:
            etcd_port.reload_tls()

    def _on_removed(self) -> None:
        replicas = self._node.core.replica_set.stored.values()
        if pending := sum(replica.pending_writes.size for replica in replicas):
            logger.warning(
                "this node was removed from the cluster before its handoff ended; "
                "the cluster has lost the eventual writes that only this node has",
                pending=pending,
            )
        else:
            logger.warning(
                "this node was removed from the cluster and has no replicas; "
                "its data directory may be deleted"
            )
        self._end(OK)

    def _open_environment(self) -> Environment:
        """Lock the data directory and create the node's environment.

        Raises `OSError`, `OutOfSpace`, `Corrupt` or `UnusableDirectory`.
        """
        config = self._config
        loop = self._loop
        directory = Path(config.node.data_dir)
        lock_data_dir(directory)  # The lock is held until the process exits.
        self.run_marker = RunMarker(directory)
        if config.node.reset_when_removed:
            finish_deletion(directory)
        tracing = Tracing(config.tracing, config.node.name, config.node.advertise, config.cluster.id)
        self._tracing = tracing
        self._disk = RealDisk(directory, config.storage.quota_bytes, config.storage.ballast_size_bytes)
        credentials = self._certificates.for_peers
        self._transport = GrpcTransport(
            config.peer_addresses, config.node.transport, loop, config.heartbeat_timeout_s, credentials
        )
        io_budget = IoBudget(time.perf_counter)
        open_store = partial(
            LmdbStore, directory / STORE_NAME, config.storage.store_size_bytes_max, io_budget
        )
        try:
            store = open_store()
        except OutOfSpace:  # Undoing an interrupted flush needs space on a copy-on-write file system.
            self._disk.release_ballast()
            store = open_store()
        return Environment(
            loop=loop,
            disk=self._disk,
            store=store,
            log_worker=ThreadWorker("log", loop),
            store_worker=ThreadWorker("store", loop),
            catch_up_worker=ThreadWorker("catch-up", loop),
            password_worker=ThreadWorker("passwords", loop),
            load_pages=PageLoader(store, loop, partial(ThreadWorker, "prefetch", loop)).load,
            transport=self._transport,
            wall_ms=system_wall_ms,
            rng=random.Random(),
            secrets=random.SystemRandom(),
            new_uid=lambda: uuid.uuid4().hex,
            on_fatal=self._on_fatal,
            on_removed=self._on_removed,
            tracing=tracing,
            stage_clock=time.perf_counter,
            precise_clock=time.perf_counter,
            call_later=loop.call_later,
            watch_replay=partial(report_replay_progress, notifier=self._notifier),
            monotonic=time.monotonic,
            cpu_time=time.thread_time,
            memory_bytes=memory_bytes(),
            io_budget=io_budget,
        )

    def _build_metrics(self, listener: Listener, loop_lag: LoopLag) -> Metrics:
        """Begin to measure the process, and return its metrics together with the node's."""
        gc_pauses = GcPauses()
        loop_lag.start()
        gc_pauses.start()
        process_collectors: list[collectors.Collector] = [
            partial(collectors.collect_security, self._authenticator),
            partial(collectors.collect_process, loop_lag, gc_pauses),
        ]
        if listener.wire is not None:
            process_collectors.append(partial(collectors.collect_grpc, listener.wire))
        return build_metrics(self._node, process_collectors)

    def _serve_metrics(self) -> dict[str, str]:
        """Start the metrics server if one is configured. Return its address as a field for the log."""
        if not self._config.metrics.listen:
            return {}
        self._metrics = MetricsServer(self._config.metrics.listen, self._config.node.name, self._loop)
        return {"metrics": self._metrics.start()}

    # ---- serving -------------------------------------------------------------------------------------------

    async def _report_health(self) -> None:
        while True:
            self._warn_if_alone()
            is_leader = any(replica.is_leader for replica in self._node.replicas.values())
            self._server.set_health({LEADER_SERVICE: is_leader, READINESS: not self._why_not_ready()})
            await asyncio.sleep(HEALTH_INTERVAL)

    def _why_not_ready(self) -> str:
        node = self._node
        return why_not_ready(
            node.me.node,
            node.state,
            node.replicas,
            node.map,
            self._loop.time(),
            is_out_of_space_everywhere=node.is_out_of_space_everywhere,
        )

    def _warn_if_alone(self) -> None:
        """Warn once if the cluster has other members but `cluster.members` lists only this node."""
        others = unconfigured_peers(self._config, peers_in(self._node.map, self._node.me.node))
        if others and not self._is_warned:
            self._is_warned = True
            logger.warning(
                "cluster.members lists only this node, which would bootstrap a second cluster after losing "
                "its disk; add the other members",
                others=others,
            )

    def _status(self) -> str:
        node = self._node
        is_full = not node.storage.space.has_disk_space(node.me.node)
        return status_line(node.state, is_full, node.replicas, self._loop.time()) + self._status_suffix

    def _on_hangup(self) -> None:
        if _has_terminal():  # The node was started interactively, and its terminal has closed.
            self._end(OK)
        elif not self._exit_code.done():
            self._reload()

    def _reload(self) -> None:
        """Apply the reloadable settings, and log the changed settings that require a restart."""
        self._notifier.reloading()
        try:
            applied, need_restart = reload.apply(
                reload.Running(self._node, self._disk, self._certificates), self._load()
            )
        except ConfigError as error:
            logger.error(
                "not reloaded: the configuration is invalid; the previous settings stay in effect",
                problems=list(error.problems),
            )
            self._status_suffix = "; the configuration was not reloaded: it is invalid, see the journal"
        else:
            logger.info("reloaded", applied=[str(change) for change in applied])
            if need_restart:
                logger.warning(
                    "these settings require a restart", settings=[str(change) for change in need_restart]
                )
            needs = ", ".join(change.setting for change in need_restart)
            self._status_suffix = f"; a restart is needed for {needs}" if needs else ""
        self._notifier.status(self._status())
        self._notifier.ready()

    # ---- shutdown ------------------------------------------------------------------------------------------

    async def _stop(self) -> int:
        self._watchdog.stop()
        logger.info("stopping")
        began = self._loop.time()
        stop = self._loop.create_task(self._stop_gracefully(began + STOP_MAX), name="stop")
        waiting: list[asyncio.Future[Any]] = [stop, self._fatal]
        await asyncio.wait(waiting, timeout=STOP_MAX, return_when=asyncio.FIRST_COMPLETED)
        timeout_error = TimeoutError(f"the shutdown did not finish within {STOP_MAX} s")
        error = (
            self._fatal.result() if self._fatal.done() else stop.exception() if stop.done() else timeout_error
        )
        if error is not None:
            logger.critical("graceful shutdown failed; unacknowledged writes may be lost", error=str(error))
            return exit_code(error)
        self._node.core.telemetry.recorder.flush()
        await self._history.stop(HISTORY_MAX)
        self._authenticator.audit.flush()
        self._tracing.shutdown(SPANS_MAX)
        logger.info("stopped", seconds=round(self._loop.time() - began, 3))
        return OK

    async def _stop_gracefully(self, until: Seconds) -> None:
        self._server.set_health(NOT_STARTED)
        await self._node.drain()
        await self._server.stop(STOP_GRACE)
        if self._metrics:
            await self._metrics.stop()
        await self._node.stop(until - STOP_MARGIN - self._loop.time())


def _new_generation() -> int:
    return random.getrandbits(64) or 1


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()
