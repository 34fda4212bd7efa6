"""Who calls, and what all of its roles together allow."""

from __future__ import annotations

import math
from contextvars import ContextVar
from dataclasses import dataclass

from kvcommon.credential_expiry import Expiry
from kvnode.shard.evaluate import prefix_interval

ALL = (b"",)


@dataclass(frozen=True, slots=True)
class Permissions:
    """`read` and `write` are prefixes of keys. The first include the second: comparisons and revisions tell what is there."""

    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()
    operate: bool = False
    admin: bool = False
    peer: bool = False

    def reads_between(self, start: bytes, end: bytes | None) -> bool:
        """Whether [start, end) lies within one prefix; `end` None: without a bound."""
        bounds = (prefix_interval(prefix).end for prefix in self.read if start.startswith(prefix))
        return any(bound is None or (end is not None and end <= bound) for bound in bounds)

    def reads_all_of(self, other: Permissions) -> bool:
        """Whether nothing is lost that those could read."""
        return all(prefix.startswith(self.read) for prefix in other.read)


@dataclass(frozen=True, slots=True)
class Principal:
    """`kind`: "user", "node", or empty where nobody is asked who they are."""

    kind: str
    name: str
    rights: Permissions
    credential: str
    """In words, without a secret."""
    expires: float = math.inf
    """Unix seconds."""
    token: str = ""
    """Its id."""
    number: int = 0
    """Of a user: the ids of its leases begin with it."""
    expiries: tuple[Expiry, ...] = ()
    """The expiry of a user's token, or those of its certificate and its issuers. `expires` is the earliest end."""

    @property
    def user(self) -> str:
        """The name of a user; empty for a node and for an anonymous caller."""
        return self.name if self.kind == "user" else ""

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" if self.kind else "anybody"


ANONYMOUS = Principal("", "", Permissions(ALL, ALL, operate=True, admin=True, peer=True), "no credentials")
"""On a plain connection, where those are taken."""
CALLER: ContextVar[Principal] = ContextVar("caller", default=ANONYMOUS)
"""The caller of the call that this task serves."""
