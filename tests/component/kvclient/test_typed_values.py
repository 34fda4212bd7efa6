"""Tests pydantic models and dataclasses as values."""

from __future__ import annotations

import asyncio
import copy
import json
import math
import pickle
import subprocess
import sys
import uuid
import warnings
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, TypedDict

import pytest
import typing_extensions
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Json,
    OnErrorOmit,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    model_validator,
    with_config,
)
from pydantic.alias_generators import to_camel

import kvclient
from kvclient import Get, InvalidArgument, InvalidJson, Key, Put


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


class Blob(BaseModel, ser_json_bytes="base64"):
    data: bytes


@dataclass
class PricedItem(Item):
    price: int = 0


class WriteOnly(BaseModel):
    name: str = Field("", serialization_alias="userName")


@dataclass
class Gift:
    name: str
    count: int = 1


@dataclass
class Parcel:
    contents: list[Item | Gift]
    sample: PricedItem | None = None


class Tally(BaseModel):
    counts: dict[Any, int]


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]


class Login(BaseModel):
    password_hash: str = Field("", exclude=True)


class Measurement(BaseModel, extra="allow"):
    details: dict[str, Any]


@dataclass
class PlainLogin:
    password_hash: Annotated[str, Field(exclude=True)] = ""


class Product(TypedDict):
    name: str


class Options(TypedDict, total=False):
    is_cold: bool


@dataclass
class Shelf:
    price: int
    products: list[Product]
    labels: Annotated[dict[str, str], AfterValidator(lambda old: {name.lower(): old[name] for name in old})]
    options: Options | None = None
    samples: list[Item] = field(default_factory=list)


async def test_update_does_not_drop_an_excluded_field_that_it_has_set(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=[{}])
    with pytest.raises(InvalidArgument, match="password_hash has exclude=True"):
        await kv.update("k", list[Login], lambda logins: setattr(logins[0], "password_hash", "x"))
    await kv.put("k", json=Login())
    assert await kv.get("k") == "{}"


class Stamped(BaseModel):
    email: Annotated[str, AfterValidator(str.lower)]
    counts: dict[int, int] = {}
    stamp: Annotated[str, AfterValidator(lambda _: uuid.uuid4().hex)] = ""


async def test_validators_may_normalize_a_value_or_stamp_it(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=Stamped(email="ada@example.com", counts={7: 1}))
    await kv.update("k", Stamped, lambda user: setattr(user, "email", "Grace@example.com"))
    stored = (await kv.get("k")).json(Stamped)
    assert (stored.email, stored.counts) == ("grace@example.com", {7: 1})


async def test_update_does_not_count_under_a_key_that_becomes_a_string(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"7": 1})
    with pytest.raises(InvalidArgument, match="key 7 would become a string"):
        await kv.update("k", dict, lambda counts: counts.update({7: counts.get(7, 0) + 1}))
    assert await kv.update("k", dict[int, int], lambda counts: counts.update({7: counts[7] + 1})) == {7: 2}


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (Item("tea", "many"), "field count"),
        (ADA.model_copy(update={"logins": -1}), "field logins"),
        (Account(password="hunter2"), "asterisks"),
        (WriteOnly(name="ada"), "userName"),
        (Blob(data=b"hello"), "val_json_bytes"),
        (Cart(PricedItem("tea", price=3)), "PricedItem would become"),
        (Parcel([PricedItem("tea")], sample=PricedItem("jam")), "PricedItem would become"),
        (Parcel([Item("tea"), Gift("jam")]), "Gift would become"),
        (Tally(counts={7: 1}), "key 7 would become a string"),
        (Login(password_hash="hunter2"), "password_hash has exclude=True"),
        (Measurement(details={"limit": math.inf}), "inf would become null"),
        (Measurement(details={}, limit=math.inf), "inf would become null"),
        (PlainLogin("hunter2"), "password_hash has exclude=True"),
        (Shelf(1, [{"name": "tea", "price": 3}], {}), "key price would be lost"),
        (Price(cents=3), "a validator changes it at each read"),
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
        (lambda cart: setattr(cart.items[1], "count", 2), {"items": [TEA, {**JAM, "count": 2}]}),
        (copy.deepcopy, {}),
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


@pytest.mark.parametrize("model", [dict, Any])
@pytest.mark.parametrize(
    "change",
    [
        lambda user: user.pop("draft", {}),
        lambda user: user.pop("draft", 0),
        lambda user: user.pop("name"),
        lambda user: user.setdefault("name", "bob"),
        lambda user: user.setdefault("theme", "dark"),
        lambda user: user | {"name": "bob"},
        lambda user: Item(user.pop("name")),
    ],
)
async def test_update_of_a_dict_refuses_a_result(kv: kvclient.AsyncClient, model: Any, change: Any) -> None:
    await kv.put("k", json={"name": "ada"})
    with pytest.raises(InvalidArgument, match="modified in place"):
        await kv.update("k", model, change)
    assert (await kv.get("k")).json() == {"name": "ada"}


@pytest.mark.parametrize("returns_it", [False, True])
async def test_update_removes_a_field_of_a_dict(kv: kvclient.AsyncClient, returns_it: bool) -> None:
    def remove_draft(user: dict[str, Any]) -> dict[str, Any] | None:
        user.pop("draft", None)
        return user if returns_it else None

    await kv.put("k", json={"name": "ada", "draft": {"text": "hello"}})
    for _ in range(2):
        await kv.update("k", dict, remove_draft)
        assert (await kv.get("k")).json() == {"name": "ada"}


@with_config(alias_generator=to_camel)
class Contact(TypedDict):
    full_name: str


@with_config(extra="allow")
class OpenProduct(TypedDict):
    name: str


async def test_update_writes_the_present_values_of_a_typed_dicts_newer_fields(
    kv: kvclient.AsyncClient,
) -> None:
    def visit(contact: Any) -> None:
        contact["visits"] += 1

    await kv.put("k", json={"fullName": "ada", "visits": 5, "city": "Oslo"})
    await kv.update("k", Contact, visit)
    with pytest.raises(InvalidArgument, match="could lose the stored field visits"):
        await kv.update("k", Contact, lambda contact: contact.__delitem__("visits"))
    assert (await kv.get("k")).json() == {"fullName": "ada", "visits": 6, "city": "Oslo"}


@with_config(alias_generator=to_camel)
@dataclass
class Offer:
    best_product: Product


