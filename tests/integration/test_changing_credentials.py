"""Tests the leases, watches and mirrors of both clients while their user's permissions or token change."""

from __future__ import annotations

import asyncio
import inspect
import shutil
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import kvclient
from kvclient import Credentials, errors
from tests.integration.test_security import SecureCluster
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS
from tests.support.mirrors import assert_every_accessor_raises
from tests.support.secured import secured

BOTH_CLIENTS = pytest.mark.parametrize(
    "connect", [kvclient.connect, kvclient.connect_sync], ids=["asyncio", "blocking"]
)


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureCluster]:
    """Start a cluster with TLS and users."""
    with secured(tmp_path_factory.mktemp("secure"), STABLE_LEADERS, harness.TRANSPORT) as (
        cluster,
        authority,
    ):
        secure_cluster = SecureCluster(cluster, authority, harness.TRANSPORT)
        yield secure_cluster
        for channel in secure_cluster.channels.values():
            channel.close()


async def done(result: Any) -> Any:
    """Return the result of either client's method."""
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def client_of(
    connect: Callable[..., Any], secure: SecureCluster, credentials: Credentials
) -> AsyncIterator[Any]:
    """Connect either client."""
    kv = connect(harness.uri(secure.cluster), credentials=credentials)
    try:
        yield kv
    finally:
        await done(kv.close())


@BOTH_CLIENTS
async def test_denied_renewal_loses_only_the_affected_leases(
    secure: SecureCluster, connect: Callable[..., Any]
) -> None:
    """One old lease shares a renewal call with a new lease, which must survive.

    The other old lease is alone in its shard, so its whole renewal call is denied.
    """
    secure.change(set_role={"name": "narrowed", "write": [b"shop/", b"unused/"]})
    secure.change(set_user={"name": "narrowed", "roles": ["narrowed"]})
    async with client_of(connect, secure, secure.token("narrowed")) as kv:
        shared = kv.lease(30)
        alone = kv.lease(30)
        new = kv.lease(6)
        assert (await done(kv.locate("shop/{a}"))).shard != (await done(kv.locate("shop/{d}"))).shard
        await done(kv.put("shop/{a}old", "", lease=shared))
        await done(kv.put("shop/{d}old", "", lease=alone))
        secure.change(set_role={"name": "narrowed", "write": [b"shop/"]})
        await done(kv.put("shop/{a}new", "", lease=new))
        for lease in (shared, alone):
            assert await done(lease.lost.wait(40))
            with pytest.raises(errors.LeaseExpired, match="may not be renewed"):
                lease.check()
        new.check()
        (renewals,) = (stats for stats in kv.statistics().operations if stats.operation == "renew")
        assert renewals.outcomes["PERMISSION_DENIED"].count == 1


@BOTH_CLIENTS
async def test_mirror_watch_and_lease_survive_a_token_that_is_replaced_late(
    secure: SecureCluster, connect: Callable[..., Any], tmp_path: Path
) -> None:
    """The mirror raises while the nodes reject its token, and resumes once the new token file is written."""
    old = secure.token("writer")
    new = secure.token("writer")
    shutil.copytree(secure.authority.directory / "unknown", tmp_path, dirs_exist_ok=True)
    (tmp_path / "token").write_text(old.token)
    key = f"shop/late/{tmp_path.name}"
    async with client_of(connect, secure, Credentials.read(tmp_path)) as kv:
        mirror = await done(kv.mirror(key).open())
        watch = await done(kv.watch(key).open())
        lease = kv.lease(9)
        await done(lease.id_for(key))
        (tmp_path / "token").unlink()
        secure.change(revoke_token=old.token[4:16])
        with pytest.raises(errors.Unauthenticated):
            await done(mirror.wait_for(lambda: False, wait_timeout=30))
        assert_every_accessor_raises(mirror, errors.Unauthenticated, "token")
        secure.call("admin", "KV.Put", {"key": key.encode(), "value": b"meanwhile"})
        (tmp_path / "token").write_text(new.token)
        assert (await done(watch.next(30))).text == "meanwhile"
        async with asyncio.timeout(30):
            while mirror.stale_for > 2 or key not in mirror:
                await asyncio.sleep(0.05)
        await done(kv.put(key, "", lease=lease))
