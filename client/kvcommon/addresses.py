"""Parses, redacts and formats the "host:port" addresses of nodes. It never resolves a name.

A host is anything that getaddrinfo(3) accepts: a name, which may have underscores or a final dot as in Docker
and Kubernetes, an IPv4 address, or an IPv6 address in brackets with an optional zone.
"""

from __future__ import annotations

import ipaddress
import re

PORT = 7401
"""The port that all examples use."""
_ADDRESS = re.compile(
    r"(?P<host>\[[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(%(25)?[A-Za-z0-9_.-]+)?\]"
    r"|[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?\.?)"
    r":(?P<port>[0-9]{1,5})"
)
_MISTAKES = (
    (r"", "is not an address; is there a comma too many?"),
    (r"https?://.*", "is a web address, but nodes use gRPC"),
    (r"[^:/]*://.*", "is a URL, not host:port"),
    (r".*[\s;,].*", "is more than one address; separate addresses with commas"),
    (r".*[/?#@].*", "contains more than a host and a port"),
    (r"[^\[]*:.*:.*", "is an IPv6 address without brackets"),
    (r":.*", "has no host"),
    (r"[^:]+:?|\[.*\]:?", "has no port"),
    (r".*", "is not a host name or IP address with a port from {port_min} to 65535"),
)
"""Patterns of common mistakes, with their descriptions. The first match applies."""
_LIKELY = (r"(\[[^]]*\])(?::(.*))?", r"([^:]*)(?::([^:]*))?", r"(.*?)(?::([0-9]{4,5}))?")
"""Patterns that extract the host and port for bracketed IPv6, for a name or IPv4, and for bare IPv6."""
_SECRET_PARAMETER = r"(?i)((?:^|[?&;,\s])[\w-]*(?:pass(?:word|wd)?|pwd|secret|token|auth|api[_-]?key)=)"
_SCHEME = r"[A-Za-z][A-Za-z0-9+.-]{0,31}:/+"
"""Matches a single slash too, because `pathlib` turns "redis://" into "redis:/"."""


def redact_address(text: str) -> str:
    """Replace the user name, the password and secret parameters of an address or URL by "***".

    A password may contain any character, so this hides everything before the last "@" and after "password=".
    """
    scheme = re.match(f"(?:{_SCHEME})?", text)
    assert scheme is not None
    rest = re.sub(_SECRET_PARAMETER + ".*", r"\1***", text[scheme.end() :], flags=re.DOTALL)
    # A zone of an IPv6 address may begin with 40, so an escaped "@" counts only outside brackets.
    return scheme[0] + re.sub(r".*(@|%40(?![^\[]*\]))", "***@", rest, flags=re.DOTALL)


def redact_message(message: str) -> str:
    """Apply `redact_address` to the words of a message that look like an address with a password."""
    message = re.sub(rf"({_SCHEME})\S*@", r"\1***@", message)
    message = re.sub(r"(?<![^\s'\"(=/])[^\s'\"(=/:]*:(?![/\s])\S*@", "***@", message)
    return re.sub(_SECRET_PARAMETER + r"\S+", r"\1***", message)


class InvalidAddress(ValueError):
    """A text is not a valid address. `reason` describes the mistake, and `instead` suggests a correction."""

    def __init__(self, text: str, port_min: int) -> None:
        text = redact_address(text)
        shown = repr(text if len(text) <= 64 else f"{text[:64]}...")
        description = next(
            description for mistake, description in _MISTAKES if re.fullmatch(mistake, text, re.DOTALL)
        )
        self.reason = f"{shown} {description.format(port_min=port_min)}"
        self.instead = f"write {suggest_addresses(text)}"
        super().__init__(f"{self.reason}; {self.instead}")


def host_and_port(text: str, port_min: int = 1) -> str:
    """Validate an address and return its normalized form. Raise `InvalidAddress` if it is invalid."""
    found = _ADDRESS.fullmatch(text)
    if found is None or not port_min <= int(found["port"]) < 65_536:
        raise InvalidAddress(text, port_min)
    return f"{found['host'].replace('%25', '%')}:{int(found['port'])}"


def reject_password(text: str) -> None:
    """Raise `InvalidAddress` if a list of addresses contains a password.

    Call this before splitting the list, because a password may contain commas.
    """
    if redact_address(text) != text:
        raise InvalidAddress(text, port_min=1)


def suggest_addresses(text: str) -> str:
    """Guess the addresses that the user intended, and return them separated by commas."""
    _, _, rest = text.rpartition("://")
    return ",".join(_likely(part) for part in re.split(r"[\s;,]+", rest.strip("/ ,;")))


def _likely(text: str) -> str:
    text = re.split(r"[/?#]", text)[0].rpartition("@")[2]
    host, port = next(found.groups() for likely in _LIKELY if (found := re.fullmatch(likely, text)))
    host = f"[{host}]" if ":" in host and not host.startswith("[") else host
    for guess in (f"{host}:{port}", f"{host}:{PORT}", f"HOST:{port}"):
        if (found := _ADDRESS.fullmatch(guess)) and 0 < int(found["port"]) < 65_536:
            return guess
    return f"HOST:{PORT}"


def as_target(address: str) -> str:
    """Return an address as a gRPC target. That is a URI, so the "%" of an IPv6 zone must be escaped."""
    return address.replace("%", "%25") if address.startswith("[") else address


def is_loopback(address: str) -> bool:
    """Return True if "host:port" refers to the local host."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback
