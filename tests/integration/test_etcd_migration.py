"""Tests `kvctl etcd follow` and `kvctl etcd promote` with a real etcd as the source."""

from __future__ import annotations

import random
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvapi.v1.keyspaces_pb2 import KEYSPACE_STATE_FOLLOWING
from kvctl.migration import follower
from kvctl.migration.source import Source
from kvctl.playground.cluster import Playground, free_base_port
from kvctl.remote.admin import Admin
from kvctl.remote.keyspaces import KeyspaceClient
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.etcd import EtcdClient, etcd_program, start_etcd
from tests.support.kvctl_runner import Result, Run, run
from tests.support.programs import program

__all__ = ["run"]

pytestmark = pytest.mark.any_transport

EVERYTHING: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}


@pytest.fixture(scope="module")
def target() -> Iterator[Playground]:
    """Run the node that the tests migrate to."""
    with start_cluster(1, shards=1, etcd=True) as cluster:
        yield cluster


@pytest.fixture
def keyspace(target: Playground) -> Iterator[KeyspaceClient]:
    """Provide a client of the keyspace `default`, which does not exist yet."""
    with Admin(target.endpoints, harness.REQUEST_TIMEOUT_S) as admin:
        client = KeyspaceClient(admin, "default")
        if (status := client.find()) is not None:
            list(client.drop(status.info))
        yield client


@pytest.fixture
def source() -> Iterator[str]:
    """Run an empty etcd, and provide its address."""
    with start_etcd() as address:
        yield address


@pytest.fixture
def etcd(source: str) -> Iterator[EtcdClient]:
    with EtcdClient(source) as client:
        yield client


@pytest.fixture
def kvnode(target: Playground) -> Iterator[EtcdClient]:
    with EtcdClient(target.etcd_endpoints[0]) as client:
        yield client


@pytest.fixture
def migrate(run: Run, target: Playground, keyspace: KeyspaceClient, source: str) -> Run:
    """Provide a function that runs a command of the migration from `source`."""
    return lambda *words: run("etcd", *words, "default", "--from", source, "-e", target.endpoints[0])


def succeeds(result: Result) -> None:
    assert result.code == 0, result.err


def revision_of(keyspace: KeyspaceClient) -> int:
    status = keyspace.find()
    return 0 if status is None else status.info.revision


def events_between(server: EtcdClient, first: int, last: int) -> list[Any]:
    events: list[Any] = []
    with server.stream("Watch") as watch:
        watch.send(create_request={**EVERYTHING, "start_revision": first, "prev_kv": True})
        while not events or events[-1].kv.mod_revision < last:
            response = watch.receive()
            assert not response.canceled
            events += response.events
    return events


def write_randomly(etcd: EtcdClient, stop: threading.Event) -> None:
    """Put, delete and revoke until `stop` is set."""
    rng = random.Random(1)
    leases = [0]
    while not stop.wait(0.005):
        key = b"key/%02d" % rng.randrange(40)
        choice = rng.randrange(10)
        if choice == 0:
            leases.append(etcd.call("LeaseGrant", TTL=rng.randrange(600, 900)).ID)
        elif choice == 1 and len(leases) > 3:
            etcd.call("LeaseRevoke", ID=leases.pop(rng.randrange(1, len(leases))))
        elif choice == 2:
            etcd.call("DeleteRange", key=key, range_end=key[:-1] + b"9")
        else:
            puts = [
                {"key": key + end, "value": rng.randbytes(8), "lease": rng.choice(leases)}
                for end in (b"b", b"a")
            ]
            etcd.call("Txn", success=[{"request_put": put} for put in puts])


@contextmanager
def writing(etcd: EtcdClient) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write_randomly, etcd, stop)
        try:
            yield
        finally:
            stop.set()
        writer.result()


