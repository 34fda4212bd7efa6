"""The console's connections to the cluster, and the feeds that all pages and tabs share."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from kvapi.v1 import access_pb2, access_pb2_grpc, cluster_pb2
from kvclient import Client, KvError
from kvctl.activity.leases import Leases, fetch_leases
from kvctl.activity.locks import PREFIX, REQUESTS_MAX, Locks, fetch_locks, readable_prefixes
from kvctl.activity.superseded import fetch_superseded
from kvctl.activity.top import Top, fetch_top
from kvctl.activity.transactions import fetch_transactions
from kvctl.availability.fetch import collect
from kvctl.cli.errors import CliError, ExitCode, successes, usage
from kvctl.cli.options import Context
from kvctl.cli.time_args import Period
from kvctl.console.feed import Feed, Feeds
from kvctl.console.playground import Controls
from kvctl.console.timeline import Records
from kvctl.console.traces import TraceReader
from kvctl.health import Examination, examine
from kvctl.history import ClusterHistory, read_history
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.remote.store import failure_of, open_client

HEALTH_INTERVAL_S = 0.5
INTERVAL_S = 2.0
PAST_INTERVAL_S = 10.0
IDENTITY_INTERVAL_S = 10.0
ROWS_MAX = 20
TOP_ROWS_MAX = 8
TRACES_TIMEOUT_FACTOR = 3
"""A node needs longer to encode its spans than to answer the other queries."""


class Cluster:
    """The feeds and the SDK client of one cluster. Nothing is fetched until a page asks for it."""

    def __init__(self, context: Context) -> None:
        self.context = context
        namespace = context.namespace
        self._lock_namespaces: set[bytes] = set()
        self._given = context.endpoints
        self._responding: dict[str, str] = {}
        """The address of each member that responded to the last health check."""
        self._silent: set[str] = set()
        """The addresses of the other members."""
        self._resources = ExitStack()
        self._client_mutex = threading.Lock()
        self._client: Client | None = None
        self.health = self._feed(self._examine, HEALTH_INTERVAL_S)
        self.placement = self._feed(Admin.nodes, INTERVAL_S)
        self.records = self._feed(lambda admin: Records(collect(admin)), INTERVAL_S)
        self._history_mutex = threading.Lock()
        self._history_admin = self._resources.enter_context(self.admin())
        self.history = Feeds(
            self._read_history, lambda period: PAST_INTERVAL_S if period.until else INTERVAL_S
        )
        """The nodes' histories by period."""
        self._resources.callback(self.history.close)
        self.identity = self._feed(_identity, IDENTITY_INTERVAL_S)
        self.activity: dict[str, Feed[Any]] = {
            "top": self._feed(
                lambda admin: without_lock_scans(fetch_top(admin, TOP_ROWS_MAX, namespace)), INTERVAL_S
            ),
            "locks": self._feed(self._locks, INTERVAL_S),
            "leases": self._feed(self._leases, INTERVAL_S),
            "transactions": self._feed(
                partial(fetch_transactions, limit=ROWS_MAX, namespace=namespace), INTERVAL_S
            ),
            "superseded": self._feed(
                partial(fetch_superseded, limit=TOP_ROWS_MAX, namespace=namespace), INTERVAL_S
            ),
        }
        """The sections of the activity page."""

    @property
    def endpoints(self) -> list[str]:
        """The addresses to try. Silent members come last, so that a paused node delays nothing."""
        known = dict.fromkeys([*self._given, *self._responding.values()])
        return sorted(known, key=self._silent.__contains__)

    def refresh_overview(self) -> None:
        """Start all feeds of the overview together, so that a page waits for them only once."""
        for feed in (self.health, self.placement, self.records, self.identity):
            feed.refresh()

    def admin(self) -> Admin:
        """Return a new admin client, to be used as a context manager."""
        return Admin(self.endpoints, self.context.timeout_s)

    @contextmanager
    def client(self) -> Iterator[Client]:
        """Yield the shared SDK client, and convert its errors to `CliError`."""
        with self._client_mutex:
            if self._client is None:
                self._client = self._resources.enter_context(open_client(self.context))
        try:
            yield self._client
        except KvError as error:
            raise failure_of(error, self.context) from None

    def close(self) -> None:
        self._resources.close()

    def _feed[Value](self, fetch: Callable[[Admin], Value], interval_s: float) -> Feed[Value]:
        admin = self._resources.enter_context(self.admin())  # An admin client serves only one thread.

        def fetch_again() -> Value:
            admin.endpoints = self.endpoints
            admin.restart_timeout()
            return fetch(admin)

        return self._resources.enter_context(closing(Feed(fetch_again, interval_s)))

    def _read_history(self, period: Period) -> ClusterHistory:
        with self._history_mutex:
            admin = self._history_admin
            admin.endpoints = self.endpoints
            admin.restart_timeout()
            return read_history(admin, period.bounds())

    def _locks(self, admin: Admin) -> Locks:
        with self.client() as client:
            found = fetch_locks(client, readable_prefixes(admin), ROWS_MAX, self._lock_namespaces)
        self._lock_namespaces = {lock.namespace for lock in found.locks}
        return found

    def _leases(self, _: Admin) -> Leases:
        with self.client() as client:
            return fetch_leases(client, TOP_ROWS_MAX)

    def _examine(self, admin: Admin) -> Examination:
        topology = admin.topology()
        admin.restart_timeout()
        found = examine(admin, topology, self._responding)
        statuses = successes(found.statuses)
        self._responding = {
            member.name: member.address for member in topology.members if member.name in statuses
        }
        self._silent = {member.address for member in topology.members} - set(self._responding.values())
        return found


