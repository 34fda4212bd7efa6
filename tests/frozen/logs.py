"""Stores and replays the frozen logs of a cluster version, and describes their effects.

A log is a list of steps, and a step is a description with one or more encoded entries. The file of a log has
one line for each step. `effects.txt` has the expected line of `replay` for each step of each log.
"""

from __future__ import annotations

import lzma
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import xxhash

from kvnode.errors import KeyspaceError
from kvnode.shard.apply_result import BatchApplied, Granted
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import Vote
from kvnode.storage.memtable import Table
from kvnode.types import Entry
from tests.support.memory_store import MemoryStore

FROZEN = Path(__file__).parent
Step = tuple[str, list[bytes]]


def path_of(version: int, name: str) -> Path:
    """Return the file of a log."""
    return FROZEN / str(version) / "logs" / f"{name}.xz"


def names_of(version: int) -> list[str]:
    """Return the names of a version's logs."""
    return sorted(path.stem for path in path_of(version, "any").parent.glob("*.xz"))


def write(path: Path, steps: Sequence[Step]) -> None:
    """Store a log."""
    lines = ("\t".join([what, *(entry.hex() for entry in entries)]) + "\n" for what, entries in steps)
    path.write_bytes(lzma.compress("".join(lines).encode()))


def read(path: Path) -> list[Step]:
    """Load a log."""
    lines = (line.split("\t") for line in lzma.decompress(path.read_bytes()).decode().splitlines())
    return [(what, [bytes.fromhex(entry) for entry in entries]) for what, *entries in lines]


def expected_effects(version: int, name: str) -> list[str]:
    """Return the lines that `replay` gave when the version was frozen."""
    lines = (FROZEN / str(version) / "effects.txt").read_text().splitlines()
    return [line for line in lines if line.startswith(f"{name} ")]


def machines(steps: Sequence[Step], *, restarts: bool) -> Iterator[tuple[StateMachine, list[object]]]:
    """Yield the state and the results after each step. With `restarts`, each step starts from stored rows."""
    store = MemoryStore()
    machine = StateMachine(Table(0, store))
    for _, entries in steps:
        results: list[object] = [machine.apply(Entry(machine.applied + 1, 1, 1, data)) for data in entries]
        machine.before_freeze()
        yield machine, results
        if restarts:
            store.commit({0: list(machine.table.freeze().items())})
            machine = StateMachine(Table(0, store))


def replay(name: str, steps: Sequence[Step], *, restarts: bool = False) -> Iterator[str]:
    """Yield a line for each step, with the state hash, hashes of all rows and results, and the outcomes."""
    for (what, _), (machine, results) in zip(steps, machines(steps, restarts=restarts), strict=True):
        rows = xxhash.xxh32()
        for key, row in machine.table.scan(b"", None):
            rows.update(b"%d %d %b" % (len(key), len(row), key))
            rows.update(row)
        contents = xxhash.xxh32()
        for result in results:
            contents.update(_content(result))
        outcomes = Counter(_outcome(result) for result in results)
        listed = ", ".join(kind if count == 1 else f"{count} {kind}" for kind, count in outcomes.items())
        yield (
            f"{name} {machine.applied} state={machine.state_hash:016x} rows={rows.hexdigest()} "
            f"results={contents.hexdigest()} {what}: {listed}"
        )


def _outcome(result: object) -> str:
    return str(result.metadata["kind"]) if isinstance(result, KeyspaceError) else type(result).__name__


def _content(result: object) -> bytes:
    """Return the parts of a result that reach a client. The text of an error may change between builds."""
    if isinstance(result, TxnResult):
        return result.response
    if isinstance(result, WriteResult):
        return b"%d %d" % (result.revision, result.existed)
    if isinstance(result, BatchApplied):
        return b",".join(_content(each) for each in result.results)
    if isinstance(result, Vote):
        return b"%d" % result.matched + b"".join(each.encode() for each in result.then + result.otherwise)
    return b"%d" % result.lease if isinstance(result, Granted) else b""
