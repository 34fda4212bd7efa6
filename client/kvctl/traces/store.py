"""Stores spans in an in-memory DuckDB database for filtering, grouping and percentiles.

Users can query all tables with `kvctl trace sql`:

- `spans` has one row per span.
- `requests` has one row per request (see `kvctl.traces.request`).
- `steps` has each request's time on the critical path, by stage and node.
- `waits` has the same by stage only, including a 0 for each stage that the request did not wait for.
"""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Self

from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.time_args import Bounds
from kvctl.traces.critical_path import by_part, critical_path
from kvctl.traces.diff import Kind, Samples
from kvctl.traces.explain import Explanation, Typical, explain
from kvctl.traces.node import Node
from kvctl.traces.related import Related
from kvctl.traces.request import Request, describe
from kvctl.traces.span import Link, Span
from kvctl.traces.tree import Trace, build

CHUNK = 5_000
TYPICAL_COUNT_MIN = 5
"""The minimum number of requests from which a typical latency is computed."""
UNBIASED = "sampled_by not in ('slow', 'failed')"
"""The condition for requests that were not traced because of their duration or outcome."""
Baseline = Mapping[tuple[str, str], Typical]
"""The medians of all requests that the nodes have served, by operation and consistency."""

_COLUMNS = {
    "spans": """trace_id VARCHAR, span_id VARCHAR, parent_id VARCHAR, name VARCHAR, kind VARCHAR,
        service VARCHAR, instance VARCHAR, node VARCHAR, stage VARCHAR, operation VARCHAR,
        consistency VARCHAR, batch_id VARCHAR, error VARCHAR, shard INTEGER, start_ns BIGINT, end_ns BIGINT,
        duration_ns BIGINT, failed BOOLEAN, message VARCHAR, attributes JSON, links JSON""",
    "requests": """trace_id VARCHAR, span_id VARCHAR, operation VARCHAR, consistency VARCHAR, node VARCHAR,
        shard INTEGER, start_ns BIGINT, duration_ns BIGINT, sampled_by VARCHAR, error VARCHAR,
        attempts INTEGER, by_client BOOLEAN, background BOOLEAN, worst_stage VARCHAR, worst_node VARCHAR,
        worst_ns BIGINT""",
    "steps": "trace_id VARCHAR, span_id VARCHAR, stage VARCHAR, node VARCHAR, ns BIGINT",
}
_TYPES = {table: dict(column.split() for column in text.split(",")) for table, text in _COLUMNS.items()}
"""The SQL type of each column, by table."""
_request_row = attrgetter(*_TYPES["requests"])
_span_scalars = attrgetter(*(column for column, type_ in _TYPES["spans"].items() if type_ != "JSON"))
_WAITS = """create view waits as
    select trace_id, span_id, stage, coalesce(sum(ns), 0)::bigint as ns
    from requests cross join (select distinct stage from steps)
    left join steps using (trace_id, span_id, stage)
    group by trace_id, span_id, stage"""
_SPAN_FIELDS = """trace_id, span_id, parent_id, name, kind, start_ns, end_ns, service, instance, failed,
    message, attributes, links, node"""
_RELATED_SPANS = """starts_with(name, 'kvnode.')
    or (operation = 'batch' and kind in ('client', 'server'))"""