class Cached(TypedDict):
    colour: Annotated[str, Field(default="", exclude=True)]


@pytest.mark.parametrize(
    ("model", "stored", "change"),
    [
        (Offer, {"bestProduct": {"name": "tea"}}, lambda offer: offer.best_product.update(colour="red")),
        (Cached, {}, lambda cached: cached.update(colour="red")),
        (Product, TEA, lambda product: product.update(colour="red")),
        (list[Product], [{"name": "tea"}], lambda products: products[0].update(colour="red")),
        (dict[str, Product], {}, lambda products: products.update(colour={"name": "tea", "colour": "red"})),
    ],
)
async def test_update_refuses_a_key_that_a_typed_dict_does_not_declare(
    kv: kvclient.AsyncClient, model: Any, stored: Any, change: Any
) -> None:
    await kv.put("k", json=stored)
    await kv.update("k", model, lambda _: None)
    with pytest.raises(InvalidArgument, match="key colour would be lost"):
        await kv.update("k", model, change)
    assert (await kv.get("k")).json() == stored


async def test_other_dicts_and_open_typed_dicts_take_any_key(kv: kvclient.AsyncClient) -> None:
    await kv.put_many({"shelf": Shelf(1, [{"name": "tea"}], {"Row": "a"}), "open": TEA}, as_json=True)
    await kv.update("open", OpenProduct, lambda product: product.update(colour="red"))
    assert (await kv.get("open")).json() == {**TEA, "colour": "red"}
    await kv.update("shelf", Shelf, lambda shelf: shelf.samples.append({"name": "jam", "count": 2}))
    shelf = (await kv.get("shelf")).json(Shelf)
    assert (shelf.labels, shelf.samples) == ({"row": "a"}, [Item("jam", 2)])


async def test_transaction_does_not_drop_the_newer_fields_of_a_typed_dict(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=TEA)
    async with kv.transaction() as t:
        product = (await t.get("k")).json(Product)
        with pytest.raises(InvalidArgument, match="could lose the stored field count"):
            t.put("k", json=Product(name="oil"))
        t.put("k", json=product | {"name": "oil"})
    assert (await kv.get("k")).json() == {**TEA, "name": "oil"}


async def test_nested_typed_dict_keeps_newer_fields_only_if_it_allows_them(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=[TEA, JAM])
    with pytest.raises(InvalidArgument, match="could lose the stored field count"):
        await kv.update("k", list[Product], list.reverse)
    await kv.update("k", list[OpenProduct], list.reverse)
    assert (await kv.get("k")).json() == [JAM, TEA]


async def test_update_fails_if_an_object_with_a_newer_field_is_replaced(kv: kvclient.AsyncClient) -> None:
    """The new item may be a changed copy, which should keep the price, or another item, which should not."""
    await kv.put("cart", json=NEWER_CART)
    with pytest.raises(InvalidArgument, match=r"'cart'.*email"):
        await kv.update("cart", Cart, lambda cart: replace(cart, owner=Item("bob")))
    assert (await kv.get("cart")).json() == NEWER_CART


@dataclass
class Order:
    labels: dict[str, Any]
    item: Item


async def test_newer_field_does_not_move_to_an_equal_dict(kv: kvclient.AsyncClient) -> None:
    stored = {"labels": {"name": "tea", "count": 1}, "item": TEA}
    await kv.put("order", json=stored)
    await kv.update("order", Order, lambda order: None)
    assert (await kv.get("order")).json() == stored


async def test_update_fails_if_a_copy_has_several_possible_originals(kv: kvclient.AsyncClient) -> None:
    stored = [TEA, {**TEA, "price": 4}]
    await kv.put("list", json=stored)
    await kv.update("list", list[Item], copy.deepcopy)
    with pytest.raises(InvalidArgument, match="field price"):
        await kv.update("list", list[Item], lambda items: copy.deepcopy(items)[1:])
    assert (await kv.get("list")).json() == stored


@pytest.mark.parametrize(
    "arguments",
    [
        lambda cart: {"json": asdict(cart)},
        lambda cart: {"value": json.dumps(asdict(cart))},
        lambda cart: {"json": Gift("jam")},
        lambda cart: {"json": replace(cart, items=[asdict(item) for item in cart.items])},
    ],
    ids=["dict", "text", "other class", "nested dicts"],
)
async def test_transaction_drops_newer_fields_only_after_a_delete(
    kv: kvclient.AsyncClient, arguments: Callable[[Cart], dict[str, Any]]
) -> None:
    await kv.put("cart", json=NEWER_CART)
    async with kv.transaction() as t:
        cart = (await t.get("cart")).json(Cart)
        with pytest.raises(InvalidArgument, match="could lose the stored field"):
            t.put("cart", **arguments(cart))
        t.delete("cart")
        t.put("cart", **arguments(cart))
    assert "coupon" not in (await kv.get("cart")).json()


async def put_in_transaction(kv: kvclient.AsyncClient, _old: Any, new: Any) -> None:
    async with kv.transaction() as t:
        if found := await t.get("k"):
            found.json(dict)  # This type cannot tell which fields are unknown.
        t.put("k", json=new)


READ_MODIFY_WRITES = {
    "put": lambda kv, old, new: kv.put("k", json=new, if_revision=old.revision),
    "batch": lambda kv, old, new: kv.batch().put("k", json=new, if_revision=old.revision).run(),
    "then": lambda kv, old, new: kv.txn().if_(Key("k").value == old.value).then(Put("k", json=new)).commit(),
    "else": lambda kv, old, new: (
        kv.txn().if_(Key("k").revision != old.revision).else_(Put("k", json=new)).commit()
    ),
    "transaction": put_in_transaction,
}
on_each_write = pytest.mark.parametrize("write", READ_MODIFY_WRITES.values(), ids=list(READ_MODIFY_WRITES))


class OpenItem(BaseModel, extra="allow"):
    name: str


@with_config(extra="ignore")
@dataclass
class Envelope:
    content: Any


@with_config(extra="allow")
@dataclass
class OpenDataclass:
    """pydantic 2.14 reads the extra fields of a dataclass, but does not write them."""


