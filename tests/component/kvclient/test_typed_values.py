"""Tests pydantic models and dataclasses as values."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, model_validator
from pydantic.alias_generators import to_camel

import kvclient
from kvclient import Get, InvalidArgument, InvalidJson, Put


@dataclass
class Item:
    name: str
    count: int = 1


@dataclass
class Cart:
    owner: Item
    items: list[Item] = field(default_factory=list)
    saved: dict[str, Item] = field(default_factory=dict)


class User(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, validate_by_name=True)

    full_name: str
    logins: int = Field(0, ge=0)
    seen: datetime | None = None


ADA = User(full_name="Ada", seen=datetime(2020, 1, 2, tzinfo=UTC))
TEA = {"name": "tea", "count": 1, "price": 3}
JAM = {"name": "jam", "count": 1, "price": 5}
OWNER = {"name": "ada", "count": 1, "email": "ada@example.org"}
NEWER_CART = {"owner": OWNER, "items": [TEA, JAM], "saved": {"later": TEA}, "coupon": {"code": "X"}}
"""A cart that a newer program has written. `Cart` knows neither prices, emails nor coupons."""


@pytest.mark.parametrize("value", [ADA, Cart(Item("ada"), [Item("tea", 2)])], ids=["model", "dataclass"])
async def test_every_write_stores_what_every_read_returns(kv: kvclient.AsyncClient, value: Any) -> None:
    await kv.put("v/put", json=value)
    await kv.put_many({"v/many": value}, as_json=True)
    await kv.batch().put("v/batch", json=value).run()
    await kv.txn().then(Put("v/txn", json=value)).commit()
    async with kv.transaction() as t:
        t.put("v/transaction", json=value)
        found = [await t.get("v/put"), await t.get("v/transaction")]
    found += [await kv.get("v/put"), *(await kv.txn().then(Get("v/put")).commit()).results]
    found += [item async for item in kv.range(prefix="v/")]
    assert [one.json(type(value)) for one in found] == [value] * 9


async def test_containers_of_models_are_stored_under_their_aliases(kv: kvclient.AsyncClient) -> None:
    await kv.put("users", json={"admins": [ADA]})
    found = await kv.get("users")
    assert found.json()["admins"] == [{"fullName": "Ada", "logins": 0, "seen": "2020-01-02T00:00:00Z"}]
    assert found.json(dict[str, list[User]]) == {"admins": [ADA]}


async def test_invalid_stored_data_names_the_key_and_the_field_but_not_the_value(
    kv: kvclient.AsyncClient,
) -> None:
    await kv.put("cart/7", json={"owner": OWNER, "items": [{"name": "tea", "count": "secret"}]})
    with pytest.raises(InvalidJson, match=r"'cart/7'.*Cart.*items\.0\.count") as raised:
        (await kv.get("cart/7")).json(Cart)
    assert raised.value.field == "items.0.count"
    assert "secret" not in str(raised.value)
    assert raised.value.__context__ is None


class Account(BaseModel):
    password: SecretStr


class WriteOnly(BaseModel):
    name: str = Field("", serialization_alias="userName")


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (Item("tea", "many"), "field count"),
        (ADA.model_copy(update={"logins": -1}), "field logins"),
        (Account(password="hunter2"), "asterisks"),
        (WriteOnly(name="ada"), "userName"),
    ],
)
async def test_value_that_could_not_be_read_back_is_rejected(
    kv: kvclient.AsyncClient, value: Any, problem: str
) -> None:
    with pytest.raises(InvalidArgument, match=problem):
        await kv.put("k", json=value)
    assert await kv.get("k") is None


async def test_concurrent_updates_all_take_effect_and_leave_the_default_alone(
    kv: kvclient.AsyncClient,
) -> None:
    def log_in(user: User) -> None:
        user.logins += 1

    users = await asyncio.gather(*(kv.update("u", User, log_in, default=ADA, timeout=60) for _ in range(8)))
    assert sorted(user.logins for user in users) == list(range(1, 9))
    assert (await kv.get("u")).json(User).logins == 8
    assert ADA.logins == 0


async def test_update_of_a_missing_key_needs_a_default(kv: kvclient.AsyncClient) -> None:
    with pytest.raises(KeyError, match="default="):
        await kv.update("n", int, lambda number: number + 1)
    assert await kv.update("n", int, lambda number: number - 1, default=1) == 0
    assert await kv.get("n") == "0"


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda cart: None, {}),
        (lambda cart: setattr(cart.owner, "count", 2), {"owner": {**OWNER, "count": 2}}),
        (lambda cart: replace(cart, items=[]), {"items": []}),
        (lambda cart: cart.items.reverse(), {"items": [JAM, TEA]}),
        (lambda cart: cart.items.remove(Item("tea")), {"items": [JAM]}),
        (lambda cart: cart.items.insert(0, Item("oil")), {"items": [{"name": "oil", "count": 1}, TEA, JAM]}),
        (lambda cart: cart.saved.clear(), {"saved": {}}),
        (
            lambda cart: cart.saved.update(soon=cart.items.pop()),
            {"items": [TEA], "saved": {"later": TEA, "soon": JAM}},
        ),
    ],
)
async def test_update_through_an_older_model_keeps_newer_fields(
    kv: kvclient.AsyncClient, change: Callable[[Cart], Cart | None], expected: dict[str, Any]
) -> None:
    await kv.put("cart", json=NEWER_CART)
    await kv.update("cart", Cart, change)
    assert (await kv.get("cart")).json() == {**NEWER_CART, **expected}


async def test_update_fails_if_a_newer_field_belongs_to_a_changed_list_item(kv: kvclient.AsyncClient) -> None:
    """The item may have been changed, which would keep its price, or replaced, which would not."""
    await kv.put("cart", json=NEWER_CART)
    with pytest.raises(InvalidArgument, match=r"'cart'.*items\.1\.price"):
        await kv.update("cart", Cart, lambda cart: setattr(cart.items[1], "count", 2))
    assert (await kv.get("cart")).json() == NEWER_CART


async def test_transaction_keeps_newer_fields_of_a_key_that_it_has_read(kv: kvclient.AsyncClient) -> None:
    await kv.put_many({"read": TEA, "blind": TEA, "deleted": TEA}, as_json=True)
    async with kv.transaction() as t:
        item = replace((await t.get("read")).json(Item), count=2)
        await t.get("deleted")
        t.delete("deleted")
        for key in ("read", "blind", "deleted"):
            t.put(key, json=item)
    found = await kv.get_many(["read", "blind", "deleted"])
    assert [value.json().get("price") for value in found.values()] == [3, None, None]


class Migrated(BaseModel):
    title: str

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {("title" if name == "name" else name): value for name, value in data.items()}


async def test_update_does_not_keep_a_field_that_the_model_has_migrated(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"name": "old", "price": 3})
    await kv.update("k", Migrated, lambda _: Migrated(title="new"))
    assert (await kv.get("k")).json() == {"title": "new", "price": 3}


async def test_update_writes_nothing_if_the_new_value_is_invalid(kv: kvclient.AsyncClient) -> None:
    await kv.put("u", json=ADA)
    for change in (lambda user: setattr(user, "logins", -1), lambda user: user.full_name):
        with pytest.raises(InvalidArgument, match="not a valid User"):
            await kv.update("u", User, change)
    assert (await kv.get("u")).json(User) == ADA


def test_only_typed_values_need_pydantic() -> None:
    program = (
        "import sys; sys.modules['pydantic'] = None\n"
        "import dataclasses, kvclient\n"
        "print(kvclient.Put('k', json=[1]).value)\n"
        "kvclient.Put('k', json=dataclasses.make_dataclass('Empty', [])())"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ran.stdout == "b'[1]'\n"
    assert ran.stderr.endswith("pip install pydantic\n")