class TraceStore:
    """A queryable collection of spans. Use it as a context manager to close the database."""

    def __init__(self) -> None:
        try:
            import duckdb  # The import is slow, and the console's first page does not need it.
        except ModuleNotFoundError:
            raise usage(
                "kvctl needs DuckDB to analyse traces, but it is not installed; the Debian package omits it",
                'on your workstation, in a clone of the kvnode repository, run: pip install "./client[cli]"',
            ) from None
        self._database = duckdb.connect(":memory:")
        for table, columns in _COLUMNS.items():
            key = ", primary key (trace_id, span_id)" if table == "spans" else ""
            self._database.execute(f"create table {table} ({columns}{key})")
        self._database.execute(_WAITS)
        self.baseline: Baseline | None = None
        """It must be set if spans come from running nodes, whose selection is no random sample."""
        self._has_analysis = False
        self._unanalysed: set[str] = set()
        """The ids of the traces that have got spans since the last analysis."""
        self._related_index: Related | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._database.close()

    def add(self, spans: Iterable[Span]) -> int:
        """Add spans, ignoring duplicates by (trace id, span id), and return the number added."""
        before = self.span_count()
        rows = (_row(span) for span in spans)
        while chunk := list(itertools.islice(rows, CHUNK)):
            self._insert("spans", list({row[:2]: row for row in chunk}.values()))
            self._unanalysed.update(row[0] for row in chunk)
            self._related_index = None
        return self.span_count() - before

    def keep_only(self, bounds: Bounds) -> None:
        """Remove the traces that lie outside a period. Call this before the first query."""
        within = f"end_ns // 1000000 >= {bounds.from_ms} and start_ns // 1000000 < {bounds.to_ms or 2**62}"
        self._database.execute(
            f"delete from spans where trace_id not in (select trace_id from spans where {within})"
        )

    def requests(
        self, where: str = "", parameters: Sequence[Any] = (), limit: int | None = None
    ) -> list[Request]:
        """Return the matching requests, slowest first. `where` is SQL over the fields of `Request`."""
        bound = f"limit {limit}" if limit is not None else ""
        order = "duration_ns desc, trace_id, span_id"
        sql = f"select * from requests where {where or 'true'} order by {order} {bound}"
        return [Request(**row) for row in self.query(sql, parameters)]

    def count(self, where: str = "", parameters: Sequence[Any] = ()) -> int:
        """Return the number of requests that match `where`."""
        (row,) = self.query(f"select count(*) as number from requests where {where or 'true'}", parameters)
        return int(row["number"])

    def names(self, column: str) -> list[str]:
        """Return the distinct non-empty values in a column of `requests`."""
        found = self._rows(f"select distinct {column} from requests where {column} <> ''")
        return [str(name) for (name,) in found]

    def slowest(
        self, where: str = "", parameters: Sequence[Any] = (), limit: int | None = 3
    ) -> list[tuple[Trace, Node]]:
        """Return the slowest matching requests, each with its trace."""
        found = []
        for request in self.requests(where, parameters, limit=limit):
            trace = self.trace(request.trace_id)
            nodes = (*trace.requests(), *trace.follow_ups)
            found += [(trace, node) for node in nodes if node.span.span_id == request.span_id]
        return found

    def explain(self, trace: Trace, request: Node) -> Explanation:
        """Explain a request's latency relative to similar requests in the store."""
        row = describe(trace, request, {})
        return explain(trace, request, self.typical(row.operation, row.consistency, row.by_client))

    def trace(self, trace_id: str) -> Trace:
        """Return the trace whose id starts with `trace_id`. Raises CliError unless exactly one matches."""
        wanted = trace_id.strip().lower()
        found = self._rows(
            "select distinct trace_id from spans where starts_with(trace_id, ?) order by 1 limit 4", [wanted]
        )
        if not found or not wanted:
            hint = "run kvctl trace list to see the available traces"
            raise CliError(ExitCode.NOT_FOUND, "NOT_FOUND", f"no trace id starts with {wanted!r}", hint)
        if len(found) > 1:
            examples = ", ".join(row[0][: len(wanted) + 6] for row in found[:3])
            raise usage(
                f"several trace ids start with {wanted!r}: {examples}{', …' if len(found) > 3 else ''}",
                "use a longer prefix",
            )
        return build(self.spans("where trace_id = ?", found[0]), self._related())

    def traces(self, where: str = "true", parameters: Sequence[Any] = ()) -> Iterator[Trace]:
        """Yield the traces in order of their ids. `where` is a condition on `trace_id`."""
        related = self._related()
        ordered = self.spans(f"where {where} order by trace_id", parameters)
        for _, spans in itertools.groupby(ordered, key=lambda span: span.trace_id):
            yield build(spans, related)

    def typical(self, operation: str, consistency: str, by_client: bool = True) -> Typical | None:
        """Return the median latency for a kind of request, or None if there are too few requests.

        Without a `baseline`, randomly sampled requests are preferred. Requests that were traced for being
        slow never count, or an incident would be described as usual.
        """
        if self.baseline is not None and not by_client:
            # A batch has no consistency of its own, but its row has that of an operation.
            return self.baseline.get((operation, consistency)) or self.baseline.get((operation, ""))
        self.analyse()
        kind = "operation = ? and consistency = ? and by_client = ?"
        parameters = [operation, consistency, by_client]
        for sampling in ("sampled_by = 'sampled'", UNBIASED):
            chosen = f"requests where {kind} and error = '' and not background and {sampling}"
            ((count, median_ns),) = self._rows(
                f"select count(*), quantile_disc(duration_ns, 0.5) from {chosen}", parameters
            )
            if count >= TYPICAL_COUNT_MIN:
                stages = self._rows(
                    f"""select stage, quantile_disc(ns, 0.5)
                    from waits semi join (from {chosen}) using (trace_id, span_id) group by stage""",
                    parameters,
                )
                return Typical(count, median_ns, dict(stages))
        return None

    def samples(self, where: str = "", parameters: Sequence[Any] = ()) -> dict[Kind, Samples]:
        """Return the durations of the matching requests by kind, for `diff.compare`.

        Excludes background work.
        """
        found: dict[Kind, Samples] = defaultdict(Samples)
        chosen = f"(from requests where not background and ({where or 'true'}))"
        kind = "operation, consistency, by_client"
        for row in self.query(
            f"select {kind}, list(duration_ns) as ns from {chosen} group by all", parameters
        ):
            found[row["operation"], row["consistency"], row["by_client"]].total = row["ns"]
        stages = f"""select {kind}, stage, list(ns) as ns
            from waits join {chosen} using (trace_id, span_id) group by all"""
        for row in self.query(stages, parameters):
            if any(row["ns"]):
                found[row["operation"], row["consistency"], row["by_client"]].stages[row["stage"]] = row["ns"]
        return found

    def paths(self, where: str = "", parameters: Sequence[Any] = ()) -> list[dict[str, Any]]:
        """Aggregate the critical paths of the matching requests by stage and node, largest share first.

        Each row has `stage`, `node`, `share` of the total time, `mean_ns` per request, `frequency` (the
        fraction of requests that waited for it) and `requests` (the number of matching requests).
        """
        return self.query(
            f"""with chosen as (from requests where {where or "true"}),
            whole as (select count(*) as requests, sum(duration_ns) as ns from chosen)
            select stage, steps.node, sum(steps.ns) / whole.ns as share,
              sum(steps.ns) / whole.requests as mean_ns,
              count(distinct (trace_id, span_id)) / whole.requests as frequency, whole.requests
            from steps semi join chosen using (trace_id, span_id), whole
            group by stage, steps.node, whole.ns, whole.requests order by share desc, stage, steps.node""",
            parameters,
        )

    def query(self, sql: str, parameters: Sequence[Any] = ()) -> list[dict[str, Any]]:
        """Run a SQL query and return its rows as dicts. Raises CliError with DuckDB's message if it fails."""
        import duckdb

        self.analyse()
        try:
            cursor = self._database.execute(sql, list(parameters))
            names = [column[0] for column in cursor.description or ()]
            return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]
        except duckdb.Error as error:
            message = "; ".join(
                line.strip() for line in str(error).split("\n\n")[0].splitlines() if line.strip()
            )
            raise usage(
                f"the query failed: {message}",
                "the tables are spans, requests, steps and waits; 'describe TABLE' lists the columns",
            ) from None

    def span_count(self) -> int:
        return int(self._rows("select count(*) from spans")[0][0])

    def _rows(self, sql: str, parameters: Sequence[Any] = ()) -> list[tuple[Any, ...]]:
        return self._database.execute(sql, list(parameters)).fetchall()

    def _insert(self, table: str, rows: Sequence[Sequence[Any]]) -> None:
        """Insert rows as a single JSON document, which is fast in every DuckDB version."""
        columns = _TYPES[table]
        form = json.dumps([columns]).replace("JSON", "VARCHAR")
        text = json.dumps([dict(zip(columns, row, strict=True)) for row in rows])
        on_conflict = "or ignore " if table == "spans" else ""
        self._database.execute(
            f"insert {on_conflict}into {table} select unnest(from_json(?, '{form}'), recursive := true)",
            [text],
        )

    def spans(self, rest: str, parameters: Sequence[Any] = ()) -> Iterator[Span]:
        """Yield the spans that `rest`, a SQL `where` or `order by` clause, selects."""
        cursor = self._database.cursor().execute(f"select {_SPAN_FIELDS} from spans {rest}", list(parameters))
        while rows := cursor.fetchmany(CHUNK):
            for *scalars, attributes, links, node in rows:
                linked = tuple(Link(*link) for link in json.loads(links))
                given: list[Any] = [*scalars, json.loads(attributes), linked, node]
                yield Span(*given)

    def _related(self) -> Related:
        if self._related_index is None:
            self._related_index = Related(self.spans(f"where {_RELATED_SPANS}"))
        return self._related_index

    def analyse(self) -> None:
        """Update `requests` and `steps` for the traces with new spans. Queries call this automatically."""
        if not self._unanalysed:
            return
        changed = "true"
        parameters = []
        if self._has_analysis:
            changed = "trace_id in (select unnest(from_json(?, '[\"VARCHAR\"]')))"
            parameters = [json.dumps(list(self._unanalysed))]
        for table in ("requests", "steps"):
            self._database.execute(f"delete from {table} where {changed}", parameters)
        traces = self.traces(changed, parameters)
        while chunk := list(itertools.islice(traces, CHUNK // 10)):
            requests = []
            steps = []
            for trace in chunk:
                for node in (*trace.requests(), *trace.follow_ups):
                    parts = by_part(critical_path(node))
                    requests.append(_request_row(describe(trace, node, parts)))
                    steps += [(trace.trace_id, node.span.span_id, *part, ns) for part, ns in parts.items()]
            self._insert("requests", requests)
            self._insert("steps", steps)
        self._has_analysis = True
        self._unanalysed.clear()


def _row(span: Span) -> tuple[Any, ...]:
    links = [(link.trace_id, link.span_id) for link in span.links]
    return (*_span_scalars(span), json.dumps(span.attributes), json.dumps(links))
