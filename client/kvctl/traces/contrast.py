"""Finds what distinguishes some requests from the others, such as their node, shard, user or size."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvctl.cli.format import size_text
from kvctl.traces.request import HAS_FAILED
from kvctl.traces.store import TraceStore

DIFFERENCE_MIN = 0.15
"""A trait is reported if its share of the selection exceeds its share of the others by this much."""
Z_MIN = 2.5
"""The difference must also exceed this many standard errors, or a small selection would always have one."""
_TRAITS = """
    with recorded as (
      select trace_id, min(attributes ->> '$."user.name"') as user,
        max(try_cast(attributes ->> '$."kvnode.request.size"' as bigint)) as size
      from spans where kind = 'server' group by trace_id
    ), described as (
      select ({selection}) as selected, operation, consistency, node, shard::varchar as shard, user,
        if({has_failed}, error, '') as error,
        -- Sizes are grouped by powers of four.
        floor(log2(greatest(size, 64)) / 2)::integer::varchar || if(size is null, null, '') as size
      from requests left join recorded using (trace_id) where {population}
    )
    select name, value, count(*) filter (selected) as inside, count(*) filter (not selected) as outside
    from described unpivot (value for name in (operation, consistency, node, shard, error, user, size))
    where value <> '' group by all"""


@dataclass(frozen=True, slots=True)
class Trait:
    """A property that is more common among the selected requests than among the others."""

    name: str
    """One of operation, consistency, node, shard, error, user and size."""
    value: str
    share: float
    """The fraction of the selected requests that have the property."""
    share_of_others: float


def distinguishing_traits(
    store: TraceStore,
    selection: str,
    selection_parameters: Sequence[Any],
    population: str,
    population_parameters: Sequence[Any],
) -> list[Trait]:
    """Compare the selected requests of a population with the rest of it, largest difference first.

    `selection` and `population` are SQL conditions over the table `requests`.
    """
    parameters = [*selection_parameters, *population_parameters]
    selected = store.count(f"({selection}) and ({population})", parameters)
    others = store.count(population, population_parameters) - selected
    if not selected or not others:
        return []
    traits = []
    for row in store.query(
        _TRAITS.format(selection=selection, population=population, has_failed=HAS_FAILED), parameters
    ):
        share = row["inside"] / selected
        share_of_others = row["outside"] / others
        pooled = (row["inside"] + row["outside"]) / (selected + others)
        standard_error = (pooled * (1 - pooled) * (1 / selected + 1 / others)) ** 0.5
        if share - share_of_others >= max(DIFFERENCE_MIN, Z_MIN * standard_error):
            value = _size_class_text(int(row["value"])) if row["name"] == "size" else row["value"]
            traits.append(Trait(row["name"], value, share, share_of_others))
    return sorted(traits, key=lambda trait: (trait.share_of_others - trait.share, trait.name, trait.value))


def _size_class_text(power: int) -> str:
    return f"{size_text(4**power if power > 3 else 0)} to {size_text(4 ** (power + 1))}"
