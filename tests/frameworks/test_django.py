"""Tests what Django's own suite does not: concurrency, faults, and the limits of the cluster."""

from __future__ import annotations

import asyncio
import enum
import hashlib
import math
import pickle
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends.base import UpdateError
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client, override_settings
from django.urls import path
from django.utils.asyncio import async_unsafe

import kvclient
from kvclient.contrib.django import KvnodeCache, SessionStore
from kvtesting import Cluster, run_node
from tests.frameworks.adapter_support import after_call
from tests.frameworks.counting import Blocking, during, in_parent_and_children, in_threads
from tests.support.doc_examples import ADDRESS, examples
from tests.support.harness import SMALL_STORAGE, until

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["testserver"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    SESSION_ENGINE="kvclient.contrib.django",
)
django.setup()

LARGE = "x" * kvclient.VALUE_SIZE_BYTES_MAX


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(str(request.session["visits"]))


async def visit_async(request: HttpRequest) -> HttpResponse:
    visits = await request.session.aget("visits", 0) + 1
    await request.session.aset("visits", visits)
    return HttpResponse(str(visits))


def peek(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str(request.session.get("visits")))


async def peek_async(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str(await request.session.aget("visits")))


urlpatterns = [path(view.__name__, view) for view in (visit, visit_async, peek, peek_async)]


def using(url: str) -> override_settings:
    return override_settings(
        CACHES={"default": {"BACKEND": "kvclient.contrib.django.KvnodeCache", "LOCATION": url}}
    )


@pytest.fixture
def url(kvnode_url: str) -> str:
    return f"{kvnode_url}?timeout=60"


@pytest.fixture
def kv(url: str) -> Iterator[kvclient.Client]:
    with kvclient.connect_sync(url) as client:
        yield client


@pytest.fixture(params=["blocking", "async"])
def new_cache(request: pytest.FixtureRequest, url: str) -> Iterator[Callable[..., Any]]:
    """Return a function that creates a cache from its settings. An async cache has a blocking facade."""
    if request.param == "blocking":
        yield lambda **params: KvnodeCache(url, params)
        return
    with asyncio.Runner() as runner:
        yield lambda **params: Blocking(KvnodeCache(url, params), runner, prefix="a")


@pytest.fixture
def cache(new_cache: Callable[..., Any]) -> Any:
    return new_cache()


@pytest.fixture(params=["blocking", "async"])
def call(request: pytest.FixtureRequest, url: str) -> Iterator[Callable[..., Any]]:
    """Return a function that calls a session's method or its async counterpart, and configure the cache."""
    with using(url), asyncio.Runner() as runner:
        if request.param == "blocking":
            yield lambda session, name: getattr(session, name)()
        else:
            yield lambda session, name: runner.run(getattr(session, f"a{name}")())


def new_session(**data: Any) -> str:
    session = SessionStore()
    session.update(data)
    session.save()
    return session.session_key


def loaded_session(key: str) -> SessionStore:
    session = SessionStore(key)
    assert session.keys()
    return session


