"""Runs the proxies of docs/proxies.md in front of a cluster, and emulates a slow link."""

from __future__ import annotations

import asyncio
import re
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import pytest

from kvclient._backend import async_, sync
from kvctl.playground.cluster import Playground
from kvctl.playground.daemons import reserved_base_port
from tests.support import harness
from tests.support.programs import program

PAGE = Path(__file__).parents[2] / "docs" / "proxies.md"


def serve_probes(cluster: Playground, base_port: int) -> None:
    """Give the nodes consecutive ports for /readyz, from their next start."""
    for port, node in enumerate(cluster.nodes, base_port):
        with node.config_path.open("a") as config:
            config.write(f'\n[metrics]\nlisten = "127.0.0.1:{port}"\n')


def hide_members(cluster: Playground, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes' own addresses unreachable for the SDK, as they are from outside a private network."""
    hidden = cluster.endpoints
    for backend in (async_, sync):

        def open_channel(target: str, *more: object, original=backend.open_channel) -> object:  # type: ignore[no-untyped-def]
            return original("127.0.0.1:1" if target in hidden else target, *more)

        monkeypatch.setattr(backend, "open_channel", open_channel)


def _probe_port(config: Path) -> str | None:
    found = re.search(r'\[metrics\]\nlisten = ".*:(\d+)"', config.read_text())
    return found[1] if found else None


def _is_ready(config: Path) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{_probe_port(config)}/readyz", timeout=5):
            return True
    except urllib.error.HTTPError as refusal:
        refusal.close()
        return False


def _documented(language: str, cluster: Playground, port: int) -> str:
    [text] = re.findall(rf"(?s)```{language}\n(.*?)```", PAGE.read_text())
    for number, node in enumerate(cluster.nodes, 1):
        text = text.replace(f"10.0.0.{number}:7401", node.address)
        if probes := _probe_port(node.config_path):
            text = text.replace(f"{node.address} check port 9401", f"{node.address} check port {probes}")
    return str(text.replace("10.0.0.100:7401", f"127.0.0.1:{port}"))


@contextmanager
def _serving(port: int, log: Path, *command: object) -> Iterator[str]:
    def listens() -> bool:
        assert process.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with log.open("w") as output:
        process = subprocess.Popen(list(map(str, command)), stdout=output, stderr=output)
    try:
        harness.until(listens, what="the proxy's port")
        yield f"127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait()


@contextmanager
def haproxy(cluster: Playground, directory: Path) -> Iterator[str]:
    """Run HAProxy as documented, and yield its address. It logs to proxy.log in `directory`.

    HAProxy starts once all nodes are ready, because it skips a node for seconds after a failed check.
    """
    harness.until(lambda: all(_is_ready(node.config_path) for node in cluster.nodes), what="ready nodes")
    with reserved_base_port(1) as port:
        config = directory / "haproxy.cfg"
        config.write_text(_documented("haproxy", cluster, port))
        with _serving(port, directory / "proxy.log", program("haproxy"), "-db", "-f", config) as address:
            yield address


@contextmanager
def nginx(cluster: Playground, directory: Path, body_size_max: str = "0") -> Iterator[str]:
    """Run nginx as documented but for its limit on the size of requests, and yield its address."""
    with reserved_base_port(1) as port:
        site = _documented("nginx", cluster, port).replace("body_size 0", f"body_size {body_size_max}")
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
        config = directory / "nginx.conf"
        config.write_text(
            f"daemon off; pid {directory}/nginx.pid; events {{}} http {{ access_log off; {paths} {site} }}"
        )
        command = (program("nginx"), "-e", "stderr", "-c", config)
        with _serving(port, directory / "proxy.log", *command) as address:
            yield address


@asynccontextmanager
async def slow_link(target: str, bytes_per_s: int) -> AsyncIterator[str]:
    """Forward connections to `target` at a limited rate in each direction, and yield the link's address."""
    host, _, port = target.rpartition(":")
    tasks: list[asyncio.Task[None]] = []

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        try:
            with suppress(ConnectionError):
                while data := await source.read(bytes_per_s // 50):
                    sink.write(data)
                    await asyncio.sleep(len(data) / bytes_per_s)
        finally:
            sink.close()

    async def forward(near_reader: asyncio.StreamReader, near_writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(host, port)
        tasks.append(asyncio.create_task(copy(near_reader, far_writer)))
        tasks.append(asyncio.create_task(copy(far_reader, near_writer)))

    server = await asyncio.start_server(forward, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