@on_each_write
@pytest.mark.parametrize(
    "new", [Item("oil"), {"items": [Item("oil")]}, Envelope(Item("oil")), ADA, OpenDataclass()]
)
async def test_read_modify_write_warns_before_it_can_drop_newer_fields(
    kv: kvclient.AsyncClient, write: Any, new: Any
) -> None:
    await kv.put("k", json=TEA)
    old = await kv.get("k")
    with warnings.catch_warnings(action="error"), pytest.raises(RuntimeWarning):
        await write(kv, old, new)
    assert await kv.get("k") == old.value
    with pytest.warns(RuntimeWarning, match=r"newer (Item|User|OpenDataclass) .*update") as caught:
        await write(kv, old, new)
    assert [warning.filename for warning in caught] == [__file__]
    assert await kv.get("k") == Put("k", json=new).value


@pytest.mark.filterwarnings("error")
@on_each_write
@pytest.mark.parametrize(
    "new", [OpenItem(name="oil"), Envelope(1), RootModel[list[int]]([1]), {"name": "oil"}]
)
async def test_read_modify_write_of_a_dict_or_a_configured_class_does_not_warn(
    kv: kvclient.AsyncClient, write: Any, new: Any
) -> None:
    await kv.put("k", json=TEA)
    await write(kv, await kv.get("k"), new)
    assert await kv.get("k") == Put("k", json=new).value


@pytest.mark.filterwarnings("error")
async def test_creation_and_tracked_replacement_do_not_warn(kv: kvclient.AsyncClient) -> None:
    await kv.put("a", json=Item("tea"), if_revision=0)
    await (
        kv.txn().if_(Key("b").revision == 0, Key("a").revision > 1).then(Put("b", json=Item("tea"))).commit()
    )
    await put_in_transaction(kv, None, Item("tea"))
    async with kv.transaction() as t:
        t.put("k", json=Gift((await t.get("k")).json(Item).name))


async def test_conditional_put_of_an_open_model_keeps_newer_fields(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=TEA)
    old = await kv.get("k")
    await kv.put("k", json=old.json(OpenItem).model_copy(update={"name": "oil"}), if_revision=old.revision)
    assert (await kv.get("k")).json() == {**TEA, "name": "oil"}


class Named(TypedDict):
    name: str


class Counted(TypedDict):
    count: int


@with_config(extra="ignore")
class NameOnly(TypedDict):
    name: str


class InheritedNameOnly(NameOnly):
    pass


class Delivery(TypedDict):
    item: Item


class ReadOnlyName(TypedDict):
    name: Annotated[str, AfterValidator(lambda name: object())]


class Label(BaseModel):
    name: str


class OpenRack(BaseModel, extra="allow"):
    best: Label | None = None
    rest: dict[str, list[Label]] = {}


class Summary(BaseModel):
    item: NameOnly


class Tree(BaseModel, extra="ignore"):
    label: Label | None = None
    children: list[Tree] = []


class Opened(BaseModel):
    kind: Literal["opened"]


class Closed(BaseModel):
    kind: Literal["closed"]
    count: int = 0

    @computed_field
    def twice(self) -> int:
        return 2 * self.count


class Ignored(BaseModel, extra="ignore"):
    kind: Literal["ignored"]


EVENT = Annotated[Opened | Closed | Ignored, Field(discriminator="kind")]


class LabelWithConstructor(Label):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


@pytest.mark.parametrize(
    ("stored", "model", "owner"),
    [
        (TEA, Named, "Named"),
        (TEA, Label, "Label"),
        ({"count": 1}, OpenDataclass, "OpenDataclass"),
        (TEA, ReadOnlyName, "ReadOnlyName"),
        ([TEA], RootModel[list[Label]], "Label"),
        ({"later": [TEA]}, dict[str, list[Named]], "Named"),
        ({"item": {"name": "tea"}, "count": 1}, Delivery, "Delivery"),
        ({"colour": "red", "rest": {"best": [TEA]}}, OpenRack, "Label"),
        ({"item": {"name": "tea", "colour": "red"}, "count": 1}, Summary, "Summary"),
        ({"colour": "red", "children": [{"children": [{"label": TEA}]}]}, Tree, "Label"),
        ({"kind": "opened", "count": 1}, Closed | Opened, "Opened"),
        ({"kind": "opened", "count": 1}, EVENT, "Opened"),
        ({"name": "tea", "count": 1}, LabelWithConstructor, "LabelWithConstructor"),
        ([{"name": "tea", "count": 1}], list[OnErrorOmit[Label]], "Label"),
    ],
)
async def test_read_warns_when_it_skips_a_stored_field(
    kv: kvclient.AsyncClient, stored: Any, model: Any, owner: str
) -> None:
    await kv.put("k", json=stored)
    with pytest.warns(RuntimeWarning, match=f"^{owner} has skipped the stored fields? count,") as caught:
        (await kv.get("k")).json(model)
    assert [warning.filename for warning in caught] == [__file__]


async def test_retired_field_does_not_hide_a_newer_one(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"name": "ada", "fax": 1, "phone": 2})
    with pytest.warns(RuntimeWarning, match="fields fax, phone,"):
        (await kv.get("k")).json(Label)


@dataclass
class Measured:
    name: str
    length: int = field(init=False)

    def __post_init__(self) -> None:
        self.length = len(self.name)


class WithExtraItems(typing_extensions.TypedDict, extra_items=int):  # type: ignore[call-arg]
    name: str


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("stored", "model"),
    [
        ([{"name": "tea"}, {"count": 1}], list[Named | Counted]),
        (TEA, NameOnly),
        (TEA, InheritedNameOnly),
        (TEA, OpenItem),
        (TEA, WithExtraItems),
        ({"item": TEA}, Summary),
        ({"colour": "red", "best": {"name": "tea"}}, OpenRack),
        (Closed(kind="closed").model_dump(), Opened | Closed),
        ({"kind": "ignored", "count": 1}, EVENT),
        (TEA, OpenItem | Label),
        ({"name": "tea"}, LabelWithConstructor),
        (asdict(Measured("tea")), Measured),
    ],
)
async def test_read_that_is_complete_or_configured_does_not_warn(
    kv: kvclient.AsyncClient, stored: Any, model: Any
) -> None:
    await kv.put("k", json=stored)
    (await kv.get("k")).json(model)


@pytest.mark.filterwarnings("error")
async def test_typed_dict_that_is_tracked_or_open_keeps_newer_fields(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=TEA)
    await kv.update("k", Named, lambda item: item.update(name="oil"))
    old = await kv.get("k")
    await kv.put("k", json=old.json(OpenProduct), if_revision=old.revision)
    assert (await kv.get("k")).json() == {**TEA, "name": "oil"}


