"""Tests the conventions of the SDK's public API: errors, results, durations and documentation."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import pickle
import re
import tomllib
from datetime import timedelta
from pathlib import Path

import pytest

import kvclient
from kvclient import errors, hashing
from kvcommon import errors as shared_errors

PUBLIC = [getattr(kvclient, name) for name in kvclient.__all__]
CLASSES = [item for item in PUBLIC if inspect.isclass(item)]
MEMBERS = [
    member.fget if isinstance(member, property) else member
    for cls in CLASSES
    for base in cls.__mro__
    if base.__module__.startswith("kv")
    for name, member in vars(base).items()
    if not name.startswith("_")
    and (inspect.isfunction(member) or isinstance(member, property))
    and not getattr(member, "__isabstractmethod__", False)
]


def test_every_exception_is_exported() -> None:
    defined = {
        name
        for name, item in vars(shared_errors).items()
        if isinstance(item, type) and issubclass(item, Exception)
    }
    assert defined == set(errors.__all__)
    assert defined <= set(kvclient.__all__)


def test_timeouts_and_unreachable_clusters_are_builtin_errors_but_unknown_outcomes_are_not() -> None:
    assert all(
        issubclass(kind, TimeoutError)
        for kind in (errors.DeadlineExceeded, errors.QueueTimeout, errors.LockTimeout)
    )
    assert all(issubclass(kind, ConnectionError) for kind in (errors.Unavailable, errors.NoLeader))
    assert not issubclass(errors.OutcomeUnknown, OSError)


@pytest.mark.parametrize("name", errors.__all__)
def test_error_survives_pickling_and_copying(name: str) -> None:
    error = getattr(errors, name)("it failed", key=b"k", node="a:1", definite=True)
    assert error.args == ("it failed",)
    assert str(error).startswith("key 'k' at node a:1: it failed (")
    for clone in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert (type(clone), clone.args, vars(clone), str(clone)) == (
            type(error),
            error.args,
            vars(error),
            str(error),
        )


def test_public_members_are_documented_and_show_readable_defaults() -> None:
    assert [item for item in (*CLASSES, *MEMBERS) if not item.__doc__] == []
    assert [item for item in MEMBERS if "object at 0x" in str(inspect.signature(item))] == []


def test_pydoclint_covers_every_module_with_public_api() -> None:
    config = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())
    files = {inspect.getfile(inspect.unwrap(member)).replace("/_sync/", "/_async/") for member in MEMBERS}
    assert [file for file in files if re.search(config["tool"]["pydoclint"]["exclude"], file)] == []


def test_version_and_hashing_are_public() -> None:
    assert re.fullmatch(r"\d+\.\d+\.\d+", kvclient.__version__)
    assert hashing.shard_of(b"{tag}/a", 8) == hashing.shard_of(b"tag", 8)


async def test_results_are_frozen_and_not_tuples(kv: kvclient.AsyncClient) -> None:
    written = await kv.put("k", "v")
    found = await kv.get("k")
    assert type(found) is kvclient.Value
    assert (found.key, found.value, found.revision) == (b"k", b"v", written.revision)
    for result in (written, found, found.served):
        assert not isinstance(result, tuple)
        assert pickle.loads(pickle.dumps(result)) == dataclasses.replace(result) == result
        with pytest.raises(dataclasses.FrozenInstanceError):
            result.revision = 0  # type: ignore[misc]


async def test_statistics_compare_by_value(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", "v")
    statistics = kv.statistics()
    clone = pickle.loads(pickle.dumps(statistics))
    assert clone == statistics
    clone.operations[0].queue.record(1)
    assert clone != statistics


async def test_durations_may_be_timedeltas(kv: kvclient.AsyncClient) -> None:
    minute = timedelta(minutes=1)
    await kv.open(wait_timeout=minute)
    await kv.put("k", "v", timeout=minute)
    assert await kv.exists("k", max_staleness=minute, timeout=minute)
    assert await kv.batch().put("k", "1").put("k", "2").run(timeout=minute)
    with pytest.raises(errors.InvalidArgument, match="timeout"):
        await kv.get("k", timeout=timedelta(0))


async def test_optimistic_transaction_reads_and_writes_like_the_client(kv: kvclient.AsyncClient) -> None:
    written = await kv.put("k", json=1)
    async with kv.transaction() as t:
        found = await t.get("k")
        assert (found.json(), found.revision) == (1, written.revision)
        assert await t.get("missing", default="7") == "7"
        t.put("k", json=[2])
        own = await t.get("k")
        assert (own.json(), own.revision) == ([2], 0)
    assert (await kv.get("k")).json() == [2]
