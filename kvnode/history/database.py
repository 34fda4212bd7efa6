"""Stores intervals and traces in SQLite, in tiers that become coarser as they reach further back.

The design is that of RRDtool. When an interval of a tier has ended, its rows are merged into one row of the
next tier, and its best traces move up. Each tier has a fixed share of the space and drops its oldest rows, so
a long incident displaces only the detail of an earlier one. Age is the order of insertion, so a step of the
clock deletes nothing. All state is in the database, so a restart continues where a crash has left off.
"""

from __future__ import annotations

import sqlite3
import zlib
from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from kvapi.v1.observability_pb2 import HistoryInterval
from kvcommon.history import merge_intervals
from kvnode.observability.trace_selection import TRACES_PER_INTERVAL, Candidate, ranks_of

STEPS_MS: Final = (5_000, 60_000, 600_000, 3_600_000)
"""The length of the intervals of each tier."""
_TOP: Final = len(STEPS_MS) - 1
_SHARES: Final = {"intervals": (0.08, 0.11, 0.08, 0.07), "traces": (0.09, 0.14, 0.10, 0.08)}
"""The part of the file that the rows of each tier may fill. The rest is for indexes and unused page space."""
_ROW_BYTES: Final = 150
_WEEK_BYTES: Final = 1024 * 1024
RESPONSE_SIZE_BYTES_MAX: Final = 3 * 1024 * 1024
"""The limit on the intervals or the traces of one response, which gRPC's default message size can hold."""
TIME_MS_MAX: Final = 2**62
VERSION: Final = 1
"""The version of the tables. A file of another version is discarded."""
_TABLES: Final = f"""
    create table intervals (
      id integer primary key, tier, is_merged, from_ms, to_ms, size_bytes, summary blob, series blob);
    create index intervals_by_tier on intervals (tier, is_merged, from_ms, to_ms, size_bytes);
    create table traces (
      id integer primary key, tier, is_merged, from_ms, to_ms, size_bytes, at_ms, "group", score, span_id,
      trace_id, line blob);
    create index traces_by_tier on traces (tier, is_merged, from_ms, to_ms, size_bytes);
    create index traces_by_trace_id on traces (trace_id);
    pragma user_version = {VERSION};"""
_IN_PERIOD: Final = "to_ms >= :from_ms and from_ms < :to_ms"


class StoredTrace(NamedTuple):
    """A trace of the history. Times are Unix milliseconds."""

    from_ms: int
    to_ms: int
    group: str
    score: int
    span_id: str
    """The id of the selected span, which identifies the row to clients."""
    trace_id: str
    line: str
    """The spans in OTLP JSON."""


