"""Tests that etcd's clients keep their certificates and passwords, which open one keyspace (invariant 60)."""

from __future__ import annotations

import http.client
import json
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import pytest
from cryptography import x509
from google.protobuf import json_format

from kvapi.v1 import access_pb2, access_pb2_grpc, keyspaces_pb2, keyspaces_pb2_grpc
from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.ca import alternative_names
from kvctl.playground.cluster import Playground, free_base_port
from kvnode.etcd.errors import BY_KIND, BY_REASON
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, create_cluster, start_cluster
from tests.support.etcd import METHODS_BY_NAME, EtcdClient, etcd_program
from tests.support.pki import Issued
from tests.support.secured import SETTINGS, kvctl

pytestmark = pytest.mark.any_transport

DENIED = BY_REASON["PERMISSION_DENIED"].text
INVALID_TOKEN = BY_REASON["UNAUTHENTICATED"].text
WRONG_PASSWORD = BY_KIND["auth_failed"].text
NO_USER = BY_KIND["no_user"].text
LOOPBACK: list[x509.GeneralName] = [x509.IPAddress(ip_address("127.0.0.1"))]
CLUSTER_CA = Issued("cluster")
ETCD_CA = Issued("etcd-ca")
PORTS = {
    "kube": {"client_ca_file": "kube/ca.crt", "access": "any-certificate"},
    "named": {"client_ca_file": "named/ca.crt"},
    "secret": {},
    "migrated": {"client_ca_file": "migrated/ca.crt"},
    "rotated": {"client_ca_file": "rotated/ca.crt", "access": "any-certificate"},
}
"""The ports with their own certificates. The keyspace `shared` has the node's."""


def common_name(name: str, issuer: Issued = ETCD_CA) -> Issued:
    """Return a client certificate as kubeadm issues it."""
    return Issued(name, issuer, names=[])


@dataclass
class Ports:
    """A node with TLS and several keyspaces."""

    cluster: Playground
    directory: Path
    addresses: dict[str, str]

    def native(self, holder: Issued | None) -> grpc.Channel:
        pair = (holder.key_pem, holder.pem) if holder else ()
        return grpc.secure_channel(
            self.cluster.endpoints[0], grpc.ssl_channel_credentials(CLUSTER_CA.pem, *pair)
        )

    def change(self, **change: Any) -> None:
        with self.native(Issued("admin", CLUSTER_CA)) as channel:
            access_pb2_grpc.AccessStub(channel).ChangeAccess(
                access_pb2.ChangeAccessRequest(**change), timeout=60
            )

    def keyspace(self, name: str, **fields: Any) -> Any:
        request = keyspaces_pb2.KeyspaceRequest(keyspace=name, **fields)
        with self.native(Issued("admin", CLUSTER_CA)) as channel:
            return keyspaces_pb2_grpc.KeyspacesStub(channel).ChangeKeyspace(request, timeout=60)

    def client(self, keyspace: str, holder: Issued | None = None, token: str = "") -> EtcdClient:
        pair = (holder.key_pem, holder.chain) if holder else ()
        credentials = grpc.ssl_channel_credentials(CLUSTER_CA.pem + ETCD_CA.pem, *pair)
        return EtcdClient(self.addresses[keyspace], [("token", token)] if token else [], credentials)

    def https(self, keyspace: str, holder: Issued | None) -> closing[http.client.HTTPSConnection]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=(CLUSTER_CA.pem + ETCD_CA.pem).decode())
        if holder:
            files = holder.write(self.directory / "client")
            context.load_cert_chain(files / "tls.crt", files / "tls.key")
        return closing(http.client.HTTPSConnection(self.addresses[keyspace], timeout=60, context=context))

    def outcome(self, keyspace: str, holder: Issued | None, token: str, name: str, /, **fields: Any) -> str:
        """Make a call over both protocols, and return "OK" or the error on which they agree."""
        method = METHODS_BY_NAME[name]
        with self.https(keyspace, holder) as connection:
            body = json_format.MessageToJson(method.request(**fields))
            connection.request(
                "POST", f"/v3{method.http_paths[0]}", body, {"Authorization": token} if token else {}
            )
            over_http = str(json.load(connection.getresponse()).get("error", "OK"))
        with self.client(keyspace, holder, token) as client:
            assert outcome(client, name, **fields) == over_http
        return over_http


