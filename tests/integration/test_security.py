"""Tests access control (invariant 27) on real nodes with real certificates, on both transports.

The tests cover every method, every kind of caller, and every field in which a request can name a key.
"""

from __future__ import annotations

import asyncio
import hashlib
import importlib
import pkgutil
import secrets
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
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
from kvapi.v1 import cluster_pb2_grpc, kv_pb2, kv_pb2_grpc, message_pb2
from kvclient import Credentials, errors
from kvcommon.credentials import NO_CREDENTIALS
from kvcommon.transport import TRANSPORTS, async_channel, blocking_channel
from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import Playground
from kvnode.api.auth import policy
from tests.integration.peers import RELAYED, RelayStream, peer_header, relay_call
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
    if service.name == "KV" or method not in RELAYED.values()
}
"""The methods that a node serves. It serves `ReadIndex` and `TwoPhaseCommit` only through `Relay`."""
ROLES = {
    "idle": {},
    "reader": {"read": [b"shop/"]},
    "writer": {"write": [b"shop/", b"lock/{shop", b"barrier/{shop"]},
    "rival": {"write": [b"other/"]},
    "auditor": {"read": [b""]},
    "operator": {"operate": True},
}
"""The roles of the test cluster. Each role has a user with the same name."""
KNOWN = {*ROLES, "admin", "n2"}
UNAUTHENTICATED_CALLERS = {"plain", "anonymous", "unknown", "foreign", "expired", "wrong token"}
MAY_CALL = {
    "Cluster.Locate Cluster.Topology Cluster.Members Access.WhoAmI Health.Check Health.Watch": KNOWN,
    "KV.Batch KV.Txn KV.Renew Cluster.Activity": KNOWN,
    "ServerReflection.ServerReflectionInfo Health.List": KNOWN,
    "KV.Put KV.Delete KV.DeletePrefix KV.Increment KV.Grant KV.Revoke": {"admin", "n2"},
    "KV.Operation": {"writer", "rival", "admin", "n2"},
    "KV.Get KV.Range KV.Watch KV.Leases Cluster.Superseded Cluster.Transactions Cluster.Traces": {
        "auditor",
        "admin",
        "n2",
    },
    "Backup.BeginBackup Backup.ReadBackup Backup.KeepBackup Backup.EndBackup": {"auditor", "admin", "n2"},
    "Backup.RecordBackup": {"auditor", "admin", "n2"},
    "Cluster.Status Cluster.Events Cluster.Stats Cluster.Latency Cluster.Availability Cluster.History": {
        "operator",
        "admin",
        "n2",
    },
    "Cluster.Nodes Cluster.TransferLeadership Cluster.ResolveTransaction Fault.ListFaults": {
        "operator",
        "admin",
        "n2",
    },
    "Cluster.Compact Cluster.SplitStatus": {"operator", "admin", "n2"},
    "Fault.AdvanceLeaseTime Keyspaces.ChangeKeyspace": {"admin"},
    "Cluster.Quarantined Cluster.DiscardQuarantined": {"admin"},
    "Keyspaces.Keyspace Keyspaces.KeepAlive": {"auditor", "admin", "n2"},
    "Cluster.ChangeMembers Access.ListAccess Access.ChangeAccess Fault.InjectFault Fault.Heal": {"admin"},
}
"""The callers that may call each method with a request that names no key. Other methods are for nodes."""
DENIED = "PERMISSION_DENIED"
REJECTIONS = ("PERMISSION_DENIED", "UNAUTHENTICATED", "NO_CONNECTION")


