"""Tests each page of the console in Chromium, against one playground that uses TLS."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import pytest

import kvclient
from kvcommon.credentials import DIRECTORY_VARIABLE
from kvctl.console.playground import HOT_KEY
from kvctl.playground.cluster import Playground
from tests.console.tab import Tab
from tests.support import harness
from tests.support.console import Console, running_console
from tests.support.secured import kvctl, secured

MARKUP = "<img src=x onerror=alert(1)>\"'</textarea><script>alert(1)<\\script>{{7*7}}"
SETTINGS = {
    "tracing.sample_ratio": 0.2,
    # A node that is not reported as degraded keeps leading, so that its faults show in the traces.
    "failure_detection.degraded_disk_ms": 0,
    "failure_detection.degraded_event_loop_ms": 0,
    "failure_detection.degraded_network_ms": 0,
    "health.slow_disk_ms": 0,
    "health.slow_event_loop_ms": 0,
    "health.slow_network_ms": 0,
}


@dataclass
class Setup:
    """The shared cluster, with the admin's console and client."""

    cluster: Playground
    certificates: Path
    console: Console
    client: kvclient.Client


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setup]:
    with (
        secured(tmp_path_factory.mktemp("console"), SETTINGS, "kvwire") as (cluster, authority),
        running_console("--dir", cluster.directory, "--timeout", 10) as console,
        harness.connect_sync(cluster) as client,
    ):
        authority.issue("user", "shop")
        yield Setup(cluster, authority.directory, console, client)


@pytest.mark.smoke
def test_overview_shows_a_healthy_cluster_and_its_traffic(tab: Tab, shared: Setup) -> None:
    tab.open(shared.console)
    tab.see("The cluster is healthy: one node may be stopped without an outage.")
    tab.see("no backup", ".title")
    tab.see("became the leader of shard", "#timeline")
    tab.see("per second", "figure")
    tab.page.get_by_text("Leaders of each shard").click()
    tab.see("n", "#shard-lanes .lane text")
    tab.page.wait_for_function("() => [...charts.values()].every((chart) => chart.data[0].length > 1)")
    assert tab.page.locator("#nodes tbody tr").count() == 3
    assert tab.page.locator(".chart canvas").count() == 3
    tab.check_accessibility()


def test_keyboard_changes_the_page_and_the_theme(tab: Tab, shared: Setup) -> None:
    tab.open(shared.console)
    tab.page.wait_for_load_state()
    tab.page.keyboard.press("t")
    tab.page.keyboard.press("3")
    tab.page.wait_for_url("**/keys")
    assert tab.page.get_attribute("html", "data-theme") == "dark"
    tab.page.keyboard.press("/")
    tab.page.keyboard.type("no3/\n")
    tab.see("No key has this prefix")
    assert tab.page.url.endswith("keys?prefix=no3%2F")


def test_keys_are_live_and_markup_in_them_is_only_text(tab: Tab, shared: Setup) -> None:
    shared.client.put("live/json", '{"a":1}', ttl=3600)
    tab.open(shared.console, "keys")
    tab.click("live/")
    tab.see("59 min", "#listing")
    shared.client.put(f"live/{MARKUP}".replace("</", "<"), MARKUP)
    shared.client.put(b"live/\xff\xe2\x80\xae", b"\x00\x01")
    tab.see(MARKUP, "td")
    tab.see("\\xff\\u202e", "th")
    tab.check_accessibility()
    tab.click(MARKUP.replace("</", "<"))
    tab.see(MARKUP, "pre")
    assert tab.page.input_value("textarea") == MARKUP
    assert tab.page.locator("main img, main script").count() == 0
    tab.page.go_back()
    tab.click("\\xff\\u202e")
    tab.see("00000000 00 01", "pre")
    tab.page.fill("textarea", "00 ff")
    tab.click("Save")
    tab.see("00 ff", "pre")
    assert shared.client.get(b"live/\xff\xe2\x80\xae").value == b"\x00\xff"


def test_edit_shows_a_conflict_instead_of_overwriting(tab: Tab, shared: Setup) -> None:
    shared.client.put("edited", "first", ttl=3600)
    tab.open(shared.console, "key?key=edited")
    tab.page.fill("textarea", "\nmine\n")
    shared.client.put("edited", "theirs", keep_ttl=True)
    tab.see("theirs", "pre")
    tab.click("Save")
    tab.see("Conflict: another client has changed this key")
    assert shared.client.get("edited").text == "theirs"
    tab.check_accessibility()
    tab.click("Save")
    tab.see("mine", "pre")
    saved = shared.client.get("edited")
    assert (saved.text, saved.ttl_remaining is not None) == ("\nmine\n", True)
    assert shared.console.post("key?key=edited", "value=blind").status == 400
    assert shared.console.post("delete?key=edited", f"revision={saved.revision - 1}").status == 409
    tab.page.get_by_text("Delete …").click()
    tab.click("Delete this key")
    tab.see("This key does not exist")


