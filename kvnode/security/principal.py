"""The authenticated identity of a caller, and the permissions that its roles grant."""

from __future__ import annotations

import math
from contextvars import ContextVar
from dataclasses import dataclass

from kvcommon.credential_expiry import Expiry
from kvnode.shard.evaluate import prefix_interval

ALL = (b"",)


def covers(prefixes: tuple[bytes, ...], start: bytes, end: bytes | None) -> bool:
    """Return True if [start, end) lies within one of the prefixes. An `end` of None is unbounded."""
    bounds = (prefix_interval(prefix).end for prefix in prefixes if start.startswith(prefix))
    return any(bound is None or (end is not None and end <= bound) for bound in bounds)


def _within(prefixes: tuple[bytes, ...], whole: bytes) -> tuple[bytes, ...]:
    if whole.startswith(prefixes):
        return (whole,)
    return tuple(prefix for prefix in prefixes if prefix.startswith(whole))


@dataclass(frozen=True, slots=True)
class Permissions:
    """The combined permissions of a principal's roles.

    `read` and `write` are key prefixes. `read` includes all of `write`, because comparisons and revisions
    reveal what is stored.
    """

    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()
    operate: bool = False
    admin: bool = False
    peer: bool = False

    def reads_between(self, start: bytes, end: bytes | None) -> bool:
        """Return True if [start, end) lies within one readable prefix. An `end` of None is unbounded."""
        return covers(self.read, start, end)

    def within(self, whole: bytes) -> Permissions:
        """Return only the permissions for the keys with the prefix `whole`."""
        return Permissions(_within(self.read, whole), _within(self.write, whole))

    def reads_all_of(self, other: Permissions) -> bool:
        """Return True if these permissions allow reading every key that `other` allows."""
        return all(prefix.startswith(self.read) for prefix in other.read)


@dataclass(frozen=True, slots=True)
class Principal:
    """An authenticated caller. `kind` is "user", "node", or empty for an anonymous caller."""

    kind: str
    name: str
    permissions: Permissions
    credential: str
    """A description of the credential for messages and logs. It contains no secret."""
    expires: float = math.inf
    """The Unix time in seconds at which the credential expires."""
    token: str = ""
    """The id of the bearer token, or empty if none was used."""
    number: int = 0
    """The user's number, which is the prefix of its lease ids."""
    expiries: tuple[Expiry, ...] = ()
    """The expiry of a user's token, or those of its certificate and its issuers. `expires` is the earliest.
    """
    first_number: int = 0
    """The number that owns the user's request ids. It never changes, or a retry would execute again."""
    shared_name: str = ""
    """The name under which per-user limits count callers who can choose their own `name`."""

    @property
    def user(self) -> str:
        """The name of a user in per-user limits; empty for a node and for an anonymous caller."""
        return (self.shared_name or self.name) if self.kind == "user" else ""

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" if self.kind else "anonymous"


ANONYMOUS = Principal("", "", Permissions(ALL, ALL, operate=True, admin=True, peer=True), "no credentials")
"""The principal of plaintext calls without a token, on a node that accepts them. It has all permissions."""
CALLER: ContextVar[Principal] = ContextVar("caller", default=ANONYMOUS)
"""The principal of the call that the current task serves."""
