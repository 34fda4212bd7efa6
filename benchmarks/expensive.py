"""Search for the valid requests of both APIs that hold a node's event loop longest or add the most memory.

Hypothesis generates requests against keys of several shapes, and steers them towards the largest costs. No
request should hold the event loop for 100 ms or add 100 MiB. A refused request counts like any other.

The time is the CPU time of the leader's main thread while it leaves a probe unanswered, so it is an upper
bound. The memory is the growth of its private memory, without the pages of the store.

Example:
    python -m benchmarks expensive --examples 200
"""

from __future__ import annotations

import argparse
import re
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from hypothesis import HealthCheck, Phase, example, given, settings, target
from hypothesis import strategies as st

from benchmarks.measure import machine, verdict
from benchmarks.systems import KvnodeKeyspace
from kvapi.v1 import keyspaces_pb2, keyspaces_pb2_grpc, kv_pb2, kv_pb2_grpc
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvctl.playground.files import KEYSPACE
from kvnode import limits

HOLD_MS_MAX = 100
MEMORY_MIB_MAX = 100
PREFIX = prefix_of(KEYSPACE)
TIMEOUT_S = 3.0
"""A request that takes longer proceeds in steps, and has shown their cost by then."""
REFUSED = ("INVALID_ARGUMENT", "FAILED_PRECONDITION")
NESTED_OPERATIONS = 63
"""etcd's API accepts 64 nested transactions of this size, which is its limit of operations in all."""
SESSIONS = 60
"""This many of the largest session tokens fit into a batch."""


class Shape(NamedTuple):
    """A group of keys of one size."""

    keys: int
    key_size_bytes: int
    value_size_bytes: int


SHAPES = {
    "small": Shape(30_000, 16, 16),
    "medium": Shape(2_000, 16, 16_000),
    "large": Shape(30, 16, 1_500_000),
    "long": Shape(1_000, 4_000, 16),
    "missing": Shape(0, 16, 0),
}


class Operations(NamedTuple):
    """`repeats` operations of one kind. A range covers `percent` of the shape's keys."""

    kind: str
    shape: str
    repeats: int
    percent: int

    def __str__(self) -> str:
        extent = "" if self.kind in ("put", "keep") else f" of {self.percent} %"
        return f"{self.repeats} x {self.kind}{extent} on {self.shape} keys"


KINDS = ("put", "keep", "delete", "pop", "get", "range", "all", "names", "count", "sorted", "past", "compare")
APIS = ("etcd", "txn", "txn across shards", "batch", "batch with sessions")
OPERATIONS = st.builds(
    Operations,
    st.sampled_from(KINDS),
    st.sampled_from(list(SHAPES)),
    st.sampled_from([1, 2, 15, 64, 127, 1_024, 2_000]),
    st.integers(1, 100),
)


def key_of(shape: str, number: int) -> bytes:
    """Return a key without the keyspace's prefix."""
    return f"{shape}/{number:06d}".encode().ljust(SHAPES[shape].key_size_bytes, b".")


def etcd_operation(operations: Operations, number: int, revision: int) -> dict[str, Any]:
    """Return the fields of an `EtcdRequestOp`."""
    kind, shape, _, percent = operations
    key = key_of(shape, number)
    end = f"{shape}/{max(1, (SHAPES[shape].keys or 10_000) * percent // 100):06d}".encode()
    span = {"key": f"{shape}/".encode(), "range_end": end}
    if kind in ("put", "keep"):
        return {"request_put": {"key": key, "ignore_value": kind == "keep"}}
    if kind in ("delete", "pop"):
        return {"request_delete_range": {**span, "prev_kv": kind == "pop"}}
    if kind == "compare":
        return {
            "request_txn": {"compare": [{**span, "result": "NOT_EQUAL", "target": "VALUE", "value": b"x"}]}
        }
    options: dict[str, dict[str, Any]] = {
        "get": {"key": key, "range_end": b""},
        "range": {"limit": 1_000},
        "all": {},
        "names": {"keys_only": True},
        "count": {"count_only": True},
        "sorted": {"sort_target": "MOD", "sort_order": "DESCEND", "limit": 1},
        "past": {"revision": revision, "limit": 1},
    }
    return {"request_range": span | options[kind]}


