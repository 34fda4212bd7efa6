"""Tests that a user who knows only the time of an incident finds its cause, after a restart of all nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import pytest

from kvapi.v1 import observability_pb2 as pb
from kvctl.cli.time_args import Bounds
from kvctl.history import read_history
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.remote.faults import disk_fault, link_fault
from tests.console.tab import Tab
from tests.support import harness, incidents
from tests.support.console import Console, running_console
from tests.support.secured import kvctl, secured

CAUSES = {
    "one slow disk": ("n1 had a slow disk",),
    "two slow disks": ("n2 had a slow disk", "n3 had a slow disk"),
    "slow link": ("n1 had a slow network link to n2",),
    "CPU quota": ("n2 had pauses or too little CPU time", "n3 had pauses or too little CPU time"),
    "contended key": (f"key '{incidents.HOT_KEY}'",),
    "flooding user": ("user importer",),
}


@dataclass
class Night:
    """A console, and the times of day between which each incident has happened."""

    console: Console
    times: dict[str, tuple[str, str]]


def has_recorded(cluster: Playground, from_ms: int, words: tuple[str, ...]) -> bool:
    time.sleep(0.5)  # Frequent queries would be a load of their own.
    with Admin(cluster.endpoints, 30) as admin:
        episodes = read_history(admin, Bounds(from_ms)).episodes
    texts = [each.text for each in episodes if each.episode.cause != pb.EPISODE_CAUSE_DEGRADED]
    return all(any(wanted in text for text in texts) for wanted in words)


@pytest.fixture(scope="module")
def night(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Night]:
    """Cause each incident until the nodes have recorded it, and then kill and restart them."""
    with secured(tmp_path_factory.mktemp("incidents"), {"faults.enabled": True}, "kvwire") as (
        cluster,
        authority,
    ):
        kvctl(cluster, "role", "set", "import", "--write", "import/")
        harness.until(lambda: not kvctl(cluster, "user", "set", "importer", "import")["unconfirmed"])
        faults = {
            "one slow disk": incidents.injected(cluster, disk_fault(delay_ms=150), "n1"),
            "two slow disks": incidents.injected(cluster, disk_fault(delay_ms=150), "n2", "n3"),
            "slow link": incidents.injected(cluster, link_fault("n2", delay_ms=150), "n1"),
            "CPU quota": incidents.short_of_cpu(cluster, "n2", "n3"),
            "contended key": incidents.contended_key(cluster),
            "flooding user": incidents.flood(cluster, authority.issue("user", "importer")),
        }
        times = {}
        with incidents.ordinary_load(cluster):
            for name, fault in faults.items():
                began_s = time.time()
                with fault:
                    is_recorded = partial(has_recorded, cluster, int(began_s * 1000), CAUSES[name])
                    harness.until(is_recorded, what=f"an episode of the {name}")
                since, until = (
                    time.strftime("%H:%M:%S", time.gmtime(at_s)) for at_s in (began_s, time.time())
                )
                times[name] = (since, until)
        cluster.kill_all(cluster.names)
        cluster.up()
        with running_console("--dir", cluster.directory, "--timeout", 10) as console:
            yield Night(console, times)


def test_each_cause_is_one_click_away_and_leads_to_the_traces_of_its_time(tab: Tab, night: Night) -> None:
    for name, (since, until) in night.times.items():
        tab.open(night.console)
        tab.page.get_by_label("From").fill(since)
        tab.page.get_by_label("to", exact=True).fill(until)
        tab.click("Show")
        tab.page.wait_for_url("**/overview?since=*")
        for words in CAUSES[name]:
            tab.see(words, "#episodes")
        tab.click("Explain")
        tab.see("Where their time went")
        assert tab.page.input_value("[name=since] >> nth=0") == since
        if name == "two slow disks":
            assert any(words in tab.page.inner_text("#waits") for words in ("fsync on n", "WAL write on n"))
            tab.page.locator("a.request").first.click()
            tab.see("fsync", ".waterfall")

    tab.open(night.console)
    tab.page.wait_for_function(
        "() => charts.size && [...charts.values()].every(one => one.data[0].length > 5)"
    )
    box = tab.page.locator("#chart-latency .u-over").bounding_box()
    assert box is not None
    tab.page.mouse.move(box["x"] + 5, box["y"] + 20)
    tab.page.mouse.down()
    tab.page.mouse.move(box["x"] + box["width"] - 5, box["y"] + 20, steps=3)
    tab.page.mouse.up()
    tab.page.wait_for_url("**/overview?since=*&until=*")
    tab.page.locator("#nodes").get_by_role("link", name="n2").click()
    tab.see("n2 had a slow disk", "#episodes")
    assert "until=" in tab.page.url
    tab.see("Fsync time")
    tab.check_accessibility()

    tab.page.set_viewport_size({"width": 420, "height": 800})
    for page, part in (
        ("overview", "#episodes"),
        ("latency", "#waits"),
        ("node?name=n1", "#chart-cpu canvas"),
    ):
        tab.page.goto(night.console.address(page))
        tab.page.wait_for_selector(part)
        assert tab.page.evaluate("document.documentElement.scrollWidth") <= 420
    assert [night.console.get(page).status for page in ("node?name=n9", "overview?since=soon")] == [404, 400]
