"""Tests which principal a keyspace's port gives each credential, and the settings of such a port."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import ssl
import time
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import structlog
from cryptography import x509

from kvapi.v1.access_pb2 import AccessRules, ChangeAccessRequest
from kvapi.v1.members_pb2 import ClusterMap
from kvcommon.lease_ids import MIGRATED_OWNER
from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.api.auth.describe import describe
from kvnode.api.auth.kv_guard import KvGuard
from kvnode.api.client_calls import ClientCall
from kvnode.api.methods import KEYSPACE
from kvnode.backup.coordinator import header_of
from kvnode.codec.messages import (
    EtcdCompare,
    EtcdPutRequest,
    EtcdRangeRequest,
    EtcdTxnRequest,
    KeyspaceRequest,
)
from kvnode.config.settings import Config, ConfigError
from kvnode.doctor.certificates import check_certificates
from kvnode.doctor.target import inspect_target
from kvnode.errors import ChangeRefused, InvalidRequest, OutcomeUnknown, Unauthenticated, Unavailable
from kvnode.etcd.validation import check_request
from kvnode.membership.generation import inherited_rules
from kvnode.process import cert_reloader
from kvnode.process.cert_reloader import CertificateReloader
from kvnode.security import rbac
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import ANONYMOUS, Permissions, Principal
from tests.support.credentials import TOKEN
from tests.support.pki import DAY, Issued

CLUSTER_CA = Issued("cluster")
ETCD_CA = Issued("etcd-ca")
WHOLE = Permissions((b"etcd/{k}",), (b"etcd/{k}",))
TLS = {"transport_security_type": [b"ssl"]}
REMOTE = "ipv4:10.0.0.9:5000"
BEARER = [("authorization", f"Bearer {TOKEN}")]
OWN_TLS = {"etcd.listen.k": "0.0.0.0:2379", "etcd.cert_file.k": "tls.crt", "etcd.key_file.k": "tls.key"}
CLIENT_CA = {"etcd.client_ca_file.k": "ca.crt"}
NODE_TLS = {"security.credentials": "n1"}


def rules_with(*changes: dict[str, Any], admins: tuple[str, ...] = ()) -> AccessRules:
    rules = AccessRules()
    for change in (*({"set_user": {"name": name, "roles": ["admin"]}} for name in admins), *changes):
        rules = rbac.apply_change(rules, ChangeAccessRequest(**change), 0)
    return rules


def token_of(user: str, **fields: Any) -> dict[str, Any]:
    digest = hashlib.sha256(TOKEN.encode()).digest()
    return {"id": TOKEN[4:16], "user": user, "sha256": digest, "expires_ms": rbac.EXPIRES_MS_MAX, **fields}


def password_of(user: str) -> dict[str, Any]:
    return {"set_password": {"user": user, "token": token_of(user, from_password=True, salt=b"salt")}}


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Issued("etcd", ETCD_CA, names=[x509.DNSName("etcd.example")]).write(tmp_path)
    Issued("n1", CLUSTER_CA).write(tmp_path / "n1")


def node_with(settings: dict[str, str], rules: AccessRules) -> Authenticator:
    config = Config.load(None, settings, {}, "local")
    authenticator = Authenticator(config.security, Audit(asyncio.get_running_loop()))
    CertificateReloader(config, authenticator, lambda: None)
    authenticator.apply_cluster_map(ClusterMap(access=rules))
    authenticator.has_current_rules = True
    return authenticator


def caller(node: Authenticator, holder: Issued, keyspace: str = "k", metadata: Any = ()) -> Principal:
    return node.authenticate({**TLS, "x509_pem_cert": [holder.pem]}, metadata, REMOTE, keyspace)


@pytest.mark.parametrize("name", ["admin", "root", "n1"])
@pytest.mark.parametrize("access", ["users", "any-certificate"])
async def test_no_name_in_a_certificate_of_a_client_ca_reaches_beyond_the_keyspace(
    name: str, access: str
) -> None:
    """The certificates also have kvnode's own alternative names."""
    rules = rules_with(admins=("root", f"k/{name}"))
    found = caller(
        node_with(OWN_TLS | CLIENT_CA | NODE_TLS | {"etcd.access.k": access}, rules), Issued(name, ETCD_CA)
    )
    assert (found.kind, found.name, found.permissions) == ("user", f"k/{name}", WHOLE)


