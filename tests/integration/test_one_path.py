"""Tests that a unary `KV` request gets the same answer on either transport, from a leader or a follower.

One node uses kvwire and the other grpcio. Each random sequence of requests runs four times on an empty store:
at both nodes while one of them leads all shards, and again while the other does.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass
from hypothesis import example, given
from hypothesis import strategies as st

from kvapi.v1 import access_pb2, access_pb2_grpc, cluster_pb2, cluster_pb2_grpc, kv_pb2, kv_pb2_grpc
from kvclient import Credentials
from kvcommon.credentials import NO_CREDENTIALS
from kvcommon.hashing import shard_of
from kvcommon.transport import blocking_channel
from kvctl.playground.cluster import Playground
from tests.integration.test_transports import set_transport
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, create_cluster
from tests.support.hypothesis_profile import fuzz
from tests.support.secured import SETTINGS, as_admin, certify

pytestmark = pytest.mark.any_transport

NODES = {"n1": "kvwire", "n2": "grpcio"}
SHARDS = 2
TIMEOUT_S = harness.REQUEST_TIMEOUT_S
METHODS = {
    method.name: method
    for method in kv_pb2.DESCRIPTOR.services_by_name["KV"].methods
    if not method.server_streaming
}
ROLE: dict[str, Any] = {"name": "limited", "write": [b"own/"], "read": [b"public/"]}
PADDING = b"\xc2\x3e\xc8\x01" + bytes(200)
"""An unknown field. grpcio compresses a message only if that makes it shorter."""
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
HOUR_MS = 3_600_000


class Latest(Enum):
    """A placeholder in a request for a value that differs between the runs of a sequence."""

    CLIENT = auto()
    CLOCK = auto()
    LEASE = auto()
    OPERATION = auto()
    REVISION = auto()
    SESSION = auto()


@dataclass(frozen=True)
class Step:
    """One call. `is_limited` selects the user with the limited role, if the cluster has users."""

    method: str
    fields: dict[str, Any]
    is_limited: bool = False
    wants_timing: bool = False
    is_compressed: bool = False
    suffix: bytes = b""
    """Bytes that follow the serialized request, and may make it malformed."""


# The requests.


def one_of(*values: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for one of the values. A repeated value is more likely."""
    return st.sampled_from(values)


def merged(*parts: st.SearchStrategy[dict[str, Any]]) -> st.SearchStrategy[dict[str, Any]]:
    """Return a strategy for the union of the fields of all parts."""
    return st.tuples(*parts).map(_union)


def _union(parts: tuple[dict[str, Any], ...]) -> dict[str, Any]:
    return {name: part[name] for part in parts for name in part}


