"""Parses, resolves and binds gRPC target addresses.

The supported forms are "host:port", "[::1]:port", "unix:path", "dns:///host:port" and "ipv4:1.2.3.4:5".
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import socket
import stat
import urllib.parse
from collections import defaultdict
from typing import Any, NamedTuple

DEFAULT_PORT = 443


class Address(NamedTuple):
    """A socket address: either a host and a port, or the path of a Unix socket with an empty host."""

    host: str
    port: int
    path: str = ""

    @property
    def uri(self) -> str:
        """The address with its scheme, as it appears in error messages: "ipv4:127.0.0.1:7401"."""
        if self.path:
            return f"unix:{self.path}"
        kind = "ipv6:" if ":" in self.host else "ipv4:" if self.host.replace(".", "").isdigit() else ""
        return kind + self.authority

    @property
    def authority(self) -> str:
        """The value of the `:authority` pseudo-header for calls to this address."""
        if self.path:
            return "localhost"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse(target: str) -> Address:
    """Parse a gRPC target. Raises ValueError if it is not a valid address."""
    scheme, separator, rest = target.partition(":")
    if scheme in ("unix", "unix-abstract") and separator:
        path = rest[2:] if rest.startswith("//") else rest
        if not path:
            raise ValueError(f"invalid address {target!r}: the socket path is empty")
        return Address("", 0, "\0" + path if scheme == "unix-abstract" else path)
    if scheme in ("dns", "ipv4", "ipv6", "passthrough") and separator:
        target = rest.rpartition("/")[2]
    target = urllib.parse.unquote(target)
    if target.startswith("["):
        host, bracket, port = target[1:].partition("]")
        if not bracket or (port and not port.startswith(":")):
            raise ValueError(f"invalid address {target!r}: expected [host]:port")
        port = port[1:]
    elif target.count(":") > 1:
        host = target
        port = ""
    else:
        host, _, port = target.partition(":")
    if not host or (port and not (port.isdigit() and int(port) < 65_536)):
        raise ValueError(f"invalid address {target!r}: expected host:port")
    return Address(host, int(port) if port else DEFAULT_PORT)


async def resolve(address: Address, loop: asyncio.AbstractEventLoop) -> list[Address]:
    """Resolve a host name to its addresses, in order of preference.

    IPv6 and IPv4 addresses are interleaved (RFC 8305 §4). Raises OSError if the lookup fails.
    """
    if address.path or ":" in address.host or address.host.replace(".", "").isdigit():
        return [address]
    found: list[Any] = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    ranks: defaultdict[int, itertools.count[int]] = defaultdict(itertools.count)
    interleaved = sorted(found, key=lambda info: next(ranks[info[0]]))
    return [
        Address(f"{host}%{zone[1]}" if any(zone) else host, port) for *_, (host, port, *zone) in interleaved
    ]


def listen(address: Address, reuse_port: bool) -> list[socket.socket]:
    """Return a bound socket for each address of the host, all on the same port. Raises OSError."""
    if address.path:
        return [_listen_unix(address.path)]
    found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    bound: list[socket.socket] = []
    port = address.port
    try:
        for family, kind, protocol, _, sockaddr in found:
            sock = socket.socket(family, kind, protocol)
            bound.append(sock)
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if reuse_port:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            if family == socket.AF_INET6:
                # As in grpcio, "[::]" also serves IPv4. A host with addresses of both families gets two
                # sockets.
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0 if sockaddr[0] == "::" else 1)
            sock.bind((sockaddr[0], port, *sockaddr[2:]))
            port = sock.getsockname()[1]
    except BaseException:
        for sock in bound:
            sock.close()
        raise
    return bound


def _listen_unix(path: str) -> socket.socket:
    if not path.startswith("\0"):
        with contextlib.suppress(FileNotFoundError):
            if stat.S_ISSOCK(os.stat(path).st_mode) and not _is_listening(path):
                os.unlink(path)  # The socket file is stale: no process listens on it.
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        sock.bind(path)
    except BaseException:
        sock.close()
        raise
    return sock


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        return probe.connect_ex(path) == 0


def peer_name(name: Any) -> str:
    """Format the peer address of a socket as grpcio does."""
    if not isinstance(name, tuple):
        text = name.decode("utf-8", "replace") if isinstance(name, bytes) else str(name or "")
        return f"unix:{text}"
    if len(name) == 2:
        return f"ipv4:{name[0]}:{name[1]}"
    if str(name[0]).startswith("::ffff:"):
        return f"ipv4:{name[0][7:]}:{name[1]}"
    return f"ipv6:%5B{name[0]}%5D:{name[1]}"