async def test_a_port_with_its_own_certificate_knows_no_user_of_the_cluster() -> None:
    node = node_with(OWN_TLS | CLIENT_CA, rules_with({"add_token": token_of("root")}, admins=("root",)))
    holder = Issued("root", ETCD_CA, names=[])
    with pytest.raises(Unauthenticated, match="no user k/root"):
        caller(node, holder)
    with pytest.raises(Unauthenticated, match="can connect only to"):
        caller(node, holder, metadata=BEARER)


async def test_a_common_name_from_the_ca_of_the_cluster_counts_only_on_the_port_of_a_keyspace() -> None:
    node = node_with(NODE_TLS, rules_with(admins=("root", "other/a")))
    holder = Issued("root", CLUSTER_CA, names=[])
    assert caller(node, holder).permissions == WHOLE
    for rejected, keyspace in (
        (holder, ""),
        (Issued("admin", CLUSTER_CA, names=[]), "k"),
        (Issued("n1", CLUSTER_CA, names=[]), "k"),
        (Issued("other/a", CLUSTER_CA, names=[]), "k"),
        (Issued("root", CLUSTER_CA, names=[x509.DNSName("root")]), "k"),
        (Issued("root", Issued("sibling", CLUSTER_CA, is_intermediate=True), names=[]), "k"),
    ):
        with pytest.raises(Unauthenticated):
            caller(node, rejected, keyspace)


async def test_a_required_certificate_must_stay_valid_beside_a_token() -> None:
    node = node_with(OWN_TLS | CLIENT_CA, rules_with(password_of("k/a"), admins=("k/a",)))
    holder = Issued("any", ETCD_CA, ends=DAY, names=[])
    assert caller(node, holder, metadata=BEARER).name == "k/a"
    with pytest.raises(Unauthenticated, match="requires a certificate"):
        node.authenticate(TLS, BEARER, REMOTE, "k")
    node.wall_clock = lambda: time.time() + 2 * DAY.total_seconds()
    with pytest.raises(Unauthenticated, match="has expired"):
        caller(node, holder, metadata=BEARER)


async def test_a_port_that_is_open_to_anyone_requires_tls_and_gives_only_its_keyspace() -> None:
    node = node_with(OWN_TLS | {"etcd.access.k": "anyone", "security.allow_insecure": "true"}, AccessRules())
    assert node.authenticate(TLS, [], REMOTE, "k").permissions == WHOLE
    with pytest.raises(Unauthenticated, match="requires TLS"):
        node.authenticate({}, [], REMOTE, "k")


async def test_a_plaintext_port_accepts_only_passwords_once_its_keyspace_has_a_user() -> None:
    node = node_with({}, rules_with(password_of("k/a"), admins=("k/a",)))
    assert node.authenticate({}, BEARER, REMOTE, "k").permissions == WHOLE
    assert node.authenticate({}, [], REMOTE, "other") is ANONYMOUS
    for metadata, keyspace in (
        ([], "k"),
        ([("authorization", "Bearer a.1")], "k"),
        (BEARER, ""),
        (BEARER, "j"),
    ):
        with pytest.raises(Unauthenticated):
            node.authenticate({}, metadata, REMOTE, keyspace)
    node = node_with({}, rules_with({"add_token": token_of("k/a")}, admins=("k/a",)))
    with pytest.raises(Unauthenticated, match="only over TLS"):
        node.authenticate({}, BEARER, REMOTE, "k")


async def test_deleting_the_last_user_does_not_open_a_plaintext_port() -> None:
    deletion = {"delete_user": "k/a"}
    closed = rules_with(deletion, admins=("k/a",))
    for rules in (closed, inherited_rules(closed, trust_users=True)):
        with pytest.raises(Unauthenticated):
            node_with({}, rules).authenticate({}, [], REMOTE, "k")
    assert rules_with(deletion) == AccessRules()
    opened = rules_with(deletion, {"open_port": "k"}, admins=("k/a",))
    assert node_with({}, opened).authenticate({}, [], REMOTE, "k") is ANONYMOUS
    with pytest.raises(ChangeRefused, match="still has the user k/b"):
        rules_with(deletion, {"open_port": "k"}, admins=("k/a", "k/b"))


async def test_the_certificate_of_a_deleted_user_does_not_become_a_user_of_the_cluster() -> None:
    node = node_with(NODE_TLS, rules_with({"delete_user": "k/root"}, admins=("root", "k/root")))
    with pytest.raises(Unauthenticated, match="no user k/root"):
        caller(node, Issued("root", CLUSTER_CA, names=[]))