def outcome(client: EtcdClient, method_name: str, /, **fields: Any) -> str:
    try:
        client.call(method_name, **fields)
    except grpc.RpcError as error:
        return str(error.details())
    return "OK"


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ports]:
    directory = tmp_path_factory.mktemp("credentials")
    base = free_base_port(len(PORTS) + 1)
    addresses = {name: f"127.0.0.1:{base + number}" for number, name in enumerate([*PORTS, "shared"])}
    settings: dict[str, Any] = {f"etcd.listen.{name}": address for name, address in addresses.items()}
    for name, own in PORTS.items():
        Issued("etcd", ETCD_CA, names=LOOPBACK).write(directory / name)
        for field, value in {"cert_file": f"{name}/tls.crt", "key_file": f"{name}/tls.key", **own}.items():
            settings[f"etcd.{field}.{name}"] = value if field == "access" else str(directory / value)
    # A playground's own settings cannot be tables.
    variables = [f"KVNODE_{name.replace('.', '__').upper()}={value}" for name, value in settings.items()]
    command = ["env", *variables, sys.executable, "-m", "kvnode", "run", "--config", "{config}"]
    audited = SETTINGS | {"security.audit_writes": True}
    cluster = create_cluster(directory / "cluster", 1, 2, audited, command=command)
    names = [*alternative_names("node", "n1", (), ""), *LOOPBACK]
    Issued("n1", CLUSTER_CA, names=names).write(cluster.nodes[0].config_path.with_name("credentials"))
    admin = Issued("admin", CLUSTER_CA).write(directory / "admin")
    with ExitStack() as stack:
        with mock.patch.dict(os.environ, {DIRECTORY_VARIABLE: str(admin)}):
            stack.enter_context(cluster)
        served = Ports(cluster, directory, addresses)
        for name in addresses.keys() - {"migrated"}:
            served.keyspace(name, create={})
        yield served


def test_any_certificate_of_the_client_ca_may_use_the_whole_keyspace(ports: Ports) -> None:
    holder = common_name("kube-apiserver-etcd-client")
    assert ports.outcome("kube", holder, "", "Put", key=b"/registry/a") == "OK"
    assert ports.outcome("kube", holder, "", "HashKV") == "OK"
    assert ports.outcome("kube", common_name("admin"), "", "MoveLeader", targetID=1) == DENIED
    assert ports.outcome("kube", None, "", "Range", key=b"a") == DENIED
    assert ports.outcome("kube", holder, "", "Authenticate", name="a") == BY_KIND["auth_disabled"].text
    harness.await_log(ports.cluster, "n1", '"caller":"user kube/kube-apiserver-etcd-client"')
    with EtcdClient(ports.addresses["kube"]) as plain:
        assert outcome(plain, "Range", key=b"a") == DENIED
    with ports.https("kube", None) as connection:
        connection.request("GET", "/health")
        assert connection.getresponse().status == 200


def test_a_client_ca_and_the_ca_of_the_cluster_do_not_open_each_others_ports(ports: Ports) -> None:
    with ports.client("kube", Issued("admin", CLUSTER_CA)) as client:
        assert outcome(client, "Range", key=b"a") != "OK"
    for forged in (Issued("admin", ETCD_CA), Issued("n1", ETCD_CA), common_name("admin")):
        with ports.native(forged) as channel, pytest.raises(grpc.RpcError):
            access_pb2_grpc.AccessStub(channel).WhoAmI(access_pb2.WhoAmIRequest(), timeout=60)
        with ports.client("shared", forged) as client:
            assert outcome(client, "Range", key=b"a") != "OK"
        assert ports.outcome("named", forged, "", "Range", key=b"a") == DENIED


def test_the_common_name_is_a_user_of_the_keyspace_until_it_is_deleted(ports: Ports) -> None:
    ports.change(set_role={"name": "named/app", "write": [b"etcd/{named}app/"]})
    ports.change(set_user={"name": "named/system:app", "roles": ["named/app"]})
    holder = common_name("system:app", Issued("intermediate", ETCD_CA, is_intermediate=True))
    assert ports.outcome("named", holder, "", "Put", key=b"app/a") == "OK"
    assert ports.outcome("named", holder, "", "Put", key=b"other") == DENIED
    with ports.client("named", holder) as client, client.stream("Watch") as watch:
        watch.send(create_request={"key": b"app/a"})
        assert watch.receive().created
        ports.change(delete_user="named/system:app")
        with pytest.raises(grpc.RpcError):
            watch.receive()
    assert ports.outcome("named", holder, "", "Put", key=b"app/a") == DENIED