def test_clients_continue_with_their_revisions_and_leases_after_a_migration_under_load(
    migrate: Run,
    source: str,
    etcd: EtcdClient,
    kvnode: EtcdClient,
    keyspace: KeyspaceClient,
    target: Playground,
) -> None:
    """The first `follow` is killed, and the second one still runs during the promotion."""
    follow = [sys.executable, "-m", "kvctl", "etcd", "follow", "default", "--from", f"http://{source}"]
    follow += ["-e", target.endpoints[0]]
    with writing(etcd), harness.running(*follow):
        copied = harness.until(lambda: revision_of(keyspace) > 1 and revision_of(keyspace))
        harness.until(lambda: revision_of(keyspace) > copied + 30)
    with harness.running(*follow) as second:
        with writing(etcd):
            killed_at = revision_of(keyspace)
            harness.until(lambda: revision_of(keyspace) > killed_at + 100)
            with pytest.raises(grpc.RpcError):
                kvnode.call("Put", key=b"early")
        unused = etcd.call("LeaseGrant", TTL=700).ID
        succeeds(migrate("promote"))
        assert second.wait(harness.CONVERGENCE_TIMEOUT_S) == 0

    theirs, ours = (server.call("Range", **EVERYTHING) for server in (etcd, kvnode))
    last = theirs.header.revision
    assert (ours.header.revision, ours.kvs) == (last, theirs.kvs)
    assert any(item.lease for item in ours.kvs)
    ttls = [
        {
            lease.ID: server.call("LeaseTimeToLive", ID=lease.ID).grantedTTL
            for lease in server.call("LeaseLeases").leases
        }
        for server in (etcd, kvnode)
    ]
    assert ttls[0] == ttls[1]
    assert kvnode.call("Put", key=b"new", lease=unused).header.revision == last + 1
    *resumed, new = events_between(kvnode, copied + 1, last + 1)
    assert (resumed, new.kv.key) == (events_between(etcd, copied + 1, last), b"new")


