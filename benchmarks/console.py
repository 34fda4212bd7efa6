"""Measure the console against its targets. The benchmark needs Playwright, Chromium and a C compiler.

- Chromium shows the nodes within 1 s after it opens the printed URL, and a killed leader within 2 s.
- The key browser is as fast with a million keys as with a thousand. Two clusters are browsed in turn.
- An open overview and an open activity page, which turns on the sampling, cost less than 3 % of throughput.

For the last target, two clusters take turns under a saturating load of strong puts or strong gets, and only
one has a console. They swap roles halfway, which cancels any difference between them. Throughput is counted
per CPU second of the nodes, because the console shares this machine's cores but is no part of the cluster.
A thread requests the pages in place of a browser. The target is undecided if the 95 % confidence interval
contains it.

Example:
    python -m benchmarks console --rounds 5 --keys 1000000 --pairs 32
"""

from __future__ import annotations

import argparse
import itertools
import math
import shutil
import statistics
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import kvclient
from benchmarks.loaders import Failed
from benchmarks.measure import machine, process_cpu_s, summary, verdict
from benchmarks.systems import GET_STRONG, PUT_STRONG, Kvnode
from kvnode.observability.activity import SAMPLED_FOR_S
from tests.support.console import Console, running_console

DEFAULTS = {"rounds": 5, "callers": 96, "seconds": 1.0}
FIRST_PAGE_S_MAX = 1.0
KILL_S_MAX = 2.0
BROWSE_RATIO_MAX = 1.25
COST_MAX = 0.03
FEW_KEYS = 1000
BROWSES_PER_ROUND = 10
CONNECTIONS = 6
POLLS = ("overview", "status", "status", "activity", "overview", "status", "status")
POLLS_S = 2.0
"""The requests that the two tabs make, and the time in which they make them."""
# Playwright evaluates these at every frame. It would look for a selector only every half second.
SHOWS_NODES = "() => document.querySelector('#nodes .pill')"
SHOWS_NO_FAILURE = "() => !document.querySelector('#nodes .pill.bad')"
SHOWS_FAILURE = """address => [...document.querySelectorAll('#nodes .pill.bad')]
    .some(pill => pill.closest('tr').textContent.includes(address))"""


def in_browser(kvnode: Kvnode, rounds: int) -> tuple[list[float], list[float], list[float]]:
    """Return the seconds until a new console responds, then shows the nodes, and shows a killed leader."""
    from playwright.sync_api import sync_playwright

    playground = kvnode.playground
    starts: list[float] = []
    first_pages: list[float] = []
    kills: list[float] = []
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
    ):
        for number in range(rounds):
            page = browser.new_page()  # It exists first, so that the console gets no time to prepare.
            started = time.monotonic()
            with running_console("--dir", playground.directory) as console, page:
                opened = time.monotonic()
                page.goto(console.url, wait_until="commit")
                page.wait_for_function(SHOWS_NODES)
                first_pages.append(time.monotonic() - opened)
                starts.append(opened - started)
                page.wait_for_function(SHOWS_NO_FAILURE)
                time.sleep(1 + number / rounds)  # Each kill falls into another phase of the polling.
                leader = playground.node(playground.leaders()[0])
                killed = time.monotonic()
                playground.kill(leader.name)
                page.wait_for_function(SHOWS_FAILURE, arg=leader.address)
                kills.append(time.monotonic() - killed)
            playground.start(leader.name)
            kvnode.wait_for_preferred_leaders()
    return starts, first_pages, kills


def fill(kvnode: Kvnode, keys: int) -> None:
    with kvclient.connect_sync(f"{kvnode.playground.uri}?timeout=60") as client:
        for start in range(0, keys, 10_000):
            numbers = range(start, min(keys, start + 10_000))
            client.put_many({f"many/{number:07}": "x" * 32 for number in numbers})


def browse_s(console: Console, keys: int) -> float:
    """Return the seconds for the list of folders, the first page of a folder, and a page in its middle."""
    middle = f"many/{keys // 2:07}"
    links = {
        "keys": "keys?prefix=many/",
        "keys?prefix=many/": "key?key=many/0000000",
        f"keys?prefix=many/&start={middle}": f"key?key={middle}",
    }
    began = time.monotonic()
    for page, link in links.items():
        if f'href="{link}"' not in console.get(page).text:
            raise Failed(f"the page {page} has no link to {link}")
    return time.monotonic() - began


def browsing(few: Kvnode, many: Kvnode, keys: int, rounds: int) -> tuple[list[float], list[float]]:
    """Fill both clusters, and return the results of `browse_s` for each."""
    fill(few, FEW_KEYS)
    fill(many, keys)
    few_s: list[float] = []
    many_s: list[float] = []
    with (
        running_console("--dir", few.playground.directory) as few_console,
        running_console("--dir", many.playground.directory) as many_console,
    ):
        turns = [(few_s, few_console, FEW_KEYS), (many_s, many_console, keys)]
        for _ in range(rounds * BROWSES_PER_ROUND):
            for seconds, console, count in turns:
                seconds.append(browse_s(console, count))
            turns.reverse()
    return few_s, many_s


