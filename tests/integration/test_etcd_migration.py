"""Tests the migration from a real etcd, and the way back."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvapi.v1.etcd_pb2 import EtcdEmptyRequest, EtcdStatusResponse
from kvapi.v1.keyspaces_pb2 import KEYSPACE_STATE_FOLLOWING
from kvctl.cli.errors import CliError, ExitCode
from kvctl.migration import check, follower, promotion
from kvctl.migration.etcd_cluster import EtcdAccess, EtcdCluster
from kvctl.migration.lease_keeper import LeaseKeeper
from kvctl.playground.cluster import Playground, free_base_port
from kvctl.remote import keyspaces
from kvctl.remote.admin import Admin
from kvctl.remote.keyspaces import KeyspaceClient
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.etcd import EtcdClient, etcd_program, start_etcd
from tests.support.kvctl_runner import Result, Run, run
from tests.support.migration import FailedCall, documented_blocks, run_block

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


@pytest.fixture
def on_cut_off(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[], object]], None]:
    """Provide a function that sets what happens when kvctl has the applications cut off."""
    return lambda action: monkeypatch.setattr("kvctl.commands.etcd._cut_off", lambda *_: action)


def register(server: EtcdClient, lease: int, ttl_s: int) -> None:
    server.call("LeaseGrant", ID=lease, TTL=ttl_s)
    server.call("Put", key=b"service/%d" % lease, lease=lease)


def ttls_of(server: EtcdClient) -> dict[int, int]:
    leases = server.call("LeaseLeases").leases
    return {lease.ID: server.call("LeaseTimeToLive", ID=lease.ID).grantedTTL for lease in leases}


def let_time_pass(target: Playground, seconds: float) -> None:
    """Wait until a native key with this TTL has expired."""
    with harness.connect_sync(target) as client:
        client.put("timer", "", ttl=seconds)
        harness.until(lambda: client.get("timer") is None)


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
    on_cut_off: Any,
) -> None:
    """The first `follow` is killed. The second one and the writes continue during the comparison."""
    follow = [sys.executable, "-m", "kvctl", "etcd", "follow", "default", "--from", f"http://{source}"]
    follow += ["-e", target.endpoints[0]]
    with writing(etcd), harness.running(*follow):
        copied = harness.until(lambda: revision_of(keyspace) > 1 and revision_of(keyspace))
        harness.until(lambda: revision_of(keyspace) > copied + 30)
    unused = 77

    def cut_off() -> None:
        compared = revision_of(keyspace)
        harness.until(lambda: revision_of(keyspace) > compared + 30)
        application.close()
        etcd.call("LeaseGrant", ID=unused, TTL=700)

    with harness.running(*follow) as second, ExitStack() as application:
        application.enter_context(writing(etcd))
        killed_at = revision_of(keyspace)
        harness.until(lambda: revision_of(keyspace) > killed_at + 100)
        with pytest.raises(grpc.RpcError):
            kvnode.call("Put", key=b"early")
        on_cut_off(cut_off)
        succeeds(migrate("promote"))
        assert second.wait(harness.CONVERGENCE_TIMEOUT_S) == 0

    theirs, ours = (server.call("Range", **EVERYTHING) for server in (etcd, kvnode))
    last = theirs.header.revision
    assert (ours.header.revision, ours.kvs) == (last, theirs.kvs)
    assert any(item.lease for item in ours.kvs)
    assert ttls_of(kvnode) == ttls_of(etcd)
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
    monkeypatch.setattr("kvctl.migration.etcd_cluster.READ_AHEAD_SIZE_BYTES", 1)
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
    monkeypatch.setattr("kvctl.migration.etcd_cluster.PAGE_KEYS", 7)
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
        # `promote` counts the keys after it has copied the last changes.
        patch.setattr(EtcdCluster, "count", lambda *_: etcd.call("LeaseGrant", ID=7, TTL=600) and 0)
        assert "lease 7 was granted" in " ".join(migrate("promote").err.split())
        patch.setattr(EtcdCluster, "count", lambda *_: etcd.call("Put", key=b"late") and 0)
        assert "etcd is still changing" in migrate("promote").err
    (event,) = events_between(etcd, 2, 2)
    event.kv.value = b"other"
    keyspace.change(copy={"events": [event], "revision": 2})
    refused = migrate("promote")
    assert (refused.code, "late" in refused.err, "differs" in refused.err) == (6, True, True)
    assert keyspace.status().info.state == KEYSPACE_STATE_FOLLOWING


def test_leases_outlast_a_promotion_that_is_longer_than_their_ttl(
    migrate: Run, etcd: EtcdClient, kvnode: EtcdClient, target: Playground, monkeypatch: pytest.MonkeyPatch
) -> None:
    def compare_slowly(*arguments: Any) -> bytes | None:
        let_time_pass(target, 6)
        return compare(*arguments)

    compare = promotion.first_difference
    monkeypatch.setattr(promotion, "first_difference", compare_slowly)
    monkeypatch.setattr("kvctl.migration.lease_keeper.ROUND_LEASES_MAX", 4)
    succeeds(migrate("follow", "--once"))
    for lease in range(1, 11):
        register(etcd, lease, 5)
    result = migrate("promote", "-o", "json")
    succeeds(result)
    assert (result.json["keys"], result.json["warnings"]) == (10, [])
    assert ttls_of(kvnode) == dict.fromkeys(range(1, 11), 5)


def test_promote_refuses_once_if_a_lease_expires_after_the_cut_off(
    migrate: Run, etcd: EtcdClient, on_cut_off: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut_off() -> None:
        register(etcd, 7, 4)
        keepers[0].ttls_s()
        harness.until(lambda: not ttls_of(etcd))

    keepers: list[LeaseKeeper] = []
    monkeypatch.setattr(LeaseKeeper, "_run", lambda keeper: keepers.append(keeper))  # The renewals stall.
    succeeds(migrate("follow", "--once"))
    on_cut_off(cut_off)
    refused = migrate("promote")
    assert (refused.code, "expired" in refused.err) == (6, True)
    on_cut_off(None)
    again = migrate("promote", "-o", "json")
    assert again.code == 0
    assert "service/7" in again.json["warnings"][0]


def test_promote_warns_about_a_lease_that_has_ended_before_the_initial_copy(
    migrate: Run, etcd: EtcdClient
) -> None:
    for _ in range(5):
        etcd.call("Put", key=b"other")
    register(etcd, 7, 600)
    etcd.call("Compact", revision=5)
    etcd.call("LeaseRevoke", ID=7)
    assert "service/7" in migrate("promote", "--copy").err


def test_follower_grants_a_lease_again_that_another_process_has_revoked(
    source: str, etcd: EtcdClient, keyspace: KeyspaceClient
) -> None:
    with EtcdCluster(source, EtcdAccess(), harness.REQUEST_TIMEOUT_S) as cluster:
        one, other = (follower.Follower(cluster, keyspace, print, print) for _ in range(2))
        one.follow(once=True)
        register(etcd, 7, 600)
        one.set_leases({7: 600})
        other.set_leases({})
        assert one.follow(once=True).info.keys == 1


def test_application_may_revoke_its_lease_while_it_is_cut_off(
    migrate: Run, etcd: EtcdClient, kvnode: EtcdClient, on_cut_off: Any
) -> None:
    for lease in (7, 8):
        register(etcd, lease, 600)
    succeeds(migrate("follow", "--once"))
    on_cut_off(lambda: etcd.call("LeaseRevoke", ID=7))
    assert migrate("promote", "-o", "json").json["warnings"] == []
    assert ttls_of(kvnode) == {8: 600}


def test_keyspace_opens_only_after_a_successful_or_confirmed_cut_off(
    migrate: Run, keyspace: KeyspaceClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    succeeds(migrate("follow", "--once"))
    failed = migrate("promote", "--cut-off", "exit 3")
    assert (failed.code, "exited with code 3" in failed.err) == (6, True)
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        keys.write(b"\x04")  # Ctrl-D ends the input.
        assert migrate("promote").code == 2
        assert keyspace.status().info.state == KEYSPACE_STATE_FOLLOWING
        keys.write(b"\n")
        confirmed = migrate("promote")
    assert (confirmed.code, "press Enter" in confirmed.err) == (0, True)


def test_interruption_after_the_cut_off_warns_that_nothing_renews_the_leases(
    migrate: Run, run: Run, source: str, target: Playground, tmp_path: Path, on_cut_off: Any
) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    def outcome(result: Result) -> tuple[int, bool]:
        return result.code, "nothing renews the leases" in result.err

    on_cut_off(interrupt)
    assert outcome(migrate("promote", "--copy")) == (130, True)
    on_cut_off(lambda: None)
    assert outcome(migrate("promote")) == (0, False)
    with bumped_etcd(source, tmp_path, target) as address:
        back = ("etcd", "copy-back", "default", "-e", target.endpoints[0], "--replace", "--to")
        assert outcome(run(*back, source)) == (6, False)
        on_cut_off(interrupt)
        assert outcome(run(*back, address)) == (130, True)
        on_cut_off(lambda: None)
        assert outcome(run(*back, address)) == (0, False)


@pytest.mark.parametrize("change", ["write", "grant", "outage"])
def test_promote_reports_a_change_that_etcd_may_take_while_the_keyspace_opens(
    change: str, migrate: Run, etcd: EtcdClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "etcd is down")

    changes = {
        "write": lambda *_: etcd.call("Put", key=b"late"),
        "grant": lambda *_: etcd.call("LeaseGrant", TTL=600),
        "outage": lambda *_: monkeypatch.setattr(EtcdCluster, "revision", fail),
    }
    succeeds(migrate("follow", "--once"))
    monkeypatch.setattr(promotion.Promotion, "_open", changes[change])
    result = migrate("promote", "-o", "json")
    assert (result.code, len(result.json["warnings"])) == (5, 1)


@pytest.fixture
def lose_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the requests to both clusters take effect twice, because every other response is lost."""
    as_user = EtcdCluster._as_user
    at_any_node = keyspaces._at_any_node
    watch = EtcdCluster._watch
    failures = itertools.cycle(
        [
            FailedCall(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out"),
            FailedCall(grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests"),
            FailedCall(grpc.StatusCode.UNKNOWN, "context deadline exceeded"),
        ]
    )
    calls: Counter[object] = Counter()

    def lose(client: object, response: Any, error: Exception) -> Any:
        calls[client] += 1
        if calls[client] % 2:
            raise error
        return response

    def watch_briefly(*arguments: Any) -> Iterator[Any]:
        with closing(watch(*arguments)) as batches:
            while not (events := next(batches)):
                yield events
            yield [event for event in events if event.kv.mod_revision == events[0].kv.mod_revision]
        raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "etcd ended the watch")

    unknown = CliError(ExitCode.OUTCOME_UNKNOWN, "OUTCOME_UNKNOWN", "the leader has changed")
    monkeypatch.setattr("kvctl.remote.retries.DELAY_S_MIN", 0.001)
    monkeypatch.setattr(EtcdCluster, "_watch", watch_briefly)
    monkeypatch.setattr(EtcdCluster, "_as_user", lambda it, send: lose(it, as_user(it, send), next(failures)))
    monkeypatch.setattr(
        keyspaces, "_at_any_node", lambda admin, *rest: lose(admin, at_any_node(admin, *rest), unknown)
    )


def test_migration_and_way_back_succeed_although_responses_are_lost(
    migrate: Run,
    run: Run,
    source: str,
    etcd: EtcdClient,
    target: Playground,
    tmp_path: Path,
    lose_responses: None,
) -> None:
    register(etcd, 7, 600)
    succeeds(migrate("follow", "--once"))
    for lease in (8, 9):
        register(etcd, lease, 600)
    succeeds(migrate("promote", "--cut-off", "true"))
    with bumped_etcd(source, tmp_path, target) as address, EtcdClient(address) as new:
        succeeds(run("etcd", "copy-back", "default", "--to", address, "--replace", "-e", target.endpoints[0]))
        assert [kv.lease for kv in new.call("Range", **EVERYTHING).kvs] == [7, 8, 9]
        assert ttls_of(new) == dict.fromkeys((7, 8, 9), 600)


def test_requests_go_to_the_new_leader_of_etcd() -> None:
    first = free_base_port(2)
    peers = {name: f"http://127.0.0.1:{first + number}" for number, name in enumerate("ab")}
    members = ",".join(f"{name}={url}" for name, url in peers.items())
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:

        def start(name: str) -> str:
            urls = (f"--listen-peer-urls={peers[name]}", f"--initial-advertise-peer-urls={peers[name]}")
            return stack.enter_context(start_etcd(f"--name={name}", f"--initial-cluster={members}", *urls))

        addresses = list(pool.map(start, peers))
        clients = [stack.enter_context(EtcdClient(address)) for address in addresses]
        clients_by_id = {client.call("Status").header.member_id: client for client in clients}
        cluster = stack.enter_context(
            EtcdCluster(",".join(addresses), EtcdAccess(), harness.REQUEST_TIMEOUT_S)
        )

        def calls_leader() -> bool:
            cluster.revision()
            status = cluster.call("Maintenance/Status", EtcdEmptyRequest(), EtcdStatusResponse)
            return bool(status.leader == status.header.member_id)

        for member in clients_by_id:
            with suppress(grpc.RpcError, KeyError):  # An election may be in progress.
                clients_by_id[clients[0].call("Status").leader].call("MoveLeader", targetID=member)
            harness.until(calls_leader)


def test_check_may_read_keys_for_longer_than_the_timeout(source: str, keyspace: KeyspaceClient) -> None:
    with EtcdCluster(source, EtcdAccess(), harness.REQUEST_TIMEOUT_S) as cluster:
        checker = check.Check(cluster, keyspace, print, allow_open=False)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(keyspace.admin, "_attempt_timeout_s", lambda _: 0)
            assert checker.findings(reads_keys=True) == list(check.NOTES)


def test_comparison_is_repeated_if_another_process_moves_on_from_the_initial_copy(
    migrate: Run, etcd: EtcdClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def compare_after_a_change(*arguments: Any) -> bytes | None:
        monkeypatch.setattr(promotion, "first_difference", compare)
        etcd.call("Put", key=b"b")
        succeeds(migrate("follow", "--once"))
        return compare(*arguments)

    etcd.call("Put", key=b"a")
    succeeds(migrate("follow", "--once"))
    compare = promotion.first_difference
    monkeypatch.setattr(promotion, "first_difference", compare_after_a_change)
    assert migrate("promote", "--cut-off", "true", "-o", "json").json["keys"] == 2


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
    let_time_pass(target, 2.5)
    assert keyspace.status().info.keys == 1
    keyspace.change(copy={"promote": True})
    assert events_between(kvnode, 3, 3)[0].prev_kv.key == b"a"


def test_check_lists_what_would_not_work_and_follow_refuses_the_errors(
    run: Run, migrate: Run, target: Playground, keyspace: KeyspaceClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert migrate("check").code == 0
    with (
        start_etcd("--max-txn-ops=20000", "--max-request-bytes=12000000") as address,
        EtcdClient(address) as etcd,
    ):
        common = ["--from", address, "-e", target.endpoints[0]]

        def findings(name: str, exit_code: int) -> list[tuple[str, str]]:
            result = run("etcd", "check", name, *common, "-o", "json")
            assert result.code == exit_code, result
            return [
                (each["level"], each["subject"])
                for each in result.json["findings"]
                if each["level"] != "note"
            ]

        limits = [("warning", "limit")] * 2
        assert findings("default", 3) == limits
        etcd.call("Put", key=b"k" * 4_090)
        etcd.call("Put", key=b"large", value=bytes(11_000_000))
        assert findings("default", 6) == [("error", "size")] * 2 + limits
        assert "2 errors and 2 warnings" in run("etcd", "check", "default", *common).out
        refused = run("etcd", "follow", "default", *common)
        assert (refused.code, "too long" in refused.err, keyspace.find()) == (6, True, None)

        etcd.call("DeleteRange", **EVERYTHING)
        register(etcd, 7, 600)
        etcd.call("Alarm", action="ACTIVATE", memberID=1, alarm="CORRUPT")
        assert "corrupt" in run("etcd", "follow", "default", *common).err
        etcd.call("Alarm", action="DEACTIVATE", memberID=1, alarm="CORRUPT")
        monkeypatch.setattr(check, "LEASES_MAX", 0)
        monkeypatch.setattr(check, "KEY_OVERHEAD_BYTES", 1 << 60)
        assert findings("other", 6) == [("error", "port"), ("error", "leases"), ("error", "space"), *limits]


@pytest.mark.parametrize("options", ["", "--bump-revision 1000000000 --mark-compacted"])
def test_documented_migration_from_a_snapshot_file(
    options: str,
    etcd: EtcdClient,
    source: str,
    kvnode: EtcdClient,
    keyspace: KeyspaceClient,
    target: Playground,
    tmp_path: Path,
) -> None:
    register(etcd, 7, 60)
    etcd.call("Put", key=b"a", value=b"1")
    save = [etcd_program("etcdctl"), "--endpoints", source, "snapshot", "save", f"{tmp_path}/snapshot.db"]
    subprocess.run(save, check=True)
    port = free_base_port(3)
    ports = {"22379": port, "22380": port + 1, "22381": port + 2}
    (block,) = documented_blocks(
        "Migrate from a snapshot file", {"restore": f"restore {options}", "k8s": "default", **ports}
    )
    run_block(block, tmp_path, target)
    assert kvnode.call("Range", **EVERYTHING).kvs == etcd.call("Range", **EVERYTHING).kvs
    assert ttls_of(kvnode) == {7: 60}


@pytest.fixture
def copy_back(run: Run, target: Playground, keyspace: KeyspaceClient) -> Run:
    """Create the keyspace, and provide a function that copies it to the etcd at an address."""
    keyspace.change(create={})
    return lambda to, *words: run(
        "etcd", "copy-back", "default", "--to", to, "-e", target.endpoints[0], *words
    )


@contextmanager
def bumped_etcd(source: str, directory: Path, target: Playground) -> Iterator[str]:
    """Run an etcd that was restored from a snapshot of `source` as the documentation says."""
    (block,) = documented_blocks("Go back to etcd", {"etcdctl": f"etcdctl --endpoints {source}"})
    run_block(block, directory, target)
    with start_etcd(f"--data-dir={directory}/new.etcd") as address:
        yield address


def test_way_back_keeps_keys_leases_and_the_order_of_locks_and_revisions_do_not_fall(
    copy_back: Run,
    source: str,
    etcd: EtcdClient,
    kvnode: EtcdClient,
    target: Playground,
    tmp_path: Path,
    on_cut_off: Any,
) -> None:
    def cut_off() -> None:
        for lease in (9, 7, 8):
            register(kvnode, lease, 5)
        kvnode.call("LeaseGrant", ID=10, TTL=600)
        let_time_pass(target, 6)

    register(etcd, 7, 900)
    etcd.call("Put", key=b"deleted since")
    for part in range(3):
        kvnode.call("Txn", success=[{"request_put": {"key": b"%d/%d" % (part, n)}} for n in range(100)])
        kvnode.call("Put", key=b"large%d" % part, value=bytes(1_400_000))
    with bumped_etcd(source, tmp_path, target) as address, EtcdClient(address) as new:
        assert "--replace" in copy_back(address).err
        on_cut_off(cut_off)
        succeeds(copy_back(address, "--replace"))
        assert ttls_of(new) == {7: 5, 8: 5, 9: 5, 10: 600}
        before, after = (server.call("Range", **EVERYTHING) for server in (kvnode, new))
        assert [(kv.key, kv.value, kv.lease) for kv in after.kvs] == [
            (kv.key, kv.value, kv.lease) for kv in before.kvs
        ]
        assert min(kv.create_revision for kv in after.kvs) > before.header.revision
        created = {kv.lease: kv.create_revision for kv in after.kvs}
        assert created[9] < created[7] < created[8]
        with new.stream("Watch") as watch:
            watch.send(create_request={**EVERYTHING, "start_revision": before.header.revision + 1})
            assert watch.receive().compact_revision or watch.receive().compact_revision


def test_way_back_refuses_low_revisions_a_keyspace_that_changes_and_an_etcd_in_use(
    copy_back: Run,
    source: str,
    etcd: EtcdClient,
    kvnode: EtcdClient,
    target: Playground,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    kvnode.call("Put", key=b"a")
    with bumped_etcd(source, tmp_path, target) as address:
        with monkeypatch.context() as patch:
            patch.setattr(
                "kvctl.migration.copy_back.first_difference", lambda *_: kvnode.call("Put", key=b"b") and None
            )
            assert "still changing" in copy_back(address).err
        assert copy_back(address, "--replace", "-o", "json").json["keys"] == 2
        with EtcdClient(address) as new:
            new.call("Put", key=b"written after the copy")
            refused = copy_back(address, "--replace")
            assert (refused.code, "is newer" in refused.err) == (6, True)
            assert (new.call("Range", **EVERYTHING).count, ttls_of(new)) == (3, {})
    for _ in range(5):  # In the end, etcd's revision is higher, but it is not compacted.
        refused = copy_back(source, "--replace")
        assert (refused.code, "--bump-revision" in refused.err) == (6, True)
        etcd.call("Put", key=b"kept")


def test_way_back_succeeds_after_a_revision_that_is_too_large_to_read(
    copy_back: Run, source: str, kvnode: EtcdClient, target: Playground, tmp_path: Path
) -> None:
    for number in range(20):
        kvnode.call("Put", key=b"large%d" % number, value=bytes(1_400_000))
    kvnode.call("DeleteRange", **EVERYTHING)
    with bumped_etcd(source, tmp_path, target) as address:
        succeeds(result := copy_back(address))
        assert "could not be read" in result.err
        register(kvnode, 7, 600)
        kvnode.call("LeaseRevoke", ID=7)
    with bumped_etcd(source, Path(tempfile.mkdtemp(dir=tmp_path)), target) as address:
        succeeds(result := copy_back(address))
        assert ("could not be read" in result.err, "b'service/7'" in result.err) == (False, True)