class SecureCluster:
    """A cluster with TLS, and credentials for each kind of caller."""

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
        # This node has a valid certificate, but is not a member. `harness.cluster_map` uses its name.
        self.who["outsider"] = Credentials.read(authority.issue("node", "test", ["127.0.0.1"]))
        self.who["expired"] = Credentials.read(authority.issue("user", "auditor", days=-0.01))
        self.who |= {name: Credentials.read(authority.issue("user", name)) for name in (*ROLES, "unknown")}
        for name, role in ROLES.items():
            self.change(set_role={"name": name, **role})
            self.change(set_user={"name": name, "roles": [name]})
        valid = self.token("admin")
        self.who["wrong token"] = replace(valid, token=valid.token[:-64] + "c" * 64)
        self.who["reader"] = self.token("reader")

    def token(self, user: str) -> Credentials:
        """Create a token for the user. grpcio also needs a certificate, so add an unknown user's."""
        token = f"kvt_{secrets.token_hex(6)}_{secrets.token_hex(32)}"
        known = {"id": token[4:16], "user": user, "sha256": hashlib.sha256(token.encode()).digest()}
        self.change(add_token=known | {"expires_ms": int(time.time() + 3600) * 1000})
        return replace(self.who["unknown" if self.transport == "grpcio" else "anonymous"], token=token)

    def change(self, **change: Any) -> None:
        """Change the access rules, and return once every node has confirmed them.

        The response lists the nodes that did not confirm within a second. The change is idempotent, so it is
        repeated until there are none.
        """
        harness.until(
            lambda: not self.call("admin", "Access.ChangeAccess", change).untold,
            what="every node's confirmation",
        )

    def call(self, who: str, name: str, request: Any, node: str = "n1", metadata: Any = ()) -> Any:
        """Call a method as `who` and return the first response. `request` is a dict of fields, or bytes."""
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
        presented = [("authorization", f"Bearer {credentials.token}")] if credentials.token else []
        call = self.channels[who, node].unary_stream(path_of(method))(
            data, timeout=20, metadata=[*presented, *metadata]
        )
        try:
            return GetMessageClass(method.output_type).FromString(next(call, b""))
        finally:
            call.cancel()

    def outcome(self, *call: Any, **options: Any) -> str:
        """Make a call like `call`, and return "OK" or the error's reason.

        The error of a watch, or of the last operation of a batch, counts as the call's error.
        """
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
        """Return an asyncio client with these credentials."""
        return kvclient.connect(harness.uri(self.cluster, transport=transport), credentials=credentials)


def path_of(method: Any) -> str:
    """Return the gRPC path of a method."""
    return f"/{method.containing_service.full_name}/{method.name}"


@pytest.fixture(scope="module", params=TRANSPORTS)
def secure(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SecureCluster]:
    """Run a cluster that logs, traces and audits everything."""
    settings: dict[str, Any] = {
        **STABLE_LEADERS,
        "faults.enabled": True,
        "log.level": "debug",
        "tracing.sample_ratio": 1.0,
        "tracing.file": "spans.jsonl",
        "security.audit_writes": True,
    }
    with secured(tmp_path_factory.mktemp("secure"), settings, request.param) as (cluster, authority):
        secure_cluster = SecureCluster(cluster, authority, request.param)
        yield secure_cluster
        secure_cluster.disconnect()


@pytest.mark.smoke
def test_every_method_and_batch_operation_has_a_policy() -> None:
    """There is also no policy for a method that does not exist."""
    assert {*policy.POLICIES, policy.UNAUTHENTICATED_METHOD} == {
        *map(path_of, METHODS.values()),
        "/grpc.health.v1.Health/List",
    }
    assert set(policy.OPERATIONS) == {
        field.name for field in kv_pb2.BatchOperation.DESCRIPTOR.oneofs[0].fields
    }


def test_each_method_admits_exactly_its_allowed_callers(secure: SecureCluster) -> None:
    """Every caller of a peer service claims to be n2."""
    expected = {name: who for names, who in MAY_CALL.items() for name in names.split()}
    harmless = {
        "Cluster.TransferLeadership": {"shard": 99},
        "KV.Watch": {"snapshot": True},
        "Backup.BeginBackup": {"hold_ms": 999},
    }
    for name in METHODS:
        request = harmless.get(name, {}) if name in expected else {"message": {"from_node": "n2"}}
        callers = KNOWN if name == "Health.Check" else KNOWN | UNAUTHENTICATED_CALLERS
        admitted = {who for who in callers if secure.outcome(who, name, request) not in REJECTIONS}
        assert admitted == expected.get(name, {"n2"}), name
        if name not in expected:
            assert secure.outcome("n2", name, {"message": {"from_node": "n3"}}) == DENIED, name
    assert secure.outcome("plain" if secure.transport == "kvwire" else "unknown", "Health.Check", {}) == "OK"


def requests_naming(key: bytes) -> Iterator[tuple[bool, str, dict[str, Any]]]:
    """Yield (is_write, method, request) for each request field that can name `key`, as bytes or text."""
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
def test_key_in_any_field_requires_permission_for_its_prefix(secure: SecureCluster, key: bytes) -> None:
    """The requests go to every node, so both the leader and the forwarding nodes are covered."""
    is_own = key == b"shop/a"
    for writes, name, request in requests_naming(key):
        may = {"idle": False, "reader": is_own and not writes, "writer": is_own, "auditor": not writes}
        for node in secure.addresses:
            assert {who: secure.outcome(who, name, request, node) != DENIED for who in may} == may, (
                name,
                request,
                node,
            )
    assert is_own or not secure.call("admin", "KV.Get", {"key": key}).found


