"""Notation shared by the golden script environments: message selectors and eventual writes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

from kvnode.protocol.eventual.write import Write


class Sent(Protocol):
    """A message in flight."""

    source: str
    to: str
    kind: str


def select_messages[MessageT: Sent](network: Iterable[MessageT], words: Sequence[str]) -> list[MessageT]:
    """Return the messages that match selectors such as "1->2", "1->*" or "all", and optional kinds."""
    links = [word for word in words if "->" in word]
    kinds = [word for word in words if "->" not in word and word != "all"]
    return [
        message
        for message in network
        if (not links or any(is_on_link(link, message) for link in links))
        and (not kinds or any(message.kind.startswith(kind) for kind in kinds))
    ]


def is_on_link(link: str, message: Sent) -> bool:
    """Return True if the message is on a link such as "1->2", "*->2" or "1->*"."""
    source, to = link.split("->")
    return source in ("*", message.source) and to in ("*", message.to)


def format_write(write: Write) -> str:
    """Format an eventual write."""
    what = (
        f"delete {write.key.decode()}"
        if write.change is None
        else f"put {write.key.decode()}={write.value.decode()}"
    )
    return f"{write.origin.node}.{write.origin.incarnation}.{write.sequence} base {write.base} {what}"
