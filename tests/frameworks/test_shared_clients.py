"""Tests how all adapters find their cluster and share their connections."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
from celery import Celery
from langgraph.checkpoint.base import empty_checkpoint

import kvclient
from kvclient.contrib._shared import shared_async_client, shared_client
from kvclient.contrib.celery import KvnodeBackend
from kvclient.contrib.django import KvnodeCache
from kvclient.contrib.key_value import KvnodeStore
from kvclient.contrib.langgraph import KvnodeSaver
from kvclient.contrib.limits import AsyncKvnodeStorage, KvnodeStorage
from kvtesting import Cluster
from tests.frameworks.adapter_support import patient

THREAD = {"configurable": {"thread_id": "t"}}
ADAPTERS: dict[str, tuple[Callable[[str], Any], Callable[[Any], object]]] = {
    "django": (lambda url: KvnodeCache(url, {}), lambda cache: cache.set("k", 1)),
    "async django": (lambda url: KvnodeCache(url, {}), lambda cache: asyncio.run(cache.aset("k", 1))),
    "limits": (KvnodeStorage, lambda storage: storage.incr("k", 3600)),
    "async limits": (AsyncKvnodeStorage, lambda storage: asyncio.run(storage.incr("k", 3600))),
    "celery": (lambda url: KvnodeBackend(Celery(set_as_current=False), url), lambda one: one.set(b"k", "1")),
    "langgraph": (KvnodeSaver, lambda saver: saver.put(THREAD, empty_checkpoint(), {}, {})),
    "key-value": (KvnodeStore, lambda store: asyncio.run(store.put("k", {}))),
}
"""For each adapter, a function that creates it from a URL, and a function that writes one key with it."""


@pytest.mark.parametrize("url", ["", "kv://"])
@pytest.mark.parametrize("name", ADAPTERS)
def test_adapter_without_a_url_follows_the_environment(
    kvnode_server: Cluster, monkeypatch: pytest.MonkeyPatch, name: str, url: str
) -> None:
    """An application creates its adapters when it is imported, and each test then has another namespace."""
    create, write = ADAPTERS[name]
    monkeypatch.setenv("KVCLIENT_URL", kvnode_server.url if name == "celery" else "")
    adapter = create(url)
    for _ in range(2):
        monkeypatch.setenv("KVCLIENT_URL", patient(kvnode_server.new_namespace_url()))
        write(adapter)
        with kvclient.connect_sync() as kv:
            assert kv.count(prefix="") == 1


@pytest.mark.parametrize("name", ADAPTERS)
def test_invalid_url_is_rejected_at_once(name: str) -> None:
    with pytest.raises(kvclient.InvalidArgument, match="unknown setting"):
        ADAPTERS[name][0]("kv://127.0.0.1:1/app?timeuot=1")


def test_namespaces_share_their_connections(kvnode_server: Cluster) -> None:
    first, second = (shared_client(f"{kvnode_server.url}/{name}?timeout=59") for name in ("a/b", "c%20d"))
    assert (first.prefix, second.prefix) == (b"a/b/", b"c d/")
    first.get("k")
    assert [operation.operation for operation in second.statistics().operations] == ["get"]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("is_closed", [False, True])
def test_loop_that_is_not_shut_down_is_collected_with_its_client(kvnode_url: str, is_closed: bool) -> None:
    loop = asyncio.new_event_loop()
    client = loop.run_until_complete(shared_async_client(patient(kvnode_url)))
    loop.run_until_complete(client.get("k"))
    if is_closed:
        loop.close()
    references = weakref.WeakSet([loop, client])
    del loop, client
    gc.collect()
    assert not references
