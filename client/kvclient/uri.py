"""Cluster addresses: `kv://host:port,host:port?timeout=5&transport=kvwire`.

Owns their grammar. Never connects.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from kvclient._requests import invalid, quoted, timeout_seconds
from kvcommon.addresses import InvalidAddress, host_and_port, meant, redact_address
from kvcommon.credentials import DIRECTORY_VARIABLE, PLAIN, TOKEN_FORM, TOKEN_VARIABLE, Credentials
from kvcommon.transport import TRANSPORT_DEFAULT, TRANSPORTS

SCHEME = "kv://"
TIMEOUT_S_DEFAULT = 5.0
MAX_INFLIGHT_DEFAULT = 2


class ClusterUri(NamedTuple):
    """Where to begin, and the client's settings."""

    endpoints: tuple[str, ...]
    """ "host:port" of some nodes; the others are learned from them."""
    timeout: float = TIMEOUT_S_DEFAULT
    """Seconds an operation may take where the call says nothing."""
    max_inflight: int = MAX_INFLIGHT_DEFAULT
    """Calls in flight to one node; beyond, operations wait and leave together. More: lower latency for few callers on a fast
    node, more CPU a call."""
    transport: str = TRANSPORT_DEFAULT
    """The gRPC implementation: "kvwire" or "grpcio"."""
    credentials: Credentials = PLAIN
    """In an address: their directory."""


def parse_uri(uri: str, credentials: Credentials | None = None) -> ClusterUri:
    """Read a cluster address. Without `credentials` those count that it names, or else the environment.

    Raises `InvalidArgument` naming the part that is wrong.
    """
    if not isinstance(uri, str):
        raise invalid(
            "uri", f"is {type(uri).__name__}; give one text, as kv://127.0.0.1:7401,127.0.0.1:7402?timeout=5"
        )
    if TOKEN_FORM.search(uri):
        raise invalid(
            "uri",
            f"has a token in it, and addresses get into logs; give it as {TOKEN_VARIABLE}, or in `credentials`",
        )
    _reject_password(uri)
    if not isinstance(credentials, Credentials | None):
        raise invalid(
            "credentials", f"is {type(credentials).__name__}; give kvclient.Credentials.read(DIRECTORY)"
        )
    if not uri.isprintable():  # Lone surrogates are not, either.
        raise invalid("uri", f"{quoted(uri)} has characters that no address has")
    if not uri.startswith(SCHEME):
        raise invalid("uri", f"{quoted(uri)} does not begin with {SCHEME}; write {SCHEME}{meant(uri)}")
    hosts, _, query = uri[len(SCHEME) :].partition("?")
    try:
        endpoints = tuple(host_and_port(part.strip()) for part in hosts.rstrip("/").split(","))
    except InvalidAddress as wrong:
        raise invalid("uri", str(wrong)) from None
    settings: dict[str, Any] = {}
    for name, text in parse_qsl(query, keep_blank_values=True):
        if name not in _SETTINGS:
            raise invalid(name, f"unknown setting in {uri!r}; known are {', '.join(sorted(_SETTINGS))}")
        settings[name] = _SETTINGS[name](name, text)
    settings["credentials"] = credentials or Credentials.of_environment(settings.get("credentials", ""))
    parsed = ClusterUri(endpoints, **settings)
    parsed.credentials.check_transport(parsed.transport)
    return parsed


def _reject_password(uri: str) -> None:
    """Reject a password before any other error can quote a part of it."""
    uri = re.sub(r"(?<=[?&]credentials=)[^&]*", "DIR", uri)  # A directory's name may contain "@".
    redacted = redact_address(uri)
    if redacted != uri:
        raise invalid(
            "uri",
            f"{quoted(redacted)} contains a user name or password, but nodes accept only certificates and tokens; "
            f"remove it, and give a directory of credentials as ?credentials=DIR or in {DIRECTORY_VARIABLE}",
        )


def _seconds(name: str, text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise invalid(name, f"{text!r} is not a number of seconds") from None
    return timeout_seconds(value)


def _count(name: str, text: str) -> int:
    if not _is_count(text) or not 0 < int(text) <= 1_024:
        raise invalid(name, f"{text!r} is not a number from 1 to 1024")
    return int(text)


def _transport(name: str, text: str) -> str:
    if text not in TRANSPORTS:
        raise invalid(name, f"{quoted(text)} is not a transport; expected {' or '.join(TRANSPORTS)}")
    return text


def _is_count(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 5


_SETTINGS: dict[str, Callable[[str, str], Any]] = {
    "timeout": _seconds,
    "pipeline": _count,
    "transport": _transport,
    "credentials": lambda name, text: text,
}
