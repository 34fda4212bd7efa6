"""The file of a restore plan: each key's value before and after the restore, and how far it has got.

The file is a SQLite database, so that a plan of any size can be applied in parts, resumed and reversed.
"""

from __future__ import annotations

import json
import os
import sqlite3
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from kvctl.cli.errors import CliError, ExitCode, usage

APPLICATION_ID = 0x6B767003
"""Identifies a plan and the version of its format."""
TTL_ENDED = "its TTL has ended"
DELETED_AGAIN = "a client has deleted it since the plan last saw it"
UNCHECKED = "the cluster cannot show whether a client has written or deleted it"
ACCEPTED = "it was accepted without a check"


class State(StrEnum):
    """The state of a key in a plan."""

    PLANNED = "planned"
    RESTORED = "restored"
    REVERSED = "reversed"
    MATCHES = "matches"
    """Another client has written the planned value, so the plan neither writes nor reverses the key."""
    CONFLICT = "conflict"
    """The key has changed since the plan last saw it."""
    KEPT = "kept"
    """The key differs from the backup, but is left out for the reason that the plan states."""


class Change(NamedTuple):
    """One key of a plan. A value is None if the key does not exist, and an expiry is 0 or a Unix time."""

    key: bytes
    shard: int
    before: bytes | None
    before_expires_ms: int
    after: bytes | None
    after_expires_ms: int
    revision: int
    """The revision that the key must have for the next write, or 0 if it must not exist."""
    state: str
    reason: str = ""
    """The reason for the state KEPT or CONFLICT. In other states, it tells what is known about deletions."""
    trace_id: str = ""
    """The trace of the write that leaves `state`, if that may have been sent and its outcome is not known."""

    @property
    def action(self) -> str:
        """One of "create", "change" and "delete"."""
        return "create" if self.before is None else "delete" if self.after is None else "change"


@dataclass(frozen=True)
class Subject:
    """The cluster and the cut for which a plan was made."""

    cluster_id: str
    generation: int
    source: str
    taken_ms: int
    keyspaces: list[str]
    """The keyspaces with the plan's prefix that existed then."""
    cut: list[int]
    """The index of each shard up to which the plan has recorded the deletions of other clients."""


_IS_MISSING = f"revision = 0 AND state IN ('{State.PLANNED}', '{State.RESTORED}', '{State.REVERSED}')"
"""Selects the keys whose next write requires that they do not exist."""


class PlanFile:
    """An open plan. Changes become durable with `commit`, and are discarded without it."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self.subject = Subject(**json.loads(database.execute("SELECT json FROM subject").fetchone()[0]))

    def save(self, changes: Iterable[Change]) -> None:
        """Add or replace keys."""
        self._database.executemany(
            f"REPLACE INTO changes VALUES ({','.join('?' * len(Change._fields))})", changes
        )

    def commit(self) -> None:
        """Make all changes durable."""
        self._database.commit()

    def changes(self, *states: State) -> Iterator[Change]:
        """Yield the keys with one of these states in key order. The plan must not change meanwhile."""
        query = f"SELECT * FROM changes WHERE state IN ({','.join('?' * len(states))}) ORDER BY key"
        return map(Change._make, self._database.execute(query, states))

    def following(self, last: Change | None, states: tuple[State, ...]) -> Generator[Change]:
        """Yield the keys with one of these states that follow `last`, shard by shard."""
        query = (
            "SELECT * FROM changes WHERE (shard, key) > (?, ?) "
            f"AND state IN ({','.join('?' * len(states))}) ORDER BY shard, key"
        )
        position = (last.shard, last.key) if last is not None else (-1, b"")
        with closing(self._database.execute(query, (*position, *states))) as rows:
            yield from map(Change._make, rows)

    def common_prefix(self) -> bytes:
        """Return the longest prefix that all keys have."""
        query = "SELECT (SELECT min(key) FROM changes), (SELECT max(key) FROM changes)"
        first, last = (key or b"" for key in self._database.execute(query).fetchone())
        size = next((at for at in range(len(first)) if first[at] != last[at]), len(first))
        return first[:size]

    def mark_deleted(self, keys: Iterable[bytes]) -> None:
        """Record that other clients have deleted these keys. This concerns only those that were missing."""
        query = f"UPDATE changes SET reason = ? WHERE key = ? AND {_IS_MISSING}"
        self._database.executemany(query, ((DELETED_AGAIN, key) for key in keys))

    def mark_all_unchecked(self) -> None:
        """Record that some deletions are no longer known."""
        self._database.execute(
            f"UPDATE changes SET reason = ? WHERE reason = '' AND {_IS_MISSING}", [UNCHECKED]
        )

    def count_written_unchecked(self, waiting: tuple[State, ...]) -> int:
        """Return the number of unchecked keys that exist with a planned value, and are not `waiting`."""
        query = "SELECT state FROM changes WHERE reason = ? AND revision != 0"
        return sum(state not in waiting for (state,) in self._database.execute(query, [UNCHECKED]))

    def accept_written_unchecked(self) -> None:
        """Record that the operator has accepted the keys of `count_written_unchecked`."""
        query = "UPDATE changes SET reason = ? WHERE reason = ? AND revision != 0"
        self._database.execute(query, [ACCEPTED, UNCHECKED])

    def advance_to(self, cut: Iterable[int]) -> None:
        """Record that the deletions up to this index of each shard have been marked."""
        self.subject = replace(self.subject, cut=list(cut))
        self._database.execute("UPDATE subject SET json = ?", (json.dumps(asdict(self.subject)),))

    def in_flight(self) -> list[Change]:
        """Return the keys of the transaction during which the plan was interrupted."""
        return list(map(Change._make, self._database.execute("SELECT * FROM changes WHERE trace_id != ''")))

    def reasons(self, state: State) -> Counter[str]:
        """Return the number of keys with this state for each reason."""
        query = "SELECT reason, count(*) FROM changes WHERE state = ? GROUP BY reason"
        return Counter(dict(self._database.execute(query, [state])))

    def counts(self) -> Counter[str]:
        """Return the number of keys in each state."""
        return Counter(dict(self._database.execute("SELECT state, count(*) FROM changes GROUP BY state")))


@contextmanager
def _connected(path: Path) -> Iterator[sqlite3.Connection]:
    try:
        with closing(sqlite3.connect(path, timeout=0)) as database:
            database.execute("PRAGMA locking_mode = EXCLUSIVE")
            yield database
    except sqlite3.DatabaseError as error:
        name = error.sqlite_errorname
        if name == "SQLITE_BUSY":
            raise CliError(ExitCode.REFUSED, "IN_USE", f"another command is using {path}") from None
        if name in ("SQLITE_NOTADB", "SQLITE_CORRUPT"):
            raise _not_a_plan(path) from None
        raise CliError(ExitCode.OUTPUT, "OUTPUT", f"cannot write {path}: {error}") from None


def _not_a_plan(path: Path) -> CliError:
    return usage(f"{path} is not an intact plan of this release", "kvctl restore plan makes one; see --plan")


@contextmanager
def open_plan(path: Path) -> Iterator[PlanFile]:
    """Open an existing plan. Raise `CliError` or `OSError` if that is not possible."""
    path.open("rb").close()
    with _connected(path) as database:
        if database.execute("PRAGMA application_id").fetchone()[0] != APPLICATION_ID:
            raise _not_a_plan(path)
        yield PlanFile(database)


def check_replaceable(path: Path) -> None:
    """Raise `CliError` unless `path` is free, or is a plan that is not needed to reverse anything."""
    if path.exists():
        with open_plan(path) as plan:
            if plan.counts()[State.RESTORED] or plan.in_flight():
                message = f"{path} has been applied, and is needed to reverse that"
                raise usage(message, "name another file with --plan, or delete this one")


def write_plan(path: Path, subject: Subject, changes: Iterable[Change]) -> None:
    """Create a plan, which appears only when it is complete. Only its owner can read its values."""
    temporary = path.with_name(f"{path.name}.{os.urandom(4).hex()}.part")
    try:
        temporary.touch(0o600)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    try:
        with _connected(temporary) as database:
            database.executescript(
                f"""
                PRAGMA application_id = {APPLICATION_ID};
                CREATE TABLE subject (json);
                CREATE TABLE changes ({", ".join(f'"{name}"' for name in Change._fields)}, PRIMARY KEY (key));
                CREATE INDEX by_shard ON changes (shard, key);
                """
            )
            database.execute("INSERT INTO subject VALUES (?)", (json.dumps(asdict(subject)),))
            PlanFile(database).save(changes)
            database.commit()
        check_replaceable(path)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