async def test_a_starting_node_admits_no_anonymous_client_to_a_keyspace() -> None:
    """The keyspace may have got its first user while the node was down."""
    node = node_with({}, AccessRules())
    node.has_current_rules = False
    assert node.authenticate({}, [], REMOTE) is ANONYMOUS
    with pytest.raises(Unavailable):
        node.authenticate({}, [], REMOTE, "k")


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("operation", "error"),
    [
        ({"range": EtcdRangeRequest(key=b"a")}, Unauthenticated),
        ({"put": EtcdPutRequest(key=b"a")}, OutcomeUnknown),
    ],
)
async def test_an_anonymous_call_in_flight_gets_no_response_once_the_keyspace_has_a_user(
    operation: dict[str, Any], error: type[Exception]
) -> None:
    """A node that lags admits a read, and then receives the rules together with the read index."""
    node = node_with({}, AccessRules())
    service: Any = SimpleNamespace(serve=lambda *given: given[-1](False))
    guard = KvGuard(node, MethodAuthorizer(node, KEYSPACE.path, "k"), KEYSPACE, service)
    calls = [ClientCall({}, (), REMOTE, None) for _ in range(2)]
    for call in calls:
        guard.on_call(call, KeyspaceRequest(keyspace="k", **operation).encode())
    node.apply_cluster_map(ClusterMap(access=rules_with(admins=("other/a",))))
    assert calls[0].checked(b"response") == b"response"
    node.apply_cluster_map(ClusterMap(access=rules_with(admins=("other/a", "k/a"))))
    assert isinstance(calls[1].checked(b"response"), error)


@pytest.mark.interpreted
async def test_an_invalid_keyspace_name_is_not_copied_for_each_operation() -> None:
    """Authorization, auditing and sampling build the native keys before the request is validated."""
    node = node_with({}, rules_with({"add_token": token_of("root")}, admins=("root",)))
    served: list[Any] = []
    service: Any = SimpleNamespace(serve=lambda *given: served.append(given[-1](False)[1]))
    guard = KvGuard(node, MethodAuthorizer(node, KEYSPACE.path), KEYSPACE, service)
    txn = EtcdTxnRequest(compare=[EtcdCompare(key=b"a")] * 200)
    message = KeyspaceRequest(keyspace="k" * 20_000, txn=txn).encode()
    tracemalloc.start()
    try:
        guard.on_call(ClientCall(TLS, BEARER, REMOTE, None), message)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
    with pytest.raises(InvalidRequest, match="is not a valid name"):
        check_request(served[0], 1)


async def test_a_client_ca_cannot_multiply_the_limits_of_a_user() -> None:
    node = node_with(OWN_TLS | CLIENT_CA | {"etcd.access.k": "any-certificate"}, AccessRules())
    assert {caller(node, Issued(name, ETCD_CA, names=[])).user for name in "ab"} == {"k/"}


async def test_a_node_does_not_retain_large_certificates() -> None:
    node = node_with(OWN_TLS | CLIENT_CA, rules_with(admins=("k/a",)))
    names: list[x509.GeneralName] = [x509.DNSName("a" * 60_000)]
    caller(node, Issued("a", ETCD_CA, names=names))
    tracemalloc.start()
    try:
        for _ in range(20):
            caller(node, Issued("a", ETCD_CA, names=names))
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 20 * 30_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("encoded", [b"\x0c\x04a\nbc", b"\x03\x04\x00abc"], ids=["line break", "bit string"])
async def test_a_common_name_that_is_not_printable_text_names_no_user(encoded: bytes) -> None:
    der = ssl.PEM_cert_to_DER_cert(Issued("name", ETCD_CA, names=[]).pem.decode())
    pem = ssl.DER_cert_to_PEM_cert(der.replace(b"\x0c\x04name", encoded)).encode()
    node = node_with(OWN_TLS | CLIENT_CA, AccessRules())
    with pytest.raises(Unauthenticated, match="does not identify a user"):
        node.authenticate({**TLS, "x509_pem_cert": [pem]}, [], REMOTE, "k")


def test_the_roles_of_a_keyspaces_user_count_only_within_the_keyspace() -> None:
    role = {
        "name": "k/wide",
        "read": [b"etcd/"],
        "write": [b"etcd/{k}a", b"etcd/{k2}", b"x"],
        "operate": True,
    }
    rules = rules_with({"set_role": role}, {"set_user": {"name": "k/system:a b", "roles": ["k/wide"]}})
    assert rbac.permissions_of(rules, rules.users[0]) == Permissions((b"etcd/{k}",), (b"etcd/{k}a",))