class OldName(BaseModel):
    name: str = Field(validation_alias=AliasChoices("name", "full_name"))


class OpenOldName(OldName, extra="allow"):
    pass


@dataclass
class OldNameDataclass:
    name: Annotated[str, Field(validation_alias=AliasChoices("name", "full_name"))]


class OldNameDict(TypedDict):
    name: Annotated[str, Field(validation_alias=AliasChoices("name", "full_name"))]


class Team(BaseModel):
    members: list[OldName] = []


class Shipment(BaseModel):
    shipping: str = Field(validation_alias=AliasChoices("shipping", "billing"))


class Visit(BaseModel):
    time: int = Field(validation_alias="ts")


class Flattened(BaseModel):
    login: str = Field(validation_alias=AliasPath("user", "login"))


class PrefersOtherField(BaseModel):
    name: str
    display: str = Field(validation_alias=AliasChoices("name", "display"))


class FirstTag(BaseModel):
    tags: str = Field(validation_alias=AliasPath("tags", 0))


class ComputesOldName(OldName):
    @computed_field
    @property
    def full_name(self) -> str:
        return self.name


@pytest.mark.parametrize(
    ("model", "stored", "alias"),
    [
        (OldName, {"full_name": "ada"}, "full_name"),
        (OldName, {"name": "ada"}, "full_name"),
        (OpenOldName, {"name": "ada", "full_name": "eve"}, "full_name"),
        (OldNameDataclass, {"full_name": "ada"}, "full_name"),
        (OldNameDict, {"full_name": "ada"}, "full_name"),
        (Team, {"members": []}, "full_name"),
        (Shipment, {"billing": "here"}, "billing"),
        (Visit, {"ts": 1}, "ts"),
        (Flattened, {"user": {"login": "ada"}}, "user.login"),
        (PrefersOtherField, {"name": "ada", "display": "eve"}, "name"),
        (FirstTag, {"tags": ["a", "b"]}, "tags.0"),
        (ComputesOldName, {"full_name": "ada"}, "full_name"),
    ],
)
@pytest.mark.filterwarnings("ignore:PrefersOtherField has skipped")
async def test_model_that_reads_a_field_from_a_name_that_it_does_not_write_is_read_only(
    kv: kvclient.AsyncClient, model: Any, stored: Any, alias: str
) -> None:
    refusal = rf"from {alias}, but writes it to .*Field\(alias="
    await kv.put("k", json=stored)
    value = (await kv.get("k")).json(model)
    with pytest.raises(InvalidArgument, match=refusal):
        await kv.update("k", model, lambda _: None)
    with pytest.raises(InvalidArgument, match=refusal):
        await kv.update("missing", model, lambda _: None, default=value)
    if not isinstance(value, dict):
        with pytest.raises(InvalidArgument, match=refusal):
            await kv.put("k", json=[value])
    assert [item.json() async for item in kv.range()] == [stored]


async def test_transaction_does_not_replace_a_fallback_with_a_dump(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"billing": "here"})
    with pytest.raises(InvalidArgument, match="stored field billing"):
        async with kv.transaction() as t:
            t.put("k", json=(await t.get("k")).json(Shipment).model_dump())
    assert (await kv.get("k")).json() == {"billing": "here"}


class SavedCard(BaseModel, alias_generator=to_camel):
    card_number: str


class Wallet(BaseModel, alias_generator=to_camel):
    saved_cards: list[SavedCard]
    daily_limit: Decimal = Decimal(0)


class OpenWallet(Wallet, extra="allow"):
    pass


class ClosedWallet(Wallet, extra="forbid"):
    pass


@with_config(alias_generator=to_camel)
class CardDict(TypedDict):
    card_number: str


@pytest.mark.parametrize("model", [Wallet, OpenWallet, ClosedWallet])
async def test_field_that_is_stored_under_its_python_name_leaves_no_copy(
    kv: kvclient.AsyncClient, model: type[Wallet]
) -> None:
    def change(wallet: Wallet) -> None:
        del wallet.saved_cards[0]
        wallet.daily_limit += 1

    cards = [{"card_number": "1"}, {"card_number": "2", "bank": "b"}]
    await kv.put("k", json={"saved_cards": cards, "daily_limit": 5})
    with pytest.warns(RuntimeWarning, match="moves the stored field saved_cards") as caught:
        await kv.update("k", model, change)
    assert [warning.filename for warning in caught] == [__file__]
    assert (await kv.get("k")).json() == {"savedCards": [{"cardNumber": "2", "bank": "b"}], "dailyLimit": "6"}
    with warnings.catch_warnings(action="error"):
        await kv.update("k", model, lambda _: None)


async def test_nested_typed_dict_moves_a_field_from_its_python_name(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=[{"card_number": "1"}])
    with pytest.warns(RuntimeWarning, match="moves the stored field card_number"):
        await kv.update("k", list[CardDict], lambda _: None)
    assert (await kv.get("k")).json() == [{"cardNumber": "1"}]


class Customer(BaseModel, alias_generator=to_camel):
    main_card: SavedCard


class NumberedCustomer(Customer):
    number: uuid.UUID = Field(default_factory=uuid.uuid4)


async def test_random_default_does_not_keep_a_field_under_its_python_name(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"main_card": {"card_number": "1"}})
    with pytest.warns(RuntimeWarning, match="moves the stored field main_card"):
        await kv.update("k", NumberedCustomer, lambda _: None)
    assert (await kv.get("k")).json().keys() == {"mainCard", "number"}


async def test_patch_with_a_dump_is_stored_under_the_aliases(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"mainCard": {"cardNumber": "1"}})
    await kv.update("k", Customer, lambda old: old.model_copy(update={"main_card": {"card_number": "2"}}))
    assert (await kv.get("k")).json() == {"mainCard": {"cardNumber": "2"}}


async def test_field_is_not_written_under_both_of_its_names(kv: kvclient.AsyncClient) -> None:
    with pytest.raises(InvalidArgument, match="both savedCards and saved_cards"):
        await kv.put("k", json=OpenWallet.model_validate({"savedCards": [], "saved_cards": []}))


@dataclass
class Box:
    weight_grams: int


class Consignment(BaseModel, alias_generator=to_camel):
    box: Box

    @computed_field
    @property
    def total_price(self) -> int:
        return 2 * self.box.weight_grams