def without_lock_scans(top: Top) -> Top:
    """Leave out the reads that list the locks. A range that is busier than a console makes it stays."""
    scans = [
        row
        for row in top.busiest
        if row.is_prefix
        and PREFIX in row.key
        and not row.rates.writes
        and row.rates.reads <= REQUESTS_MAX / INTERVAL_S
    ]
    reads = round(top.total.reads - sum(row.rates.reads for row in scans), 6)
    busiest = tuple(row for row in top.busiest if row not in scans)
    return replace(top, busiest=busiest, total=replace(top.total, reads=reads))


def _identity(admin: Admin) -> access_pb2.WhoAmIResponse:
    request = access_pb2.WhoAmIRequest()

    def call(stub: object, timeout_s: float) -> access_pb2.WhoAmIResponse:
        assert isinstance(stub, access_pb2_grpc.AccessStub)
        response: access_pb2.WhoAmIResponse = stub.WhoAmI(request, timeout=timeout_s)
        return response

    return admin.any(call, access_pb2_grpc.AccessStub)[1]


class Sources:
    """Everything that the console shows: a cluster, trace files, or both."""

    def __init__(self, context: Context | None, files: Sequence[Path], *, may_write: bool) -> None:
        """Read `files` now, so that a wrong name is an error of the command. Raise `CliError` or OSError."""
        self.may_write = may_write
        self.namespace = context.namespace if context else b""
        self.cluster = Cluster(context) if context else None
        self.controls = Controls(context) if context and context.playground and may_write else None
        self.has_files = bool(files)
        self.trace_reader = TraceReader(files, self._admin_for_traces if context else None)
        self.traces = Feeds(self.trace_reader.read, lambda _: None)

    def require_cluster(self) -> Cluster:
        """Return the cluster, or raise `CliError` if the console shows only trace files."""
        if self.cluster is None:
            raise usage(
                "this page needs a cluster, but the console shows only trace files",
                "run kvctl ui without files, or add --endpoints",
            )
        return self.cluster

    def check_cluster(self) -> None:
        """Raise `CliError` if another cluster responds at the address of a playground's stopped node.

        A playground is writable by default, and a port-forward to another cluster may have taken its port.
        """
        cluster = self.require_cluster()
        if cluster.context.playground is None:
            return
        playground = Playground(cluster.context.playground)
        own = {node.address for node in playground.nodes if node.state in ("running", "paused")}
        others = [address for address in cluster.endpoints if address not in own]
        request = cluster_pb2.TopologyRequest()
        with Admin(others, cluster.context.timeout_s) as admin:
            found = admin.each(
                others, lambda stub, timeout_s: stub.Topology.future(request, timeout=timeout_s)
            )
        for address, topology in successes(found).items():
            if topology.cluster_id != playground.cluster_id:
                raise CliError(
                    ExitCode.REFUSED,
                    "WRONG_CLUSTER",
                    f"the node at {address} belongs to another cluster, so nothing was changed",
                    f"to change that cluster, run kvctl ui --endpoints {address} --write",
                )

    def close(self) -> None:
        for resource in (self.controls, self.traces, self.cluster):
            if resource is not None:
                resource.close()

    def _admin_for_traces(self) -> Admin:
        cluster = self.require_cluster()
        return Admin(cluster.endpoints, cluster.context.timeout_s * TRACES_TIMEOUT_FACTOR)