def test_prefix_permission_cannot_be_bypassed(secure: SecureCluster) -> None:
    """The attempts use open ranges, a second key as text, and another user's operation id."""
    for name in ("KV.Range", "KV.Watch"):
        for bounds in ({"start": b"shop/"}, {"start": b"shop/", "end": b"shop1"}, {"end": b"shop/z"}):
            assert secure.outcome("writer", name, bounds) == DENIED
    assert secure.outcome("writer", "KV.Put", {"key": b"shop/a", "key_text": "other/a"}) == "INVALID_ARGUMENT"
    # The size limit is checked before the individual operations are authorized.
    for name, parts in (("KV.Txn", "then"), ("KV.Batch", "operations")):
        assert secure.outcome("idle", name, {parts: [{"get": {"key": b"k"}}] * 5_000}) == "INVALID_ARGUMENT"
    asked = {
        "operation_id": secure.call("rival", "KV.Put", {"key": b"other/e", "consistency": 1}).operation_id
    }
    harness.until(lambda: secure.call("rival", "KV.Operation", asked).key)
    assert secure.outcome("writer", "KV.Operation", asked) == DENIED


@asynccontextmanager
async def relay_of(secure: SecureCluster, who: str) -> AsyncIterator[RelayStream]:
    """Open a relay stream to n1 with the credentials of `who` and a valid header of n2."""
    address = secure.addresses["n1"]
    async with async_channel("grpcio", address, (), secure.who["outsider"]) as channel:
        stubs = harness.NodeStubs(channel, None, cluster_pb2_grpc.ClusterStub(channel))
        header = await peer_header(stubs, "n2", "n1")
    token = secure.who[who].token
    # If the node rejects the stream during a write, grpcio's client replaces the status with its own.
    async with async_channel("kvwire", address, (), replace(secure.who[who], token="")) as channel:
        yield RelayStream(channel, header, [("authorization", f"Bearer {token}")] if token else [])


async def test_only_member_can_relay_calls_and_only_under_its_own_name(secure: SecureCluster) -> None:
    """A relayed request is not authorized again, so this check is all that protects the keys."""
    put = kv_pb2.PutRequest(key=b"relayed/forged")
    for who, sender, reason in (
        *((user, "n2", DENIED) for user in ("idle", "reader", "writer", "operator", "admin")),
        ("admin", "admin", DENIED),
        ("n2", "n3", DENIED),
        ("outsider", "n2", DENIED),
        ("outsider", "test", "WRONG_CLUSTER"),
    ):
        async with relay_of(secure, who) as relay:
            relay.header.from_node = sender
            with pytest.raises(grpc.RpcError) as rejected:
                await relay.response(put)
        assert harness.error_info(rejected.value)[1].reason == reason, (who, sender)
    async with relay_of(secure, "n2") as relay:
        assert not (await relay.response(kv_pb2.GetRequest(key=put.key))).found


async def test_node_cannot_change_its_name_within_a_relay_stream(secure: SecureCluster) -> None:
    """The second header is a valid one of n3, so only the certificate can expose it."""
    members = secure.call("admin", "Cluster.Members", {}).members
    third = next(member for member in members if member.name == "n3")
    get = kv_pb2.GetRequest(key=b"shop/a")
    async with relay_of(secure, "n2") as relay:
        await relay.response(get)
        relay.header.MergeFrom(
            message_pb2.Message(from_node="n3", from_uid=third.uid, from_incarnation=third.incarnation)
        )
        with pytest.raises(grpc.RpcError, match="may not send messages as node 'n3'"):
            await relay.response(get)


async def test_request_that_was_authorized_by_older_rules_is_not_served(secure: SecureCluster) -> None:
    """The forwarding node may have missed a revocation."""
    put = kv_pb2.PutRequest(key=b"relayed/stale")
    get = kv_pb2.GetRequest(key=put.key)
    async with relay_of(secure, "n2") as relay:
        current = relay.access_epoch
        relay.access_epoch = 1
        results = await relay.results(relay_call(put), relay_call(get, id=2))
        assert [result.error.reason for result in results] == ["UNAVAILABLE"] * 2
        relay.access_epoch = current
        assert not (await relay.response(get)).found