@contextmanager
def open_tabs(console: Console) -> Iterator[None]:
    """Request the overview and the activity page during the block, as two open tabs do."""
    stop = threading.Event()

    def poll() -> None:
        due = time.monotonic()
        for page in itertools.cycle(POLLS):
            console.get(page, HX_Request="true")
            due += POLLS_S / len(POLLS)
            if stop.wait(due - time.monotonic()):
                return

    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            yield
        finally:
            stop.set()
        polling.result()
    if "Estimates per second" not in console.get("activity").text:
        raise Failed("the nodes have not sampled; check that --python has a build with Cluster.Activity")


def throughput(kvnode: Kvnode, operation: str, options: argparse.Namespace) -> float:
    """Run one load, and return a rate that is proportional to the operations per CPU second of the nodes."""
    pids = kvnode.pids
    before_s = sum(map(process_cpu_s, pids))
    found = kvnode.load(operation, CONNECTIONS, max(1, options.callers // CONNECTIONS), options.seconds, 100)
    if found["bad"] or found["transport_errors"] or not found["good"]:
        raise Failed(f"calls have failed: {found}")
    return float(found["good"]) / (sum(map(process_cpu_s, pids)) - before_s)


def compare(watched: Kvnode, other: Kvnode, options: argparse.Namespace) -> tuple[list[float], float]:
    """Return the logarithm of the ratio of throughputs for each pair of loads, and the console's cores."""
    ratios = []
    with running_console("--dir", watched.playground.directory) as console, open_tabs(console):
        turns = [watched, other]
        for kvnode in turns:
            throughput(kvnode, PUT_STRONG, options)  # This writes the keys, and warms up the nodes.
        began = time.monotonic()
        before_s = process_cpu_s(console.process.pid)
        for number in range(options.pairs):
            operation = (PUT_STRONG, GET_STRONG)[number // 2 % 2]
            rates = {kvnode: throughput(kvnode, operation, options) for kvnode in turns}
            ratios.append(math.log(rates[watched] / rates[other]))
            turns.reverse()
        return ratios, (process_cpu_s(console.process.pid) - before_s) / (time.monotonic() - began)


def cost_of(first: Sequence[float], second: Sequence[float]) -> tuple[float, float, float]:
    """Return the cost and the bounds of its 95 % confidence interval, from the ratios of both halves."""
    # A median would ignore work that falls into only some of the loads.
    mean = (statistics.fmean(first) + statistics.fmean(second)) / 2
    error = math.sqrt(sum(statistics.variance(half) / len(half) for half in (first, second))) / 2
    return 1 - math.exp(mean), 1 - math.exp(mean + 2 * error), 1 - math.exp(mean - 2 * error)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=int, default=1_000_000, help="the number of keys to browse")
    parser.add_argument("--pairs", type=int, default=32, help="the pairs of loads in each half, at least 2")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark. Return 0 if it shows that all targets are met."""
    print(machine(), flush=True)
    with Kvnode(options.python) as one, Kvnode(options.python) as another:
        first, first_cores = compare(one, another, options)
        sampled_until = time.monotonic() + SAMPLED_FOR_S + 2
        with Kvnode(options.python) as few:
            starts, first_pages, kills = in_browser(few, options.rounds)
            print(summary("start of kvctl ui", starts, "s"))
            print(summary("first page after that", first_pages, "s"))
            print(summary("killed leader", kills, "s"), flush=True)
            with Kvnode(options.python) as many:
                few_s, many_s = browsing(few, many, options.keys, options.rounds)
        print(summary(f"three pages of {FEW_KEYS:,} keys", few_s, "s"))
        print(summary(f"three pages of {options.keys:,} keys", many_s, "s"), flush=True)
        time.sleep(max(0, sampled_until - time.monotonic()))
        second, second_cores = compare(another, one, options)
    cost, low, high = cost_of(first, second)
    ratio = statistics.median(many_s) / statistics.median(few_s)
    print(f"kvctl ui itself: {(first_cores + second_cores) / 2:.3f} cores")
    claims = {
        f"the first page appears within {FIRST_PAGE_S_MAX} s": max(first_pages) < FIRST_PAGE_S_MAX,
        f"a killed leader is shown within {KILL_S_MAX} s": max(kills) < KILL_S_MAX,
        f"browsing takes {ratio:.2f} times as long, at most {BROWSE_RATIO_MAX}": ratio <= BROWSE_RATIO_MAX,
    }
    claim = f"the console costs {cost:.1%} ({low:.1%} to {high:.1%}) of throughput, less than {COST_MAX:.0%}"
    if low < COST_MAX <= high:
        verdict(claims)
        print(f"UNDECIDED  {claim}; pass more --pairs")
        return 1
    return verdict(claims | {claim: high < COST_MAX})