def test_revision_that_spans_several_requests_is_resumed_in_the_middle(
    migrate: Run,
    etcd: EtcdClient,
    kvnode: EtcdClient,
    keyspace: KeyspaceClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(follower, "BATCH_ITEMS_MAX", 3)
    monkeypatch.setattr("kvctl.migration.source.READ_AHEAD_SIZE_BYTES", 1)
    succeeds(migrate("follow", "--once"))
    etcd.call("Txn", success=[{"request_put": {"key": b"%d" % number}} for number in range(10)])
    etcd.call("DeleteRange", key=b"1", range_end=b"9")
    for number in range(3):
        etcd.call("Put", key=b"large%d" % number, value=bytes(1_400_000))
    expected = events_between(etcd, 2, 6)
    keyspace.change(copy={"events": expected[:4], "revision": 1})
    succeeds(migrate("promote"))
    assert events_between(kvnode, 2, 6) == expected


def test_interrupted_initial_copy_starts_again(
    migrate: Run,
    etcd: EtcdClient,
    kvnode: EtcdClient,
    keyspace: KeyspaceClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvctl.migration.source.PAGE_KEYS", 7)
    assert "run kvctl etcd follow default first" in migrate("promote").err
    keyspace.change(create={"following": True})
    keyspace.change(copy={"keys": [{"key": b"deleted since", "mod_revision": 2, "create_revision": 2}]})
    etcd.call("Txn", success=[{"request_put": {"key": b"%d" % number}} for number in range(30)])
    assert "lacks its initial copy" in migrate("promote").err
    succeeds(migrate("follow", "--once"))
    succeeds(migrate("promote"))
    assert kvnode.call("Range", **EVERYTHING).kvs == etcd.call("Range", **EVERYTHING).kvs
    assert "does not follow etcd" in migrate("follow").err


def test_promote_refuses_a_source_that_changes_or_differs(
    migrate: Run, etcd: EtcdClient, keyspace: KeyspaceClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    succeeds(migrate("follow", "--once"))
    with monkeypatch.context() as patch:
        # The list of leases is the last thing that `promote` reads.
        patch.setattr("kvctl.migration.source.Source.leases", lambda _: etcd.call("Put", key=b"late") and [])
        assert "etcd is still changing" in migrate("promote").err
    (event,) = events_between(etcd, 2, 2)
    event.kv.value = b"other"
    keyspace.change(copy={"events": [event], "revision": 2})
    refused = migrate("promote")
    assert (refused.code, "late" in refused.err, "differs" in refused.err) == (6, True, True)
    assert keyspace.status().info.state == KEYSPACE_STATE_FOLLOWING


@pytest.mark.parametrize("change", ["end of the lease", "delete"])
def test_promote_accepts_only_the_end_of_a_lease_during_its_comparison(
    migrate: Run, etcd: EtcdClient, kvnode: EtcdClient, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    """The comparison begins after `follow` has copied the change, as another process would."""
    succeeds(migrate("follow", "--once"))
    for lease in (7, 8):
        etcd.call("LeaseGrant", ID=lease, TTL=600)
        etcd.call("Put", key=b"%d" % lease, lease=lease)
    pages = Source.pages

    def pages_after_a_change(source: Source, revision: int) -> Any:
        if change == "delete":
            etcd.call("DeleteRange", key=b"7")
        else:
            etcd.call("LeaseRevoke", ID=7)
        succeeds(migrate("follow", "--once"))
        return pages(source, revision)

    monkeypatch.setattr(Source, "pages", pages_after_a_change)
    result = migrate("promote")
    if change == "delete":
        assert "etcd is still changing" in result.err
    else:
        succeeds(result)
        assert kvnode.call("Range", **EVERYTHING).kvs == etcd.call("Range", **EVERYTHING).kvs
        assert [lease.ID for lease in kvnode.call("LeaseLeases").leases] == [8]


@pytest.mark.parametrize("compacted", [3, 4])
def test_follow_reports_that_etcd_has_compacted_missing_revisions(
    migrate: Run, etcd: EtcdClient, compacted: int
) -> None:
    """etcd accepts a watch from revision 3 after a compaction at 3, but old versions omit the delete."""
    etcd.call("Put", key=b"a")
    succeeds(migrate("follow", "--once"))
    etcd.call("DeleteRange", key=b"a")
    etcd.call("Put", key=b"b")
    etcd.call("Compact", revision=compacted, physical=True)
    refused = migrate("follow", "--once")
    assert (refused.code, "compacted" in refused.err) == (6, True)


def test_lease_expires_only_after_the_promotion(
    kvnode: EtcdClient, keyspace: KeyspaceClient, target: Playground
) -> None:
    keyspace.change(create={"following": True})
    keyspace.change(importing=True, lease_grant={"ID": 7, "TTL": 2})
    keyspace.change(copy={"keys": [{"key": b"a", "mod_revision": 2, "lease": 7}], "revision": 2})
    with harness.connect_sync(target) as client:
        client.put("timer", "", ttl=2.5)
        harness.until(lambda: client.get("timer") is None)
    assert keyspace.status().info.keys == 1
    keyspace.change(copy={"promote": True})
    assert events_between(kvnode, 3, 3)[0].prev_kv.key == b"a"


def test_source_with_tls_and_a_password(
    run: Run, target: Playground, keyspace: KeyspaceClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate = str(tmp_path / "tls.crt")
    key = str(tmp_path / "tls.key")
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=test -addext"
    subprocess.run(
        [
            program("openssl"),
            *request.split(),
            "subjectAltName=IP:127.0.0.1",
            "-out",
            certificate,
            "-keyout",
            key,
        ],
        check=True,
    )
    files = [f"--cert-file={certificate}", f"--key-file={key}", f"--trusted-ca-file={certificate}"]
    secure = f"127.0.0.1:{free_base_port(1)}"
    with start_etcd(*files, "--bcrypt-cost=4", tls_address=secure) as plain:
        for words in ("put a 1", "user add root:secret", "user grant-role root root", "auth enable"):
            subprocess.run([etcd_program("etcdctl"), "--endpoints", plain, *words.split()], check=True)
        common = ["default", "-e", target.endpoints[0], "--from", f"https://127.0.0.1:1,https://{secure}"]
        common += ["--from-cacert", certificate]
        assert run("etcd", "follow", "--once", *common).code == 4
        common += ["--from-cert", certificate, "--from-key", key, "--from-user", "root"]
        monkeypatch.setenv("ETCDCTL_PASSWORD", "wrong")
        assert "authentication failed" in run("etcd", "follow", "--once", *common).err
        monkeypatch.setenv("ETCDCTL_PASSWORD", "secret")
        succeeds(run("etcd", "follow", "--once", *common))
        subprocess.run(
            [etcd_program("etcdctl"), "--endpoints", plain, "--user=root", "put", "b", "2"], check=True
        )
        succeeds(run("etcd", "promote", *common))
    assert keyspace.status().info.keys == 2