def test_deleting_a_prefix_requires_write_permission_for_all_of_it(secure: SecureCluster) -> None:
    for who, request, outcome in (
        ("writer", {"prefix": b"shop/none/"}, "OK"),
        ("writer", {"prefix_text": "shop"}, DENIED),
        ("writer", {"all_keys": True}, DENIED),
        ("auditor", {"prefix": b"shop/none/"}, DENIED),
    ):
        assert secure.outcome(who, "KV.DeletePrefix", request, "n1") == outcome


def test_only_owner_can_use_lease_through_any_node(secure: SecureCluster) -> None:
    """The node ignores the owner that a request claims."""
    for node in secure.addresses:
        lease = secure.call("writer", "KV.Grant", {"key": b"shop/{l}", "owner": 4}, node).lease
        for who, key, outcome in (("rival", b"other/{l}", DENIED), ("writer", b"shop/{l}", "OK")):
            put = {"key": key, "lease": lease}
            uses = {
                "KV.Put": put,
                "KV.Txn": {"then": [{"put": put}]},
                "KV.Renew": {"leases": [lease]},
                "KV.Revoke": {"lease": lease},
            }
            assert {secure.outcome(who, name, request, node) for name, request in uses.items()} == {outcome}


def test_writer_of_a_key_may_keep_the_lease_of_another_user_on_it(secure: SecureCluster) -> None:
    """The lease still belongs to its owner."""
    key = {"key": b"shop/{kept}"}
    lease = secure.call("admin", "KV.Grant", key).lease
    secure.call("admin", "KV.Put", key | {"lease": lease})
    secure.call("writer", "KV.Put", key | {"keep_ttl": True})
    assert secure.call("writer", "KV.Get", key).lease == lease
    assert (
        secure.outcome("writer", "KV.Put", {"key": b"shop/{kept}2", "lease": lease, "keep_ttl": True})
        == DENIED
    )
    secure.call("admin", "KV.Revoke", {"lease": lease})
    assert not secure.call("writer", "KV.Get", key).found


@pytest.mark.smoke
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_sdk_with_token_supports_all_features_within_its_prefixes(
    secure: SecureCluster, transport: str
) -> None:
    """A denied operation does not fail its batch, and a denied watch does not fail its stream."""
    async with (
        secure.connect(secure.token("writer"), transport) as kv,
        kv.watch(prefix="shop/sdk/") as changes,
    ):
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
async def test_revocation_takes_effect_immediately_including_open_watches(
    secure: SecureCluster, how: str
) -> None:
    """The watch receives no change that is written after the revocation."""
    secure.change(set_user={"name": "temp", "roles": ["reader"]})
    presented = secure.who[f"temp {how}"] = secure.token("temp")
    change = {
        "token": {"revoke_token": presented.token[4:16]},
        "user": {"delete_user": "temp"},
        "role": {"set_user": {"name": "temp"}},
    }
    async with secure.connect(presented) as kv, kv.watch(prefix="shop/taken") as changes:
        secure.change(**change[how])
        assert all(
            secure.outcome(f"temp {how}", "KV.Get", {"key": b"shop/a"}, node) in REJECTIONS
            for node in secure.addresses
        )
        secure.call("admin", "KV.Put", {"key": b"shop/taken"})
        with pytest.raises(errors.PermissionDenied):
            await changes.next(20)


async def test_waiting_calls_fail_when_token_is_revoked(secure: SecureCluster) -> None:
    """A get and a batch wait for a session, and a watch is idle."""
    secure.change(set_user={"name": "waiter", "roles": ["writer"]})
    presented = secure.token("waiter")
    seen = secure.call("admin", "KV.Put", {"key": b"shop/waited"}).served
    get = kv_pb2.GetRequest(
        key=b"shop/waited", consistency=SESSION, session=session_ahead(seen.session, 1_000_000)
    )
    batch = kv_pb2.BatchRequest(operations=[{"get": get}, {"put": {"key": b"shop/waited"}}])
    async with async_channel(
        "grpcio", secure.addresses[seen.node], (), replace(presented, token="")
    ) as channel:
        stub: Any = kv_pb2_grpc.KVStub(channel)
        options = {"metadata": [("authorization", f"Bearer {presented.token}")], "timeout": 600}
        watch = stub.Watch(**options)
        await watch.write(kv_pb2.WatchRequest(watch=1, key=b"shop/idle"))
        await watch.read()
        calls = [stub.Get(get, **options), stub.Batch(batch, **options)]
        while (await stub.Get(kv_pb2.GetRequest(key=b"shop/waited"), **options)).revision == seen.revision:
            await asyncio.sleep(0.05)
        await asyncio.to_thread(secure.change, revoke_token=presented.token[4:16])
        async with asyncio.timeout(20):
            errors_seen = await asyncio.gather(*calls, watch.read(), return_exceptions=True)
    reasons = [harness.error_info(error)[1].reason for error in errors_seen]  # type: ignore[arg-type]
    assert reasons == ["UNAUTHENTICATED", "OUTCOME_UNKNOWN", "UNAVAILABLE"]


