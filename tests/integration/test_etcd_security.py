"""Tests TLS and access control (invariant 27) on a keyspace's port, over gRPC and the JSON gateway."""

from __future__ import annotations

import hashlib
import http.client
import json
import secrets
import ssl
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import grpc
import pytest
from google.protobuf import json_format
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvapi.v1 import access_pb2, access_pb2_grpc, keyspaces_pb2
from kvctl.ca import CertificateAuthority
from kvctl.playground.cluster import Playground
from kvnode.etcd.errors import BY_REASON
from tests.support import harness
from tests.support.cluster import create_cluster
from tests.support.etcd import METHODS_BY_NAME, EtcdClient, etcd_program
from tests.support.programs import program
from tests.support.secured import SETTINGS, as_admin, certify, kvctl

pytestmark = pytest.mark.any_transport

PREFIX = b"etcd/{default}"
DENIED = BY_REASON["PERMISSION_DENIED"].text
INVALID_TOKEN = BY_REASON["UNAUTHENTICATED"].text


class SecurePort:
    """A node with TLS, whose keyspace `default` is called with tokens."""

    def __init__(self, cluster: Playground, authority: CertificateAuthority) -> None:
        self.cluster = cluster
        self.authority = authority
        self.address = cluster.etcd_endpoints[0].rpartition("/")[2]
        self.admin = authority.directory / "admin"
        self.trusted = grpc.ssl_channel_credentials((self.admin / "ca.crt").read_bytes())

    def change(self, **change: Any) -> None:
        files = [(self.admin / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
        with grpc.secure_channel(self.cluster.endpoints[0], grpc.ssl_channel_credentials(*files)) as channel:
            stub = access_pb2_grpc.AccessStub(channel)
            stub.ChangeAccess(access_pb2.ChangeAccessRequest(**change), timeout=60)

    def user(self, name: str, **role: Any) -> str:
        """Create a user with a role of the same name, and return a token."""
        token = f"kvt_{secrets.token_hex(6)}_{secrets.token_hex(32)}"
        self.change(set_role={"name": name, **role})
        self.change(set_user={"name": name, "roles": [name]})
        known = {"id": token[4:16], "user": name, "sha256": hashlib.sha256(token.encode()).digest()}
        self.change(add_token=known | {"expires_ms": int(time.time() + 3600) * 1000})
        return token

    def client(self, token: str) -> EtcdClient:
        return EtcdClient(self.address, [("token", token)] if token else [], self.trusted)

    def post(self, token: str, method_name: str, /, **fields: Any) -> closing[http.client.HTTPSConnection]:
        """Send a request to the gateway, without waiting for the response."""
        method = METHODS_BY_NAME[method_name]
        context = ssl.create_default_context(cafile=self.admin / "ca.crt")
        connection = http.client.HTTPSConnection(self.address, timeout=60, context=context)
        body = json_format.MessageToJson(method.request(**fields))
        connection.request(
            "POST", f"/v3{method.http_paths[0]}", body, {"Authorization": token} if token else {}
        )
        return closing(connection)

    def outcome(self, token: str, method_name: str, /, **fields: Any) -> str:
        """Make a call over both protocols, and return "OK" or the error on which they agree."""
        with self.post(token, method_name, **fields) as connection:
            over_http = str(json.load(connection.getresponse()).get("error", "OK"))
        over_grpc = "OK"
        with self.client(token) as client:
            try:
                client.call(method_name, **fields)
            except grpc.RpcError as error:
                over_grpc = str(error.details())
        assert over_http == over_grpc
        return over_grpc


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecurePort]:
    settings = SETTINGS | {"security.audit_writes": True}
    cluster = create_cluster(tmp_path_factory.mktemp("etcd") / "cluster", 1, 2, settings, "kvwire", etcd=True)
    with as_admin(authority := certify(cluster)), cluster:
        kvctl(cluster, "etcd", "create", "default")
        yield SecurePort(cluster, authority)


@pytest.fixture(scope="module")
def owner(port: SecurePort) -> str:
    return port.user("owner", write=[PREFIX])


@pytest.fixture(scope="module")
def app(port: SecurePort) -> str:
    return port.user("app", write=[PREFIX + b"app/"], read=[PREFIX + b"config/"])


def test_a_client_needs_a_valid_token(port: SecurePort, app: str) -> None:
    assert port.outcome("", "Range", key=b"app/a") == "etcdserver: user name is empty"
    assert port.outcome(app[:-64] + "0" * 64, "Range", key=b"app/a") == INVALID_TOKEN
    assert port.outcome("", "Authenticate", name="app", password=app) == "OK"
    assert "authentication failed" in port.outcome("", "Authenticate", name="admin", password=app)
    with (
        EtcdClient(port.address, [("token", app)]) as plain,
        pytest.raises(grpc.RpcError, match="auth token"),
    ):
        plain.call("Range", key=b"app/a")


def test_a_rejected_certificate_is_not_reported_as_an_invalid_token(port: SecurePort) -> None:
    """Clients answer an invalid token by logging in again, which they cannot do without a password."""
    kvctl(port.cluster, "cert", "user", port.authority.directory, "unknown")
    directory = port.authority.directory / "unknown"
    files = [(directory / name).read_bytes() for name in ("ca.crt", "tls.key", "tls.crt")]
    with (
        EtcdClient(port.address, [], grpc.ssl_channel_credentials(*files)) as client,
        pytest.raises(grpc.RpcError, match=DENIED),
    ):
        client.call("Range", key=b"app/a")


def test_the_grpc_health_check_needs_no_credentials(port: SecurePort) -> None:
    with grpc.secure_channel(port.address, port.trusted) as channel:
        health = health_pb2_grpc.HealthStub(channel)
        response = health.Check(health_pb2.HealthCheckRequest(), timeout=60)
        assert response.status == health_pb2.HealthCheckResponse.SERVING
        with pytest.raises(grpc.RpcError, match="user name is empty"):
            next(health.Watch(health_pb2.HealthCheckRequest(), timeout=60))


def test_a_role_confines_a_user_to_its_prefixes(port: SecurePort, app: str, owner: str) -> None:
    put = {"request_put": {"key": b"config/a"}}
    for name, fields, expected in (
        ("Put", {"key": b"app/a"}, "OK"),
        ("Range", {"key": b"config/", "range_end": b"config0"}, "OK"),
        ("Put", {"key": b"config/a"}, DENIED),
        ("Range", {"key": b"app/", "range_end": b"\0"}, DENIED),
        ("DeleteRange", {"key": b"app/", "range_end": b"app1"}, DENIED),
        ("Txn", {"compare": [{"key": b"secret"}]}, DENIED),
        ("Txn", {"failure": [{"request_txn": {"failure": [put]}}]}, DENIED),
        ("Compact", {"revision": 1}, DENIED),
        ("HashKV", {}, DENIED),
        ("LeaseLeases", {}, DENIED),
        ("Lock", {"name": b"other"}, DENIED),
        ("MoveLeader", {"targetID": 1}, DENIED),
    ):
        assert port.outcome(app, name, **fields) == expected, (name, fields)
    assert port.outcome(owner, "HashKV") == "OK"
    assert port.outcome(port.user("tenant2", write=[b"etcd/{default2}"]), "Status") == DENIED
    with port.client(app) as client, client.stream("Watch") as watch:
        watch.send(create_request={"key": b"secret"})
        assert DENIED in watch.receive().cancel_reason
    harness.await_log(port.cluster, "n1", "user app may not write key")
    harness.await_log(port.cluster, "n1", "put 'etcd/{default}app/a'")
    assert app[-64:] not in json.dumps(harness.log_lines(port.cluster, "n1"))


def test_a_confined_user_cannot_use_the_leases_of_others(port: SecurePort, app: str, owner: str) -> None:
    with port.client(owner) as client:
        lease = client.call("LeaseGrant", TTL=600).ID
    assert port.outcome(app, "LeaseRevoke", ID=lease) == DENIED
    assert port.outcome(app, "Put", key=b"app/a", lease=lease) == DENIED
    assert port.outcome(app, "LeaseTimeToLive", ID=lease, keys=True) == DENIED
    with port.post(app, "LeaseKeepAlive", ID=lease) as connection:
        assert json.load(connection.getresponse())["error"]["message"] == DENIED


def test_a_confined_user_cannot_grant_the_id_of_an_ended_lease(
    port: SecurePort, app: str, owner: str
) -> None:
    with port.client(owner) as client:
        lease = client.call("LeaseGrant", TTL=600).ID
        client.call("LeaseRevoke", ID=lease)
        assert port.outcome(app, "LeaseGrant", ID=lease, TTL=600) == DENIED
        assert port.outcome(app, "LeaseGrant", TTL=600) == "OK"
        assert client.call("LeaseGrant", ID=lease, TTL=600).TTL == 600


def test_the_owner_of_a_shared_lease_needs_permission_for_its_keys(
    port: SecurePort, app: str, owner: str
) -> None:
    with port.client(app) as confined, port.client(owner) as client:
        lease = confined.call("LeaseGrant", TTL=600).ID
        for key in (b"app/shared", b"config/shared", b"private"):
            client.call("Put", key=key, lease=lease)
        assert port.outcome(app, "LeaseTimeToLive", ID=lease, keys=True) == DENIED
        assert port.outcome(app, "LeaseTimeToLive", ID=lease) == "OK"
        client.call("DeleteRange", key=b"private")
        assert confined.call("LeaseTimeToLive", ID=lease, keys=True).keys == [b"app/shared", b"config/shared"]
        assert port.outcome(app, "LeaseRevoke", ID=lease) == DENIED
        assert client.call("DeleteRange", key=b"config/shared").deleted == 1
        confined.call("LeaseRevoke", ID=lease)
        assert client.call("Range", key=b"app/shared").count == 0


def test_the_native_service_applies_the_same_rules(port: SecurePort, app: str) -> None:
    reader = port.user("auditor", read=[b""])

    def code(token: str, method: str, *parts: dict[str, Any]) -> str:
        requests = [keyspaces_pb2.KeyspaceRequest(keyspace="default", **part) for part in parts]
        with grpc.secure_channel(port.cluster.endpoints[0], port.trusted) as channel:
            try:
                channel.unary_unary(f"/kvapi.v1.Keyspaces/{method}")(
                    b"".join(request.SerializeToString() for request in requests),
                    timeout=60,
                    metadata=[("authorization", f"Bearer {token}")],
                )
            except grpc.RpcError as error:
                return str(error.code().name)
        return "OK"

    put = {"put": {"key": b"app/a"}}
    assert code(app, "Keyspace", put) == code(reader, "Keyspace", {"list_shard": 0}) == "OK"
    for call in (
        (app, "ChangeKeyspace", put),
        (app, "Keyspace", put | {"importing": True}),
        (app, "Keyspace", {"drop": {}}),
        (app, "Keyspace", {"announce": {"node": "n1", "url": "http://elsewhere"}}),
        (app, "Keyspace", {"list_shard": 0}),
        (reader, "Keyspace", {"lease_grant": {"TTL": 5}}),
        (reader, "Keyspace", {"list_shard": 0}, put),  # Of two operations, only the last one counts.
    ):
        assert code(*call) == "PERMISSION_DENIED", call[1:]


def test_a_revocation_ends_watches_renewals_and_lock_waits(port: SecurePort, owner: str) -> None:
    token = port.user("leaver", write=[PREFIX + b"left/"])
    with port.client(owner) as holder, port.client(token) as client:
        holder.call("Lock", name=b"left/lock", lease=holder.call("LeaseGrant", TTL=600).ID)
        lease = client.call("LeaseGrant", TTL=600).ID
        with (
            client.stream("Watch") as watch,
            client.stream("LeaseKeepAlive") as renewals,
            port.post(token, "Watch", create_request={"key": b"left/a"}) as watching,
            port.post(token, "Lock", name=b"left/lock", lease=lease) as waiting,
        ):
            watch.send(create_request={"key": b"left/a"})
            renewals.send(ID=lease)
            assert watch.receive().created
            assert renewals.receive().TTL == 600
            events = watching.getresponse()
            assert json.loads(events.readline())["result"]["created"]
            harness.until(lambda: holder.call("Range", key=b"left/lock/%x" % lease).count, what="the wait")
            port.change(set_role={"name": "leaver"})
            holder.call("Put", key=b"left/a")
            renewals.send(ID=lease)
            for stream in (watch, renewals):
                with pytest.raises(grpc.RpcError):
                    stream.receive()
            assert "resume the watches" in json.loads(events.read())["error"]["message"]
            assert waiting.getresponse().status == 503
        harness.until(
            lambda: not holder.call("Range", key=b"left/lock/%x" % lease).count,
            what="the deletion of the waiter's key",
        )


def test_a_waiter_that_hangs_up_loses_its_key(port: SecurePort, owner: str) -> None:
    with port.client(owner) as client:

        def candidates() -> int:
            return int(client.call("Range", key=b"hang/", range_end=b"hang0").count)

        client.call("Lock", name=b"hang", lease=client.call("LeaseGrant", TTL=600).ID)
        with port.post(owner, "Lock", name=b"hang", lease=client.call("LeaseGrant", TTL=600).ID):
            harness.until(lambda: candidates() == 2, what="the wait")
        harness.until(lambda: candidates() == 1, what="the deletion of the waiter's key")


def test_etcdctl_and_curl_accept_the_certificates(port: SecurePort, app: str) -> None:
    def output(*command: str) -> str:
        return subprocess.run(command, capture_output=True, text=True, timeout=90, check=True).stdout

    url = f"https://{port.address}"
    ca = ("--cacert", f"{port.admin}/ca.crt")
    certificate = ("--cert", f"{port.admin}/tls.crt", "--key", f"{port.admin}/tls.key")
    etcdctl = (
        etcd_program("etcdctl"),
        "--endpoints",
        url,
        "--dial-timeout=60s",
        "--command-timeout=60s",
        *ca,
    )
    curl = (program("curl"), "-sS", "--noproxy", "*", *ca)
    assert output(*etcdctl, *certificate, "put", "app/b", "1") == "OK\n"
    assert output(*etcdctl, "--user", f"app:{app}", "get", "app/b") == "app/b\n1\n"
    assert '"value":"MQ=="' in output(*curl, *certificate, f"{url}/v3/kv/range", "-d", '{"key":"YXBwL2I="}')
    assert output(*curl, f"{url}/health") == '{"health":"true","reason":""}'


def test_retiring_a_ca_closes_its_http_connections(port: SecurePort) -> None:
    """This test is the last, because it replaces the certificates."""
    context = ssl.create_default_context(cafile=port.admin / "ca.crt")
    context.load_cert_chain(port.admin / "tls.crt", port.admin / "tls.key")
    with closing(http.client.HTTPSConnection(port.address, timeout=60, context=context)) as connection:
        connection.request("GET", "/livez")
        assert connection.getresponse().read() == b"ok\n"
        for step in ("trust", "sign", "retire"):
            kvctl(port.cluster, "cert", "rotate", port.authority.directory, step)
        assert connection.sock.recv(1) == b""
    with port.post("", "Authenticate") as renewed:
        assert renewed.getresponse().status == 400
