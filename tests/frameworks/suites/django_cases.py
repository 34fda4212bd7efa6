"""Applies Django's own test cases to the adapter. This runs in the directory `tests` of Django's sources."""

from __future__ import annotations

import asyncio
import atexit
from collections.abc import Callable
from typing import Any

from cache import tests as cache_tests
from django.test import TransactionTestCase, override_settings
from sessions_tests import tests as session_tests

from kvclient.contrib.django import KvnodeCache, SessionStore

RUNNER = asyncio.Runner()
atexit.register(RUNNER.close)


def through_async(name: str) -> Callable[..., Any]:
    def call(self: KvnodeCache, *args: Any, **kwargs: Any) -> Any:
        return RUNNER.run(getattr(self, f"a{name}")(*args, **kwargs))

    return call


class ThroughAsyncCache(KvnodeCache):
    """Redirects the blocking methods to the async ones, for which Django has no suite of its own."""

    add = through_async("add")
    clear = through_async("clear")
    delete = through_async("delete")
    delete_many = through_async("delete_many")
    get = through_async("get")
    get_many = through_async("get_many")
    has_key = through_async("has_key")
    incr = through_async("incr")
    set = through_async("set")
    set_many = through_async("set_many")
    touch = through_async("touch")


class CacheCases(cache_tests.BaseCacheTests):
    # kvnode never evicts a key, so these are deselected. Django skips them for Redis and memcached too.
    test_cull = None
    test_cull_delete_when_store_empty = None
    test_zero_cull = None


@override_settings(CACHES=cache_tests.caches_setting_for_tests(BACKEND="kvclient.contrib.django.KvnodeCache"))
class BlockingCache(CacheCases, TransactionTestCase):
    pass


@override_settings(CACHES=cache_tests.caches_setting_for_tests(BACKEND=f"{__name__}.ThroughAsyncCache"))
class AsyncCache(CacheCases, TransactionTestCase):
    pass


class DjangoSessionEngine(session_tests.CacheSessionTests):
    pass


class KvnodeSessionEngine(session_tests.CacheSessionTests):
    backend = SessionStore
