"""Addresses of nodes, "host:port": one grammar for the SDK, kvctl and the nodes' configuration.

Owns what is an address, what to say where something else is written, and how gRPC wants it. Never resolves a name.

Hosts are what getaddrinfo(3) takes: names as Docker and Kubernetes give them, with underscores, and with a final dot that keeps
the search list out; IPv4; IPv6 in brackets, a link-local one with its zone, which is the interface.
"""

from __future__ import annotations

import ipaddress
import re

PORT = 7401
"""Where nodes listen in all examples."""
_ADDRESS = re.compile(
    r"(?P<host>\[[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(%(25)?[A-Za-z0-9_.-]+)?\]|[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?\.?)"
    r":(?P<port>[0-9]{1,5})"
)
_MISTAKES = (
    (r"", "is not an address; is there a comma too many?"),
    (r"https?://.*", "is a web address, and nodes speak gRPC"),
    (r"[^:/]*://.*", "is a URL, not host:port"),
    (r".*[\s;,].*", "is more than one address, and needs commas in between"),
    (r".*[/?#@].*", "has more in it than a host and a port"),
    (r"[^\[]*:.*:.*", "is an IPv6 address without brackets"),
    (r":.*", "names no host"),
    (r"[^:]+:?|\[.*\]:?", "names no port"),
    (r".*", "is not a host's name or IP address with a port from {port_min} to 65535"),
)
"""Patterns of what people write instead; the first that fits says what is wrong."""
_LIKELY = (r"(\[[^]]*\])(?::(.*))?", r"([^:]*)(?::([^:]*))?", r"(.*?)(?::([0-9]{4,5}))?")
"""Host and port, as far as there are any: with IPv6 in brackets; with a name or IPv4; with IPv6 without brackets."""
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
    """Text that is not an address: `why`, and what to write `instead`."""

    def __init__(self, text: str, port_min: int) -> None:
        text = redact_address(text)
        shown = repr(text if len(text) <= 64 else f"{text[:64]}...")
        words = next(words for mistake, words in _MISTAKES if re.fullmatch(mistake, text, re.DOTALL))
        self.why = f"{shown} {words.format(port_min=port_min)}"
        self.instead = f"write {meant(text)}"
        super().__init__(f"{self.why}; {self.instead}")


def host_and_port(text: str, port_min: int = 1) -> str:
    """The address as all compare it. Raises WrongAddress."""
    found = _ADDRESS.fullmatch(text)
    if found is None or not port_min <= int(found["port"]) < 65_536:
        raise InvalidAddress(text, port_min)
    return f"{found['host'].replace('%25', '%')}:{int(found['port'])}"


def reject_password(text: str) -> None:
    """Raise `InvalidAddress` if a list of addresses contains a password. Call it before splitting: a password may have commas."""
    if redact_address(text) != text:
        raise InvalidAddress(text, port_min=1)


def meant(text: str) -> str:
    """The addresses that somebody may have had in mind, with commas in between."""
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
    """The same for gRPC, whose targets are URIs: there the zone of an interface called cali12 would be a byte, %ca."""
    return address.replace("%", "%25") if address.startswith("[") else address


def is_loopback(address: str) -> bool:
    """Whether "host:port" means the host that reads it."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return (getattr(ip, "ipv4_mapped", None) or ip).is_loopback