async def test_watch_continues_when_token_is_replaced_and_old_one_revoked(
    secure: SecureCluster, tmp_path: Path
) -> None:
    """The SDK reloads its token file."""
    old = secure.token("reader")
    new = secure.token("reader")
    shutil.copytree(secure.authority.directory / "unknown", tmp_path, dirs_exist_ok=True)
    (tmp_path / "token").write_text(old.token)
    async with secure.connect(Credentials.read(tmp_path)) as kv, kv.watch(prefix="shop/renewed") as changes:
        (tmp_path / "token").write_text(new.token)
        secure.change(revoke_token=old.token[4:16])
        secure.call("admin", "KV.Put", {"key": b"shop/renewed"})
        assert (await changes.next(20)).key == b"shop/renewed"


async def test_peer_rejects_certificate_of_wrong_node(secure: SecureCluster) -> None:
    """The caller has n2's credentials and expects n3, but connects to n1."""
    async with async_channel(secure.transport, secure.addresses["n1"], (), secure.who["n2"], "n3") as channel:
        with pytest.raises(grpc.RpcError, match="failed to connect"):
            await channel.unary_unary(policy.UNAUTHENTICATED_METHOD)(b"", timeout=10)


async def test_grpcurl_uses_reflection_with_certificate_or_token(secure: SecureCluster) -> None:
    """grpcurl verifies the node's certificate against the node's address."""
    directory = secure.authority.directory / "writer"
    files = ["-cacert", directory / "ca.crt", "-cert", directory / "tls.crt", "-key", directory / "tls.key"]
    put = ["-d", '{"key_text": "shop/curl"}', secure.addresses["n1"], "kvapi.v1.KV/Put"]
    assert '"revision"' in (await run("grpcurl", *files, *put)).out
    refused = await run("grpcurl", *files, "-H", f"authorization: Bearer {secure.who['reader'].token}", *put)
    assert "user reader may not write" in refused.errors


async def test_h2load_with_a_token_is_served_over_tls(secure: SecureCluster, tmp_path: Path) -> None:
    """h2load cannot present a client certificate, so a node that uses grpcio rejects it."""
    (tmp_path / "body").write_bytes(message(kv_pb2.IncrementRequest(key=b"shop/h2load").SerializeToString()))
    fields = (
        "content-type: application/grpc",
        "te: trailers",
        f"authorization: Bearer {secure.token('writer').token}",
    )
    target = f"https://{secure.addresses['n1']}/kvapi.v1.KV/Increment"
    await run(
        "h2load", "-n", 40, "-c", 4, "-d", tmp_path / "body", *(f"-H{field}" for field in fields), target
    )
    assert secure.call("admin", "KV.Get", {"key": b"shop/h2load"}).value == (
        b"40" if secure.transport == "kvwire" else b""
    )


_words = st.text(st.characters(min_codepoint=33, max_codepoint=126), max_size=90)
_headers = st.sampled_from(["authorization", "traceparent", "tracestate", "x-kvnode-timing"])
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
def test_unauthenticated_client_is_rejected_whatever_it_sends(
    secure: SecureCluster, name: str, who: str, metadata: Any, data: Any
) -> None:
    """The requests are arbitrary messages of the method's type, or arbitrary bytes."""
    kind = GetMessageClass(METHODS[name].input_type)
    request = data.draw(st.binary(max_size=40) | messages(kind).map(kind.SerializeToString))
    open_to_all = ("OK", "NOT_FOUND", "INVALID_ARGUMENT") if name == "Health.Check" else ()
    assert secure.outcome(who, name, request, metadata=metadata) in (
        "UNAUTHENTICATED",
        "NO_CONNECTION",
        *open_to_all,
    )


def test_kvctl_explains_failed_tls_handshake(secure: SecureCluster) -> None:
    """gRPC itself only reports that the connection failed."""
    foreign = secure.authority.directory.with_name("foreign") / "admin"
    expired = secure.authority.issue("user", "old", days=-0.01)
    assert (
        "not trusted"
        in kvctl(secure.cluster, "whoami", "--credentials", foreign, exit_code=4)["error"]["message"]
    )
    assert (
        "has expired at"
        in kvctl(secure.cluster, "get", "k", "--credentials", expired, exit_code=4)["error"]["message"]
    )