class Calling:
    """An object that calls a function when it is pickled, and is unpickled as None."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __reduce__(self) -> Any:
        self._function()
        return type(None), ()


class Cart:
    """A class that a later release changes."""

    def __init__(self) -> None:
        self.items = ["book"]


def ttl_of(kv: kvclient.Client, key: str) -> float | None:
    return kv.get(f"django//:1:{key}").ttl_remaining


def record_clients(monkeypatch: pytest.MonkeyPatch, function: str) -> list[Any]:
    """Return a list that receives the clients which a function of kvclient creates from now on."""
    clients: list[Any] = []
    connect = getattr(kvclient, function)
    monkeypatch.setattr(kvclient, function, lambda url: clients.append(connect(url)) or clients[-1])
    return clients


@pytest.mark.parametrize("server", ["asgi", "wsgi"])
@pytest.mark.parametrize("method", ["aincr", "adecr"])
def test_concurrent_async_increments_all_count_and_keep_the_timeout(
    url: str, kv: kvclient.Client, server: str, method: str
) -> None:
    """Up to Django 6.0.11, the inherited `aincr` counts 1 for 50 concurrent calls and resets the timeout."""
    cache = KvnodeCache(url, {})
    cache.set("n", 0, 100_000)

    async def count() -> list[int]:
        return await asyncio.gather(*(getattr(cache, method)("n") for _ in range(50)))

    results = asyncio.run(count()) if server == "asgi" else async_to_sync(count)()
    assert sorted(map(abs, results)) == list(range(1, 51))
    assert ttl_of(kv, "n") > 90_000


@pytest.mark.parametrize("start", [0, 2**63 - 20, 10**30])
def test_increments_of_threads_all_count(url: str, start: int) -> None:
    """Django 6.1 builds the async methods on `incr`, so it must be atomic too."""
    KvnodeCache(url, {}).set("n", start)
    results = in_threads(lambda: KvnodeCache(url, {}).incr("n"), 40)
    assert sorted(results) == list(range(start + 1, start + 41))


def test_only_one_concurrent_add_succeeds(url: str) -> None:
    assert sum(in_threads(lambda: KvnodeCache(url, {}).add("lock", "mine"), 16)) == 1


def test_forked_children_use_the_cache_of_their_parent(url: str) -> None:
    cache = KvnodeCache(url, {})
    cache.set("n", 0)

    def count() -> None:
        for _ in range(5):
            cache.incr("n")
            asyncio.run(cache.aincr("n"))

    count()
    in_parent_and_children(count, 3)
    assert cache.get("n") == 50


@pytest.mark.parametrize(
    ("start", "delta"),
    [(2**63 - 1, 1), (-(2**63), -1), (2**63, -1), (1, 2**64), (10**5_000, 1), (1.5, 1), (1, 0.5)],
    ids=["above", "below", "back", "large delta", "huge", "float", "float delta"],
)
def test_increment_beyond_64_bits_is_exact_and_keeps_the_timeout(
    cache: Any, kv: kvclient.Client, start: float, delta: float
) -> None:
    cache.set("n", start, 100_000)
    assert cache.incr("n", delta) == cache.get("n") == start + delta
    assert ttl_of(kv, "n") > 90_000


def test_increment_does_not_create_a_missing_or_expired_key(
    cache: Any, advance_time: Callable[[float], None]
) -> None:
    cache.set("expired", 1, 1_000)
    advance_time(1_000)
    for key in ("missing", "expired"):
        with pytest.raises(ValueError, match=f"'{key}' not found"):
            cache.incr(key)
        assert not cache.has_key(key)


class Level(enum.IntEnum):
    HIGH = 1


def test_values_that_resemble_integers_keep_their_type(cache: Any) -> None:
    values = {
        str(number): value for number, value in enumerate((1, -1, True, Level.HIGH, "1", b"1", b"", 1.0))
    }
    cache.set_many(values)
    assert repr(cache.get_many(values)) == repr(values)


def test_every_method_accepts_a_value_above_the_size_limit(cache: Any, kv: kvclient.Client) -> None:
    cache.set("set", LARGE)
    cache.set_many({"many": LARGE, "small": 1})
    assert [cache.add("add", LARGE), cache.add("add", LARGE + "y")] == [True, False]
    assert cache.touch("set", None)
    assert cache.incr_version("set") == 2
    assert cache.get("set", version=2) == LARGE
    assert cache.get_many(["set", "many", "small", "add"]) == {"many": LARGE, "small": 1, "add": LARGE}
    assert kv.count() == kv.count(prefix="django//")
    assert cache.delete("set", version=2)
    cache.delete_many(["many", "small"])
    cache.set("add", 1, 0)
    assert kv.count() == 0


def test_clear_deletes_chunks(cache: Any, kv: kvclient.Client) -> None:
    cache.set("k", LARGE)
    cache.clear()
    assert kv.count() == 0


def test_entry_whose_chunks_were_cleared_can_be_added_again(cache: Any, kv: kvclient.Client) -> None:
    cache.set("k", LARGE)
    kv.delete_prefix(b"django//\xfe")
    assert cache.get_or_set("k", "new") == cache.get("k") == "new"


def test_every_method_treats_an_entry_without_its_chunks_as_missing(cache: Any, kv: kvclient.Client) -> None:
    cache.set_many(dict.fromkeys(["has_key", "touch", "add", "add expired", "incr_version"], LARGE))
    kv.delete_many([item.key for item in kv.range(keys_only=True) if item.key.endswith(b"}/1")])
    assert not cache.has_key("has_key")
    assert not cache.touch("touch")
    assert cache.add("add", 1)
    assert cache.add("add expired", 1, 0)
    with pytest.raises(ValueError, match="not found"):
        cache.incr_version("incr_version")
    assert [item.key for item in kv.range()] == [b"django//:1:add"]


def test_clear_leaves_no_chunks_of_a_concurrent_write(
    url: str, kv: kvclient.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write happens after the deletion has passed the chunks' shard, and before it reaches the others."""
    cache = KvnodeCache(url, {})
    cache.set("k", 1)
    delete_prefix = kvclient.Client.delete_prefix

    def delete_during_write(client: kvclient.Client, prefix: bytes) -> None:
        monkeypatch.setattr(kvclient.Client, "delete_prefix", delete_prefix)
        cache.set("k", LARGE, None)
        keys = [item.key for item in client.range(prefix=prefix, keys_only=True)]
        client.delete_many([key for key in keys if b"chunks/" not in key])

    monkeypatch.setattr(kvclient.Client, "delete_prefix", delete_during_write)
    cache.clear()
    assert kv.count() == 0


