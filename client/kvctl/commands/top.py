"""The `kvctl top` command, which shows the busiest and most contended keys and users."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, astuple
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.format import duration_text
from kvctl.cli.format_status import failure_notes
from kvctl.cli.options import CLUSTER, Context, OperationTimeout, Results, app, command
from kvctl.cli.output import Encoding, Notice, Part, Result, note
from kvctl.cli.refresh import EveryOption, refresh_periodically
from kvctl.cli.table import Table

if TYPE_CHECKING:
    from kvctl.activity.top import KeyRates, Rates, Top

RATES = ["reads/s", "writes/s", "waits/s", "conflicts/s", "failed/s"]
"""The headers for the fields of `Rates`."""


@command(app, "top", takes_bytes=True, panel=CLUSTER, timeout=OperationTimeout)
def top(
    context: Context,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, max=100, help="Maximum number of rows in each table.")
    ] = 10,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh until Ctrl-C.")] = False,
    every: EveryOption = None,
) -> Result | Results:
    """Show the busiest and most contended keys and users, estimated from a sample of recent requests.

    It shows only keys that you may read, and other users only to an admin. The nodes sample for a minute
    after each call, so the first call measures for two seconds.
    """
    from kvctl.activity.top import measure_top

    if context.namespace:
        note(f"the keys are those of {context.namespace_text}; the totals and users are the whole cluster's")

    def fetch_result() -> Result:
        with context.admin() as admin:
            found = measure_top(admin, limit, context.namespace)
        return Result(_top_json(context.encoding, found), _top_parts(context.encoding, found))

    return refresh_periodically(fetch_result, every) if watch or every else fetch_result()


def _top_json(encoding: Encoding, found: Top) -> dict[str, Any]:
    def keys_json(rows: Sequence[KeyRates]) -> list[dict[str, Any]]:
        return [
            encoding.json_field("prefix" if row.is_prefix else "key", row.key)
            | {"shard": row.shard}
            | _rates_json(row.rates)
            for row in rows
        ]

    return {
        "window_s": found.window_s,
        "total": _rates_json(found.total),
        "busiest": keys_json(found.busiest),
        "contended": keys_json(found.contended),
        "users": [{"user": user.name, **_rates_json(user.rates)} for user in found.users],
        "sees_all_keys": found.sees_all_keys,
        "sees_all_users": found.sees_all_users,
        "no_answer": [node.name for node in found.missing],
    }


def _rates_json(rates: Rates) -> dict[str, float]:
    return {f"{name}_per_s": round(rate, 2) for name, rate in asdict(rates).items()}


def _top_parts(encoding: Encoding, found: Top) -> list[Part]:
    total = found.total
    scope = "" if found.sees_all_keys else " on the keys that you may read"
    parts: list[Part] = [
        f"About {_rate_text(total.reads)} reads/s and {_rate_text(total.writes)} writes/s{scope} "
        f"in the last {duration_text(found.window_s)}."
    ]
    if found.busiest:
        parts += ["", _keys_table("Busiest keys", encoding, found.busiest)]
    elif total.accesses:
        parts.append("No key stands out from the others.")
    if found.contended:
        parts += ["", _keys_table("Most contended keys", encoding, found.contended)]
    if found.users:
        rows = [[user.name or "(anonymous)", *map(_rate_text, astuple(user.rates))] for user in found.users]
        title = "Busiest users" if found.sees_all_users else "Your requests"
        parts += ["", Table(["user", *RATES], rows, title, right=" ".join(RATES))]
    if found.missing:
        names = ", ".join(node.name for node in found.missing)
        parts.append(Notice(f"no response from {names}; the requests that went there are missing"))
    return [*parts, *failure_notes({node.name: node.error for node in found.missing})]


def _keys_table(title: str, encoding: Encoding, keys: Sequence[KeyRates]) -> Table:
    rows = [
        [
            encoding.encode(row.key) + "*" * row.is_prefix,
            "all" if row.shard is None else row.shard,
            *map(_rate_text, astuple(row.rates)),
        ]
        for row in keys
    ]
    return Table(["key", "shard", *RATES], rows, title, right=" ".join(["shard", *RATES]), data="key")


def _rate_text(rate: float) -> str:
    return f"{rate:.1f}" if 0 < rate < 10 else f"{rate:,.0f}"