def test_a_password_opens_only_its_own_port(ports: Ports) -> None:
    for keyspace in ("secret", "named", "shared"):
        ports.change(set_user={"name": f"{keyspace}/root", "roles": ["admin"]})
        ports.change(set_password={"user": f"{keyspace}/root", "password": f"{keyspace}-password"})
    with ports.client("secret") as client:
        token = client.call("Authenticate", name="root", password="secret-password").token
    assert ports.outcome("secret", None, token, "Put", key=b"a") == "OK"
    assert ports.outcome("secret", None, token, "MoveLeader", targetID=1) == DENIED
    assert ports.outcome("secret", None, "", "Range", key=b"a") == NO_USER
    assert ports.outcome("shared", None, token, "Range", key=b"a") == INVALID_TOKEN
    login = {"name": "root", "password": "named-password"}
    assert ports.outcome("secret", None, "", "Authenticate", **login) == WRONG_PASSWORD
    assert ports.outcome("named", None, "", "Authenticate", **login) == WRONG_PASSWORD
    assert ports.outcome("named", common_name("any"), "", "Authenticate", **login) == "OK"
    assert ports.outcome("shared", None, "", "Authenticate", name="root", password="shared-password") == "OK"
    with (
        ports.native(common_name("root", CLUSTER_CA)) as channel,
        pytest.raises(grpc.RpcError, match="only to"),
    ):
        access_pb2_grpc.AccessStub(channel).WhoAmI(
            access_pb2.WhoAmIRequest(), timeout=60, metadata=(("authorization", f"Bearer {token}"),)
        )


def test_all_clients_of_a_restarted_deployment_can_log_in(ports: Ports) -> None:
    ports.change(set_user={"name": "secret/pod", "roles": ["admin"]})
    ports.change(set_password={"user": "secret/pod", "password": "pod-password"})
    login = {"name": "pod", "password": "pod-password"}
    with ports.client("secret") as client, ThreadPoolExecutor(160) as pool:
        outcomes = pool.map(lambda _: outcome(client, "Authenticate", **login), range(160))
        assert set(outcomes) == {"OK"}


def test_etcdctl_keeps_its_options(ports: Ports) -> None:
    def put(keyspace: str, *options: str) -> str:
        command = [etcd_program("etcdctl"), f"--endpoints=https://{ports.addresses[keyspace]}", *options]
        command += [
            f"--cacert={files}/ca.crt",
            "--dial-timeout=60s",
            "--command-timeout=60s",
            "put",
            "a",
            "1",
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=90, check=True).stdout

    files = Issued("apiserver", ETCD_CA, "RSA-2048", names=[]).write(ports.directory / "etcdctl")
    assert put("kube", f"--cert={files}/tls.crt", f"--key={files}/tls.key") == "OK\n"
    ports.change(set_user={"name": "secret/alice", "roles": ["admin"]})
    ports.change(set_password={"user": "secret/alice", "password": "pass word"})
    assert put("secret", "--user=alice:pass word") == "OK\n"


def test_a_migrated_lease_is_usable_by_those_who_may_write_all_its_keys(ports: Ports) -> None:
    key = {"key": b"a/old", "lease": 7, "create_revision": 2, "mod_revision": 2, "version": 1}
    ports.keyspace("migrated", create={"following": True})
    ports.keyspace("migrated", importing=True, lease_grant={"ID": 7, "TTL": 600})
    for copy in ({"keys": [key]}, {"revision": 2}, {"promote": True}):
        ports.keyspace("migrated", copy=copy)
    for name in "ab":
        ports.change(set_role={"name": f"migrated/{name}", "write": [b"etcd/{migrated}%b/" % name.encode()]})
        ports.change(set_user={"name": f"migrated/{name}", "roles": [f"migrated/{name}"]})
    with ports.client("migrated", common_name("b")) as other, other.stream("LeaseKeepAlive") as renewals:
        assert outcome(other, "Put", key=b"b/new", lease=7) == DENIED
        assert outcome(other, "Txn", success=[{"request_put": {"key": b"b/new", "lease": 7}}]) == DENIED
        assert outcome(other, "LeaseTimeToLive", ID=7, keys=True) == DENIED
        assert outcome(other, "LeaseRevoke", ID=7) == DENIED
        renewals.send(ID=7)
        with pytest.raises(grpc.RpcError, match=DENIED):
            renewals.receive()
    with ports.client("migrated", common_name("a")) as client, client.stream("LeaseKeepAlive") as renewals:
        renewals.send(ID=7)
        assert renewals.receive().TTL == 600
        client.call("Put", key=b"a/new", lease=7)
        assert client.call("LeaseTimeToLive", ID=7, keys=True).keys == [b"a/new", b"a/old"]
        client.call("LeaseRevoke", ID=7)
        assert client.call("Range", key=b"a/", range_end=b"a0").count == 0


