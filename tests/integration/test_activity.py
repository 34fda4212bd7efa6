"""Tests `kvctl top` and the package `kvctl.activity` on real nodes with access control."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest

import kvclient
from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.activity import locks
from kvctl.activity.leases import fetch_leases
from kvctl.activity.locks import fetch_locks, readable_prefixes
from kvctl.activity.superseded import fetch_superseded
from kvctl.activity.top import fetch_top
from kvctl.activity.transactions import fetch_transactions
from kvctl.ca import CertificateAuthority
from kvctl.cli.errors import CliError
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS
from tests.support.kvctl_runner import Run, run  # noqa: F401
from tests.support.secured import kvctl, secured

pytestmark = pytest.mark.any_transport

HOSTILE_KEY = b"shop/\x1b[2J"


class Secured:
    """A cluster with the user `shop`, whose keys and locks begin with that name."""

    def __init__(self, cluster: Playground, authority: CertificateAuthority) -> None:
        self.cluster = cluster
        self._authority = authority
        authority.issue("user", "shop")
        kvctl(cluster, "role", "set", "shop", "--write", "shop/", "--lock", "shop")
        harness.until(lambda: not kvctl(cluster, "user", "set", "shop", "shop")["unconfirmed"])

    @contextmanager
    def user(self, name: str) -> Iterator[kvclient.Client]:
        """Use a user's credentials in this process, and yield a client that has them."""
        with (
            mock.patch.dict(os.environ, {DIRECTORY_VARIABLE: str(self._authority.directory / name)}),
            harness.connect_sync(self.cluster) as client,
        ):
            yield client

    def call(self, function: Any) -> Any:
        """Call a function of `kvctl.activity` with the current credentials."""
        with Admin(self.cluster.endpoints, 60) as admin:
            return function(admin)


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    with secured(tmp_path_factory.mktemp("activity"), STABLE_LEADERS, "kvwire") as (cluster, authority):
        yield Secured(cluster, authority)


def join_queue(client: kvclient.Client, name: str, count: int) -> None:
    """Add entries to a lock's queue as the SDK does, whose owners are the numbers from 0."""
    for number in range(count):
        client.txn().then(kvclient.Put(f"lock/{{{name}}}/", str(number), sequential=True)).commit()


def test_top_shows_each_user_what_it_may_see(secure: Secured, run: Run) -> None:  # noqa: F811
    top = ("top", "--dir", str(secure.cluster.directory))

    def observe() -> Any:
        """Make requests and look at them. This is repeated if a stall has moved them out of the window."""
        secure.call(fetch_top)
        with secure.user("admin") as client:
            client.put("secret", "x")
        with secure.user("shop") as client:
            client.put(HOSTILE_KEY, "x")
            with pytest.raises(kvclient.CompareFailed):
                client.put(HOSTILE_KEY, "x", if_revision=0)
            restricted = run(*top, "-o", "json").json
            table = run(*top).out
        complete = run(*top, "-o", "json").json
        return len(complete["busiest"]) == 2 and (restricted, table, complete)

    restricted, table, complete = harness.until(observe)
    assert [row["key"] for row in restricted["busiest"]] == [HOSTILE_KEY.decode()]
    assert restricted["contended"][0]["failed_compares_per_s"] > 0
    assert [row["user"] for row in restricted["users"]] == ["shop"]
    assert (restricted["sees_all_keys"], restricted["sees_all_users"]) == (False, False)
    assert [row["key"] for row in complete["busiest"]] == [HOSTILE_KEY.decode(), "secret"]
    assert [row["user"] for row in complete["users"]] == ["shop", "admin"]
    assert "on the keys that you may read" in table
    assert table.count("shop/\\x1b[2J") == 2
    assert "secret" not in table


def test_locks_are_listed_with_holder_and_waiters_as_far_as_the_user_may_read(
    secure: Secured, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The long queue takes more pages than a scan may read, and must not hide the lock behind it."""
    monkeypatch.setattr(locks, "PAGE_KEYS", 6)
    monkeypatch.setattr(locks, "REQUESTS_MAX", 5)
    monkeypatch.setattr(locks, "STRONG_TIMEOUT_S", 60.0)
    with secure.user("admin") as client, client.lock("nightly", value="host:1", wait_timeout=0) as held:
        join_queue(client, "shop-sale", 40)
        found = fetch_locks(client, secure.call(readable_prefixes))
        sale, nightly = found.locks
        assert (sale.name, sale.holder.owner, sale.waiter_count) == (b"shop-sale", b"0", 39)
        assert [waiter.owner for waiter in sale.waiters] == [b"%d" % number for number in range(1, 11)]
        assert (nightly.holder.owner, nightly.holder.fencing_token) == (b"host:1", held.fencing_token)
        assert (nightly.waiters, found.has_more, found.is_stale) == ((), False, False)
        assert fetch_locks(client, [b""], limit=1).has_more
        assert nightly.holder.lease in [lease.id for lease in fetch_leases(client).leases]
        with secure.user("shop") as restricted:
            assert fetch_locks(restricted, secure.call(readable_prefixes)).locks == (sale,)
            assert not fetch_locks(restricted, [b"shop/", b"lock/{shop-sale}/9"]).locks


def test_lists_of_all_keys_are_denied_to_a_restricted_user(secure: Secured) -> None:
    with secure.user("shop") as client:
        for function in (fetch_transactions, fetch_superseded):
            with pytest.raises(CliError) as denied:
                secure.call(function)
            assert denied.value.is_denial
        with pytest.raises(kvclient.PermissionDenied):
            fetch_leases(client)


def test_one_node_reports_without_a_majority_and_names_the_others(secure: Secured, run: Run) -> None:  # noqa: F811
    cluster = secure.cluster
    with secure.user("admin") as client:
        join_queue(client, "shop-outage", 2)
    harness.await_agreement(cluster)
    cluster.kill_all(["n1", "n2"])
    try:
        with secure.user("shop") as client:

            def observe() -> Any:
                secure.call(fetch_top)
                client.get("shop/a", consistency="eventual")
                result = run("top", "--dir", str(cluster.directory))
                return "shop/a" in result.out and result

            result = harness.until(observe)
            assert (result.code, "no response from n1, n2" in result.err) == (0, True)
            found = fetch_locks(client, secure.call(readable_prefixes))
            assert found.is_stale
            assert {lock.name: lock.waiter_count for lock in found.locks}[b"shop-outage"] == 1
        assert [node.name for node in secure.call(fetch_transactions).missing] == ["n1", "n2"]
        assert secure.call(fetch_superseded).missing_shards == ()
    finally:
        cluster.up()
