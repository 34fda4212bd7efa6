"""Sends the same random requests to kvnode and to etcd, and compares answers, errors and watch events.

`make etcd-differential` runs new seeds. To repeat one, set the variable ETCD_SEEDS to it. Each deliberate
difference is marked with "Difference", here or in `etcd_requests.py`.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

import grpc
import pytest

from kvapi.v1 import etcd_pb2
from kvctl.playground.cluster import Playground
from tests.integration.etcd_requests import Fields, Requests
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster
from tests.support.etcd import TIMEOUT_S, EtcdClient, EtcdStream, start_etcd

pytestmark = pytest.mark.any_transport

SEEDS = [int(seed) for seed in os.environ.get("ETCD_SEEDS", "1 18831503 706703523").split()]
"""The second seed changes a key twice in one revision. The third compacts just after it creates a watch."""
ROUNDS = 8
REQUESTS_PER_ROUND = 80
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def comparable(response: Any) -> Any:
    """Clear the fields of a response that depend on the server's identity, on time or on hash order."""
    for field in ("cluster_id", "member_id", "raft_term"):
        response.header.ClearField(field)
    if isinstance(response, etcd_pb2.EtcdLeaseTimeToLiveResponse):
        response.keys.sort()
        if 0 <= response.grantedTTL - response.TTL < 600:
            response.TTL = response.grantedTTL
    elif isinstance(response, etcd_pb2.EtcdLeaseLeasesResponse):
        response.leases.sort(key=lambda lease: lease.ID)
    return response


def outcome(client: EtcdClient, method: str, fields: Fields) -> Any:
    """Return the response to a request, or the code and the text of its error."""
    try:
        return comparable(client.call(method, **fields))
    except grpc.RpcError as error:
        return error.code(), error.details()


def has_no_lagging_watches(address: str) -> bool:
    """Return True if etcd has caught up with all watches, including those that have no events to show it."""
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        return b"\netcd_debugging_mvcc_slow_watcher_total 0\n" in connection.getresponse().read()


class Watches:
    """The watches of one stream, and everything that they have received."""

    def __init__(self, stream: EtcdStream) -> None:
        self.stream = stream
        self.events: dict[int, list[Any]] = defaultdict(list)
        self.compacted: dict[int, int] = {}
        self._revisions: dict[int, int] = defaultdict(int)

    def create(self, fields: Fields) -> Any:
        """Create a watch, and return the answer."""
        self.stream.send(create_request=fields)
        while not (response := self.receive()).created:
            pass
        # Difference: in a watch, kvnode's header has the revision up to which the watch is complete.
        response.ClearField("header")
        return response

    def receive(self) -> Any:
        """Record and return the next response."""
        response = self.stream.receive()
        watch = response.watch_id
        if response.compact_revision:
            self.compacted[watch] = response.compact_revision
        if response.events:
            assert response.events[0].kv.mod_revision > self._revisions[watch], "a revision was split"
            self._revisions[watch] = response.events[-1].kv.mod_revision
            self.events[watch].extend(response.events)
        return response

    def receive_all(self) -> None:
        """Receive until kvnode has answered a progress request, which it does after all earlier events."""
        self.stream.send(progress_request={})
        while self.receive().watch_id != -1:
            pass

    def receive_as_much_as(self, other: Watches) -> None:
        """Receive from etcd. Difference: etcd ignores a progress request while a watch lags."""
        while len(self.compacted) < len(other.compacted) or any(
            len(self.events[watch]) < len(events) for watch, events in other.events.items()
        ):
            self.receive()


class Comparison:
    """One run of requests against both servers."""

    def __init__(self, seed: int, ours: list[EtcdClient], etcd: EtcdClient) -> None:
        self._requests = Requests(seed)
        self._ours = ours
        self._etcd = etcd
        self.events = 0

    def call(self, method: str, fields: Fields) -> None:
        """Send a request to etcd and to a random node, and compare the outcomes."""
        requests = self._requests
        node = requests.random.choice(self._ours)
        if "'serializable': True" in repr(fields) or method == "LeaseLeases":
            node.call("Range", key=b"a")  # The node's replica catches up.
        expected = outcome(self._etcd, method, fields)
        assert outcome(node, method, fields) == expected, f"{method} {fields}"
        if not isinstance(expected, tuple):
            requests.revision = expected.header.revision
            if method == "Compact":
                requests.compacted = fields["revision"]

    def run_round(self) -> None:
        """Send requests, create watches on one stream in between, and then compare the events."""
        requests = self._requests
        node = requests.random.choice(self._ours)
        with node.stream("Watch") as our_stream, self._etcd.stream("Watch") as etcd_stream:
            ours = Watches(our_stream)
            theirs = Watches(etcd_stream)
            for _ in range(REQUESTS_PER_ROUND):
                if requests.chance(0.08):
                    self._watch(node, ours, theirs)
                    continue
                method, fields = requests.unary()
                if method == "Compact":  # It would cancel the watches that happen to lag.
                    self._compare_events(node, ours, theirs)
                    harness.until(lambda: has_no_lagging_watches(self._etcd.address), what="etcd's watches")
                self.call(method, fields)
            self._compare_events(node, ours, theirs)
            self.events += sum(map(len, ours.events.values()))
        self.call("Range", EVERYTHING)

    def _watch(self, node: EtcdClient, ours: Watches, theirs: Watches) -> None:
        requests = self._requests
        fields = requests.watch()
        # A progress request is not answered while a watch starts in the future.
        fields["start_revision"] = min(fields["start_revision"], requests.revision + 1)
        if 0 < fields["start_revision"] < requests.compacted:
            # Difference: etcd keeps the id of a compacted watch in use until the client cancels it.
            fields["watch_id"] = 1_000 + requests.random.getrandbits(48)
        node.call("Range", key=b"a")
        assert ours.create(fields) == theirs.create(fields), f"Watch {fields}"

    def _compare_events(self, node: EtcdClient, ours: Watches, theirs: Watches) -> None:
        node.call("Range", key=b"a")
        ours.receive_all()
        theirs.receive_as_much_as(ours)
        assert ours.compacted == theirs.compacted
        for watch in {*ours.events, *theirs.events}:
            for our, their in zip(ours.events[watch], theirs.events[watch], strict=True):
                # Difference: if a revision changes a key twice, etcd's prev_kv is from before both changes.
                if our.prev_kv.mod_revision == our.kv.mod_revision:
                    their.prev_kv.CopyFrom(our.prev_kv)
            assert ours.events[watch] == theirs.events[watch], f"watch {watch}"


@pytest.fixture
def fresh_cluster() -> Iterator[Playground]:
    """Run four nodes, so that the keyspace has a leader, two followers and a node without a replica."""
    with start_cluster(nodes=4, shards=1, settings=STABLE_LEADERS, etcd=True) as cluster:
        yield cluster


@pytest.mark.parametrize("seed", SEEDS)
def test_random_requests_have_the_same_outcomes_as_in_etcd(fresh_cluster: Playground, seed: int) -> None:
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdClient(stack.enter_context(start_etcd())))
        ours = [stack.enter_context(EtcdClient(address)) for address in fresh_cluster.etcd_endpoints]
        comparison = Comparison(seed, ours, etcd)
        for _ in range(ROUNDS):
            comparison.run_round()
    assert comparison.events > 0
