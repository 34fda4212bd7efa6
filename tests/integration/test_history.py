"""Tests the history of real nodes: it survives a crash, yields to everything else, and keeps secrets."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from opentelemetry.sdk.trace import TracerProvider

import kvclient
from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.playground.cluster import Playground
from kvctl.remote.faults import disk_fault, drop_all
from kvnode.history.store import FILE_NAME
from kvnode.observability.tracing import SPANS_KEPT
from tests.support import harness, incidents
from tests.support.cluster import STABLE_LEADERS, create_cluster
from tests.support.secured import kvctl, secured

pytestmark = pytest.mark.any_transport

SETTINGS = {"faults.enabled": True}
SMALL = {
    "storage.segment_size_bytes": 1 << 20,
    "storage.log_size_bytes": 1 << 20,
    "storage.ballast_size_bytes": 0,
}


def history_of(cluster: Playground) -> Path:
    return cluster.node("n1").config_path.with_name("data") / "history"


def puts_on_record(cluster: Playground) -> int:
    series = kvctl(cluster, "latency", "--since", "1h", "--operation", "put", "--no-stages")["series"]
    return sum(each["count"] for each in series)


def test_slow_write_is_explained_after_many_fast_ones_and_a_crash(tmp_path: Path) -> None:
    provider = TracerProvider()
    with (
        create_cluster(tmp_path, 1, 1, SETTINGS) as cluster,
        kvclient.connect_sync(harness.uri(cluster), tracer_provider=provider) as client,
    ):
        with (
            incidents.injected(cluster, disk_fault(delay_ms=300), "n1"),
            provider.get_tracer("shop").start_as_current_span("checkout") as span,
        ):
            client.put("order/7", "paid")
        for number in range(SPANS_KEPT // 5):
            client.put(f"page/{number}", "text")
        # An episode appears only once its interval is stored, and intervals are stored in order.
        with incidents.contended_key(cluster):
            harness.until(lambda: incidents.HOT_KEY in str(kvctl(cluster, "events")["episodes"]))
        cluster.kill("n1")
        cluster.up()
        (found,) = kvctl(cluster, "trace", "explain", f"{span.get_span_context().trace_id:032x}"[:12])[
            "explanations"
        ]
        assert "waiting for fsync on n1" in str(found)
        assert puts_on_record(cluster) == 1 + SPANS_KEPT // 5


def test_history_prevents_no_start_and_leaves_a_full_disk() -> None:
    with (
        harness.small_file_system(128 << 20) as directory,
        create_cluster(directory / "cluster", 1, 1, SMALL) as cluster,
        harness.connect_sync(cluster) as client,
    ):
        cluster.stop("n1")
        for file in history_of(cluster).iterdir():
            file.write_text("This is not a database.\n" * 500)
        cluster.up()
        client.put("key", "value")
        assert puts_on_record(cluster) == 1
        assert (history_of(cluster) / FILE_NAME).read_bytes().startswith(b"SQLite")
        with (directory / "other").open("wb") as other:
            os.posix_fallocate(other.fileno(), 0, shutil.disk_usage(directory).free - (1 << 20))
        harness.until(lambda: not history_of(cluster).exists())
        assert puts_on_record(cluster) == 1
        (directory / "other").unlink()
        harness.until(history_of(cluster).exists)


def test_health_fails_while_all_disks_are_slow(tmp_path: Path) -> None:
    settings = STABLE_LEADERS | SETTINGS | {"health.slow_disk_ms": 50}
    with create_cluster(tmp_path, 3, 1, settings) as cluster, incidents.ordinary_load(cluster):
        with incidents.injected(cluster, disk_fault(delay_ms=400), *cluster.names):

            def problems() -> str:
                with suppress(AssertionError):  # The cluster is still healthy.
                    return str(kvctl(cluster, "health", exit_code=4)["problems"])
                return ""

            harness.until(lambda: problems().count("has a slow disk") == 3)
        assert kvctl(cluster, "health", "--wait", 60)["healthy"]


async def test_batches_and_the_wait_in_the_sdk_are_explained_without_client_spans(tmp_path: Path) -> None:
    with create_cluster(tmp_path, 1, 1, SETTINGS) as cluster:
        async with kvclient.connect(harness.uri(cluster) + "&max_inflight=1") as client:
            with incidents.injected(cluster, disk_fault(delay_ms=200), "n1"):
                first = asyncio.ensure_future(client.put("first", "x"))
                await asyncio.sleep(0.05)
                await asyncio.gather(first, *(client.put(f"order/{number}", "paid") for number in range(6)))
        found = kvctl(cluster, "trace", "explain", "--operation", "batch")["explanations"]
        assert all(words in str(found) for words in ("waiting in the client", "fsync on n1"))


def test_operator_sees_a_contended_key_but_not_its_name(tmp_path: Path) -> None:
    with secured(tmp_path, {}, "kvwire") as (cluster, authority):
        kvctl(cluster, "role", "set", "operators", "--operator")
        harness.until(lambda: not kvctl(cluster, "user", "set", "oncall", "operators")["unconfirmed"])
        with incidents.contended_key(cluster):
            harness.until(lambda: incidents.HOT_KEY in str(kvctl(cluster, "events")["episodes"]))
        with mock.patch.dict(os.environ, {DIRECTORY_VARIABLE: str(authority.issue("user", "oncall"))}):
            episodes = str(kvctl(cluster, "events")["episodes"])
            kvctl(cluster, "trace", "list", "--since", "1h", exit_code=6)
        assert ("a contended key" in episodes, incidents.HOT_KEY in episodes, "admin" in episodes) == (
            True,
            False,
            False,
        )


def test_contended_lock_full_disk_and_partition_are_named_afterwards(tmp_path: Path) -> None:
    with create_cluster(tmp_path, 3, 1, SETTINGS) as cluster, harness.connect_sync(cluster) as client:

        def await_episodes(*words: str) -> None:
            harness.until(lambda: all(each in str(kvctl(cluster, "events")["episodes"]) for each in words))

        def hold(is_over: threading.Event) -> None:
            with client.lock("nightly"):
                is_over.wait(0.05)

        with incidents.repeating(hold, 4):
            await_episodes("'lock/{nightly}'")
        with incidents.ordinary_load(cluster):
            with incidents.injected(cluster, drop_all(), "n3"):
                await_episodes("no response to heartbeats from n3", "a shard without a known leader")
            with incidents.injected(cluster, disk_fault(full=True), *cluster.names):
                await_episodes("a full store or disk", "failed requests")