async def test_aliases_apply_to_nested_dataclasses_and_computed_fields(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"box": {"weightGrams": 1, "colour": "red"}, "totalPrice": 2})
    await kv.update("k", Consignment, lambda old: setattr(old.box, "weight_grams", 5))
    assert (await kv.get("k")).json() == {"box": {"weightGrams": 5, "colour": "red"}, "totalPrice": 10}


class PrefersPythonName(BaseModel):
    card_number: str = Field(
        validation_alias=AliasChoices("card_number", "cardNumber"), serialization_alias="cardNumber"
    )


@pytest.mark.parametrize("model", [SavedCard, CardDict, PrefersPythonName])
async def test_update_fails_if_a_field_is_stored_under_both_of_its_names(
    kv: kvclient.AsyncClient, model: Any
) -> None:
    await kv.put("k", json={"cardNumber": "1"})
    await kv.update("k", model, lambda _: None)
    await kv.update("k", dict, lambda card: card.update(card_number="2"))
    with pytest.raises(InvalidArgument, match="both cardNumber and card_number"):
        await kv.update("k", model, lambda _: None)
    assert (await kv.get("k")).json() == {"cardNumber": "1", "card_number": "2"}


async def test_read_warns_if_a_field_is_stored_under_both_of_its_names(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"savedCards": [], "dailyLimit": "1", "daily_limit": "2"})
    with pytest.warns(RuntimeWarning, match="both dailyLimit and daily_limit"):
        (await kv.get("k")).json(OpenWallet)


@pytest.mark.filterwarnings("error")
async def test_copy_of_a_value_with_python_names_has_each_field_once(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"saved_cards": [{"card_number": "1"}], "daily_limit": 5, "bank": "b"})
    async with kv.transaction() as t:
        t.put("copy", json=(await t.get("k")).json(Wallet))
    copy = await kv.get("copy")
    assert copy.json() == {"savedCards": [{"cardNumber": "1"}], "dailyLimit": "5", "bank": "b"}


async def test_newer_field_may_have_the_python_name_of_another_classes_field(
    kv: kvclient.AsyncClient,
) -> None:
    stored = {"savedCards": [{"cardNumber": "1", "daily_limit": 2}], "dailyLimit": "1", "card_number": "3"}
    await kv.put("k", json=stored)
    await kv.update("k", Wallet, lambda _: None)
    assert (await kv.get("k")).json() == stored


class Renamed(BaseModel):
    full_name: str = Field(alias="name")
    title: str = Field(validation_alias=AliasChoices("title", "name"))


@pytest.mark.filterwarnings("error")
async def test_versions_see_each_others_changes_if_a_renamed_field_keeps_its_stored_name(
    kv: kvclient.AsyncClient,
) -> None:
    await kv.put("k", json=Label(name="a"))
    for _ in range(2):
        await kv.update("k", Renamed, lambda new: setattr(new, "full_name", new.full_name + "n"))
        await kv.update("k", Label, lambda old: setattr(old, "name", old.name + "o"))
    assert (await kv.get("k")).json() == {"name": "anono", "title": "a"}


class FewExtras(BaseModel, extra="allow"):
    visits: int = 0

    @model_validator(mode="after")
    def has_few_extra_fields(self) -> FewExtras:
        assert len(self.model_extra) < 9  # type: ignore[arg-type]
        return self


async def test_validator_can_use_the_extra_fields_when_there_are_none(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=FewExtras())
    await kv.update("k", FewExtras, lambda few: setattr(few, "visits", 1))
    assert (await kv.get("k")).json() == {"visits": 1}


class Tag(BaseModel, frozen=True):
    name: str


class Card(BaseModel):
    kind: Literal["card"]


class Bank(BaseModel):
    kind: Literal["bank"]


class Profile(BaseModel):
    tags: set[Tag] = set()
    payment: Card | Bank | None = None
    note: str = Field("", exclude=True)
    visits: int = 0

    @computed_field
    def twice(self) -> int:
        return 2 * self.visits


async def test_newer_fields_follow_their_objects(kv: kvclient.AsyncClient) -> None:
    def change(profile: Profile) -> None:
        assert Tag(name="a") in profile.tags
        profile.visits = 5
        profile.note += "!"
        profile.payment = Bank(kind="bank")

    tags = [{"name": name, "colour": name.upper()} for name in "abcdefgh"]
    card = {"kind": "card", "token": "t"}
    await kv.put("p", json={"tags": tags, "payment": card, "note": "private", "visits": 1, "twice": 2})
    await kv.update("p", Profile, change)
    found = (await kv.get("p")).json()
    assert sorted(found.pop("tags"), key=str) == tags
    assert found == {"payment": {"kind": "bank"}, "note": "private!", "visits": 5, "twice": 10}


@dataclass(slots=True)
class Slotted:
    name: str


class WithConstructor(BaseModel):
    name: str

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


@pytest.mark.parametrize("model", [Slotted, WithConstructor])
async def test_type_that_hides_its_newer_fields_keeps_them_or_fails(
    kv: kvclient.AsyncClient, model: Any
) -> None:
    """pydantic 2.14 cannot collect the extra fields of these types, so only the outermost are kept."""
    await kv.put_many({"one": TEA, "list": [TEA]}, as_json=True)
    await kv.update("one", model, lambda item: setattr(item, "name", "oil"))
    with pytest.raises(InvalidArgument, match="field count"):
        await kv.update("list", list[model], list.reverse)
    assert [item.json() async for item in kv.range()] == [[TEA], {**TEA, "name": "oil"}]


class Flagged(BaseModel):
    is_archived: bool = False
    note: str | None = None
    item: Slotted | None = None


class FlaggedWithConstructor(Flagged):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class FlaggedWithFilter(Flagged):
    @model_validator(mode="before")
    @classmethod
    def keep_known(cls, data: Any) -> Any:
        return {name: data[name] for name in data if name in cls.model_fields}


@pytest.mark.parametrize("model", [FlaggedWithConstructor, FlaggedWithFilter])
async def test_newer_field_that_equals_a_default_is_not_taken_for_its_old_name(
    kv: kvclient.AsyncClient, model: Any
) -> None:
    await kv.put("k", json={"is_verified": False, "owner": None})
    await kv.update("k", model, lambda _: None)
    assert (await kv.get("k")).json() == {**Flagged().model_dump(), "is_verified": False, "owner": None}


async def test_default_of_another_object_does_not_hide_a_lost_field(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"item": {"name": "tea", "note": "fragile"}})
    with pytest.raises(InvalidArgument, match="stored field note"):
        await kv.update("k", Flagged, lambda _: None)