class Database:
    """One open database. Its methods raise `sqlite3.Error` or, for a corrupt row, a decoder's error."""

    def __init__(self, path: str) -> None:
        """Open or create the file. The path ":memory:" has no file."""
        self._connection = connection = sqlite3.connect(path, timeout=0)
        try:
            # An exclusive lock needs no shared memory file.
            connection.execute("pragma locking_mode = exclusive")
            if not self._value("pragma page_count"):  # This writes, which would fail on a full disk.
                connection.execute("pragma auto_vacuum = full")
            # Only checkpoints sync. That keeps the file consistent across a power cut, and rarely competes
            # with the node's own WAL.
            connection.executescript("""
                pragma journal_mode = wal;
                pragma synchronous = normal; pragma wal_autocheckpoint = 128;
                pragma journal_size_limit = 1048576; pragma cache_size = -512; pragma temp_store = memory;""")
            version = self._value("pragma user_version")
            if not version:
                connection.executescript(f"begin; {_TABLES} commit;")
            elif version != VERSION:
                raise sqlite3.DatabaseError(f"its format has version {version} instead of {VERSION}")
        except BaseException:
            connection.close()
            raise

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _value(self, sql: str, *parameters: object) -> int:
        return int(self._connection.execute(sql, parameters).fetchone()[0] or 0)

    @property
    def size_bytes(self) -> int:
        """The size of the database, without its journal."""
        return self._value("pragma page_count") * self._value("pragma page_size")

    # ---- writing -------------------------------------------------------------------------------------------

    def add(self, interval: HistoryInterval, traces: Sequence[StoredTrace]) -> bool:
        """Store an interval of the finest tier. Return True if it has completed one of a coarser tier."""
        with self._connection as connection:
            has_merged = [self._merge_tier(tier, interval.from_ms) for tier in range(_TOP)]
            self._insert(0, merge_intervals([interval]))
            for trace in traces:
                line = zlib.compress(trace.line.encode())
                row = (
                    trace.from_ms,
                    trace.to_ms,
                    _ROW_BYTES + len(line),
                    interval.from_ms,
                    *trace[2:6],
                    line,
                )
                connection.execute("insert into traces values (null, 0, 0, ?, ?, ?, ?, ?, ?, ?, ?, ?)", row)
        return any(has_merged)

    def _insert(self, tier: int, interval: HistoryInterval) -> None:
        series = zlib.compress(HistoryInterval(series=interval.series).SerializeToString())
        interval.ClearField("series")
        summary = zlib.compress(interval.SerializeToString())  # The checksum also reveals corruption.
        row = (
            tier,
            interval.from_ms,
            interval.to_ms,
            _ROW_BYTES + len(summary) + len(series),
            summary,
            series,
        )
        self._connection.execute("insert into intervals values (null, ?, 0, ?, ?, ?, ?, ?)", row)

    def _merge_tier(self, tier: int, now_ms: int) -> bool:
        """Merge the rows of a tier into the next one, unless their interval in that tier is still running."""
        execute = self._connection.execute
        step_ms = STEPS_MS[tier + 1]
        ended = f"tier = {tier} and is_merged = 0 and {{}} / {step_ms} <> {now_ms // step_ms}"
        rows = execute(f"select summary, series from intervals where {ended.format('from_ms')} order by id")
        intervals = [_decode(*row) for row in rows]
        if not intervals:
            return False
        for _, group in groupby(intervals, key=lambda interval: interval.from_ms // step_ms):
            self._insert(tier + 1, merge_intervals(list(group)))
        execute(f"update intervals set is_merged = 1 where {ended.format('from_ms')}")
        for rank, row_id in self._ranked(ended.format("at_ms"), {}, step_ms):
            if rank < TRACES_PER_INTERVAL:
                execute("update traces set tier = tier + 1 where id = ?", (row_id,))
        execute(f"update traces set is_merged = 1 where {ended.format('at_ms')}")
        return True

    def _ranked(self, where: str, parameters: dict[str, int], step_ms: int) -> list[tuple[int, int]]:
        """Return each matching trace's rank within its interval of `step_ms`, and its row id."""
        by_interval: dict[int, dict[int, Candidate]] = defaultdict(dict)
        sql = f'select id, at_ms, "group", score from traces where {where}'
        for row_id, at_ms, group, score in self._connection.execute(sql, parameters).fetchall():
            by_interval[at_ms // step_ms][row_id] = Candidate(group, score)
        return [
            ranked
            for candidates in by_interval.values()
            for ranked in zip(ranks_of(list(candidates.values())), candidates, strict=True)
        ]

    def trim(self, size_bytes_max: int) -> None:
        """Delete the oldest rows of each tier until the database fits."""
        target_bytes = size_bytes_max
        while True:
            for table in _SHARES:
                for tier in range(len(STEPS_MS)):
                    surplus = _surplus(table, tier, _tier_size_bytes_max(table, tier, target_bytes))
                    # Small transactions keep the journal small.
                    while self._delete(f"delete from {table} where id in ({surplus} limit 100)"):
                        pass
            if self.size_bytes <= size_bytes_max or not target_bytes:
                return
            target_bytes = 9 * target_bytes // 10

    def _delete(self, sql: str) -> int:
        with self._connection as connection:
            return connection.execute(sql).rowcount

    def copy_to(self, other: Database, size_bytes_max: int) -> None:
        """Add the newest rows of each tier to another database, up to that tier's share of a size."""
        with other._connection as connection:
            for table in _SHARES:
                for tier in range(len(STEPS_MS)):
                    surplus = _surplus(table, tier, _tier_size_bytes_max(table, tier, size_bytes_max))
                    sql = f"select * from {table} where tier = {tier} and id not in ({surplus}) order by id"
                    for _, *row in self._connection.execute(sql):
                        connection.execute(f"insert into {table} values (null{', ?' * len(row)})", row)

    # ---- reading -------------------------------------------------------------------------------------------

    def intervals(
        self, from_ms: int, to_ms: int, intervals_max: int, *, with_series: bool
    ) -> tuple[int, list[HistoryInterval], bool]:
        """Return a step and the intervals of a period, from the finest tier that has all of it and fits.

        The third result is True if even the coarsest tier does not fit, so that the oldest rows are missing.
        """
        period = {"from_ms": from_ms + 1, "to_ms": to_ms}
        # A tier reaches back to its first row by insertion. Its earliest time could be that of a wrong clock.
        first_row = (
            "select (select from_ms from intervals where id = (select min(id) from intervals where tier = ?))"
        )
        reaches_ms = [self._value(first_row, tier) or TIME_MS_MAX for tier in range(len(STEPS_MS))]
        first_ms = max(from_ms, min(reaches_ms))
        last_ms = min(to_ms, self._value("select max(to_ms) from intervals"))
        for tier, step_ms in enumerate(STEPS_MS):
            is_complete = reaches_ms[tier] <= first_ms
            if tier < _TOP and not (is_complete and last_ms - first_ms <= intervals_max * step_ms):
                continue
            rows = self._connection.execute(
                f"""select summary, {"series" if with_series else "null"} from intervals
                where (tier = {tier} or tier < {tier} and is_merged = 0) and {_IN_PERIOD}
                order by from_ms desc""",
                period,
            )
            found = []
            size_bytes = 0
            for row in rows:
                found.append(_decode(*row))
                size_bytes += found[-1].ByteSize()
                if size_bytes > RESPONSE_SIZE_BYTES_MAX:
                    break
            if size_bytes <= RESPONSE_SIZE_BYTES_MAX:
                break
        return step_ms, found[::-1], size_bytes > RESPONSE_SIZE_BYTES_MAX

    def traces(
        self, trace_id: str, from_ms: int, to_ms: int, traces_max: int, known: Collection[str]
    ) -> dict[str, str]:
        """Return the lines of the best traces of a period by their span ids, without the `known` ones.

        `trace_id` consists of hex digits, with which the ids of the traces must start.
        """
        period = {"from_ms": from_ms, "to_ms": to_ms}
        wanted = f"{_IN_PERIOD} and trace_id glob '{trace_id}*'" if trace_id else _IN_PERIOD
        for tier, step_ms in enumerate(STEPS_MS):  # noqa: B007 - The last values are used below.
            where = f"(tier >= {tier} or is_merged = 0) and {wanted}"
            (count,) = self._connection.execute(
                f"select count(*) from traces where {where}", period
            ).fetchone()
            if count <= 3 * traces_max:
                break
        lines: dict[str, str] = {}
        size_bytes = 0
        best_first = sorted(self._ranked(where, period, step_ms), key=lambda ranked: (ranked[0], -ranked[1]))
        for _, row_id in best_first[:traces_max]:
            row = self._connection.execute(
                "select span_id, line from traces where id = ?", (row_id,)
            ).fetchone()
            if row[0] not in known and size_bytes < RESPONSE_SIZE_BYTES_MAX:
                lines[row[0]] = zlib.decompress(row[1]).decode()
                size_bytes += len(lines[row[0]])
        return lines


def _tier_size_bytes_max(table: str, tier: int, size_bytes: int) -> int:
    """Return a tier's part of a size. Even a small history can store the hours of a week."""
    week_bytes = min(size_bytes // 4, _WEEK_BYTES) if (table, tier) == ("intervals", _TOP) else 0
    return max(week_bytes, int(_SHARES[table][tier] * size_bytes))


def _surplus(table: str, tier: int, size_bytes_max: int) -> str:
    """Return a query for the ids of a tier's oldest rows, without which it fits into a size."""
    sums = (
        f"select id, sum(size_bytes) over (order by id desc) as newer_bytes from {table} where tier = {tier}"
    )
    return f"select id from ({sums}) where newer_bytes > {size_bytes_max} order by id"


def _decode(summary: bytes, series: bytes | None) -> HistoryInterval:
    return HistoryInterval.FromString(zlib.decompress(summary) + (zlib.decompress(series) if series else b""))
