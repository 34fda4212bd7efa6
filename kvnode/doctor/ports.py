"""Checks that the node's ports are free or already used by the node itself.

The check binds each port without listening, so no client can connect to the doctor. Both the doctor and the
node set SO_REUSEADDR, so a node that starts during the check can still bind its port.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from kvcommon import portable
from kvcommon.addresses import as_target
from kvnode.config.settings import Config
from kvnode.doctor.finding import Finding, ok, problem, warning
from kvnode.doctor.peers import is_member
from kvnode.doctor.probe import ProbeFailure, ProbeOutcome
from kvnode.doctor.target import Target
from kvnode.types import Seconds
from kvwire.core import addresses

PORT = "port"
METRICS_PORT = "metrics port"
ETCD_PORT = "etcd port"
METRICS_MAX: Seconds = 1.0
_UNPRIVILEGED = portable.PROC / "sys/net/ipv4/ip_unprivileged_port_start"
_TCP_LISTEN = "0A"
"""The LISTEN state in /proc/net/tcp (include/net/tcp_states.h)."""


async def check_ports(target: Target, answer: ProbeOutcome) -> list[Finding]:
    """Check `node.listen`, `metrics.listen` and `etcd.listen`. `answer` is the probe of `node.listen`."""
    findings = [check_port(target, answer)]
    if target.config.metrics.listen:
        findings.append(await _check_metrics_port(target))
    is_running = bool(target.pid) or is_member(target.config, target.config.node.name, answer)
    return findings + [_check_etcd_port(target, name, is_running) for name in target.config.etcd.listen]


def check_port(target: Target, answer: ProbeOutcome) -> Finding:
    """Check that the node can listen, or already listens, on its port. `answer` is the probe of that port."""
    listen = target.config.node.listen
    error = bind(listen)
    if error is None:
        if target.pid:
            found = (
                f"{listen} is free, although process {target.pid} holds the data directory: the node is "
                "starting, or listens on another address"
            )
            advice = "Check the node's log, and restart it if the configuration has changed"
            return warning(PORT, found, advice)
        return _check_free_port(target, PORT, listen, "node.listen")
    if error.errno != errno.EADDRINUSE:
        return _bind_problem(PORT, listen, "node.listen", error)
    if target.pid and isinstance(answer, ProbeFailure) and answer.is_new:
        return ok(PORT, f"{listen} is in use by this node, which has not joined a cluster yet")
    return assess_port_in_use(target.config, answer, describe_listener(listen))


def assess_port_in_use(config: Config, answer: ProbeOutcome, process: str) -> Finding:
    """Return the finding for a port that is in use. `process` describes the listener, if known."""
    listen = config.node.listen
    by = f" by {process}" if process else ""
    advice = (
        "Stop that process. If this node has not joined a cluster yet, you can instead change its port "
        "(node.listen, cluster.members)"
    )
    if isinstance(answer, ProbeFailure) and answer.advice:
        return problem(PORT, f"{listen} is in use{by}, and {answer.reason}", answer.advice)
    if isinstance(answer, ProbeFailure):
        return problem(PORT, f"{listen} is in use{by}, and no kvnode responds there: {answer.reason}", advice)
    if not is_member(config, config.node.name, answer):
        found = f"{listen} is in use{by}: node {answer.name} of cluster {answer.cluster_id}"
        return problem(PORT, found, advice)
    return ok(
        PORT, f"{listen} is in use by this node: kvnode {answer.version}, up for {_duration(answer.uptime)}"
    )


async def _check_metrics_port(target: Target) -> Finding:
    listen = target.config.metrics.listen
    if listen.endswith(":0"):
        return ok(METRICS_PORT, f"{listen}: the node picks a free port and logs it")
    error = bind(listen)
    if error is None:
        return _check_free_port(target, METRICS_PORT, listen, "metrics.listen")
    if error.errno != errno.EADDRINUSE:
        return _bind_problem(METRICS_PORT, listen, "metrics.listen", error)
    found = await metrics_of(reachable(listen))
    if found == target.config.node.name:
        return ok(METRICS_PORT, f"{listen} is in use by this node")
    process = describe_listener(listen)
    user = f"node {found}" if found else process or "another process"
    advice = "Stop it, or set metrics.listen to another port"
    return problem(METRICS_PORT, f"{listen} is in use by {user}", advice)


def _check_etcd_port(target: Target, keyspace: str, is_running: bool) -> Finding:
    listen = target.config.etcd.listen[keyspace]
    setting = f"etcd.listen.{keyspace}"
    error = bind(listen)
    if error is None:
        return _check_free_port(target, ETCD_PORT, listen, setting)
    if error.errno != errno.EADDRINUSE:
        return _bind_problem(ETCD_PORT, listen, setting, error)
    process = describe_listener(listen)
    # Only the node's user and root can see whose socket it is. A running node has bound all of its ports.
    if is_running and (not process or process.startswith(f"process {target.pid} ")):
        return ok(ETCD_PORT, f"{listen} is in use by this node, for keyspace {keyspace}")
    advice = f"Stop it, or set {setting} to another port"
    return problem(ETCD_PORT, f"{listen} is in use by {process or 'another process'}", advice)


def _check_free_port(target: Target, name: str, listen: str, setting: str) -> Finding:
    port = int(listen.rpartition(":")[2])
    lowest = _lowest_unprivileged()
    if port < lowest and target.uid != 0:
        found = (
            f"{listen} is free, but below {lowest}: only root may listen there, and the node runs as "
            f"{target.user}"
        )
        advice = f"Set {setting} to port {lowest} or higher, or give the unit CAP_NET_BIND_SERVICE"
        return problem(name, found, advice)
    return ok(name, f"{listen} is free")


def _bind_problem(name: str, listen: str, setting: str, error: OSError) -> Finding:
    if error.errno == errno.EADDRNOTAVAIL:
        found = f"{listen} is not currently an address of this host"
        return problem(name, found, f"Correct {setting}, or bring the network up before the node")
    return problem(name, f"cannot listen on {listen}: {error.strerror or error}", f"Correct {setting}")


def bind(listen: str) -> OSError | None:
    """Try to bind the address. Return the error, or None on success."""
    try:
        for sock in addresses.listen(addresses.parse(as_target(listen)), reuse_port=False):
            sock.close()
    except OSError as error:
        return error
    return None


def reachable(listen: str) -> str:
    """Return an address at which this host can reach `listen`, with loopback in place of a wildcard."""
    host, _, port = listen.rpartition(":")
    return f"{ {'0.0.0.0': '127.0.0.1', '[::]': '[::1]'}.get(host, host) }:{port}"


async def metrics_of(address: str) -> str:
    """Return the name of the node that serves metrics at "host:port", or "" if no node does."""
    host, _, port = address.rpartition(":")
    try:
        async with asyncio.timeout(METRICS_MAX):
            reader, writer = await asyncio.open_connection(host.strip("[]"), int(port))
            try:
                writer.write(f"GET / HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
                page = await reader.read(4096)
            finally:
                writer.close()
    except OSError, TimeoutError:
        return ""
    match = re.search(rb"<title>kvnode ([A-Za-z0-9_.-]{1,63})(?:~[0-9]+)?</title>", page)
    return match[1].decode() if match else ""


def describe_listener(listen: str, proc: Path = portable.PROC) -> str:
    """Describe the process that listens on the port, such as "process 17 (nginx)".

    Return "" if it is unknown.
    """
    wanted = {
        f"socket:[{inode}]" for name in ("tcp", "tcp6") for inode in _listening(proc / "net" / name, listen)
    }
    for entry in sorted(proc.glob("[0-9]*")) if wanted else ():
        try:
            if any(os.readlink(descriptor) in wanted for descriptor in (entry / "fd").iterdir()):
                return f"process {entry.name} ({(entry / 'comm').read_text().strip()})"
        except OSError:
            continue
    return ""


def _listening(table: Path, listen: str) -> Iterator[str]:
    """Yield the inodes of the listening sockets in a /proc/net table that conflict with `listen`."""
    host, _, port = listen.rpartition(":")
    try:
        lines = table.read_text().splitlines()[1:]
    except OSError:
        return
    for words in (line.split() for line in lines):
        address, _, number = words[1].rpartition(":")
        is_listening = words[3] == _TCP_LISTEN and int(number, 16) == int(port)
        if is_listening and _overlap(host.strip("[]"), decode_address(address)):
            yield words[9]


def decode_address(text: str) -> str:
    """Decode an address from /proc/net/tcp or tcp6, which consists of 32-bit words in host byte order."""
    words = (int(text[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(text), 8))
    family = socket.AF_INET if len(text) == 8 else socket.AF_INET6
    return socket.inet_ntop(family, b"".join(words)).removeprefix("::ffff:")


def _overlap(wanted: str, held: str) -> bool:
    """Return True if the two listen addresses conflict. A host name is assumed to match any address."""
    is_name = not re.fullmatch(r"[0-9.]+|[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*", wanted)
    return is_name or wanted == held or bool({wanted, held} & {"0.0.0.0", "::"})


def _lowest_unprivileged() -> int:
    try:
        return int(_UNPRIVILEGED.read_text())
    except OSError, ValueError:
        return 1024


def _duration(seconds: Seconds) -> str:
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
