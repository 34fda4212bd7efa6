"""Measure the console in Chromium against its targets.

- The first page shows the nodes within 1 s, and a killed leader is shown within 2 s.
- A page of the key browser takes as long with a million keys as with a thousand.
- An open overview and an open activity page, which turns on the sampling, cost less than 3 % of throughput.

A browser would compete with the nodes for this machine's cores. For the last target, a thread
therefore requests the pages as often as a browser does. The console itself runs on this machine. The
benchmark needs Playwright and Chromium.

Example:
    python -m benchmarks console --rounds 5 --keys 1000000
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import statistics
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import kvclient
from benchmarks.measure import machine, summary, verdict
from benchmarks.systems import Kvnode
from benchmarks.throughput import closed_loop
from kvctl.playground.cluster import Playground
from tests.support.console import Console, running_console

DEFAULTS = {"rounds": 5, "callers": 64, "seconds": 10.0}
FIRST_PAGE_S_MAX = 1.0
KILL_S_MAX = 2.0
BROWSE_RATIO_MAX = 1.25
COST_MAX = 0.03
FEW_KEYS = 1000
SAMPLES = 30
POLLS = ("overview", "status", "status", "activity", "overview", "status", "status")
"""The requests that the two tabs make in two seconds."""


def in_browser(kvnode: Kvnode, rounds: int) -> tuple[list[float], list[float]]:
    """Return the seconds until a new console shows the nodes, and until it shows a killed leader."""
    from playwright.sync_api import sync_playwright

    playground = kvnode.playground
    first_page: list[float] = []
    kills: list[float] = []
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
    ):
        for number in range(rounds):
            with running_console("--dir", playground.directory) as console, browser.new_context() as context:
                page = context.new_page()
                began = time.monotonic()
                page.goto(console.url, wait_until="commit")
                page.wait_for_selector("#nodes")
                first_page.append(time.monotonic() - began)
                time.sleep(1 + number / rounds)  # Each kill falls into another phase of the polling.
                leader = playground.leaders()[0]
                began = time.monotonic()
                playground.kill(leader)
                page.wait_for_function("() => document.querySelector('#nodes .pill.bad')")
                kills.append(time.monotonic() - began)
            playground.start(leader)
            kvnode.wait_for_preferred_leaders()
    return first_page, kills


def browsing(playground: Playground, first: int, last: int) -> float:
    """Write the keys from `first` to `last`, and return the median seconds for three pages of keys."""
    with kvclient.connect_sync(f"{playground.uri}?timeout=60") as client:
        for start in range(first, last, 10_000):
            client.put_many(
                {f"many/{number:07}": "x" * 32 for number in range(start, min(last, start + 10_000))}
            )
    pages = ("keys", "keys?prefix=many/", f"keys?prefix=many/&start=many/{last // 2:07}")
    seconds = []
    with running_console("--dir", playground.directory) as console:
        for _ in range(SAMPLES):
            began = time.monotonic()
            assert all("many/" in console.get(page).text for page in pages)
            seconds.append(time.monotonic() - began)
    return statistics.median(seconds)


@contextmanager
def open_tabs(console: Console) -> Iterator[None]:
    """Request the overview and the activity page during the block, as two open tabs do."""
    stop = threading.Event()

    def poll() -> None:
        while not stop.is_set():
            for page in POLLS:
                console.get(page, HX_Request="true")
                stop.wait(2 / len(POLLS))

    thread = threading.Thread(target=poll)
    console.get("overview")
    console.get("activity")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def throughput(options: argparse.Namespace, has_console: bool) -> float:
    """Return the operations per second of a new cluster. An old one could still be sampling."""

    def run(seconds: float) -> float:
        mix = "mixed (half strong puts, half strong gets)"
        return (
            asyncio.run(closed_loop(kvnode.playground.uri, mix, options.callers, seconds, 100))[1] / seconds
        )

    with Kvnode(options.python) as kvnode:
        run(1.0)
        if not has_console:
            return run(options.seconds)
        with running_console("--dir", kvnode.playground.directory) as console, open_tabs(console):
            return run(options.seconds)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=int, default=1_000_000, help="the number of keys to browse")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    with Kvnode(options.python) as kvnode:
        first_page, kills = in_browser(kvnode, options.rounds)
        few_s = browsing(kvnode.playground, 0, FEW_KEYS)
        many_s = browsing(kvnode.playground, FEW_KEYS, options.keys)
    rates: dict[bool, list[float]] = {False: [], True: []}
    for number in range(options.rounds):
        for has_console in (False, True) if number % 2 else (True, False):
            rates[has_console].append(throughput(options, has_console))
    cost = 1 - statistics.median(rates[True]) / statistics.median(rates[False])
    print(machine())
    print(summary("first page", first_page, "s"))
    print(summary("killed leader", kills, "s"))
    print(f"three pages of keys: {few_s:.3f} s with {FEW_KEYS:,} keys, {many_s:.3f} s with {options.keys:,}")
    print(summary("without the console", rates[False], "operations/s"))
    print(summary("with the console", rates[True], "operations/s"))
    return verdict(
        {
            f"the first page appears within {FIRST_PAGE_S_MAX} s": max(first_page) < FIRST_PAGE_S_MAX,
            f"a killed leader is shown within {KILL_S_MAX} s": max(kills) < KILL_S_MAX,
            f"browsing takes {many_s / few_s:.2f} times as long, at most {BROWSE_RATIO_MAX}": (
                many_s / few_s <= BROWSE_RATIO_MAX
            ),
            f"the console costs {cost:.1%} of throughput, less than {COST_MAX:.0%}": cost < COST_MAX,
        }
    )