class Named(TypedDict):
    name: str


@pytest.mark.parametrize("kind", [Named, Slotted, WithConstructor, Item])
@pytest.mark.parametrize(
    ("wrap", "encode"),
    [
        (lambda kind: Json[kind], json.dumps),
        (lambda kind: Json[list[kind]], lambda part: json.dumps([part])),
        (lambda kind: list[Json[kind]], lambda part: [json.dumps(part)]),
        (lambda kind: Annotated[kind, BeforeValidator(lambda old: parsed(old))], json.dumps),
    ],
    ids=["object", "list", "elements", "validator"],
)
async def test_update_does_not_drop_a_newer_field_inside_a_json_string(
    kv: kvclient.AsyncClient, kind: Any, wrap: Any, encode: Any
) -> None:
    model = create_model("Envelope", body=(wrap(kind), ...), tries=(int, 0))
    await kv.put("known", json={"body": encode({"name": "tea"})})
    await kv.put("newer", json={"body": encode({"name": "tea", "price": 3})})
    await kv.update("known", model, lambda envelope: setattr(envelope, "tries", 1))
    with suppress(InvalidArgument):  # The field can be kept if the validator returns a plain dataclass.
        await kv.update("newer", model, lambda envelope: setattr(envelope, "tries", 1))
    assert "price" in (await kv.get("newer")).text


def parsed(content: Any) -> Any:
    return json.loads(content) if isinstance(content, str) else content


class Letter(BaseModel):
    sender: Json[User]
    headers: Json[dict[str, int]]
    parts: list[Item | str]
    raw: Annotated[str, AfterValidator(lambda text: json.dumps({"kept": json.loads(text)["kept"]}))]


async def test_json_strings_may_change_their_notation(kv: kvclient.AsyncClient) -> None:
    stored = {"sender": '{"full_name": "Ada"}', "headers": '{ "a": 1 }', "raw": '{"kept": 1, "other": 2}'}
    await kv.put("k", json={**stored, "parts": [{"name": "tea"}, '{"text": 1}']})
    await kv.update("k", Letter, lambda letter: letter.headers.clear())
    assert json.loads((await kv.get("k")).json()["sender"])["fullName"] == "Ada"


class Cat(BaseModel):
    kind: Literal["cat"]
    name: str = "Tom"


@dataclass(slots=True)
class SlottedDog:
    kind: Literal["dog"]


class DogWithConstructor(BaseModel):
    kind: Literal["dog"]

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


class DogWithFilter(BaseModel):
    kind: Literal["dog"]

    @model_validator(mode="before")
    @classmethod
    def keep_known(cls, data: Any) -> Any:
        return {"kind": data["kind"]}


@pytest.mark.parametrize("dog", [SlottedDog, DogWithConstructor, DogWithFilter])
@pytest.mark.parametrize("name", ["Rex", "Tom", None])
@pytest.mark.parametrize("cat", [{"kind": "cat"}, {"kind": "cat", "name": "Kit"}], ids=["default", "named"])
@pytest.mark.parametrize(
    "order",
    [list, lambda pets: sorted(pets, key=lambda pet: pet.kind, reverse=True), lambda pets: pets[-2:]],
    ids=["unchanged", "sorted", "trimmed"],
)
async def test_field_of_another_class_in_a_list_does_not_hide_a_lost_field(
    kv: kvclient.AsyncClient, dog: Any, name: str | None, cat: Any, order: Any
) -> None:
    await kv.put("k", json=[cat, cat, {"kind": "dog", "name": name}])
    model: Any = Annotated[list[Cat | dog], AfterValidator(lambda pets: order(pets))]
    with pytest.raises(InvalidArgument, match="stored field name"):
        await kv.update("k", model, lambda _: None)


async def test_trimming_does_not_excuse_a_field_that_only_another_class_has(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=[{"kind": "dog"}, {"kind": "dog", "name": "Rex"}])
    model: Any = Annotated[list[Cat | SlottedDog], AfterValidator(lambda pets: pets[-1:])]
    with pytest.raises(InvalidArgument, match="stored field name"):
        await kv.update("k", model, lambda _: None)


class Message(BaseModel):
    content: str | list[Item] | dict[str, int]


class Chat(BaseModel):
    messages: Annotated[list[Message], AfterValidator(lambda messages: messages[-3:])] = []


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("other", ["hello", [Item("jam")], {"count": 2}])
@pytest.mark.parametrize("first", ['{"degrees": 1}', [Item("tea")], {"degrees": 1}])
async def test_capped_list_may_lose_its_only_element_of_one_shape(
    kv: kvclient.AsyncClient, first: Any, other: Any
) -> None:
    await kv.put("k", json=Chat(messages=[Message(content=first)]))
    for _ in range(5):
        await kv.update("k", Chat, lambda chat: chat.messages.append(Message(content=other)))
    assert (await kv.get("k")).json(Chat) == Chat(messages=[Message(content=other)] * 3)


class Signed(BaseModel):
    body: Json[Named]
    author: User


@pytest.mark.parametrize(
    ("model", "stored"),
    [
        (list[Cat | dict[str, Any]], [{"kind": "cat", "name": "Kit", "age": 1}, {"kind": "fish", "age": 2}]),
        (list[Cat | SlottedDog | str], [{"kind": "cat"}, {"kind": "dog", "name": "Rex"}, "fish"]),
        (Signed, {"body": '{"name": "a", "full_name": "b"}', "author": {"fullName": "c"}}),
    ],
    ids=["dict", "string", "python-name"],
)
async def test_neighbour_of_another_type_does_not_hide_a_lost_field(
    kv: kvclient.AsyncClient, model: Any, stored: Any
) -> None:
    await kv.put("k", json=stored)
    with pytest.raises(InvalidArgument, match="could lose the stored field"):
        await kv.update("k", model, lambda _: None)


async def test_validator_may_wrap_a_json_string_in_an_object(kv: kvclient.AsyncClient) -> None:
    wrap = BeforeValidator(lambda old: {"name": old} if isinstance(old, str) else old)
    await kv.put("k", json=['{"error": 1}'])
    await kv.update("k", list[Annotated[Slotted, wrap]], lambda _: None)
    assert (await kv.get("k")).json() == [{"name": '{"error": 1}'}]