def sometimes(*choices: dict[str, Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Return a strategy for no fields or, one time in five, for one of the choices."""
    return one_of(*[{}] * (4 * len(choices)), *choices)


def bytes_or_text(name: str, *values: str) -> st.SearchStrategy[dict[str, Any]]:
    """Return a strategy for a field that has one of the values, in its bytes form or its text form."""
    return one_of(*(form for text in values for form in ({name: text.encode()}, {f"{name}_text": text})))


TAGS = [next(tag for tag in "abcdefgh" if shard_of(tag.encode(), SHARDS) == shard) for shard in range(SHARDS)]
FIRST, SECOND = (f"own/{{{tag}}}" for tag in TAGS)
"""Two keys in different shards."""
key = bytes_or_text("key", *[FIRST, SECOND] * 3, f"{FIRST}é", "public/p", "secret/s")
bad_keys: tuple[dict[str, Any], ...] = (
    {"key": b"", "key_text": ""},
    {"key": b"own/" + bytes(4096), "key_text": ""},
    {"key": b"own/both", "key_text": "secret/both"},
)
text = one_of({}, {"text": True})
request_id = {"session": Latest.CLIENT, "started": Latest.CLOCK}
request_ids = [{"request": request_id | {"sequence": n + 1, "acknowledged": n}} for n in (0, 0, 1)]
bad_options: tuple[dict[str, Any], ...] = ({"consistency": 99}, {"session": b"\xff\xff"})
bad_writes: tuple[dict[str, Any], ...] = (
    *bad_keys,
    *bad_options,
    {"consistency": kv_pb2.CONSISTENCY_BOUNDED},
    {"acks": 1_000},
    {"request": {"session": b"short", "sequence": 1}},
)
write_modes: tuple[dict[str, Any], ...] = (
    {},
    {"consistency": kv_pb2.CONSISTENCY_STRONG, "session": Latest.SESSION},
    {"consistency": EVENTUAL},
    {"consistency": EVENTUAL, "acks": 2},
    *request_ids,
)
conditions = [{"if_revision": revision} for revision in (0, Latest.REVISION, 2**40)]
read_mode = one_of(
    {},
    {"consistency": kv_pb2.CONSISTENCY_STRONG},
    {"consistency": EVENTUAL},
    {"consistency": kv_pb2.CONSISTENCY_SESSION, "session": Latest.SESSION},
    {"consistency": kv_pb2.CONSISTENCY_BOUNDED, "max_staleness_ms": HOUR_MS},
)
bad_reads: tuple[dict[str, Any], ...] = (*bad_options, {"consistency": 0, "max_staleness_ms": 1})

put = merged(
    key,
    bytes_or_text("value", "", "7", "wörd") | st.just({"value": b"\xff\x00"}),
    one_of({}, {}, {"ttl_ms": HOUR_MS}, {"keep_ttl": True}, {"lease": Latest.LEASE}, {"sequential": True}),
)
increment = merged(key, one_of({}, {"by": -3}, {"by": 5, "max": 6}, {"min": 0}, {"ttl_ms": HOUR_MS}))
prefix = bytes_or_text("prefix", "own/", "own/", FIRST, "public/", "")
page = one_of({}, {"limit": 1}, {"keys_only": True})
get = merged(key, text, read_mode, sometimes(*bad_keys, *bad_reads, {"turn": {"transaction": b"short"}}))
range_ = merged(
    prefix | merged(bytes_or_text("start", "own/", SECOND), bytes_or_text("end", "own0", FIRST, "")),
    page | one_of({"count_only": True}, {"reverse": True}, {"shard": 1}, {"page_token": FIRST.encode()}),
    text,
    read_mode,
    sometimes(*bad_reads, {"limit": 1_001}, {"shard": SHARDS}),
)


def operation(**kinds: st.SearchStrategy[dict[str, Any]]) -> st.SearchStrategy[dict[str, Any]]:
    """Return a strategy for a `BatchOperation` of one of the kinds."""
    return st.one_of(st.fixed_dictionaries({kind: fields}) for kind, fields in kinds.items())


def key_of(item: dict[str, Any]) -> bytes:
    """Return the key of a `BatchOperation`, or nothing if it has none."""
    fields: dict[str, Any] = next(iter(item.values()), {})
    return bytes(fields.get("key") or fields.get("key_text", "").encode())


flaw = sometimes(*bad_keys, {"acks": 1})
writes = operation(put=merged(put, flaw), delete=merged(key, flaw), increment=merged(increment, flaw))
# The operations of a batch run concurrently, so none of them may see what another one writes.
batch = st.lists(writes | operation(get=get), max_size=4, unique_by=key_of) | st.lists(
    operation(get=get, range=range_) | st.just({}), max_size=4
)
branch = st.lists(
    operation(put=put, delete=key, increment=increment, get=key, range=merged(prefix, page)),
    max_size=3,
    unique_by=key_of,
)
compare = merged(
    key,
    one_of({"value": b"7"}, {"value_text": "wörd"}, {"revision": 0}, {"exists": False}, {"number": 1}),
    one_of(*({"operator": operator} for operator in kv_pb2.CompareOperator.values())),
)
lease = one_of(Latest.LEASE, Latest.LEASE, Latest.LEASE, 1 << 40, 0)
REQUESTS: dict[str, st.SearchStrategy[dict[str, Any]]] = {
    "Put": merged(put, text, one_of(*write_modes, *conditions), sometimes(*bad_writes, {"ttl_ms": 1})),
    "Get": get,
    "Delete": merged(key, text, one_of(*write_modes, *conditions), sometimes(*bad_writes)),
    "DeletePrefix": merged(prefix, one_of({}, {"paged": True}), sometimes({"page_token": b"x"})),
    "Increment": merged(increment, one_of(*write_modes), sometimes(*bad_writes, {"min": 2, "max": 1})),
    "Range": range_,
    "Batch": st.fixed_dictionaries({"operations": batch}),
    "Txn": merged(
        st.fixed_dictionaries(
            {"compare": st.lists(compare, max_size=2), "then": branch, "otherwise": branch}
        ),
        text,
        one_of({}, {}, {"session": Latest.SESSION}, *request_ids),
        sometimes({"then": [{}]}, {"then": [{"delete": {"key": b"own/twice"}}] * 2}, {"turn": b"short"}),
    ),
    "Operation": st.fixed_dictionaries({"operation_id": one_of(Latest.OPERATION, Latest.OPERATION, "x")}),
    "Grant": merged(key, st.just({"ttl_ms": HOUR_MS}), sometimes({"ttl_ms": 1}, {"owner": 9}, bad_keys[0])),
    "Renew": st.fixed_dictionaries({"leases": st.lists(lease, max_size=2)}),
    "Revoke": st.fixed_dictionaries({"lease": lease}),
    "Leases": one_of({}, {"shard": 0}, {"shard": 1}, {"shard": SHARDS}),
}
steps = one_of(*METHODS, "Put", "Put", "Get", "Txn", "Batch").flatmap(
    lambda method: st.builds(
        Step,
        st.just(method),
        REQUESTS[method],
        st.booleans(),
        st.booleans(),
        one_of(False, False, True),
        one_of(*[b""] * 18, PADDING, b"\x0a\xff"),
    )
)
TOUR = [
    Step("Grant", {"key_text": FIRST, "ttl_ms": HOUR_MS}, is_limited=True),
    Step("Put", {"key_text": FIRST, "value": b"7", "lease": Latest.LEASE}, wants_timing=True),
    Step("Renew", {"leases": [Latest.LEASE, 1 << 40]}, is_limited=True),
    Step("Leases", {"shard": 0}),
    Step("Increment", {"key_text": SECOND, "consistency": EVENTUAL}, is_compressed=True),
    Step("Operation", {"operation_id": Latest.OPERATION}, is_limited=True),
    Step("Txn", {"then": [{"increment": {"key_text": name}} for name in (FIRST, SECOND)]}),
    Step("Batch", {"operations": [{"get": {"key_text": name}} for name in ("secret/s", FIRST)]}, True),
    Step("Range", {"prefix": b"own/", "text": True}, wants_timing=True, is_compressed=True),
    Step("Put", {"key_text": SECOND, "keep_value": True, "ttl_ms": HOUR_MS}),
    Step("Delete", {"key_text": SECOND, "previous": True, "text": True}),
    Step("DeletePrefix", {"prefix_text": SECOND}, is_limited=True),
    Step("Revoke", {"lease": Latest.LEASE}, is_limited=True),
    Step("Get", {"key_text": FIRST}),
]
"""A successful call of every method."""


# The answers.

CLOCKS_AND_POSITIONS = {
    *("revision", "create_revision", "superseded_by", "hlc", "clock", "left_ms", "ttl_ms", "acks"),
    *("operation_id", "transaction_id", "session", "read_at", "sequence", "incarnation"),
}
"""The fields of which only the presence is compared."""
IGNORED = {"node", "role", "staleness_ms", "epoch", "sequenced", "next_page_token"}
"""A full page also has a token if only deleted keys follow it, and earlier runs leave such keys behind."""
SEQUENCE_NUMBER = re.compile(r"f{8}[0-9a-f]{8}")


def comparable(value: Any, leases: list[int]) -> Any:
    """Return a message or a field's value without its clocks, node names and positions."""
    if hasattr(value, "ListFields"):
        return {
            field.name: "set" if field.name in CLOCKS_AND_POSITIONS else comparable(content, leases)
            for field, content in value.ListFields()
            if field.name not in IGNORED
        }
    if hasattr(value, "items"):
        return {
            name: content != "0" if name in CLOCKS_AND_POSITIONS else comparable(content, leases)
            for name, content in value.items()
            if name not in IGNORED
        }
    if not isinstance(value, str | bytes | int | float):
        return [comparable(item, leases) for item in value]
    shown = SEQUENCE_NUMBER.sub("<sequence number>", repr(value))
    shown = re.sub(r"(revision|expected) [1-9]\d*", r"\1 <position>", shown)
    shown = re.sub(r"of client [0-9a-f]{8}", "of client <id>", shown)
    return re.sub(r"\d{4,}", lambda number: _lease_name(int(number[0]), leases), shown)


def _lease_name(number: int, leases: list[int]) -> str:
    return f"<lease {leases.index(number)}>" if number in leases else str(number)


class Run:
    """One run of a sequence through one node. `channels` has the unlimited and the limited caller's."""

    def __init__(self, channels: tuple[grpc.Channel, grpc.Channel]) -> None:
        self._channels = channels
        self._kv: Any = kv_pb2_grpc.KVStub(channels[0])
        self._leases: list[int] = []
        self._revisions: dict[bytes, int] = {}
        self._latest: dict[Latest, Any] = {
            Latest.CLIENT: os.urandom(16),
            Latest.CLOCK: self._catch_up().served[0].hlc,
            Latest.LEASE: 1 << 41,
            Latest.OPERATION: "",
            Latest.SESSION: b"",
        }

    def answers(self, sequence: list[Step]) -> list[dict[str, Any]]:
        """Return the answer to each step and then the final contents of the store, and empty the store."""
        try:
            return [self._answer(step) for step in (*sequence, Step("Range", {}))]
        finally:
            for lease_id in self._leases:
                self._kv.Revoke(kv_pb2.RevokeRequest(lease=lease_id), timeout=TIMEOUT_S)
            deletes = [{"delete": {"key": item.key}} for item in self._catch_up().items]
            self._kv.Batch(kv_pb2.BatchRequest(operations=deletes), timeout=TIMEOUT_S)

    def _catch_up(self) -> Any:
        """Read all keys, after which the node has applied every earlier write and holds no lock."""
        return self._kv.Range(kv_pb2.RangeRequest(keys_only=True), timeout=TIMEOUT_S)

    def _resolved(self, value: Any, written: bytes) -> Any:
        if isinstance(value, dict):
            return {name: self._resolved(content, written) for name, content in value.items()}
        if isinstance(value, list):
            return [self._resolved(item, written) for item in value]
        if value is Latest.REVISION:
            return self._revisions.get(written, 0)
        return self._latest[value] if isinstance(value, Latest) else value

    def _answer(self, step: Step) -> dict[str, Any]:
        method = METHODS[step.method]
        written = key_of({"put": step.fields})
        request = GetMessageClass(method.input_type)(**self._resolved(step.fields, written))
        send = self._channels[step.is_limited].unary_unary(f"/kvapi.v1.KV/{step.method}")
        call: Any
        try:
            serialized, call = send.with_call(
                request.SerializeToString() + (PADDING if step.is_compressed else b"") + step.suffix,
                timeout=TIMEOUT_S,
                metadata=[("x-kvnode-timing", "1")] if step.wants_timing else [],
                compression=grpc.Compression.Gzip if step.is_compressed else None,
            )
        except grpc.RpcError as error:
            call = error
            status, _ = harness.error_info(error)
            details = json_format.MessageToDict(status)["details"]
            answer = {"message": call.details(), "status": status.message, "details": details}
        else:
            response = GetMessageClass(method.output_type).FromString(serialized)
            self._on_response(step.method, written, response)
            answer = {"response": response}
        trailers = sorted(name for name, _ in call.trailing_metadata())
        return {"code": call.code().name, "trailers": trailers, **comparable(answer, self._leases)}

    def _on_response(self, method: str, written: bytes, response: Any) -> None:
        """Record the values for placeholders, and wait until weak reads on the node see a write."""
        if method == "Grant":
            self._leases.append(response.lease)
            self._latest[Latest.LEASE] = response.lease
        if method in ("Put", "Delete", "Increment"):
            self._latest[Latest.SESSION] = response.served.session
            self._revisions[written] = response.revision
            if response.operation_id:
                self._latest[Latest.OPERATION] = response.operation_id
                asked = kv_pb2.OperationRequest(operation_id=response.operation_id)
                while self._kv.Operation(asked, timeout=TIMEOUT_S).state == kv_pb2.OPERATION_STATE_PENDING:
                    self._catch_up()
        if method in ("Put", "Delete", "DeletePrefix", "Increment", "Batch", "Txn", "Revoke"):
            self._catch_up()


class Routes:
    """The connections to both nodes, and the choice of the node that leads all shards."""

    def __init__(self, channels: dict[str, tuple[grpc.Channel, grpc.Channel]]) -> None:
        self._channels = channels
        self._admin: dict[str, Any] = {
            name: cluster_pb2_grpc.ClusterStub(channels[name][0]) for name in NODES
        }
        self._leaders = list(NODES)

    def answers(self, sequence: list[Step]) -> dict[str, list[dict[str, Any]]]:
        """Run the sequence on each of the four routes, and return the answers by route."""
        found = {}
        self._leaders.reverse()  # The last leader begins, which saves a transfer.
        for leader in self._leaders:
            harness.until(lambda to=leader: self._leads_all(to), what=f"{leader} leading all shards")  # type: ignore[misc]
            for name, transport in NODES.items():
                route = f"{transport} {'leader' if name == leader else 'follower'}"
                found[route] = Run(self._channels[name]).answers(sequence)
        return found

    def _leads_all(self, leader: str) -> bool:
        """Transfer the shards that the other node leads. Return True if both nodes know the new leader."""
        known = []
        for name, admin in self._admin.items():
            for shard in admin.Topology(cluster_pb2.TopologyRequest(), timeout=TIMEOUT_S).shards:
                known.append(shard.leader)
                if shard.leader == name != leader:
                    transfer = cluster_pb2.TransferLeadershipRequest(shard=shard.shard, to=leader)
                    admin.TransferLeadership(transfer, timeout=TIMEOUT_S)
        return set(known) == {leader}


def _add_limited_user(channel: grpc.Channel) -> None:
    access: Any = access_pb2_grpc.AccessStub(channel)
    changes: list[dict[str, Any]] = [
        {"set_role": ROLE},
        {"set_user": {"name": "limited", "roles": ["limited"]}},
    ]
    for change in changes:
        request = access_pb2.ChangeAccessRequest(**change)
        harness.until(lambda sent=request: not access.ChangeAccess(sent, timeout=TIMEOUT_S).untold)  # type: ignore[misc]


@pytest.fixture(scope="module", params=["anonymous", "users"])
def routes(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Routes]:
    """Run two nodes, either without TLS or with an admin and a user who has a limited role."""
    has_users = request.param == "users"
    settings = {**STABLE_LEADERS, "cluster.replication_factor": len(NODES), **(SETTINGS if has_users else {})}
    directory = tmp_path_factory.mktemp("one-path") / "cluster"
    cluster: Playground = create_cluster(directory, len(NODES), SHARDS, settings, "kvwire")
    for name, transport in NODES.items():
        set_transport(cluster, name, transport)
    with ExitStack() as stack:
        admin = limited = NO_CREDENTIALS
        if has_users:
            authority = certify(cluster)
            stack.enter_context(as_admin(authority))
            admin = Credentials.read(authority.directory / "admin")
            limited = Credentials.read(authority.issue("user", "limited"))
        stack.enter_context(cluster)
        assert {name: status.transport for name, status in harness.statuses(cluster).items()} == NODES
        channels = {
            node.name: (
                stack.enter_context(blocking_channel(node.address, (), admin, "grpcio")),
                stack.enter_context(blocking_channel(node.address, (), limited, "grpcio")),
            )
            for node in cluster.nodes
        }
        if has_users:
            _add_limited_user(channels["n1"][0])
        yield Routes(channels)


@fuzz(4)
@given(sequence=st.lists(steps, min_size=20, max_size=25, unique_by=repr))
@example(sequence=TOUR)
def test_requests_get_the_same_answers_on_every_route(routes: Routes, sequence: list[Step]) -> None:
    """The status, the error details, the names of the trailers and the response are compared."""
    answers = routes.answers(sequence)
    expected = answers.pop("kvwire leader")
    for route, actual in answers.items():
        for number, step in enumerate([*sequence, "the final contents"]):
            assert actual[number] == expected[number], (
                f"step {number}: {step}\nkvwire leader: {expected[number]}\n{route}: {actual[number]}"
            )
    if sequence is TOUR:
        assert {step.method: answer["code"] for step, answer in zip(TOUR, expected, strict=False)} == (
            dict.fromkeys(METHODS, "OK")
        )