def test_user_without_backup_permission_can_export_only_its_prefix(
    secure: SecureCluster, tmp_path: Path
) -> None:
    secure.call("writer", "KV.Put", {"key": b"shop/exported", "value": b"v"})
    where = (tmp_path / "lines", "--credentials", secure.authority.directory / "reader")
    kvctl(secure.cluster, "export", "shop/exp", *where)
    kvctl(secure.cluster, "export", "sho", *where, exit_code=6)
    assert (tmp_path / "lines").read_text() == '{"key": "shop/exported", "value": "v"}\n'


def test_planted_secrets_are_in_no_log_trace_metric_or_error(secure: SecureCluster) -> None:
    """Valid, invalid and misplaced tokens, their hashes, private keys and values must not leak.

    The audit log must still record the user, the token id, the key and the outcome.
    """
    presented = secure.who["planted"] = secure.token("writer")
    secret = presented.token[-64:]
    outputs = []
    put = {"key": b"shop/planted", "value": b"a planted value"}
    secure.call("planted", "KV.Put", put, "n3")
    secure.call("admin", "Access.ChangeAccess", {"revoke_token": presented.token}, "n3")
    for header in (
        f"Bearer {presented.token}",
        presented.token,
        f"Basic {presented.token}",
        f"Bearer kvt_{'0' * 12}_{secret}",
    ):
        with pytest.raises(grpc.RpcError) as refused:
            secure.call(
                "unknown", "KV.Put", put | {"key": b"other/planted"}, "n3", [("authorization", header)]
            )
        outputs.append(repr(refused.value))
    assert "user writer" in harness.await_log(
        secure.cluster, "n3", f'"credential":"token {presented.token[4:16]}"'
    )
    assert '"outcome":"OK"' in harness.await_log(secure.cluster, "n3", f"kvt_{presented.token[4:16]}")
    assert '"event":"write"' in harness.await_log(secure.cluster, "n3", "'shop/planted'")
    for node in secure.cluster.nodes:
        outputs += [
            str(secure.call("admin", name, {}, node.name))
            for name in ("Cluster.Stats", "Cluster.Traces", "Access.ListAccess")
        ]
        secure.cluster.stop(node.name)  # Stopping flushes the buffered logs and spans.
        outputs += [node.log_path.read_text(), node.log_path.with_name("spans.jsonl").read_text()]
    secure.cluster.up()
    secure.disconnect()
    everything = "".join(outputs)
    assert "may not write key b'other/planted'" in secure.cluster.node("n3").log_path.read_text()
    assert "kvnode_certificate_expires_seconds" in everything
    for planted in (
        secret,
        "sha256",
        "a planted value",
        secure.who["n2"].private_key.split()[3].decode(),
        "Traceback",
    ):
        assert planted not in everything, everything[max(0, everything.find(planted) - 300) :][:3000]


def test_restarted_or_full_node_still_enforces_access_rules(secure: SecureCluster) -> None:
    """The revocation lists the stopped node as unconfirmed, and the node does not trust its stored rules."""
    presented = secure.who["missed"] = secure.token("writer")
    secure.cluster.stop("n3")
    assert kvctl(secure.cluster, "token", "revoke", presented.token[4:16], "-t", 30)["unconfirmed"] == ["n3"]
    secure.cluster.start("n3")
    secure.disconnect()
    assert secure.outcome("missed", "KV.Get", {"key": b"shop/a", "consistency": 1}, "n3") in (
        "UNAUTHENTICATED",
        "UNAVAILABLE",
    )
    secure.call(
        "admin", "Fault.InjectFault", {"fault": {"disk": {"full": True}, "duration_ms": 60_000}}, "n3"
    )
    harness.until(
        lambda: secure.outcome("writer", "KV.Put", {"key": b"shop/a", "consistency": 1}, "n3") == "NO_SPACE"
    )
    assert {
        secure.outcome("writer", name, request, "n3") for _, name, request in requests_naming(b"other/a")
    } == {DENIED}
    assert secure.outcome("writer", "Fault.Heal", {}, "n3") == DENIED
    secure.call("admin", "Fault.Heal", {}, "n3")
    harness.heal(secure.cluster)
    harness.restore_preferred_leaders(secure.cluster)
