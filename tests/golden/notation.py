"""Words that all dialogues share: which messages are meant, and how an eventual write is called."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol, TypeVar

from kvnode.protocol.eventual.write import Write


class Sent(Protocol):
    """A message on its way."""

    source: str
    to: str
    kind: str


Some = TypeVar("Some", bound=Sent)


def chosen(network: Iterable[Some], words: Sequence[str]) -> list[Some]:
    """Messages of "1->2", "1->*" or "all", maybe of one kind only."""
    links = [word for word in words if "->" in word]
    kinds = [word for word in words if "->" not in word and word != "all"]
    return [
        message
        for message in network
        if (not links or any(fits(link, message) for link in links))
        and (not kinds or any(message.kind.startswith(kind) for kind in kinds))
    ]


def fits(link: str, message: Sent) -> bool:
    """Whether a message is on the link "1->2", "*->2" or "1->*"."""
    source, to = link.split("->")
    return source in ("*", message.source) and to in ("*", message.to)


def held_write(write: Write) -> str:
    """An eventual write in words."""
    what = (
        f"delete {write.key.decode()}"
        if write.change is None
        else f"put {write.key.decode()}={write.value.decode()}"
    )
    return f"{write.origin.node}.{write.origin.incarnation}.{write.sequence} base {write.base} {what}"