def test_each_port_announces_who_may_use_it(ports: Ports) -> None:
    def announced(keyspace: str) -> tuple[str, bool]:
        [own] = harness.until(lambda: ports.keyspace(keyspace, describe={}).status.info.endpoints)
        return own.access, own.requires_certificate

    assert announced("kube") == ("any-certificate", True)
    assert announced("secret") == announced("shared") == ("users", False)


def test_new_files_take_effect_and_close_the_connections_of_a_removed_ca(ports: Ports) -> None:
    successor = Issued("successor")
    with ports.https("rotated", common_name("old")) as connection:
        connection.request("GET", "/livez")
        assert connection.getresponse().read() == b"ok\n"
        Issued("etcd", ETCD_CA, names=LOOPBACK).write(ports.directory / "rotated", successor)
        assert connection.sock.recv(1) == b""
    assert ports.outcome("rotated", common_name("new", successor), "", "Put", key=b"a") == "OK"
    with ports.client("rotated", common_name("old")) as client:
        assert outcome(client, "Put", key=b"a") != "OK"


def test_a_password_works_at_every_node_until_it_changes() -> None:
    """The cluster has no TLS, so its port is open until the keyspace has a user."""

    def outcomes(token: str) -> set[str]:
        found = set()
        for node in cluster.nodes:
            with EtcdClient(node.etcd_address, [("token", token)] if token else []) as client:
                found.add(outcome(client, "Put", key=b"a"))
        return found

    def log_in(password: str) -> str:
        with EtcdClient(cluster.nodes[-1].etcd_address) as client:
            return str(client.call("Authenticate", name="root", password=password).token)

    with start_cluster(3, STABLE_LEADERS | {"log.level": "debug"}, shards=2, etcd=True) as cluster:
        assert outcomes("") == {"OK"}
        kvctl(cluster, "user", "set", "default/root", "admin")
        assert outcomes("") == {NO_USER}
        with EtcdClient(cluster.nodes[0].etcd_address) as client, pytest.raises(grpc.RpcError) as refused:
            client.call("Authenticate", name="a" * 100_000, password="a")
        assert refused.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert kvctl(cluster, "user", "password", "default/root", stdin="first secret\n")["changed"]
        token = log_in("first secret")
        assert not kvctl(cluster, "user", "password", "default/root", stdin="first secret")["changed"]
        assert outcomes(token) == {"OK"}
        with grpc.insecure_channel(cluster.endpoints[0]) as channel:
            listed = access_pb2_grpc.AccessStub(channel).ListAccess(
                access_pb2.ListAccessRequest(), timeout=60
            )
        assert [(one.from_password, one.salt, one.sha256) for one in listed.rules.tokens] == [
            (True, b"", b"")
        ]
        (file := cluster.directory / "password").write_text("second secret")
        kvctl(cluster, "user", "password", "default/root", "--file", file)
        assert outcomes(token) == {INVALID_TOKEN}
        with pytest.raises(grpc.RpcError, match="authentication failed"):
            log_in("first secret")
        harness.await_log(cluster, "n3", "wrong password for user default/root")
        second = log_in("second secret")
        kvctl(cluster, "user", "delete", "default/root")
        assert outcomes(second) == {INVALID_TOKEN}
        assert outcomes("") == {NO_USER}
        cluster.stop("n3")
        kvctl(cluster, "user", "open-port", "default")
        cluster.start("n3")
        with socket.create_connection(("127.0.0.1", int(cluster.nodes[-1].etcd_address.rpartition(":")[2]))):
            pass  # The port queues connections while the node asks for the rules.
        harness.until(lambda: outcomes("") == {"OK"})
        logs = "".join(node.log_path.read_text() for node in cluster.nodes)
        assert not [secret for secret in ("first secret", "second secret", token[-64:]) if secret in logs]
