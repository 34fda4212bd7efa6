"""Parses cluster URIs such as `kv://host:port,host:port/namespace?timeout=5&transport=kvwire`."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote_to_bytes

from kvclient._requests import check_flag, invalid, quoted, timeout_seconds
from kvclient.errors import InvalidArgument
from kvcommon.addresses import PORT, InvalidAddress, host_and_port, redact_address, suggest_addresses
from kvcommon.credentials import DIRECTORY_VARIABLE, NO_CREDENTIALS, TOKEN_FORM, TOKEN_VARIABLE, Credentials
from kvcommon.times import duration_s_of
from kvcommon.transport import TRANSPORT_DEFAULT, TRANSPORTS

SCHEME = "kv://"
URL_VARIABLE = "KVCLIENT_URL"
TIMEOUT_S_DEFAULT = 5.0
MAX_INFLIGHT_DEFAULT = 2


class ClusterUri(NamedTuple):
    """The seed addresses of a cluster and the settings of a client."""

    endpoints: tuple[str, ...]
    """The "host:port" of some nodes. The client learns the other nodes from them."""
    timeout: float = TIMEOUT_S_DEFAULT
    """The default timeout of an operation in seconds."""
    max_inflight: int | None = None
    """The number of concurrent RPCs per node. Further operations wait and are sent as a batch.

    None means `MAX_INFLIGHT_DEFAULT`, and lets the blocking client exceed it while only a few threads call.
    A higher number lowers the latency for few callers on a fast node, and costs more CPU time per operation.
    """
    transport: str = TRANSPORT_DEFAULT
    """The gRPC implementation: "kvwire" or "grpcio"."""
    credentials: Credentials = NO_CREDENTIALS
    """The certificates and the token. A URI names their directory."""
    namespace: bytes = b""
    """The prefix of all keys: the URI's path with a trailing slash, or empty."""
    fail_fast: bool = False
    """True if operations fail at once while all nodes are known to be unreachable."""


def parse_uri(
    uri: str | None, credentials: Credentials | None = None, fail_fast: bool | None = None
) -> ClusterUri:
    """Parse a cluster URI.

    Args:
        uri: The URI, as described for `kvclient.connect`. None reads the environment variable KVCLIENT_URL.
        credentials: The credentials to use. Defaults to those that the URI names, or else the environment.
        fail_fast: The value that overrides the setting of this name in the URI, unless it is None.

    Returns:
        The addresses and the settings.

    Raises:
        InvalidArgument: The URI or the credentials are invalid. The message names the invalid part.
    """
    if uri is None:
        return _parse_environment(credentials, fail_fast)
    if not isinstance(uri, str):
        raise invalid(
            "uri", f"expected a str such as kv://127.0.0.1:7401,127.0.0.1:7402, got {type(uri).__name__}"
        )
    if TOKEN_FORM.search(uri):
        raise invalid(
            "uri",
            f"must not contain a token, as URIs are logged; pass it in {TOKEN_VARIABLE} or `credentials`",
        )
    _reject_password(uri)
    if not isinstance(credentials, Credentials | None):
        raise invalid(
            "credentials", f"expected kvclient.Credentials.read(DIRECTORY), got {type(credentials).__name__}"
        )
    if not uri.isprintable():  # This also rejects lone surrogates.
        raise invalid("uri", f"{quoted(uri)} contains unprintable characters")
    if not uri.startswith(SCHEME):
        raise invalid(
            "uri", f"{quoted(uri)} does not begin with {SCHEME}; write {SCHEME}{suggest_addresses(uri)}"
        )
    location, _, query = uri[len(SCHEME) :].partition("?")
    if "://" in location:
        raise invalid(
            "uri", f"{quoted(uri)} has more than one scheme; write {SCHEME}{suggest_addresses(uri)}"
        )
    hosts, _, path = location.partition("/")
    try:
        endpoints = tuple(_endpoint(part.strip()) for part in hosts.split(","))
    except InvalidAddress as error:
        raise invalid("uri", str(error)) from None
    settings: dict[str, Any] = {"namespace": _namespace(path)}
    # A caller that appends "?timeout=60" to a configured URI cannot know whether it has settings already.
    query = re.sub(rf"\?(?=(?:{'|'.join(_SETTINGS)})=)", "&", query)
    for name, text in parse_qsl(query, keep_blank_values=True):
        if name not in _SETTINGS:
            raise invalid(
                name, f"unknown setting in {uri!r}; the settings are {', '.join(sorted(_SETTINGS))}"
            )
        settings[name] = _SETTINGS[name](name, text)
    if fail_fast is not None:
        check_flag("fail_fast", fail_fast)
        settings["fail_fast"] = fail_fast
    settings["credentials"] = credentials or Credentials.of_environment(settings.get("credentials", ""))
    parsed = ClusterUri(endpoints, **settings)
    parsed.credentials.check_transport(parsed.transport)
    return parsed


def _parse_environment(credentials: Credentials | None, fail_fast: bool | None) -> ClusterUri:
    uri = os.environ.get(URL_VARIABLE, "").strip()
    if not uri:
        raise invalid("uri", f"is missing; pass one such as {SCHEME}127.0.0.1:{PORT}, or set {URL_VARIABLE}")
    try:
        return parse_uri(uri, credentials, fail_fast)
    except InvalidArgument as error:
        raise InvalidArgument(f"{URL_VARIABLE}: {error.message}", metadata=error.metadata) from None


def _endpoint(text: str) -> str:
    has_no_port = re.fullmatch(r"[\w.-]+|\[[^]]*\]", text) and not text.isdigit()
    return host_and_port(f"{text}:{PORT}" if has_no_port else text)


def _namespace(path: str) -> bytes:
    if "," in path:
        raise invalid("uri", f"the namespace {quoted(path)} contains a comma; put it after the last address")
    path = path.strip("/")
    return unquote_to_bytes(path) + b"/" if path else b""


def _reject_password(uri: str) -> None:
    """Reject a password before any other error can quote a part of it."""
    # A directory's name may contain "@".
    uri = re.sub(r"(?<=[?&]credentials=)((?!\?\w+=)[^&])*", "DIR", uri)
    redacted = redact_address(uri)
    if redacted != uri:
        raise invalid(
            "uri",
            f"{quoted(redacted)} contains a user name or password, but nodes accept only certificates and "
            "tokens; remove it, and give a directory of credentials as ?credentials=DIR or in "
            f"{DIRECTORY_VARIABLE}",
        )


def _seconds(name: str, text: str) -> float:
    try:
        value = duration_s_of(text) or float(text)
    except ValueError:
        raise invalid(
            name, f"{text!r} is not a positive number of seconds or a duration such as 30s"
        ) from None
    return timeout_seconds(value)


def _count(name: str, text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) <= 1_024):
        raise invalid(name, f"{text!r} is not a number from 1 to 1024")
    return int(text)


def _flag(name: str, text: str) -> bool:
    if text.lower() not in ("true", "false", "1", "0"):
        raise invalid(name, f"{quoted(text)} is neither true nor false")
    return text.lower() in ("true", "1")


def _transport(name: str, text: str) -> str:
    if text not in TRANSPORTS:
        raise invalid(name, f"{quoted(text)} is not a transport; expected {' or '.join(TRANSPORTS)}")
    return text


_SETTINGS: dict[str, Callable[[str, str], Any]] = {
    "timeout": _seconds,
    "max_inflight": _count,
    "fail_fast": _flag,
    "transport": _transport,
    "credentials": lambda name, text: text,
}
