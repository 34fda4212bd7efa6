"""Tests that a call in the style of redis-py, etcd or a dict is right, or names the right call."""

from __future__ import annotations

import inspect
import re
import warnings
from collections.abc import Iterator
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import pytest

import kvclient
from kvclient import _hints, errors
from tests.support.fake_cluster import running_cluster
from tests.support.source_files import ROOT


@pytest.fixture(scope="module")
def client() -> Iterator[kvclient.Client]:
    with running_cluster() as (cluster, _), kvclient.connect_sync(cluster.uri) as kv:
        kv.put_many({"a": "on", "empty": "", "off": "false", "nothing": "null"})
        yield kv


def evaluate(expression: str, client: kvclient.Client) -> Any:
    return eval(expression, {"kv": client, "kvclient": kvclient})


@pytest.mark.parametrize(
    "expression",
    [
        'kv.get("a") == b"on"',
        '"on" == kv.get("a") != "off"',
        'kv.get("a") in (None, b"on")',
        'kv.get("a") == kv.get("a") != kv.get("empty")',
        'kv.get("a") == kv.get("missing", default="on")',
        'f"user/{kv.get(\'a\')}" == "user/on"',
        'kv.get_many(["a", "missing"]) == {"a": b"on", "missing": None}',
        'kv.increment("first") == 1',
        '2 < kv.increment("second", 3) <= 3',
        'int(kv.increment("third", 4)) == 4',
        'kv.get("missing", default="0").text == "0"',
        'kv.get("missing", default=b"[1]").json() == [1]',
        'kv.get("missing", default=b"x") == b"x"',
        'kv.get("a", default="x") == "on"',
        'not kv.get("missing", default="")',
        'bool(kv.get("missing", default="true"))',
        'kv.get("missing", default="x").revision == 0',
        'bool(kv.get("empty"))',
        'kv.get("off").json() is False',
    ],
)
def test_guess_is_right(client: kvclient.Client, expression: str) -> None:
    assert evaluate(expression, client) is True


@pytest.mark.parametrize(
    ("expression", "advice"),
    [
        ('kv.set("a", "1")', "use put(key, value)"),
        ('kv.mget(["a"])', "get_many(keys)"),
        ('kv.session().incr("n")', "increment(key, by)"),
        ('kv.namespace("x/").ttl("a")', ".ttl_remaining"),
        ('kv.keys("a*")', "range(prefix=...)"),
        ('kv.delete_prefx("a")', "did you mean delete_prefix?"),
        ("kv.geoadd", "it has barrier, batch"),
        ('kv.put("a", "1", ex=30)', "use ttl="),
        ('kv.put("a", "1", nx=True)', "if_revision=0"),
        ('kv.put("a", "1", 30)', "The call is put(key, value, json=, ttl="),
        ('kv.put("a", "1", colour="red")', "The call is put(key, value, json=, ttl="),
        ('kv.put("n", 5)', "json="),
        ('kv.put("n", {"x": 1})', "json="),
        ('kv.put("b", kv.get("a"))', "use its .key or .value"),
        ('kv.put("b", json=kv.get("a"))', "Value is neither JSON data"),
        ('kv.delete("a", "b")', "delete_many(keys)"),
        ('kv.get(["a", "b"])', "get_many"),
        ('kv.get("a", "x")', "default="),
        ('kv.get("a", default=0)', 'default="0"'),
        ('kv.get("a", model=dict)', ".json(Model)"),
        ('kv.get("a").decode()', "use .text"),
        ('kv.get("a") == 1', ".json()"),
        ('kv.get("a") == True', ".json()"),
        ('kv.get("a") == {"x": 1}', ".json()"),
        ('kv.get("a") in {b"on"}', ".value"),
        ('int(kv.get("a"))', ".json()"),
        ('kv.get("a")[0]', ".value"),
        ('kv.get_result("a") == b"on"', "one of its fields"),
        ('kv.increment("n") + 1', ".value"),
        ('kv.increment("n") == "1"', "cannot be compared with str"),
        ('kv.increment("n", consistency="eventual") == 1', "use a strong one"),
        ('kv.delete("missing") == 0', "truth value"),
        ('kv.put("b", "1") == True', "truth value"),
        ('kv.lock("l", timeout=10, blocking_timeout=1)', "wait_timeout="),
        ('kv.lock("l").acquire(timeout=1)', "wait_timeout="),
        ('kv.lock("l").extend(5)', "renews a lock by itself"),
        ("kv.lease(10).id", "lease=lease"),
        ("kv.txn().execute()", "commit()"),
        ('kv.batch().set("a", "1")', "put(key, value)"),
        ('"a" in kv.range(prefix="a", keys_only=True)', ".key"),
        ('kv.increment("bounded", 5, max=3) > 3', "out of bounds"),
        ('kv.put_many({"a": 1})', "as_json=True"),
        ('kvclient.Key("a").value == 1', ".number"),
        ("kv.transaction(compare=[])", "txn().if_("),
        ("kv.batch().__enter__()", "call run()"),
        ('kv["a"]', "get(key)"),
        ('"a" in kv', "exists(key)"),
        ('kvclient.Client(host="127.0.0.1", port=7401)', "connect_sync("),
        ('kvclient.AsyncClient("kv://127.0.0.1:7401")', "connect_sync("),
        ('kvclient.connect_sync(host="127.0.0.1")', "kv://HOST:PORT"),
        ("kvclient.Redis", "connect_sync("),
        ("kvclient.ConnectionError", "TransientError"),
    ],
)
def test_wrong_guess_names_the_right_call(client: kvclient.Client, expression: str, advice: str) -> None:
    with pytest.raises((AttributeError, TypeError, errors.InvalidArgument), match=re.escape(advice)):
        evaluate(expression, client)