def test_clear_deletes_keys_with_any_start(new_cache: Callable[..., Any], kv: kvclient.Client) -> None:
    cache = new_cache(KEY_FUNCTION=lambda key, *_: key)
    cache.set_many(dict.fromkeys(["", "\0", "a", "ab", "b", "{", "{a}b", "é", "x" * 5_000], 1))
    cache.clear()
    assert kv.count() == 0


def test_value_that_cannot_be_pickled_removes_the_old_one(cache: Any) -> None:
    cache.set_many(dict.fromkeys(["set", "before", "bad", "after", "add"], "old"))
    bad = (item for item in ())
    with pytest.raises(TypeError, match="pickle"):
        cache.set("set", bad)
    with pytest.raises(TypeError, match="pickle"):
        cache.set_many({"before": "new", "bad": bad, "after": "new"})
    with pytest.raises(TypeError, match="pickle"):
        cache.add("add", bad)
    assert cache.get_many(["set", "before", "bad", "after", "add"]) == {"add": "old"}


def test_full_store_leaves_no_stale_entry_but_keeps_sessions() -> None:
    settings = {**SMALL_STORAGE, "storage.store_size_bytes_max": 16 * 1024 * 1024}
    with run_node(settings=settings) as node, using(node.url), kvclient.connect_sync(node.url) as kv:
        cache = caches["default"]
        session = loaded_session(new_session(user="ada"))
        cache.set_many({"set": "old", "aset": "old", "many": "old", "large": LARGE})
        too_large = LARGE * 12
        with pytest.raises(kvclient.NoSpace):
            cache.set("large", too_large)
        assert kv.count(prefix=b"django//\xfe") == 0
        session["upload"] = too_large
        for write in (
            lambda: cache.set("set", too_large),
            lambda: asyncio.run(cache.aset("aset", too_large)),
            lambda: cache.set_many({"many": too_large}),
            session.save,
        ):
            with pytest.raises(kvclient.NoSpace):
                write()
        assert cache.get_many(["set", "aset", "many", "large"]) == {}
        assert SessionStore(session.session_key).load() == {"user": "ada"}

        # Django's `cached_db` engine does not catch the error when it fills the cache from the database.
        cached = cached_db.SessionStore("onlyinthedatabase")
        cached._get_session_from_db = lambda: SimpleNamespace(session_data="", expire_date=600)
        cached.decode = lambda _: {"upload": too_large}
        with pytest.raises(kvclient.NoSpace):
            cached.load()