def native_operation(operations: Operations, number: int) -> dict[str, Any]:
    """Return the fields of a `BatchOperation`."""
    key = PREFIX + key_of(operations.shape, number)
    if operations.kind in ("put", "keep"):
        return {
            "put": {
                "key": key,
                **({"keep_value": True, "ttl_ms": 10**9} if operations.kind == "keep" else {}),
            }
        }
    if operations.kind in ("delete", "pop"):
        return {"delete": {"key": key}}
    if operations.kind in ("get", "compare"):
        return {"get": {"key": key}}
    prefix = PREFIX + f"{operations.shape}/".encode()
    return {"range": {"prefix": prefix, "limit": 1_000, "keys_only": operations.kind not in ("range", "all")}}


def largest_token(number: int) -> bytes:
    """Return a session token of almost the largest size, which differs for each number."""
    positions = [{"shard": limits.SHARDS_MAX + at, "revision": 1 + number} for at in range(9_000)]
    return kv_pb2.SessionToken(positions=positions).SerializeToString()


class Cost(NamedTuple):
    """The cost of one request to its leader."""

    hold_ms: float
    memory_mib: float
    request: str

    def __str__(self) -> str:
        return f"{self.hold_ms:6.0f} ms {self.memory_mib:5.0f} MiB  {self.request}"


