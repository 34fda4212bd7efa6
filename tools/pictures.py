"""Makes the pictures in docs/images/ from real runs of kvctl. Run it with `make pictures` on an idle machine.

The script records `kvctl demo`. It then puts a three-node playground under load, kills and restarts a node,
and takes pictures of the console and of one trace. The pictures are replaced only if all steps succeed.
`make bench` draws the remaining pictures, which are the benchmark charts.
"""

from __future__ import annotations

import errno
import json
import os
import pty
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from playwright.sync_api import sync_playwright

from kvctl.playground.cluster import Playground, free_base_port
from tests.support.console import running_console
from tools.terminal_svg import COLUMNS, Line, animation, still, without_spinners

IMAGES = Path(__file__).resolve().parents[1] / "docs" / "images"
BROWSERS = ("chromium", "chromium-browser", "google-chrome", "chrome")
PLAYGROUND = "playground"
"""The playground's directory. It is relative, so that no picture shows a path of this machine."""
LOAD = "--rate 300 --duration 60s --keys 1000 --no-load --mix read=50,write=25,txn=10,range=10,delete=5"
KILL_AFTER_S = 25
DOWN_S = 5
PHOTOGRAPH_AFTER_S = 25
DEMO_ROWS = 30
PAGE_WIDTH = 1200


@contextmanager
def kvctl(arguments: str, directory: Path, **streams: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run kvctl in `directory` during the block, and then wait for it. Exit if it fails.

    The command does not see the user's settings, and its temporary files and state stay in `directory`.
    """
    print(f"kvctl {arguments}", flush=True)
    environment = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ} | {
        "COLUMNS": str(COLUMNS),
        "LANG": "C.UTF-8",
        "TERM": "xterm",
        "TMPDIR": str(directory),
        "XDG_STATE_HOME": str(directory),
    }
    command = [sys.executable, "-m", "kvctl", *shlex.split(arguments)]
    with subprocess.Popen(command, cwd=directory, env=environment, **streams) as process:
        try:
            yield process
        except BaseException:
            process.send_signal(signal.SIGINT)  # An interrupted demo stops its nodes.
            process.wait()
            raise
    if process.returncode:
        sys.exit(f"kvctl {arguments} exited with code {process.returncode}. No picture was replaced.")


def record(arguments: str, directory: Path) -> list[Line]:
    """Run kvctl on a pseudo-terminal, and return the command line followed by the output."""
    output = [Line(0, f"\x1b[32m$\x1b[0m kvctl {arguments}")]
    reader, terminal = pty.openpty()
    began = time.monotonic()
    with open(reader, "rb") as screen, kvctl(arguments, directory, stdout=terminal):
        os.close(terminal)
        try:
            for line in screen:
                output.append(Line(time.monotonic() - began, line.decode()))
                sys.stdout.buffer.write(line)
                sys.stdout.flush()
        except OSError as error:
            if error.errno != errno.EIO:  # Linux reports the end of a terminal's output as EIO.
                raise
    return without_spinners(output)


def photograph_console(directory: Path, browser_path: str) -> dict[str, bytes]:
    """Kill and restart a node under load, and return screenshots of the console by file name.

    The playground's traces stay in `directory`.
    """
    settings = {"tracing.sample_ratio": 0.05}
    with (
        Playground.create(
            directory / PLAYGROUND, 3, free_base_port(3), shards=8, settings=settings
        ) as playground,
        running_console("--dir", playground.directory) as console,
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=browser_path) as browser,
    ):
        page = browser.new_page(viewport={"width": PAGE_WIDTH, "height": 800})

        def down_to(last: str) -> bytes:
            bottom = page.locator(last).first.evaluate("element => element.getBoundingClientRect().bottom")
            clip = {"x": 0, "y": 0, "width": PAGE_WIDTH, "height": bottom}
            return page.screenshot(full_page=True, clip=clip)

        page.goto(console.url)
        page.wait_for_selector("#nodes")
        with kvctl(f"bench -d {PLAYGROUND} {LOAD}", directory):
            time.sleep(KILL_AFTER_S)
            playground.kill("n3")
            time.sleep(DOWN_S)
            playground.start("n3")
            time.sleep(PHOTOGRAPH_AFTER_S)
            pictures = {"console.png": down_to("#timeline .events")}
        page.click("#shard-lanes summary")
        page.locator(".bar").evaluate("element => element.hidden = true")
        pictures["availability.png"] = page.locator("#timeline").screenshot()
        page.goto(console.address("latency"))
        return pictures | {"latency.png": down_to("a.request:nth-of-type(2)")}


def median_transaction(directory: Path) -> str:
    """Return the trace id of the randomly sampled cross-shard transaction with the median latency."""
    selection = "--operation txn --sampled-by sampled --where \"shard IS NULL AND error = ''\" --limit 1000"
    with kvctl(f"-o json trace list {PLAYGROUND} {selection}", directory, stdout=subprocess.PIPE) as listing:
        output, _ = listing.communicate()
    requests = json.loads(output)["requests"]
    return str(requests[len(requests) // 2]["trace_id"])


def main() -> None:
    """Make all pictures."""
    browser_path = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser_path is None:
        sys.exit("The pictures of the console need Chromium. On Debian, run: apt-get install chromium")
    with tempfile.TemporaryDirectory(prefix="kvnode-pictures-") as name:
        directory = Path(name)
        demo = record("demo", directory)
        pictures = photograph_console(directory, browser_path)
        waterfall = record(f"trace show {median_transaction(directory)[:12]} {PLAYGROUND}", directory)
    pictures["demo.svg"] = animation(demo, "A recording of kvctl demo", DEMO_ROWS).encode()
    pictures["waterfall.svg"] = still(waterfall, "The waterfall of a cross-shard transaction").encode()
    for name, content in pictures.items():
        (IMAGES / name).write_bytes(content)
        print(f"docs/images/{name}: {len(content) // 1000} kB")


if __name__ == "__main__":
    main()
