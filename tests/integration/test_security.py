"""Invariant 27 on real nodes with real certificates, under both transports: every method, every kind of caller, every place."""

from __future__ import annotations

import asyncio
import hashlib
import importlib
import pkgutil
import secrets
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from hypothesis import given
from hypothesis import strategies as st

import kvapi.v1
import kvclient
from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvclient import Credentials, errors
from kvcommon.credentials import NO_CREDENTIALS
from kvcommon.transport import TRANSPORTS, async_channel, blocking_channel
from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import Playground
from kvnode.api.auth import policy
from tests.sim.workloads.revocation import SESSION, session_ahead
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS
from tests.support.hypothesis_profile import fuzz
from tests.support.programs import run
from tests.support.protobuf_strategies import messages
from tests.support.secured import kvctl, secured
from tests.wire.frames import message

pytestmark = pytest.mark.any_transport

FILES = [
    importlib.import_module(f"kvapi.v1.{one.name}")
    for one in pkgutil.iter_modules(kvapi.v1.__path__)
    if one.name.endswith("_pb2")
]
METHODS = {
    f"{service.name}.{method.name}": method
    for file in (*FILES, health_pb2, reflection_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
ROLES = {
    "idle": {},
    "reader": {"read": [b"shop/"]},
    "writer": {"write": [b"shop/", b"lock/{shop", b"barrier/{shop"]},
    "rival": {"write": [b"other/"]},
    "auditor": {"read": [b""]},
    "operator": {"operate": True},
}
"""Each has a user of its name."""
KNOWN = {*ROLES, "admin", "n2"}
STRANGERS = {"plain", "anonymous", "unknown", "foreign", "expired", "wrong token"}
MAY_CALL = {
    "Cluster.Locate Cluster.Topology Cluster.Members Access.WhoAmI Health.Check Health.Watch KV.Batch KV.Txn KV.Renew": KNOWN,
    "ServerReflection.ServerReflectionInfo Health.List": KNOWN,
    "KV.Put KV.Delete KV.Increment KV.Grant KV.Revoke": {"admin", "n2"},
    "KV.Operation": {"writer", "rival", "admin", "n2"},
    "KV.Get KV.Range KV.Watch KV.Leases Cluster.Superseded Cluster.Transactions Cluster.Traces": {
        "auditor",
        "admin",
        "n2",
    },
    "Backup.BeginBackup Backup.ReadBackup Backup.KeepBackup Backup.EndBackup": {"auditor", "admin", "n2"},
    "Cluster.Status Cluster.Events Cluster.Stats Cluster.Latency Cluster.Availability": {
        "operator",
        "admin",
        "n2",
    },
    "Cluster.Nodes Cluster.TransferLeadership Cluster.ResolveTransaction Fault.ListFaults": {
        "operator",
        "admin",
        "n2",
    },
    "Cluster.Compact": {"operator", "admin", "n2"},
    "Cluster.ChangeMembers Access.ListAccess Access.ChangeAccess Fault.InjectFault Fault.Heal": {"admin"},
}
"""With a request that names no key of its own. All other methods are for nodes."""
DENIED = "PERMISSION_DENIED"
REFUSALS = ("PERMISSION_DENIED", "UNAUTHENTICATED", "NO_CONNECTION")


class House:
    """A cluster with a caller of each kind."""

    def __init__(self, cluster: Playground, authority: CertificateAuthority, transport: str) -> None:
        self.cluster = cluster
        self.authority = authority
        self.transport = transport
        self.addresses = {node.name: node.address for node in cluster.nodes}
        self.channels: dict[tuple[str, str], grpc.Channel] = {}
        self.who = {name: Credentials.read(authority.directory / name) for name in ("admin", "n2")}
        trusted = self.who["admin"].ca_certs
        foreign = Credentials.read(
            CertificateAuthority.create(authority.directory.with_name("foreign")).directory / "admin"
        )
        self.who |= {
            "plain": NO_CREDENTIALS,
            "anonymous": Credentials(trusted),
            "foreign": replace(foreign, ca_certs=trusted),
        }
        self.who["expired"] = Credentials.read(authority.issue("user", "auditor", days=-0.01))
        self.who |= {name: Credentials.read(authority.issue("user", name)) for name in (*ROLES, "unknown")}
        for name, role in ROLES.items():
            self.change(set_role={"name": name, **role})
            self.change(set_user={"name": name, "roles": [name]})
        right = self.token("admin")
        self.who["wrong token"] = replace(right, token=right.token[:-64] + "c" * 64)
        self.who["reader"] = self.token("reader")

    def token(self, user: str) -> Credentials:
        """A new one; for grpcio with a certificate that is worth nothing."""
        token = f"kvt_{secrets.token_hex(6)}_{secrets.token_hex(32)}"
        known = {"id": token[4:16], "user": user, "sha256": hashlib.sha256(token.encode()).digest()}
        self.change(add_token=known | {"expires_ms": int(time.time() + 3600) * 1000})
        return replace(self.who["unknown" if self.transport == "grpcio" else "anonymous"], token=token)

    def change(self, **change: Any) -> None:
        """Change the rules, and return once every node has confirmed them.

        The answer lists a node as untold if it takes more than a second. The change is idempotent, so it is then repeated.
        """
        harness.until(
            lambda: not self.call("admin", "Access.ChangeAccess", change).untold,
            what="every node's confirmation",
        )

    def call(self, who: str, name: str, request: Any, node: str = "n1", metadata: Any = ()) -> Any:
        """The first response; `request` as fields, or as bytes."""
        method = METHODS[name]
        credentials = self.who[who]
        if (who, node) not in self.channels:
            self.channels[who, node] = blocking_channel(
                self.addresses[node], [("grpc.use_local_subchannel_pool", 1)], credentials, "grpcio"
            )
        data = (
            request
            if isinstance(request, bytes)
            else GetMessageClass(method.input_type)(**request).SerializeToString()
        )
        shown = [("authorization", f"Bearer {credentials.token}")] if credentials.token else []
        call = self.channels[who, node].unary_stream(path_of(method))(
            data, timeout=20, metadata=[*shown, *metadata]
        )
        try:
            return GetMessageClass(method.output_type).FromString(next(call, b""))
        finally:
            call.cancel()

    def outcome(self, *call: Any, **options: Any) -> str:
        """The same: "OK", or the reason of the error, be it that of a batch's last operation or of a watch."""
        try:
            response = self.call(*call, **options)
        except grpc.RpcError as error:
            if error.trailing_metadata():
                return str(harness.error_info(error)[1].reason)
            return "NO_CONNECTION" if error.code() is grpc.StatusCode.UNAVAILABLE else error.code().name
        last = (
            response.results[-1]
            if isinstance(response, kv_pb2.BatchResponse) and response.results
            else response
        )
        return (isinstance(last, kv_pb2.BatchResult | kv_pb2.WatchResponse) and last.error.reason) or "OK"

    def disconnect(self) -> None:
        """Close all channels. After a node has been down, they would fail calls until their backoff ends."""
        for channel in self.channels.values():
            channel.close()
        self.channels.clear()

    def connect(self, credentials: Credentials, transport: str = "kvwire") -> kvclient.AsyncClient:
        """The SDK."""
        return kvclient.connect(harness.uri(self.cluster, transport=transport), credentials=credentials)


def path_of(method: Any) -> str:
    """As gRPC calls it."""
    return f"/{method.containing_service.full_name}/{method.name}"


@pytest.fixture(scope="module", params=TRANSPORTS)
def house(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[House]:
    """All is logged and traced. Writes are audited only with grpcio, since they would not take the short way."""
    settings: dict[str, Any] = {
        **STABLE_LEADERS,
        "faults.enabled": True,
        "log.level": "debug",
        "tracing.sample_ratio": 1.0,
        "tracing.file": "spans.jsonl",
    }
    settings["security.audit_writes"] = request.param == "grpcio"
    with secured(tmp_path_factory.mktemp("house"), settings, request.param) as (cluster, authority):
        made = House(cluster, authority, request.param)
        yield made
        made.disconnect()


@pytest.mark.smoke
def test_every_method_and_nested_operation_of_the_descriptors_has_a_rule() -> None:
    """And no rule is left over."""
    assert {*policy.POLICIES, policy.UNAUTHENTICATED_METHOD} == {
        *map(path_of, METHODS.values()),
        "/grpc.health.v1.Health/List",
    }
    assert set(policy.OPERATIONS) == {
        field.name for field in kv_pb2.BatchOperation.DESCRIPTOR.oneofs[0].fields
    }


@pytest.mark.smoke
def test_each_method_lets_in_exactly_those_whom_it_is_for(house: House) -> None:
    """Whoever calls a peers' service claims to be n2."""
    expected = {name: who for names, who in MAY_CALL.items() for name in names.split()}
    harmless = {
        "Cluster.TransferLeadership": {"shard": 99},
        "KV.Watch": {"snapshot": True},
        "Backup.BeginBackup": {"hold_ms": 999},
    }
    for name in METHODS:
        request = harmless.get(name, {}) if name in expected else {"message": {"from_node": "n2"}}
        callers = KNOWN if name == "Health.Check" else KNOWN | STRANGERS
        let_in = {who for who in callers if house.outcome(who, name, request) not in REFUSALS}
        assert let_in == expected.get(name, {"n2"}), name
        if name not in expected:
            assert house.outcome("n2", name, {"message": {"from_node": "n3"}}) == DENIED, name
    assert house.outcome("plain" if house.transport == "kvwire" else "unknown", "Health.Check", {}) == "OK"


def places(key: bytes) -> Iterator[tuple[bool, str, dict[str, Any]]]:
    """Wherever a request can name the key, as bytes and as text: whether it writes there, the method, the request."""
    own = {"get": {"key": b"shop/own"}}
    for form, given_key in (("", key), ("_text", key.decode())):
        one = {f"key{form}": given_key}
        prefix = {f"prefix{form}": given_key}
        for field in kv_pb2.BatchOperation.DESCRIPTOR.oneofs[0].fields:
            fields = prefix if field.name == "range" else one
            writes = field.name not in ("get", "range")
            yield writes, f"KV.{field.name.title()}", fields
            yield writes, f"KV.{field.name.title()}", fields | {"consistency": "CONSISTENCY_EVENTUAL"}
            yield writes, "KV.Batch", {"operations": [own, {field.name: fields}]}
            yield writes, "KV.Txn", {"then": [own, {field.name: fields}]}
            yield writes, "KV.Txn", {"then": [own], "otherwise": [{field.name: fields}]}
        yield False, "KV.Txn", {"compare": [one | {"exists": True}], "then": [own]}
        yield False, "KV.Range", prefix | {"count_only": True}
        yield False, "KV.Range", prefix | {"page_token": b"shop/a"}
        yield True, "KV.Grant", one
        interval = {f"start{form}": given_key, "end": key + b"z"}
        yield False, "KV.Range", interval
        for fields in (one, prefix, interval):
            yield False, "KV.Watch", fields | {"snapshot": True}


@pytest.mark.parametrize("key", [b"shop/a", b"other/a", b"shop", b"shop0", b"shopping/a"])
def test_key_in_any_place_is_for_those_whose_prefix_it_has(house: House, key: bytes) -> None:
    """At each node: one leads its shard, the others forward."""
    is_own = key == b"shop/a"
    for writes, name, request in places(key):
        may = {"idle": False, "reader": is_own and not writes, "writer": is_own, "auditor": not writes}
        for node in house.addresses:
            assert {who: house.outcome(who, name, request, node) != DENIED for who in may} == may, (
                name,
                request,
                node,
            )
    assert is_own or not house.call("admin", "KV.Get", {"key": key}).found


def test_what_begins_in_an_own_prefix_does_not_reach_beyond_it(house: House) -> None:
    """Open ends, a second key as text, a node's header, and the fate of another's write."""
    for name in ("KV.Range", "KV.Watch"):
        for bounds in ({"start": b"shop/"}, {"start": b"shop/", "end": b"shop1"}, {"end": b"shop/z"}):
            assert house.outcome("writer", name, bounds) == DENIED
    assert house.outcome("writer", "KV.Put", {"key": b"shop/a", "key_text": "other/a"}) == "INVALID_ARGUMENT"
    assert house.outcome("writer", "KV.Get", {"key": b"shop/a"}, metadata=[("kvnode-hops", "1")]) == DENIED
    for name, parts in (
        ("KV.Txn", "then"),
        ("KV.Batch", "operations"),
    ):  # They are counted before each is looked at.
        assert house.outcome("idle", name, {parts: [{"get": {"key": b"k"}}] * 5_000}) == "INVALID_ARGUMENT"
    stale = [("kvnode-hops", "1"), ("kvnode-access", "1")]
    assert house.outcome("n2", "KV.Get", {"key": b"shop/a"}, metadata=stale) == "UNAVAILABLE"
    asked = {
        "operation_id": house.call("rival", "KV.Put", {"key": b"other/e", "consistency": 1}).operation_id
    }
    harness.until(lambda: house.call("rival", "KV.Operation", asked).key)
    assert house.outcome("writer", "KV.Operation", asked) == DENIED


def test_lease_is_for_its_owner_alone_through_whichever_node(house: House) -> None:
    """Whatever owner a request claims."""
    for node in house.addresses:
        lease = house.call("writer", "KV.Grant", {"key": b"shop/{l}", "owner": 4}, node).lease
        for who, key, outcome in (("rival", b"other/{l}", DENIED), ("writer", b"shop/{l}", "OK")):
            put = {"key": key, "lease": lease}
            uses = {
                "KV.Put": put,
                "KV.Txn": {"then": [{"put": put}]},
                "KV.Renew": {"leases": [lease]},
                "KV.Revoke": {"lease": lease},
            }
            assert {house.outcome(who, name, request, node) for name, request in uses.items()} == {outcome}


def test_writer_of_a_key_may_keep_the_lease_of_another_user_on_it(house: House) -> None:
    """The lease still belongs to its owner."""
    key = {"key": b"shop/{kept}"}
    lease = house.call("admin", "KV.Grant", key).lease
    house.call("admin", "KV.Put", key | {"lease": lease})
    house.call("writer", "KV.Put", key | {"keep_ttl": True})
    assert house.call("writer", "KV.Get", key).lease == lease
    assert (
        house.outcome("writer", "KV.Put", {"key": b"shop/{kept}2", "lease": lease, "keep_ttl": True})
        == DENIED
    )
    house.call("admin", "KV.Revoke", {"lease": lease})
    assert not house.call("writer", "KV.Get", key).found


@pytest.mark.smoke
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_sdk_with_a_token_has_all_features_within_its_prefixes(house: House, transport: str) -> None:
    """A refused operation fails alone in its batch, a refused watch alone in its stream."""
    async with house.connect(house.token("writer"), transport) as kv, kv.watch(prefix="shop/sdk/") as changes:
        with pytest.raises(errors.PermissionDenied):
            async with kv.watch(prefix="other/"):
                pass
        results = await kv.batch().put("other/{s}", "1").put("shop/sdk/{s}", "1").get("other/{s}").run()
        assert list(map(type, results)) == [
            errors.PermissionDenied,
            kvclient.PutResult,
            errors.PermissionDenied,
        ]
        assert (await changes.next(20)).key == b"shop/sdk/{s}"

        async def work() -> None:
            async with kv.lock("shop-job"):
                await kv.increment("shop/count")
            await kv.barrier("shop-end", 3)

        await asyncio.gather(work(), work(), work())


@pytest.mark.parametrize("how", ["token", "user", "role"])
async def test_right_that_is_taken_away_is_gone_at_once_also_for_a_running_watch(
    house: House, how: str
) -> None:
    """It is told nothing that is written afterwards."""
    house.change(set_user={"name": "temp", "roles": ["reader"]})
    shown = house.who[f"temp {how}"] = house.token("temp")
    change = {
        "token": {"revoke_token": shown.token[4:16]},
        "user": {"delete_user": "temp"},
        "role": {"set_user": {"name": "temp"}},
    }
    async with house.connect(shown) as kv, kv.watch(prefix="shop/taken") as changes:
        house.change(**change[how])
        assert all(
            house.outcome(f"temp {how}", "KV.Get", {"key": b"shop/a"}, node) in REFUSALS
            for node in house.addresses
        )
        house.call("admin", "KV.Put", {"key": b"shop/taken"})
        with pytest.raises(errors.PermissionDenied):
            await changes.next(20)


async def test_calls_that_wait_end_when_their_token_is_revoked(house: House) -> None:
    """A get and a batch wait for a session, and a watch is idle. With kvwire the batch is on the fast path."""
    house.change(set_user={"name": "waiter", "roles": ["writer"]})
    shown = house.token("waiter")
    seen = house.call("admin", "KV.Put", {"key": b"shop/waited"}).served
    get = kv_pb2.GetRequest(
        key=b"shop/waited", consistency=SESSION, session=session_ahead(seen.session, 1_000_000)
    )
    batch = kv_pb2.BatchRequest(operations=[{"get": get}, {"put": {"key": b"shop/waited"}}])
    async with async_channel("grpcio", house.addresses[seen.node], (), replace(shown, token="")) as channel:
        stub: Any = kv_pb2_grpc.KVStub(channel)
        options = {"metadata": [("authorization", f"Bearer {shown.token}")], "timeout": 600}
        watch = stub.Watch(**options)
        await watch.write(kv_pb2.WatchRequest(watch=1, key=b"shop/idle"))
        await watch.read()
        calls = [stub.Get(get, **options), stub.Batch(batch, **options)]
        while (await stub.Get(kv_pb2.GetRequest(key=b"shop/waited"), **options)).revision == seen.revision:
            await asyncio.sleep(0.05)
        await asyncio.to_thread(house.change, revoke_token=shown.token[4:16])
        async with asyncio.timeout(20):
            errors_seen = await asyncio.gather(*calls, watch.read(), return_exceptions=True)
    reasons = [harness.error_info(error)[1].reason for error in errors_seen]  # type: ignore[arg-type]
    assert reasons == ["UNAUTHENTICATED", "OUTCOME_UNKNOWN", "UNAVAILABLE"]


async def test_watch_goes_on_when_its_token_is_replaced_and_then_revoked(
    house: House, tmp_path: Path
) -> None:
    """The SDK follows its files."""
    old = house.token("reader")
    new = house.token("reader")
    shutil.copytree(house.authority.directory / "unknown", tmp_path, dirs_exist_ok=True)
    (tmp_path / "token").write_text(old.token)
    async with house.connect(Credentials.read(tmp_path)) as kv, kv.watch(prefix="shop/renewed") as changes:
        (tmp_path / "token").write_text(new.token)
        house.change(revoke_token=old.token[4:16])
        house.call("admin", "KV.Put", {"key": b"shop/renewed"})
        assert (await changes.next(20)).key == b"shop/renewed"


async def test_caller_takes_no_node_for_another_one(house: House) -> None:
    """As nodes call each other."""
    async with async_channel(house.transport, house.addresses["n1"], (), house.who["n2"], "n3") as channel:
        with pytest.raises(grpc.RpcError, match="failed to connect"):
            await channel.unary_unary(policy.UNAUTHENTICATED_METHOD)(b"", timeout=10)


async def test_grpcurl_with_a_certificate_or_a_token_finds_its_way_by_reflection(house: House) -> None:
    """By the node's address."""
    place = house.authority.directory / "writer"
    files = ["-cacert", place / "ca.crt", "-cert", place / "tls.crt", "-key", place / "tls.key"]
    put = ["-d", '{"key_text": "shop/curl"}', house.addresses["n1"], "kvapi.v1.KV/Put"]
    assert '"revision"' in (await run("grpcurl", *files, *put)).out
    refused = await run("grpcurl", *files, "-H", f"authorization: Bearer {house.who['reader'].token}", *put)
    assert "user reader may not write" in refused.errors


async def test_h2load_with_a_token_is_served_over_tls(house: House, tmp_path: Path) -> None:
    """It cannot show a certificate, so that grpcio lets it do nothing."""
    (tmp_path / "body").write_bytes(message(kv_pb2.IncrementRequest(key=b"shop/h2load").SerializeToString()))
    fields = (
        "content-type: application/grpc",
        "te: trailers",
        f"authorization: Bearer {house.token('writer').token}",
    )
    target = f"https://{house.addresses['n1']}/kvapi.v1.KV/Increment"
    await run(
        "h2load", "-n", 40, "-c", 4, "-d", tmp_path / "body", *(f"-H{field}" for field in fields), target
    )
    assert house.call("admin", "KV.Get", {"key": b"shop/h2load"}).value == (
        b"40" if house.transport == "kvwire" else b""
    )


_words = st.text(st.characters(min_codepoint=33, max_codepoint=126), max_size=90)
_headers = st.sampled_from(
    ["authorization", "kvnode-hops", "kvnode-access", "traceparent", "x-kvnode-timing"]
)
_values = (
    _words | _words.map("Bearer kvt_".__add__) | st.sampled_from(["1", f"Bearer kvt_{'0' * 12}_{'0' * 64}"])
)


@fuzz(150)
@given(
    st.sampled_from(sorted(METHODS)),
    st.sampled_from(["plain", "anonymous", "unknown"]),
    st.lists(st.tuples(_headers, _values), max_size=3),
    st.data(),
)
def test_stranger_gets_nothing_whatever_he_sends(
    house: House, name: str, who: str, metadata: Any, data: Any
) -> None:
    """Messages of the method's type, or any bytes."""
    kind = GetMessageClass(METHODS[name].input_type)
    request = data.draw(st.binary(max_size=40) | messages(kind).map(kind.SerializeToString))
    open_to_all = ("OK", "NOT_FOUND", "INVALID_ARGUMENT") if name == "Health.Check" else ()
    assert house.outcome(who, name, request, metadata=metadata) in (
        "UNAUTHENTICATED",
        "NO_CONNECTION",
        *open_to_all,
    )


def test_kvctl_says_what_is_wrong_with_credentials_that_tls_refuses(house: House) -> None:
    """gRPC only says that there is no connection."""
    foreign = house.authority.directory.with_name("foreign") / "admin"
    expired = house.authority.issue("user", "old", days=-0.01)
    assert (
        "not trusted"
        in kvctl(house.cluster, "whoami", "--credentials", foreign, exit_code=4)["error"]["message"]
    )
    assert (
        "has expired at"
        in kvctl(house.cluster, "get", "k", "--credentials", expired, exit_code=4)["error"]["message"]
    )


def test_user_who_may_take_no_backup_exports_its_own_prefix(house: House, tmp_path: Path) -> None:
    """And no other."""
    house.call("writer", "KV.Put", {"key": b"shop/exported", "value": b"v"})
    where = (tmp_path / "lines", "--credentials", house.authority.directory / "reader")
    kvctl(house.cluster, "export", "shop/exp", *where)
    kvctl(house.cluster, "export", "sho", *where, exit_code=6)
    assert (tmp_path / "lines").read_text() == '{"key": "shop/exported", "value": "v"}\n'


def test_planted_secrets_are_in_no_log_trace_metric_or_error(house: House) -> None:
    """Tokens that are right, wrong or out of place, their hashes, private keys and values. The audit log has all else."""
    shown = house.who["planted"] = house.token("writer")
    secret = shown.token[-64:]
    said = []
    put = {"key": b"shop/planted", "value": b"a planted value"}
    house.call("planted", "KV.Put", put, "n3")
    house.call("admin", "Access.ChangeAccess", {"revoke_token": shown.token}, "n3")
    for header in (
        f"Bearer {shown.token}",
        shown.token,
        f"Basic {shown.token}",
        f"Bearer kvt_{'0' * 12}_{secret}",
    ):
        with pytest.raises(grpc.RpcError) as refused:
            house.call(
                "unknown", "KV.Put", put | {"key": b"other/planted"}, "n3", [("authorization", header)]
            )
        said.append(repr(refused.value))
    assert "user writer" in harness.await_log(
        house.cluster, "n3", f'"credential":"token {shown.token[4:16]}"'
    )
    assert '"outcome":"OK"' in harness.await_log(house.cluster, "n3", f"kvt_{shown.token[4:16]}")
    assert house.transport == "kvwire" or '"event":"write"' in harness.await_log(
        house.cluster, "n3", "'shop/planted'"
    )
    for node in house.cluster.nodes:
        said += [
            str(house.call("admin", name, {}, node.name))
            for name in ("Cluster.Stats", "Cluster.Traces", "Access.ListAccess")
        ]
        house.cluster.stop(node.name)  # (Which writes all that waits.)
        said += [node.log_path.read_text(), node.log_path.with_name("spans.jsonl").read_text()]
    house.cluster.up()
    house.disconnect()
    everything = "".join(said)
    assert "may not write key b'other/planted'" in house.cluster.node("n3").log_path.read_text()
    assert "kvnode_certificate_expires_seconds" in everything
    for planted in (
        secret,
        "sha256",
        "a planted value",
        house.who["n2"].private_key.split()[3].decode(),
        "Traceback",
    ):
        assert planted not in everything, everything[max(0, everything.find(planted) - 300) :][:3000]


def test_node_that_was_down_or_is_full_lets_nobody_in_who_may_not(house: House) -> None:
    """A revocation names it; and it does not go by its disk when it is back."""
    shown = house.who["missed"] = house.token("writer")
    house.cluster.stop("n3")
    assert kvctl(house.cluster, "token", "revoke", shown.token[4:16], "-t", 30)["unconfirmed"] == ["n3"]
    house.cluster.start("n3")
    house.disconnect()
    assert house.outcome("missed", "KV.Get", {"key": b"shop/a", "consistency": 1}, "n3") in (
        "UNAUTHENTICATED",
        "UNAVAILABLE",
    )
    house.call("admin", "Fault.InjectFault", {"fault": {"disk": {"full": True}, "duration_ms": 60_000}}, "n3")
    harness.until(
        lambda: house.outcome("writer", "KV.Put", {"key": b"shop/a", "consistency": 1}, "n3") == "NO_SPACE"
    )
    assert {house.outcome("writer", name, request, "n3") for _, name, request in places(b"other/a")} == {
        DENIED
    }
    assert house.outcome("writer", "Fault.Heal", {}, "n3") == DENIED
    house.call("admin", "Fault.Heal", {}, "n3")
    harness.heal(house.cluster)
    harness.restore_preferred_leaders(house.cluster)