class Search:
    """A cluster that is filled with keys of all shapes, and the costs of the requests so far."""

    def __init__(self, kvnode: KvnodeKeyspace) -> None:
        [address] = kvnode.leaders([PREFIX]).values()
        leader = next(node for node in kvnode.playground.nodes if node.etcd_address == address)
        self._process = Path("/proc") / str(leader.pid)
        self._kv = kv_pb2_grpc.KVStub(kvnode.channel(leader.address))
        unlimited = grpc.insecure_channel(leader.address, [("grpc.max_receive_message_length", -1)])
        self._keyspaces = keyspaces_pb2_grpc.KeyspacesStub(unlimited)
        # On a shared connection, the probe's response would queue behind a large one.
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._probe = kv_pb2_grpc.KVStub(grpc.insecure_channel(leader.address, options))
        self._elsewhere = next(
            key for key in (b"%d" % number for number in range(99)) if shard_of(key, 8) != shard_of(PREFIX, 8)
        )
        self._revision = 0
        self.costs: list[Cost] = []

    def _etcd(self, timeout: float, **fields: Any) -> Any:
        return self._keyspaces.Keyspace(
            keyspaces_pb2.KeyspaceRequest(keyspace=KEYSPACE, **fields), timeout=timeout
        )

    def fill(self, shape: str, count: int) -> None:
        """Write the first `count` keys of a shape."""
        keys, key_size_bytes, value_size_bytes = SHAPES[shape]
        step = max(1, min(128, 1_000_000 // (key_size_bytes + value_size_bytes)))
        for first in range(0, min(count, keys), step):
            numbers = range(first, min(first + step, keys))
            puts = [
                {"request_put": {"key": key_of(shape, at), "value": bytes(value_size_bytes)}}
                for at in numbers
            ]
            self._revision = self._etcd(30, txn={"success": puts}).txn.header.revision

    def _request(self, api: str, parts: list[Operations]) -> Callable[[], object]:
        numbered = [(part, number) for part in parts for number in range(part.repeats)]
        if api == "etcd":
            flat = [etcd_operation(part, number, max(1, self._revision - 20)) for part, number in numbered]
            flat = flat[: 64 * NESTED_OPERATIONS - 1]
            groups = [flat[at : at + NESTED_OPERATIONS] for at in range(0, len(flat), NESTED_OPERATIONS)]
            return lambda: self._etcd(
                TIMEOUT_S, txn={"success": [{"request_txn": {"success": one}} for one in groups]}
            )
        operations = [native_operation(part, number) for part, number in numbered]
        if api == "batch with sessions":
            operations = operations[:SESSIONS]
            for number, operation in enumerate(operations):
                [fields] = operation.values()
                fields["session"] = largest_token(number)
        if api.startswith("batch"):
            batch = kv_pb2.BatchRequest(operations=operations[: limits.BATCH_OPERATIONS_MAX])
            return lambda: self._kv.Batch(batch, timeout=TIMEOUT_S)
        other = [{"put": {"key": self._elsewhere}}] if api == "txn across shards" else []
        txn = kv_pb2.TxnRequest(then=operations[: limits.TRANSACTION_OPERATIONS_MAX - 1] + other)
        return lambda: self._kv.Txn(txn, timeout=TIMEOUT_S)

    def _cpu_ms(self) -> float:
        return int((self._process / "schedstat").read_text().split()[0]) / 1e6

    def _private_mib(self) -> float:
        return int(re.findall(r"RssAnon:\s*(\d+)", (self._process / "status").read_text())[0]) / 1024

    def measure(self, api: str, parts: list[Operations]) -> Cost:
        """Send one request, record its cost, and restore the keys that it has changed."""
        send = self._request(api, parts)
        outcome = ["served"]
        before = self._private_mib()
        peak = before
        hold_ms = 0.0

        def run() -> None:
            try:
                send()
            except grpc.RpcError as error:
                outcome[0] = error.code().name
            time.sleep(0.05)  # A transaction across shards is applied after its response.

        sender = threading.Thread(target=run)
        sender.start()
        probe = kv_pb2.GetRequest(key=b"probe", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
        while sender.is_alive():
            began_ms = self._cpu_ms()
            call = self._probe.Get.future(probe, timeout=30)
            while not call.done():
                peak = max(peak, self._private_mib())
                time.sleep(0.002)
            hold_ms = max(hold_ms, self._cpu_ms() - began_ms)
        cost = Cost(hold_ms, peak - before, f"{api}: {', '.join(map(str, parts))} ({outcome[0]})")
        self.costs.append(cost)
        for kind, shape, repeats, percent in () if outcome[0] in REFUSED else parts:
            if kind in ("put", "delete", "pop"):
                is_range = api == "etcd" and kind != "put"
                self.fill(shape, SHAPES[shape].keys * percent // 100 + 1 if is_range else repeats)
        return cost


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--examples", type=int, default=200, help="the number of requests (default: 200)")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    with KvnodeKeyspace(options.python) as kvnode:
        search = Search(kvnode)
        for shape in SHAPES:
            search.fill(shape, SHAPES[shape].keys)
        terms = kvnode.terms()

        @settings(
            max_examples=options.examples,
            deadline=None,
            database=None,
            phases=(Phase.explicit, Phase.generate, Phase.target),
            suppress_health_check=list(HealthCheck),
        )
        @given(st.sampled_from(APIS), st.lists(OPERATIONS, min_size=1, max_size=3))
        @example("etcd", [Operations("delete", "small", 1, 78)])
        @example("etcd", [Operations("delete", "large", 1, 50)])
        @example("etcd", [Operations("put", "missing", 2_000, 1), Operations("names", "missing", 2_000, 100)])
        @example("txn", [Operations("put", "missing", 1, 1), Operations("names", "large", 127, 100)])
        @example("etcd", [Operations("all", "large", 1, 100)])
        @example("etcd", [Operations("all", "small", 1, 100)])
        @example("batch", [Operations("put", "large", 1_024, 1)])
        @example("batch with sessions", [Operations("get", "small", 64, 1)])
        def explore(api: str, parts: list[Operations]) -> None:
            cost = search.measure(api, parts)
            target(cost.hold_ms, label="time")
            target(cost.memory_mib, label="memory")
            print(cost, flush=True)

        explore()
        elections = kvnode.terms() - terms
    print(f"\n{machine()}")
    slowest = sorted(search.costs, key=lambda cost: -cost.hold_ms)[:5]
    largest = sorted(search.costs, key=lambda cost: -cost.memory_mib)[:5]
    for title, costs in (("The longest holds of the event loop", slowest), ("The most memory", largest)):
        print(f"{title}, of {len(search.costs)} requests:")
        for cost in costs:
            print(cost)
    return verdict(
        {
            f"no request holds the event loop for {HOLD_MS_MAX} ms": slowest[0].hold_ms < HOLD_MS_MAX,
            f"no request adds {MEMORY_MIB_MAX} MiB": largest[0].memory_mib < MEMORY_MIB_MAX,
            f"the requests cause no election (there were {elections})": not elections,
        }
    )