@pytest.mark.parametrize("key", ["off", "nothing"])
def test_truth_of_a_false_document_warns(client: kvclient.Client, key: str) -> None:
    for found in (client.get(key), next(client.range(prefix=key))):
        with pytest.warns(RuntimeWarning, match=rf"{key}.*\.json\(\)") as caught:
            assert found
        assert caught[0].filename == __file__


def test_truth_of_a_false_line_from_a_pipe_warns(client: kvclient.Client) -> None:
    client.put("piped", "false\n")
    with pytest.warns(RuntimeWarning, match="its value is false[.]"):
        assert client.get("piped")
    client.delete("piped")


def test_timeout_that_looks_like_a_ttl_warns(client: kvclient.Client) -> None:
    """In Django's cache, `timeout` is the TTL."""
    for timeout in (300, timedelta(minutes=5)):
        with pytest.warns(RuntimeWarning, match="ttl=300") as caught:
            client.put("token", "x", timeout=timeout)
        assert caught[0].filename == __file__
    with warnings.catch_warnings(action="error"):
        client.put("token", "x", timeout=300, ttl=60)
        client.put("token", "x", timeout=30)
    client.delete("token")


def test_false_default_is_false_and_results_can_be_formatted(client: kvclient.Client) -> None:
    assert not client.get("missing", default="false")
    client.delete("sum")
    assert f"{client.increment('sum', 7)} {client.get('sum'):>3}" == "7   7"


async def test_asyncio_client_explains_arguments_and_blocks(kv: kvclient.AsyncClient) -> None:
    assert inspect.iscoroutinefunction(kv.put)
    with pytest.raises(TypeError, match="use ttl="):
        await kv.put("a", "1", ex=30)
    with pytest.raises(TypeError, match="async with"), kv:
        pass


def test_type_error_of_the_application_is_not_explained(client: kvclient.Client) -> None:
    with pytest.raises(TypeError) as raised:
        client.run_in_transaction(lambda: None)
    assert "The call is" not in str(raised.value)


@pytest.mark.parametrize(
    ("hints", "owner"),
    [
        (_hints.MODULE, kvclient),
        (_hints.CLIENT, kvclient.Client),
        (_hints.TXN, kvclient.Txn),
        (_hints.LOCK, kvclient.Lock),
        (_hints.LEASE, kvclient.Lease),
        (_hints.WATCH, kvclient.Watch),
        (_hints.VALUE, kvclient.Value),
    ],
)
def test_hints_concern_missing_names_and_recommend_existing_ones(
    hints: dict[str, str], owner: object
) -> None:
    known = {*dir(owner), *dir(kvclient), *dir(kvclient.Client), *dir(kvclient.Txn), "json"}
    assert not hints.keys() & set(dir(owner))
    assert set(re.findall(r"(\w+)\(", " ".join(hints.values()))) <= known


def test_one_class_covers_the_errors_of_a_cluster_that_cannot_serve() -> None:
    transient = {name for name in errors.__all__ if issubclass(getattr(errors, name), errors.TransientError)}
    assert transient == {
        *("TransientError", "Unavailable", "NoLeader", "NotLeader", "WrongShard", "Overloaded", "NoSpace"),
        *("DeadlineExceeded", "QueueTimeout", "OutcomeUnknown", "RequestIdExpired"),
    }


def test_translations_of_redis_calls_run(client: kvclient.Client) -> None:
    table = (ROOT / "docs/translation.md").read_text(encoding="utf-8").split("\n## ")[1]
    cells = re.findall(r"^\|.*\| (.*) \|$", table, re.MULTILINE)
    calls = [call for cell in cells for call in re.findall(r"`(.*?)`", cell)]
    assert len(calls) > 25
    names = {"key": "k", "keys": ["k"], "items": {"k": "1"}, "document": {}, "name": "n", "body": id}
    exec(table.split("```python")[1].split("```")[0], names)
    kv = client.namespace("translation/")
    for call in calls:
        kv.put("k", '{"name": "Bob"}' if "update" in call else "1")
        with pytest.raises(errors.CompareFailed) if "if_revision" in call else nullcontext():
            eval(call, {"kv": kv, "kvclient": kvclient, **names})
