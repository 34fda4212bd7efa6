"""Ordinary uses of the SDK, which test_example_types.py passes to the type checkers. They are never run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import assert_type

from pydantic import BaseModel

import kvclient
from kvclient import Change, Consistency, Get, IncrementResult, KeyValue, Resync, StrOrBytes, Value


async def strong_results_have_no_missing_fields(kv: kvclient.AsyncClient, level: Consistency) -> None:
    assert_type((await kv.increment("n")).value, int)
    assert_type((await kv.session().increment("n", 2, max=5, consistency="strong")).value, int)
    assert_type((await kv.increment("n", consistency=Consistency.STRONG)).value, int)
    assert_type((await kv.increment("n", consistency="eventual", acks=2)).value, int | None)
    assert_type((await kv.increment("n", consistency=level)).value, int | None)
    assert_type((await kv.delete("n")).found, bool | None)


def result_classes_need_no_type_argument(kv: kvclient.Client) -> list[IncrementResult]:
    assert_type(kv.namespace("app/").increment("n").value, int)
    return [kv.increment("n"), kv.increment("n", consistency="eventual")]


def watch_of_changes_is_also_a_watch_of_all_events(
    blocking: kvclient.Watch[kvclient.Change], asynchronous: kvclient.AsyncWatch[kvclient.Change]
) -> tuple[kvclient.Watch, kvclient.AsyncWatch]:
    return blocking, asynchronous


def get_many_keeps_the_type_of_its_keys(kv: kvclient.Client, names: list[str], raw: set[bytes]) -> None:
    assert_type(kv.get_many(names), dict[str, Value | None])
    assert_type(kv.get_many(raw), dict[bytes, Value | None])
    assert_type(kv.get_many(f"user/{name}" for name in names), dict[str, Value | None])
    assert_type(kv.get_many(["a", "b"]), dict[str, Value | None])
    mixed: dict[StrOrBytes, Value | None] = kv.get_many(["a", b"b"])
    print(mixed, kv.get_many(["a", b"b"])["a"], kv.get_many([]))


def text_of_a_transaction(kv: kvclient.Client) -> str:
    return kv.txn().then(Get("a")).commit().results[0].text


def revision_of_a_transaction(result: kvclient.TxnResult) -> int:
    return result.results[1].revision


def sum_of_a_transaction(result: kvclient.TxnResult) -> int:
    return result.results[0].value


def narrowed_value_of_a_transaction(result: kvclient.TxnResult) -> bytes:
    found = result.results[0]
    return found.value if isinstance(found, Value) else b""


def keys_of_a_transaction(result: kvclient.TxnResult) -> list[bytes]:
    return [item.key for item in result.results[0].items]


def results_of_a_transaction_can_be_annotated_and_narrowed(result: kvclient.TxnResult) -> Value | None:
    stock, sold, expired = result.results
    if stock is not None and sold.value > 5 and expired:
        print(stock.value.decode(), stock.json()["name"])
    if isinstance(stock, Value):
        return stock
    return result.results[0]


def texts_of_a_batch(kv: kvclient.Client) -> list[str]:
    results = kv.batch().get("a").get("b").run()
    return [found.text for found in results if found and not isinstance(found, kvclient.KvError)]


async def only_a_watch_that_may_resync_yields_resyncs(kv: kvclient.AsyncClient) -> None:
    async with kv.watch("a", resync=False) as changes:
        assert_type(await changes.next(), Change | None)
        async for change in changes:
            assert_type(change, Change)
    either: kvclient.AsyncWatch = kv.watch(prefix="a/")
    assert_type(await either.next(), Change | Resync | None)


def keys_of_a_mirror_are_bytes(mirror: kvclient.Mirror) -> dict[bytes, KeyValue]:
    assert_type(sorted(mirror.keys()), list[bytes])
    assert_type(mirror.get("a"), KeyValue | None)
    assert_type(mirror.copy().get("a", "0"), KeyValue)
    return dict(mirror)


@dataclass
class Point:
    x: int


class User(BaseModel):
    tags: list[str] = []


async def typed_values_have_their_model(kv: kvclient.AsyncClient, mirror: kvclient.Mirror) -> None:
    assert_type((await kv.get("u", default="{}")).json(User), User)
    assert_type([item.json(Point) async for item in kv.range(prefix="p/")], list[Point])
    assert_type(mirror["u"].json(list[User]), list[User])
    assert_type(mirror.get("u", "{}").json(User), User)
    async for change in kv.watch("u", resync=False):
        assert_type(change.json(User), User)
    async with kv.transaction() as t:
        assert_type((await t.get("p", default="{}")).json(Point), Point)
    assert_type(await kv.update("u", User, lambda user: user.tags.append("admin")), User)
    assert_type(await kv.update("p", Point, lambda point: Point(point.x + 1), default=Point(0)), Point)
    assert_type(await kv.update("n", float, lambda number: number / 2), float)


def model_of_a_transaction(result: kvclient.TxnResult) -> User:
    return result.results[0].json(User)


def results_compare_with_plain_data(kv: kvclient.Client) -> bool:
    return kv.get("a") == b"on" or kv.get("a") == "on" or kv.increment("n") == 1 or kv.increment("n") > 5