def test_prefix_delete_shows_its_count_and_asks_first(tab: Tab, shared: Setup) -> None:
    shared.client.put_many({f"old/{number:02}": "x" for number in range(60)} | {"older": "x"})
    tab.open(shared.console, "keys?prefix=old/")
    tab.click("Next page")
    tab.see("59", "th")
    tab.click("Delete this prefix …")
    tab.see("Delete 60 keys?")
    assert shared.client.count(prefix="old") == 61
    tab.click("Delete 60 keys")
    tab.see("Deleted 60 keys.")
    assert shared.client.count(prefix="old") == 1
    assert shared.console.post("delete?prefix=").status == 400


def test_key_of_a_keyspace_has_a_history(tab: Tab, shared: Setup) -> None:
    shared.cluster.create_keyspace()
    for value in ("draft", "final"):
        shared.client.put("etcd/{default}page", value)
    tab.open(shared.console, f"key?key={quote('etcd/{default}page')}")
    tab.click("Show the history")
    tab.see("draft", "#history")


def test_activity_names_a_contended_key_and_the_holder_of_a_lock(tab: Tab, shared: Setup) -> None:
    tab.open(shared.console, "playground")
    tab.click("Start contended")
    tab.see("running", "#load-contended")
    tab.check_accessibility()
    try:
        tab.click("Activity")
        tab.see(HOT_KEY, "#contended")
        tab.see("admin", "#users")
    finally:
        shared.console.post("playground", "action=stop-load&target=contended")
    with shared.client.lock("nightly", value=MARKUP, ttl=60):
        shared.client.txn().then(kvclient.Put("lock/{nightly}/", "next in line", sequential=True)).commit()
        tab.see(MARKUP, "#locks")
        tab.see("next in line", "#locks")
        tab.see("lock/{nightly}", "#leases")
        tab.check_accessibility()
    tab.see("No write was superseded")


@pytest.mark.parametrize(
    ("fault", "waits"), [("disk", ("fsync on n", "WAL on n", "WAL write on n")), ("link", ("network",))]
)
def test_latency_names_a_slow_disk_or_link(
    tab: Tab, shared: Setup, fault: str, waits: tuple[str, ...]
) -> None:
    """Two nodes are slow, because a quorum does not wait for a single slow node."""
    tab.open(shared.console, "playground")
    if "needs fault injection" in tab.page.inner_text("#processes"):
        tab.click("Enable it and restart the nodes")
    tab.see("The cluster is healthy")
    for node in ("n1", "n2"):
        tab.click(f"Slow {fault} {node}")
        tab.see(f"Heal {node}")
    since_ms = shared.client.put("slow/first", "x").served.hlc >> 16
    for number in range(8):
        shared.client.put(f"slow/{number}", "x")
    for node in ("n1", "n2"):
        tab.click(f"Heal {node}")
    tab.page.goto(shared.console.address(f"latency?refresh=1&operation=put&from={since_ms}&min=100"))
    assert any(wait in tab.page.inner_text("#waits tbody tr") for wait in waits)
    tab.page.locator("a.request").first.click()
    tab.see("Put took", ".why")
    tab.see("admin", "#participants")
    tab.click("‹ Latency")
    tab.see("The selected", "#selected")
    assert tab.page.input_value("[name=operation]") == "put"


def test_heat_map_is_selected_by_mouse_and_keyboard_and_leads_to_a_transaction(
    tab: Tab, shared: Setup
) -> None:
    keys = [f"spread/{number}" for number in range(12)]
    since = datetime.now(UTC).isoformat()  # Other tests run transactions on other shards.
    for _ in range(60):  # One in five is traced.
        shared.client.txn().then(*(kvclient.Put(key, "x") for key in keys)).commit()
    tab.open(shared.console, "latency?refresh=1")
    tab.see("The slowest", "#selected")
    tab.check_accessibility()
    tab.page.select_option("[name=operation]", "txn")
    tab.click("Filter")
    tab.page.wait_for_url("**/latency?operation=txn*")
    tab.page.focus("#heat-map")
    tab.page.keyboard.press("ArrowUp")
    tab.page.keyboard.press("Enter")
    tab.see("The area is empty")
    tab.page.wait_for_load_state()
    box = tab.page.locator("#heat-map").bounding_box()
    assert box is not None
    tab.page.mouse.move(box["x"] + box["width"] - 2, box["y"] + 2)
    tab.page.mouse.down()
    tab.page.mouse.move(box["x"] + 2, box["y"] + box["height"] - 2)
    tab.page.mouse.up()
    tab.see("Where their time went")
    selected, total = (word for word in tab.page.inner_text("#selected h2").split() if word[0].isdigit())
    assert (selected, "operation=txn" in tab.page.url) == (total, True)
    where = "sampled_by=sampled,operation=txn"
    listed = kvctl(shared.cluster, "trace", "list", "--since", since, "--where", where)
    tab.page.fill("[name=id]", next(one["trace_id"] for one in listed["requests"] if one["shard"] is None))
    tab.click("Open")
    tab.see("prepare", "#participants")
    shards = (
        tab.page.locator("#participants tr", has_text="prepare").locator("td:nth-child(2)").all_inner_texts()
    )
    assert {int(shard) for shard in shards} == {shared.client.locate(key).shard for key in keys}
    tab.check_accessibility()