class RenamedCat(Cat):
    name: Annotated[str, AfterValidator(lambda _: "Tom")]


class Switch(BaseModel):
    is_on: bool


@pytest.mark.parametrize(
    ("element", "stored"),
    [
        (RenamedCat | SlottedDog, [{"kind": "dog"}, {"kind": "cat", "name": "Tom"}]),
        (Slotted | Switch, [{"is_on": True}, {"is_on": False}, {"name": "a"}, {"name": "b"}]),
    ],
    ids=["overwritten-field", "no-common-field"],
)
async def test_validators_may_reorder_a_union(kv: kvclient.AsyncClient, element: Any, stored: Any) -> None:
    await kv.put("k", json=stored)
    model: Any = Annotated[list[element], AfterValidator(lambda parts: sorted(parts, key=repr))]
    await kv.update("k", model, lambda _: None)
    assert (await kv.get("k")).json() == sorted(stored, key=lambda part: ("name" not in part, str(part)))


class FallbackInConstructor(BaseModel):
    shipping: str

    def __init__(self, **fields: Any) -> None:
        super().__init__(**{"shipping": fields.get("billing"), **fields})


async def test_fallback_in_a_constructor_is_kept(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"billing": "here"})
    await kv.update("k", FallbackInConstructor, lambda _: None)
    assert (await kv.get("k")).json() == {"billing": "here", "shipping": "here"}


@pytest.mark.parametrize("model", [Slotted, WithConstructor])
async def test_move_to_another_key_does_not_drop_hidden_fields(kv: kvclient.AsyncClient, model: Any) -> None:
    async def move(target: str) -> None:
        async with kv.transaction() as t:
            items = (await t.get("k")).json(list[model])
            t.delete("k")
            t.put(target, json=items)

    await kv.put("k", json=[TEA])
    with pytest.raises(InvalidArgument, match="stored field count"):
        await move("other")
    await move("k")  # The error gives this advice for dropping the field.
    assert (await kv.get("k")).json() == [{"name": "tea"}]


async def test_transaction_keeps_the_newer_fields_of_what_it_has_decoded(kv: kvclient.AsyncClient) -> None:
    await kv.put_many({"copied": TEA, "list": [TEA, JAM], "unrelated": TEA}, as_json=True)
    async with kv.transaction() as t:
        t.put("copied", json=replace((await t.get("copied")).json(Item), count=2))
        items = (await t.get("list")).json(list[Item])
        t.put("moved", json=items[1])
        t.put("list", json=[Item("oil"), *items][::-1])
        assert type(pickle.loads(pickle.dumps(await t.get("unrelated")))) is kvclient.Value
        with (
            pytest.warns(RuntimeWarning, match="newer Item"),
            pytest.warns(RuntimeWarning, match="lacks the stored field price"),  # It could be a copy.
        ):
            t.put("unrelated", json=Item("oil"))
    oil = {"name": "oil", "count": 1}
    assert [item.json() async for item in kv.range()] == [{**TEA, "count": 2}, [JAM, TEA, oil], JAM, oil]


@pytest.mark.parametrize(
    ("model", "change"),
    [
        (Cart, lambda cart: cart.items.pop()),
        (Cart, lambda cart: cart.owner),
        (dict, lambda cart: cart.pop("owner")),
        (dict, lambda cart: cart.setdefault("owner", {})),
    ],
)
async def test_accidental_result_of_a_change_is_not_stored(
    kv: kvclient.AsyncClient, model: Any, change: Callable[[Any], Any]
) -> None:
    await kv.put("cart", json=NEWER_CART)
    with pytest.raises(InvalidArgument):
        await kv.update("cart", model, change)
    assert (await kv.get("cart")).json() == NEWER_CART


class Migrated(BaseModel):
    title: str

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data: Any) -> Any:
        return {("title" if name == "name" else name): value for name, value in data.items()}


async def test_update_does_not_keep_a_field_that_the_model_has_migrated(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"name": "old", "price": 3})
    with pytest.warns(RuntimeWarning, match="moves the stored field name"):
        await kv.update("k", Migrated, lambda _: Migrated(title="new"))
    assert (await kv.get("k")).json() == {"title": "new", "price": 3}


class MigratedFlag(Migrated):
    title: bool = False  # type: ignore[assignment]


class Catalogue(BaseModel):
    flags: list[MigratedFlag]
    labels: Annotated[dict[str, str], AfterValidator(lambda old: {name.lower(): old[name] for name in old})]


@pytest.mark.filterwarnings("ignore:This write moves")
async def test_validators_may_move_a_default_and_the_keys_of_a_dict(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"flags": [{"name": False}], "labels": {"A": "x"}})
    await kv.update("k", Catalogue, lambda catalogue: setattr(catalogue.flags[0], "title", True))
    assert (await kv.get("k")).json() == {"flags": [{"title": True}], "labels": {"a": "x"}}


class Recent(BaseModel):
    viewed: Annotated[list[Item], AfterValidator(lambda items: items[-2:])] = []
    counts: Annotated[
        dict[str, int], AfterValidator(lambda old: {key: n for key, n in old.items() if n})
    ] = {}


@pytest.mark.filterwarnings("error")
async def test_validators_may_remove_the_elements_of_a_collection(kv: kvclient.AsyncClient) -> None:
    def view(recent: Recent) -> None:
        recent.viewed.append(Item("oil"))
        recent.counts["oil"] = 0

    await kv.put("k", json={"viewed": [Item("tea")] * 3, "counts": {"tea": 0}})
    for _ in range(3):
        await kv.update("k", Recent, view)
    assert (await kv.get("k")).json(Recent) == Recent(viewed=[Item("oil"), Item("oil")])


class Incoming(BaseModel):
    time: int
    sender: str = Field(alias="from")


class Outgoing(BaseModel):
    time: int
    sender: str
    is_sent: bool


class Mailbox(BaseModel):
    mails: Annotated[list[Incoming | Outgoing], AfterValidator(lambda old: sorted(old, key=lambda m: m.time))]


async def test_sorted_list_does_not_give_an_object_the_aliases_of_another(kv: kvclient.AsyncClient) -> None:
    sent, received = {"time": 2, "sender": "a", "is_sent": True}, {"time": 1, "from": "b"}
    await kv.put("k", json={"mails": [sent]})
    for change in (lambda box: box.mails.append(Incoming.model_validate(received)), lambda _: None):
        with warnings.catch_warnings(action="error"):
            await kv.update("k", Mailbox, change)
        assert sent in (await kv.get("k")).json()["mails"]


