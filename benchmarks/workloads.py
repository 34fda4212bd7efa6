"""The workloads of `make bench`: the requests that each system receives, and the data that it starts with.

A workload maps numbers below `KEYS` to requests, and the load generator picks among those at random.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from benchmarks.loaders import Failed
from benchmarks.systems import System, field, fields_of
from kvapi.v1 import kv_pb2

KEYS = 100_000
PREFIX = "app/"
VALUE = bytes(range(256))
PAGE_KEYS = 100
BATCH_KEYS = 16
TRANSACTION_KEYS = 8
TTL_MS = 3_600_000
"""The TTL exceeds a run, so that no key expires during a later workload."""
ETCD_LEASES = 2_000
"""etcd's puts slow down with the number of keys that share a lease, so the keys are spread over many."""


def key(number: int) -> bytes:
    """Return one of the keys that exist from the start."""
    return _page(number // PAGE_KEYS) + b"item-%06d" % number


def _page(number: int) -> bytes:
    return b"app/%04d/" % (number % (KEYS // PAGE_KEYS))


def _tenth(number: int) -> bytes:
    return b"app/0%d" % (number % 10)


def _pair(number: int) -> list[bytes]:
    return [key(number), key((number * 7919 + 1) % KEYS)]


def _consecutive(first: int, count: int) -> list[bytes]:
    return [key(number) for number in range(first, first + count)]


@dataclass(frozen=True)
class Requests:
    """The requests of one workload in the API of one system."""

    path: str
    encode: Callable[[int], bytes]
    is_expected: Callable[[bytes], bool] = lambda response: True
    """Checks a response. The load generator sees only the gRPC status, so one response is checked first."""


def _kvnode(
    method: str, make: Callable[[int], Any], is_expected: Callable[[Any], bool] = lambda response: True
) -> Requests:
    response_class = getattr(kv_pb2, f"{method}Response")
    return Requests(
        f"/kvapi.v1.KV/{method}",
        lambda number: make(number).SerializeToString(),
        lambda response: is_expected(response_class.FromString(response)),
    )


def _put(name: bytes, **more: Any) -> kv_pb2.PutRequest:
    return kv_pb2.PutRequest(key=name, value=VALUE, **more)


def _put_batch(keys: Iterable[bytes]) -> kv_pb2.BatchRequest:
    return kv_pb2.BatchRequest(operations=[kv_pb2.BatchOperation(put=_put(name)) for name in keys])


def _get_batch(keys: Iterable[bytes]) -> kv_pb2.BatchRequest:
    return kv_pb2.BatchRequest(
        operations=[kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=name)) for name in keys]
    )


def _has_no_errors(response: kv_pb2.BatchResponse) -> bool:
    return not any(result.HasField("error") for result in response.results)


def _put_if_all_exist(keys: list[bytes]) -> kv_pb2.TxnRequest:
    return kv_pb2.TxnRequest(
        compare=[
            kv_pb2.Compare(key=name, operator=kv_pb2.COMPARE_OPERATOR_EQUAL, exists=True) for name in keys
        ],
        then=[kv_pb2.BatchOperation(put=_put(name)) for name in keys],
    )


# The field numbers of etcd's messages are those of etcdserverpb/rpc.proto.


def _etcd_put(name: bytes) -> bytes:
    return field(1, name) + field(2, VALUE)


def _etcd_prefix(prefix: bytes) -> bytes:
    return field(1, prefix) + field(2, prefix[:-1] + bytes([prefix[-1] + 1]))


def _etcd_put_batch(keys: Iterable[bytes]) -> bytes:
    """Encode a transaction without comparisons, which is etcd's only kind of batch."""
    return b"".join(field(2, field(2, _etcd_put(name))) for name in keys)


def _etcd_get_batch(keys: Iterable[bytes]) -> bytes:
    return b"".join(field(2, field(1, field(1, name))) for name in keys)


def _etcd_put_if_all_exist(keys: list[bytes]) -> bytes:
    """Encode a transaction that puts the keys if the version of each is greater than 0."""
    comparisons = b"".join(field(1, field(1, 1) + field(3, name) + field(4, 0)) for name in keys)
    return comparisons + _etcd_put_batch(keys)


def _etcd_range(encode: Callable[[int], bytes], count: int) -> Requests:
    return Requests("/etcdserverpb.KV/Range", encode, lambda response: fields_of(response).get(4) == count)


def _etcd_txn(encode: Callable[[int], bytes]) -> Requests:
    return Requests("/etcdserverpb.KV/Txn", encode, lambda response: fields_of(response).get(2) == 1)


@dataclass(frozen=True)
class Workload:
    """One row of the comparison."""

    name: str
    kvnode: Requests
    etcd: Requests | None
    """The same work for etcd, or None if etcd has no fair counterpart."""
    routing_key: Callable[[int], bytes] | None = key
    """Returns the key whose leader receives a request. If this is None, all nodes receive equal shares."""
    step: int = 2
    """The distance between the numbers from which requests are made."""
    callers: int = 32
    group: str = "core"
    """The part of the report that shows the row. Only "core" counts toward the geometric mean."""
    cluster: str = "kvnode"
    """The cluster under test: "kvnode", "tls", "grpcio", or "keyspace" for kvnode through etcd's API."""
    baseline: str = "etcd"
    """The cluster that is measured in turns with it: "etcd" or "etcd-tls"."""
    variant: str | None = "sharded"
    """A third cluster in the same turns: "sharded" with eight shards, or "kvnode" without TLS."""

    @property
    def clusters(self) -> list[str]:
        """The names of all clusters that receive this workload."""
        return [name for name in (self.cluster, self.variant, self.baseline) if name]

    def requests_for(self, cluster: str) -> Requests | None:
        """Return the requests in the API of a cluster."""
        return self.etcd if cluster in ("etcd", "etcd-tls", "keyspace") else self.kvnode


def _transaction(name: str, keys: Callable[[int], list[bytes]], **more: Any) -> Workload:
    return Workload(
        name,
        _kvnode("Txn", lambda number: _put_if_all_exist(keys(number)), lambda response: response.succeeded),
        _etcd_txn(lambda number: _etcd_put_if_all_exist(keys(number))),
        **more,
    )


def _get(**more: Any) -> Requests:
    return _kvnode("Get", lambda n: kv_pb2.GetRequest(key=key(n), **more), lambda got: got.value == VALUE)


PUT = Workload(
    "put",
    _kvnode("Put", lambda n: _put(key(n))),
    Requests("/etcdserverpb.KV/Put", lambda n: _etcd_put(key(n))),
)
EVENTUAL_PUT = Workload(
    "eventual put", _kvnode("Put", lambda n: _put(key(n), consistency=kv_pb2.CONSISTENCY_EVENTUAL)), None
)
GET = Workload("get", _get(), _etcd_range(lambda n: field(1, key(n)), 1))
TWO_KEYS = _transaction("transaction, two keys", _pair)

WORKLOADS = (
    PUT,
    replace(PUT, name="put at any node", routing_key=None),
    Workload(
        "put with a TTL",
        _kvnode("Put", lambda n: _put(b"ttl/%d" % n, ttl_ms=TTL_MS)),
        Requests(
            "/etcdserverpb.KV/Put", lambda n: _etcd_put(b"ttl/%d" % n) + field(3, 1 + n // 2 % ETCD_LEASES)
        ),
        routing_key=lambda n: b"ttl/%d" % n,
    ),
    GET,
    replace(GET, name="get at any node", routing_key=None),
    _transaction("transaction, one key", lambda n: [key(n)]),
    TWO_KEYS,
    Workload(
        "range of 100 keys",
        _kvnode(
            "Range", lambda n: kv_pb2.RangeRequest(prefix=_page(n)), lambda got: len(got.items) == PAGE_KEYS
        ),
        _etcd_range(lambda n: _etcd_prefix(_page(n)), PAGE_KEYS),
        routing_key=None,
    ),
    Workload(
        "count of 10,000 keys",
        _kvnode(
            "Range",
            lambda n: kv_pb2.RangeRequest(prefix=_tenth(n), count_only=True),
            lambda got: got.count == KEYS // 10,
        ),
        _etcd_range(lambda n: _etcd_prefix(_tenth(n)) + field(9, 1), KEYS // 10),
        routing_key=None,
    ),
    Workload(
        "delete of an absent key",
        _kvnode("Delete", lambda n: kv_pb2.DeleteRequest(key=b"no/%d" % n)),
        Requests("/etcdserverpb.KV/DeleteRange", lambda n: field(1, b"no/%d" % n)),
        routing_key=lambda n: b"no/%d" % n,
    ),
    Workload(
        "increment",
        _kvnode(
            "Increment", lambda n: kv_pb2.IncrementRequest(key=b"count/%d" % n), lambda got: got.value > 0
        ),
        None,
        routing_key=lambda n: b"count/%d" % n,
        group="further",
    ),
    Workload(
        f"batch of {BATCH_KEYS} puts",
        _kvnode("Batch", lambda n: _put_batch(_consecutive(n, BATCH_KEYS)), _has_no_errors),
        _etcd_txn(lambda n: _etcd_put_batch(_consecutive(n, BATCH_KEYS))),
        step=BATCH_KEYS,
        group="further",
    ),
    Workload(
        f"batch of {BATCH_KEYS} gets",
        _kvnode("Batch", lambda n: _get_batch(_consecutive(n, BATCH_KEYS)), _has_no_errors),
        _etcd_txn(lambda n: _etcd_get_batch(_consecutive(n, BATCH_KEYS))),
        step=BATCH_KEYS,
        group="further",
    ),
    _transaction(
        f"transaction, {TRANSACTION_KEYS} keys",
        lambda n: _consecutive(n, TRANSACTION_KEYS),
        step=TRANSACTION_KEYS,
        group="further",
    ),
    Workload(
        "eventual get",
        _get(consistency=kv_pb2.CONSISTENCY_EVENTUAL),
        _etcd_range(lambda n: field(1, key(n)) + field(7, 1), 1),
        group="further",
    ),
    *(replace(one, name=f"{one.name}, 1,024 callers", callers=1_024, group="further") for one in (PUT, GET)),
    *(
        replace(one, name=f"{one.name}, one caller", callers=1, group="single")
        for one in (PUT, GET, TWO_KEYS)
    ),
    *(
        replace(
            one, name=f"{one.name}, TLS", group="tls", cluster="tls", baseline="etcd-tls", variant="kvnode"
        )
        for one in (PUT, GET)
    ),
    *(
        replace(one, name=f"{one.name}, grpcio", group="grpcio", cluster="grpcio", variant=None)
        for one in (PUT, GET, TWO_KEYS)
    ),
)


def fill(system: System) -> None:
    """Write the keys that the workloads expect, and grant etcd's leases."""
    keys_by_leader: dict[str, list[bytes]] = {}
    for name, leader in system.leaders(_consecutive(0, KEYS)).items():
        keys_by_leader.setdefault(leader, []).append(name)
    with ThreadPoolExecutor() as pool:
        list(pool.map(partial(_fill_node, system), keys_by_leader.keys(), keys_by_leader.values()))


def _fill_node(system: System, leader: str, keys: list[bytes]) -> None:
    batches = [keys[first : first + PAGE_KEYS] for first in range(0, len(keys), PAGE_KEYS)]
    if system.has_etcd_api:
        _send(system, leader, "/etcdserverpb.KV/Txn", map(_etcd_put_batch, batches))
        grants = (field(1, TTL_MS // 1000) + field(2, lease) for lease in range(1, ETCD_LEASES + 1))
        _send(system, leader, "/etcdserverpb.Lease/LeaseGrant", grants)
    else:
        requests = (_put_batch(batch).SerializeToString() for batch in batches)
        responses = _send(system, leader, "/kvapi.v1.KV/Batch", requests)
        if not all(_has_no_errors(kv_pb2.BatchResponse.FromString(raw)) for raw in responses):
            raise Failed(f"{leader} rejected some of the initial keys; retry on an idle machine")


def _send(system: System, address: str, path: str, requests: Iterable[bytes]) -> list[bytes]:
    # Three kvnode leaders are filled at the same time, whereas etcd has only one.
    callers = 8 if system.has_etcd_api else 2
    with system.channel(address) as channel, ThreadPoolExecutor(callers) as pool:
        call = channel.unary_unary(path)
        return list(pool.map(lambda request: call(request, timeout=30), requests))