@pytest.mark.parametrize(
    "change",
    [
        *({"set_user": {"name": name}} for name in ("/a", "k/", "k}/a", "k/a\n", "k/" + "a" * 129)),
        password_of("root"),
        password_of("k/unknown"),
        {"add_token": token_of("root", from_password=True)},
    ],
)
def test_invalid_names_and_passwords_are_refused(change: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest):
        rules_with(change, admins=("root",))


def test_no_user_gets_the_number_of_the_migrated_leases() -> None:
    change = ChangeAccessRequest(set_user={"name": "a"})
    assert rbac.apply_change(AccessRules(last_number=MIGRATED_OWNER - 1), change, 0).users[0].number == 1


def test_passwords_reach_neither_the_audit_log_nor_a_backup_nor_a_new_generation() -> None:
    request = ChangeAccessRequest(set_password={"user": "k/a", "password": "secret"})
    assert describe(request) == 'set_password { user: "k/a" }'
    rules = rules_with(password_of("k/a"), admins=("k/a",))
    assert not header_of("c", ClusterMap(access=rules), 0, 0).access.tokens
    assert not inherited_rules(rules, trust_users=True).tokens


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"etcd.listen.k": "127.0.0.1:2379", **CLIENT_CA}, "no effect without etcd.cert_file.k"),
        ({"etcd.listen.k": "127.0.0.1:2379", "etcd.cert_file.k": "a"}, "without etcd.key_file.k"),
        (OWN_TLS | {"etcd.access.k": "any-certificate"}, "needs etcd.client_ca_file.k"),
        (OWN_TLS | {"etcd.access.k": "anyone"}, "set security.allow_insecure"),
        (OWN_TLS | CLIENT_CA | {"etcd.access.k": "anyone"}, "use 'any-certificate'"),
        (
            OWN_TLS | {"node.listen": "10.0.0.1:7401", "security.allow_insecure": "true"},
            "would not protect the keyspace",
        ),
        (OWN_TLS | {"etcd.client_ca_file.k": "missing"}, "etcd.client_ca_file.k: missing cannot be read"),
        (OWN_TLS | {"etcd.client_ca_file.k": ""}, "cannot be read"),
        (OWN_TLS | {"etcd.client_ca_file.k": "tls.key"}, "contains no PEM certificate"),
        (OWN_TLS | {"etcd.key_file.k": "n1/tls.key"}, "cannot be used with the key"),
    ],
)
async def test_a_node_does_not_start_with_an_unprotected_or_unusable_port(
    settings: dict[str, str], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        node_with(settings, AccessRules())


def test_the_doctor_checks_the_files_of_a_port(tmp_path: Path) -> None:
    def diagnosis(settings: dict[str, str]) -> str:
        config = Config.load(None, OWN_TLS | CLIENT_CA | settings, {}, "local")
        findings = check_certificates(inspect_target(config, "", None))
        return "; ".join(f"{one.severity}: {one.found}" for one in findings if one.severity != "ok")

    good = NODE_TLS | {"etcd.advertise.k": "etcd.example:2379"}
    assert diagnosis(good) == ""
    assert "lacks the name 127.0.0.1" in diagnosis(NODE_TLS)
    assert "every process of this host can use keyspace k" in diagnosis({})
    assert "problem: etcd.key_file.k: missing cannot be read" in diagnosis(
        good | {"etcd.key_file.k": "missing"}
    )
    Issued("etcd", ETCD_CA, begins=-9 * DAY, ends=-DAY).write(tmp_path)
    assert "problem: the port certificate of keyspace k expired" in diagnosis(good)


async def test_a_port_reports_its_expiry_and_keeps_its_certificate_if_the_new_one_has_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cert_reloader, "POLL_INTERVAL", 0.0)
    config = Config.load(None, OWN_TLS, {}, "local")
    node = Authenticator(config.security, Audit(asyncio.get_running_loop()))
    reloader = CertificateReloader(config, node, lambda: None)
    port = node.ports["k"]
    Issued("etcd", ETCD_CA, begins=-9 * DAY, ends=-DAY).write(tmp_path)
    with structlog.testing.capture_logs() as lines:
        watching = asyncio.create_task(reloader.watch_files())
        while not lines:
            await asyncio.sleep(0.01)
        watching.cancel()
        reloader.log_expiry(time.time() + 350 * DAY.total_seconds())
    assert node.ports["k"] is port
    assert "has expired or is not yet valid" in lines[0]["reason"]
    assert "the port certificate of keyspace k expires in 15 days" in lines[1]["reason"]
    assert node.expiries(time.time())["port", "k"].expires_at == port.certificate.expires