def test_saved_report_shows_the_same_views_without_a_server(tab: Tab, shared: Setup, tmp_path: Path) -> None:
    for number in range(60):
        shared.client.put(f"saved/{number}", "x")
    report = tmp_path / "report.html"
    command = [
        sys.executable,
        "-m",
        "kvctl",
        "report",
        "-d",
        shared.cluster.directory,
        "-t",
        "120",
        "-n",
        "3",
    ]
    subprocess.run([*command, "-o", report], check=True)
    tab.page.goto(report.as_uri())
    tab.see("n3", "#nodes")
    tab.see("put strong", "#latency")
    tab.page.locator("summary.request").first.click()
    tab.page.locator(".waterfall").first.wait_for()
    tab.check_accessibility()
    tab.page.set_viewport_size({"width": 400, "height": 800})
    assert tab.page.evaluate("document.documentElement.scrollWidth") <= 400


def test_restricted_user_sees_only_its_own_keys(tab: Tab, shared: Setup) -> None:
    kvctl(shared.cluster, "role", "set", "shop", "--write", "shop/")
    harness.until(lambda: not kvctl(shared.cluster, "user", "set", "shop", "shop")["unconfirmed"])
    shared.client.put_many({"shop/cart": "apples", "secret": "pears"})
    with (
        mock.patch.dict(os.environ, {DIRECTORY_VARIABLE: str(shared.certificates / "shop")}),
        running_console("-e", ",".join(shared.cluster.endpoints), "--timeout", 10) as console,
    ):
        tab.open(console)
        tab.see("You may not see the status.")
        tab.see("read-only", "#status")
        tab.click("Browse your keys")
        tab.click("shop/")
        tab.click("cart")
        tab.see("apples", "pre")
        assert tab.page.locator("textarea").count() == 0
        assert console.get("key?key=secret").status == 403
        tab.click("Latency")
        tab.see("Access was denied.")
        tab.click("Activity")
        tab.see("You may not see this", "#transactions")

        def is_listed() -> bool:
            for key in ("secret", "shop/cart"):
                shared.client.get(key)
            return "shop/cart" in tab.page.inner_text("#busiest")

        harness.until(is_listed)
        assert "secret" not in tab.page.inner_text("main")
        tab.check_accessibility()
    tab.see("kvctl ui does not respond", "#offline")


def test_console_follows_a_failover_and_stays_useful_without_a_majority(tab: Tab, shared: Setup) -> None:
    shared.client.put("kept", "still readable")
    harness.await_agreement(shared.cluster)
    try:
        tab.open(shared.console, "playground")
        tab.click("Pause n1")
        tab.see("n1 does not respond")
        tab.click("Resume n1")
        tab.see("The cluster is healthy")
        tab.click("Kill n1")
        tab.see("n1 does not respond, but every shard has a leader.")
        tab.see("n1 failed", "#events")
        tab.click("Kill n2")
        tab.see("Start n2")
        tab.click("Overview")
        tab.see("Shards 0 to 3 have no leader, and n1 and n2 do not respond.")
        tab.see("start or reconnect n1 and n2")
        tab.check_accessibility()
        tab.click("Keys")
        tab.click("kept")
        tab.see("still readable", "pre")
        tab.see("This may be stale.")
        tab.page.goto(shared.console.address("latency?refresh=1"))
        tab.see("the spans of n1 are missing")
        tab.click("Activity")
        tab.see("May be stale", "#locks")
        tab.see("n1 and n2 did not respond", "#transactions")
        tab.click("Playground")
        tab.click("Kill n3")
        tab.click("Overview")
        tab.see("No node responds.")
        tab.see("Stale for", "#nodes")
        tab.see("Start the playground's nodes")
    finally:
        shared.cluster.up()
    tab.see("The cluster is healthy")
