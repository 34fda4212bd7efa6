"""Tests that the console's colours are unique and distinguishable with colour vision deficiencies."""

from __future__ import annotations

import itertools

import pytest

from kvctl.console import palette
from kvctl.report.gather import EVENT_NAMES
from kvctl.traces.format import WAIT_DESCRIPTIONS
from kvctl.traces.latency import OPERATIONS, STAGES
from kvnode.api.methods import METHODS

# Machado, Oliveira and Fernandes (2009), severity 1.0, on linear RGB.
VISIONS = {
    "usual": ((1, 0, 0), (0, 1, 0), (0, 0, 1)),
    "protanopia": (
        (0.152286, 1.052583, -0.204868),
        (0.114503, 0.786281, 0.099216),
        (-0.003882, -0.048116, 1.051998),
    ),
    "deuteranopia": (
        (0.367322, 0.860646, -0.227968),
        (0.280085, 0.672501, 0.047413),
        (-0.011820, 0.042940, 0.968881),
    ),
    "tritanopia": (
        (1.255528, -0.076749, -0.178779),
        (-0.078411, 0.930809, 0.147602),
        (0.004733, 0.691367, 0.303900),
    ),
}
TOGETHER = {
    "put": ("network", "admission", "wal_queue", "wal_write", "fsync", "quorum", "append", "apply", "reply"),
    "get": ("client.queue", "network", "admission", "read_index", "reply"),
    "txn": ("network", "lock_wait", "wal_queue", "fsync", "append", "apply", "prepare", "decide", "reply"),
}
"""The stages that are usually stacked in one chart, by operation."""
DIFFERENCE_MIN = 10.0
"""The minimum CIELAB distance between adjacent colours. A just noticeable difference is 2.3."""


def linear(colour: str) -> list[float]:
    """Convert "#rrggbb" to linear RGB."""
    parts = [int(colour[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    return [part / 12.92 if part <= 0.04045 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]


def lab(colour: str, vision: str) -> list[float]:
    """Return the CIELAB (D65) coordinates of `colour` as perceived with `vision`."""
    red, green, blue = (
        min(max(sum(weight * part for weight, part in zip(row, linear(colour), strict=True)), 0), 1)
        for row in VISIONS[vision]
    )
    xyz = (
        (0.4124 * red + 0.3576 * green + 0.1805 * blue) / 0.95047,
        0.2126 * red + 0.7152 * green + 0.0722 * blue,
        (0.0193 * red + 0.1192 * green + 0.9505 * blue) / 1.08883,
    )
    x, y, z = (one ** (1 / 3) if one > 0.008856 else 7.787 * one + 16 / 116 for one in xyz)
    return [116 * y - 16, 500 * (x - y), 200 * (y - z)]


@pytest.mark.parametrize("vision", VISIONS)
@pytest.mark.parametrize("theme", ["light", "dark"])
def test_adjacent_stages_are_distinguishable_with_any_vision(vision: str, theme: str) -> None:
    near = []
    for stages in TOGETHER.values():
        for one, other in itertools.pairwise(sorted(stages, key=palette.stage_order)):
            seen = [lab(getattr(palette.STAGES[stage], theme), vision) for stage in (one, other)]
            difference = sum((a - b) ** 2 for a, b in zip(*seen, strict=True)) ** 0.5
            near += [(one, other, round(difference, 1))] if difference < DIFFERENCE_MIN else []
    assert not near


def test_every_known_stage_has_unique_colour_and_description() -> None:
    background = {*EVENT_NAMES, *(stage for stage in WAIT_DESCRIPTIONS if stage.startswith("eventual."))}
    missing = {*STAGES, *WAIT_DESCRIPTIONS} - background - {"", *palette.STAGES}
    assert not missing
    assert all(look.description for look in palette.STAGES.values())
    assert len({look.light for look in palette.STAGES.values()}) == len(palette.STAGES)
    assert len({look.dark for look in palette.STAGES.values()}) == len(palette.STAGES)


def test_unknown_names_get_fallback_class() -> None:
    """Untrusted names must not end up in a class attribute."""
    assert palette.stage_class('x" onload="') == "s-rest"
    assert palette.node_class(["n1"], "n2") == "n-rest"


def test_kvctl_knows_every_operation_of_a_node() -> None:
    assert {method.label for method in METHODS} | {"watch"} == set(OPERATIONS)