def test_pickling_and_unpickling_may_use_the_database(cache: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    query = async_unsafe(lambda *_: None)
    monkeypatch.setattr(Cart, "__setstate__", query, raising=False)
    cache.set("k", [Calling(query), Cart()])
    assert isinstance(cache.get("k")[1], Cart)


def test_new_version_keeps_the_timeout(cache: Any, kv: kvclient.Client) -> None:
    cache.set("k", "value", 100_000, version=0)
    assert cache.incr_version("k", version=0) == 1
    assert cache.incr_version("k", 0) == 1
    assert ttl_of(kv, "k") > 90_000
    assert cache.decr_version("k") == 0
    assert cache.get("k", version=0) == "value"
    with pytest.raises(ValueError, match="'k' not found"):
        cache.incr_version("k")


def test_new_version_does_not_undo_a_concurrent_delete(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = KvnodeCache(url, {})
    cache.set("k", "value")
    after_call(monkeypatch, kvclient.Client, "get", 1, lambda: cache.delete("k"))
    with pytest.raises(ValueError, match="'k' not found"):
        cache.incr_version("k")
    assert not cache.has_key("k", version=2)


@pytest.mark.parametrize("reads", [1, 10])
def test_new_version_loses_no_concurrent_count(
    url: str, kv: kvclient.Client, monkeypatch: pytest.MonkeyPatch, reads: int
) -> None:
    cache = KvnodeCache(url, {})
    cache.set("n", 0)
    counts = []
    with monkeypatch.context() as patch:
        for number in range(1, reads + 1):
            after_call(patch, kvclient.Client, "get", number, lambda: counts.append(cache.incr("n")))
        cache.incr_version("n")
    assert [cache.get("n"), cache.get("n", version=2)] == [None, counts[-1]]
    assert kv.get("django//:2:n").ttl_remaining


def test_new_version_of_a_busy_large_entry_survives_a_collection(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = KvnodeCache(url, {})
    cache.set("k", LARGE)
    monkeypatch.setattr("kvclient.contrib.django._MOVE_ATTEMPTS", 0)
    for method in ("pop", "get"):
        after_call(monkeypatch, kvclient.Client, method, 1, lambda: cache.set("other", LARGE))
    assert cache.incr_version("k") == 2
    assert [cache.get("k"), cache.get("k", version=2)] == [None, LARGE]


@pytest.mark.parametrize("timeout", [0, -1])
def test_timeout_that_has_passed_removes_the_old_value(cache: Any, timeout: int) -> None:
    keys = ["set", "set_many", "touch", "add"]
    cache.set_many(dict.fromkeys(keys, "old"))
    cache.set("set", "new", timeout)
    cache.set_many({"set_many": "new"}, timeout)
    assert cache.touch("touch", timeout) is True
    assert cache.touch("missing", timeout) is False
    assert cache.add("add", "new", timeout) is False
    assert cache.add("missing", "new", timeout) is True
    assert cache.get_many([*keys, "missing"]) == {"add": "old"}


def test_timeout_below_the_minimum_ttl_expires(cache: Any, advance_time: Callable[[float], None]) -> None:
    cache.set("set", 1, 0.001)
    cache.add("add", 1, 0.001)
    cache.set("touch", 1)
    assert cache.touch("touch", 0.001)
    advance_time(0.1)
    assert cache.get_many(["set", "add", "touch"]) == {}


def test_each_write_replaces_the_timeout(new_cache: Callable[..., Any], kv: kvclient.Client) -> None:
    cache = new_cache(TIMEOUT=5_000)
    cache.set("k", 1)
    assert 4_000 < ttl_of(kv, "k") <= 5_000
    cache.set("k", 1, None)
    assert ttl_of(kv, "k") is None
    cache.set("k", 1, math.inf)
    assert ttl_of(kv, "k") > 99 * 365 * 86_400
    assert cache.touch("k", 1_000)
    assert ttl_of(kv, "k") <= 1_000
    assert cache.touch("k", None)
    assert cache.touch("k", None)
    assert ttl_of(kv, "k") is None


def test_long_and_unusual_keys_stay_distinct(cache: Any) -> None:
    long = "x" * 5_000
    digest = hashlib.sha256(f":1:{long}".encode()).hexdigest()
    keys = [
        "",
        "{a}",
        "{a}b",
        "{}",
        "}{",
        "a\0",
        "\ud800",
        "é" * 3_000,
        long,
        long + "y",
        digest,
        "x" * 2_045,
    ]
    values = {key: number for number, key in enumerate(keys)}
    cache.set_many(values)
    assert cache.get_many(keys) == values
    assert [cache.incr(key) for key in keys] == [number + 1 for number in values.values()]
    cache.clear()
    assert cache.get_many(keys) == {}


@pytest.mark.parametrize("cleared", ["", "a", "{a}"])
def test_clear_removes_only_the_keys_of_its_own_prefix(
    new_cache: Callable[..., Any], kv: kvclient.Client, cleared: str
) -> None:
    """The key function leaves the prefix out, so the adapter cannot rely on it."""
    prefixes = ("", "a", "ab", "a/b", "a:1", "{a}")
    by_prefix = {one: new_cache(KEY_PREFIX=one, KEY_FUNCTION=lambda key, *_: key) for one in prefixes}
    kv.put("other", "data")
    for cache in by_prefix.values():
        cache.set("k", 1)
    by_prefix[cleared].clear()
    assert [prefix for prefix, cache in by_prefix.items() if not cache.has_key("k")] == [cleared]
    assert kv.exists("other")


def test_empty_location_follows_the_environment(kv: kvclient.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    KvnodeCache("", {}).set("k", 7)
    assert kv.get("django//:1:k").text == "7"
    monkeypatch.delenv("KVCLIENT_URL")
    with pytest.raises(kvclient.InvalidArgument, match="KVCLIENT_URL"):
        KvnodeCache("", {}).get("k")


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (b"", pickle.UnpicklingError),
        (b"text", pickle.UnpicklingError),
        (b"\x80", pickle.UnpicklingError),
        (b"\x80\x04cno_such_module\nName\n.", ModuleNotFoundError),
    ],
)
def test_undecodable_value_raises_the_original_error_with_its_key(
    cache: Any, kv: kvclient.Client, value: bytes, kind: type[Exception]
) -> None:
    kv.put("django//:1:k", value)
    for read in (cache.get, cache.incr, lambda key: cache.get_many([key])):
        with pytest.raises(kind, match=r"django//:1:k.*delete the key") as raised:
            read("k")
        assert not isinstance(raised.value, ValueError)  # Callers of `incr` take it for a missing key.


def test_list_of_locations_is_rejected_with_advice() -> None:
    with pytest.raises(ImproperlyConfigured, match="in one string"):
        KvnodeCache(["kv://a:1", "kv://b:1"], {})


@pytest.mark.parametrize("view", ["/visit", "/visit_async"])
def test_wsgi_requests_share_one_client(url: str, view: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Django closes the caches after every request, and runs each async view on a new event loop."""
    blocking, native = record_clients(monkeypatch, "connect_sync"), record_clients(monkeypatch, "connect")
    with using(url):
        browser = Client()
        assert [int(browser.get(view).content) for _ in range(3)] == [1, 2, 3]
        assert in_threads(lambda: Client().get(view).content, 8) == [b"1"] * 8
    assert len(blocking) <= 1  # An earlier test may have created the client.
    assert native == []


async def test_asgi_requests_use_sessions(url: str) -> None:
    with using(url):
        browser = AsyncClient()
        views = ("/visit_async", "/visit", "/visit_async")
        assert [(await browser.get(view)).content for view in views] == [b"1", b"2", b"3"]


def test_loop_on_the_main_thread_has_one_client_that_ends_with_it(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = record_clients(monkeypatch, "connect")

    async def use() -> None:
        await asyncio.gather(*(KvnodeCache(url, {}).aset("k", 1) for _ in range(5)))

    for runs in (1, 2):
        asyncio.run(use())
        assert len(clients) == runs
        with pytest.raises(kvclient.ClientClosed):
            asyncio.run(clients[-1].open())


@pytest.mark.parametrize("view", ["/visit", "/visit_async"])
def test_unknown_session_key_is_replaced(url: str, view: str) -> None:
    with using(url):
        browser = Client()
        browser.cookies["sessionid"] = "chosenbyanattacker"
        assert browser.get(view).content == b"1"
        assert browser.cookies["sessionid"].value != "chosenbyanattacker"


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
def test_save_does_not_undo_a_concurrent_logout(
    call: Callable[..., Any], kv: kvclient.Client, padding: str
) -> None:
    key = new_session(user="ada", padding=padding)
    session = loaded_session(key)
    session["logout"] = Calling(SessionStore(key).flush)  # Pickling is the last step before the write.
    with pytest.raises(UpdateError):
        call(session, "save")
    assert kv.count() == 0


def test_save_of_a_deleted_session_that_was_not_loaded_fails(
    call: Callable[..., Any], kv: kvclient.Client
) -> None:
    with pytest.raises(UpdateError):
        call(SessionStore("deletedsessionkey"), "save")
    assert kv.count() == 0


def test_session_grows_beyond_the_size_limit_and_shrinks(
    call: Callable[..., Any], kv: kvclient.Client
) -> None:
    session = loaded_session(new_session(upload=""))
    for upload in (LARGE, "small"):
        session["upload"] = upload
        call(session, "save")
        assert call(SessionStore(session.session_key), "load") == {"upload": upload}
    assert kv.count() == 1


def test_new_key_does_not_undo_a_concurrent_logout(call: Callable[..., Any]) -> None:
    key = new_session(user="ada")
    session = loaded_session(key)
    SessionStore(key).flush()
    call(session, "cycle_key")
    assert dict(session.items()) == SessionStore(session.session_key).load() == {}


def test_concurrent_logins_keep_the_session_until_a_logout(call: Callable[..., Any]) -> None:
    key = new_session(cart="book")
    first, second, third = (loaded_session(key) for _ in range(3))
    for session in (first, second):
        call(session, "cycle_key")
        assert SessionStore(session.session_key).load() == {"cart": "book"}
    assert not SessionStore().exists(key)
    first.flush()
    call(third, "cycle_key")
    assert SessionStore(third.session_key).load() == {}


@pytest.mark.parametrize("logout", ["flush", "delete"])
def test_logout_ends_the_sessions_that_concurrent_requests_have_given_new_keys(
    call: Callable[..., Any], logout: str
) -> None:
    key = new_session(user="ada")
    first, second, leaving, late = (loaded_session(key) for _ in range(4))
    for session in (first, first, second):
        call(session, "cycle_key")
    call(leaving, logout)
    for session in (first, second):
        with pytest.raises(UpdateError):
            call(session, "save")
    call(late, "cycle_key")
    assert SessionStore(late.session_key).load() == {}


def test_logout_ends_a_session_that_gets_a_new_key_meanwhile(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with using(url):
        key = new_session(user="ada")
        first, second, leaving = (loaded_session(key) for _ in range(3))
        first.cycle_key()
        after_call(monkeypatch, kvclient.Client, "get", 1, second.cycle_key)
        leaving.flush()
        assert SessionStore(first.session_key).load() == SessionStore(second.session_key).load() == {}


def test_new_key_keeps_the_data_after_another_request_has_changed_the_key_twice(
    call: Callable[..., Any],
) -> None:
    key = new_session(cart="book")
    first, second = loaded_session(key), loaded_session(key)
    for session in (first, first, second):
        call(session, "cycle_key")
    assert SessionStore(second.session_key).load() == {"cart": "book"}


@pytest.mark.parametrize("steps", ["flush", "keys flush", "cycle_key flush", "clear cycle_key flush"])
def test_old_key_gives_no_power_over_the_new_session(call: Callable[..., Any], steps: str) -> None:
    key = new_session(user="ada")
    victim = loaded_session(key)
    victim.cycle_key()
    attacker = SessionStore(key)
    for step in steps.split():
        attacker.clear() if step == "clear" else call(attacker, step)
    victim.cycle_key()
    assert SessionStore(victim.session_key).load() == {"user": "ada"}


def test_sessions_work_in_a_cache_of_another_backend(call: Callable[..., Any]) -> None:
    with override_settings(CACHES={"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}):
        session = loaded_session(new_session(user="ada"))
        call(session, "cycle_key")
        call(session, "save")
        assert SessionStore(session.session_key).load() == {"user": "ada"}


@pytest.mark.parametrize("view", ["/visit", "/visit_async"])
def test_session_with_a_removed_class_is_replaced(
    url: str, view: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with using(url):
        browser = Client()
        browser.cookies["sessionid"] = key = new_session(visits=7, cart=Cart())
        monkeypatch.delattr(sys.modules[__name__], "Cart")
        assert [browser.get(view).content for _ in range(2)] == [b"1", b"2"]
    assert "Cart" in caplog.text
    assert key[:8] not in caplog.text


def test_database_outage_during_unpickling_logs_nobody_out(
    call: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def query(*_: Any) -> None:
        raise OperationalError

    session = SessionStore(new_session(cart=Cart()))
    monkeypatch.setattr(Cart, "__setstate__", query, raising=False)
    with pytest.raises(OperationalError):
        call(session, "load")


def test_outage_fails_fast_and_logs_nobody_out() -> None:
    """With Django 5.2.20's own cache engine, a request during an outage deletes the session cookie."""
    # Without failing fast, a request would outlast the time limit of the test.
    with run_node() as node, using(f"{node.url}?fail_fast=true&timeout=3600"):
        browser = Client()
        browser.get("/visit")
        node.kill_leader()
        for view in ("/peek", "/peek_async"):
            with pytest.raises(kvclient.Unavailable):
                browser.get(view)
        with pytest.raises(kvclient.Unavailable):
            asyncio.run(caches["default"].aget("k"))
        with pytest.raises(kvclient.Unavailable, match="old value may remain"):
            caches["default"].set("k", 1)
        node.restart()

        def visit_again() -> bytes | None:
            with suppress(kvclient.Unavailable):
                return browser.get("/peek").content
            return None

        assert until(visit_again) == b"1"


def test_killed_leader_loses_no_count_and_no_session(kvnode_cluster: Cluster) -> None:
    namespace = uuid.uuid4().hex
    with using(f"{kvnode_cluster.url}/{namespace}?timeout=60"):
        caches["default"].set("n", 0, None)

        def log_in() -> tuple[int, str]:
            session = SessionStore()
            session["number"] = caches["default"].incr("n")
            session.save()
            return session["number"], session.session_key

        sessions = during(lambda: kvnode_cluster.kill_leader(f"{namespace}/django//:1:n"), log_in)
        assert sorted(number for number, _ in sessions) == list(range(1, len(sessions) + 1))
        assert caches["default"].get("n") == len(sessions)
        assert [(SessionStore(key)["number"], key) for _, key in sessions] == sessions


def test_examples_of_the_page_run(kvnode_url: str) -> None:
    configuration, *uses = examples("frameworks/django.md")
    names: dict[str, Any] = {}
    exec(ADDRESS.sub(kvnode_url, configuration.code), names)
    with override_settings(**{name: value for name, value in names.items() if name.isupper()}):
        for example in uses:
            example.run(kvnode_url)
        assert Client().get("/visit").content == b"1"