class CamelMailbox(Mailbox, alias_generator=to_camel):
    main_card: SavedCard


async def test_python_name_that_cannot_be_replaced_is_not_kept_as_a_copy(kv: kvclient.AsyncClient) -> None:
    mails = [{"time": 2, "sender": "a", "is_sent": True}, {"time": 1, "from": "b"}]
    await kv.put("k", json={"mails": mails, "main_card": {"card_number": "1"}})
    with pytest.raises(InvalidArgument, match="stored field main_card"):
        await kv.update("k", CamelMailbox, lambda _: None)


class Activity(Recent):
    mails: Annotated[list[Incoming | Outgoing], AfterValidator(lambda mails: mails[-1:])]
    product: Product


@pytest.mark.filterwarnings("error")
async def test_validators_may_trim_a_union_and_empty_a_dict(kv: kvclient.AsyncClient) -> None:
    mails = [{"time": 2, "sender": "a", "is_sent": True}, {"time": 1, "from": "b"}]
    await kv.put("k", json={"mails": mails, "counts": {"tea": 0}, "product": {"name": "tea"}})
    await kv.update("k", Activity, lambda _: None)
    assert (await kv.get("k")).json()["mails"] == mails[1:]


class Purchase(TypedDict, total=False):
    card: SavedCard
    details: dict[str, str]


async def test_typed_dict_in_another_order_keeps_the_names_of_its_parts(kv: kvclient.AsyncClient) -> None:
    details = {"card_number": "1", "cardNumber": "2"}
    await kv.put("k", json={"details": details})
    await kv.update("k", Purchase, lambda old: old.update(card=SavedCard(cardNumber="3")))
    assert (await kv.get("k")).json() == {"details": details, "card": {"cardNumber": "3"}}


class City(BaseModel):
    city: str

    @model_validator(mode="before")
    @classmethod
    def flatten(cls, data: Any) -> Any:
        return {"city": data["address"]["city"]} if "address" in data else data


REBUILT = AfterValidator(lambda items: [Item(item.name) for item in items if item.count])


@pytest.mark.parametrize(
    ("model", "stored"),
    [
        (dict[datetime, Slotted], {"2020-01-02T00:00:00+00:00": TEA}),
        (Annotated[list[Item], REBUILT], [TEA, {"name": "oil", "count": 0}]),
        (list[OnErrorOmit[Opened]], [{"kind": "opened"}, {"kind": "newer"}]),
        (list[City], [{"address": {"city": "Oslo", "street": "Storgata"}}]),
    ],
)
async def test_update_fails_if_a_changed_collection_or_a_move_hides_a_loss(
    kv: kvclient.AsyncClient, model: Any, stored: Any
) -> None:
    await kv.put("k", json=stored)
    with pytest.raises(InvalidArgument, match="could lose the stored field"):
        await kv.update("k", model, lambda _: None)


async def test_transaction_does_not_write_a_list_of_read_only_models(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json=[{"time": 1}])
    async with kv.transaction() as t:
        visits = (await t.get("k")).json(list[Visit])
        with pytest.raises(InvalidArgument, match="from ts, but writes it to time"):
            t.put("k", json=visits)


class Versioned(BaseModel):
    is_active: bool

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data: Any) -> Any:
        assert data.pop("version", 1) < 5
        return {"is_active": bool(data["enabled"])} if "enabled" in data else data


async def test_field_that_a_validator_only_checks_has_not_moved(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"version": 1, "enabled": True})
    with pytest.warns(RuntimeWarning, match="moves the stored field enabled"):
        await kv.update("k", Versioned, lambda old: setattr(old, "is_active", False))
    assert (await kv.get("k")).json() == {"version": 1, "is_active": False}


async def test_copies_of_nested_objects_under_another_key_warn(kv: kvclient.AsyncClient) -> None:
    await kv.put("cart", json=[TEA])
    async with kv.transaction() as t:
        items = (await t.get("cart")).json(list[Item])
        with pytest.warns(RuntimeWarning, match="lacks the stored field price"):
            t.put("order", json={"lines": [replace(item) for item in items]})


class MigratedUpper(Migrated):
    title: Annotated[str, AfterValidator(str.upper)]


@pytest.mark.parametrize("old", ["OLD", "old"])
async def test_validator_may_change_the_content_that_it_moves(kv: kvclient.AsyncClient, old: str) -> None:
    await kv.put("k", json=[{"name": old}])
    with pytest.warns(RuntimeWarning, match="moves the stored field name"):
        await kv.update("k", list[MigratedUpper], lambda items: setattr(items[0], "title", "NEW"))
    assert (await kv.get("k")).json() == [{"title": "NEW"}]


class Overridden(BaseModel):
    title: str

    @model_validator(mode="before")
    @classmethod
    def copy_name(cls, data: Any) -> Any:
        return {**data, "title": data["name"]} if "name" in data else data


@pytest.mark.parametrize("target", ["k", "other"])
async def test_write_fails_if_a_kept_field_would_undo_it(kv: kvclient.AsyncClient, target: str) -> None:
    await kv.put("k", json=[{"name": "old"}])
    async with kv.transaction() as t:
        items = (await t.get("k")).json(list[Overridden])
        items[0].title = "new"
        with pytest.raises(InvalidArgument, match=r"name.*would override"):
            t.put(target, json=items)


async def test_stamp_does_not_keep_update_from_keeping_a_newer_field(kv: kvclient.AsyncClient) -> None:
    await kv.put("k", json={"email": "a", "age": 3})
    await kv.update("k", Stamped, lambda _: None)
    assert (await kv.get("k")).json()["age"] == 3


@pytest.mark.parametrize("copy", [replace, asdict])
async def test_copy_under_another_key_warns_if_it_lacks_a_newer_field(
    kv: kvclient.AsyncClient, copy: Any
) -> None:
    await kv.put_many({"tea": TEA, "oil": Item("oil")}, as_json=True)
    async with kv.transaction() as t:
        tea, oil = [(await t.get(key)).json(Item) for key in ("tea", "oil")]
        with warnings.catch_warnings(action="error"):
            t.put("oil", json=copy(oil))
            t.put("other-oil", json=oil)
            t.put("log", json={"name": "tea"})
        with pytest.warns(RuntimeWarning, match="lacks the stored field"):
            t.put("other-tea", json=copy(tea))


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
