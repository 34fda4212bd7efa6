"""Names, times, sizes and numbers, as people read them and programs get them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

NAMED_IN_SMALL_LETTERS = ("Role", "Consistency")
"""Enumerations whose values are words of a sentence: leader, strong."""
HLC_COUNTER_BITS = 16
"""The low bits of a hybrid logical clock; above them are Unix milliseconds."""


def as_plain(message: Any, *, wire_names: bool = False) -> dict[str, Any]:
    """A protobuf message as JSON values: all fields, by their proto names; 64-bit numbers as numbers. Roles and states have the
    names that people read, or with `wire_names` those of the protos (NODE_STATE_ACTIVE).
    """
    plain: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            plain[field.name] = dict(value)
        elif field.is_repeated:
            plain[field.name] = [
                as_plain(item, wire_names=wire_names) if field.message_type else item for item in value
            ]
        elif field.message_type is not None:
            plain[field.name] = as_plain(value, wire_names=wire_names)
        elif field.has_presence and not message.HasField(field.name):
            plain[field.name] = None
        elif field.enum_type is not None:
            known = field.enum_type.values_by_number.get(value)
            plain[field.name] = (
                known.name if wire_names and known is not None else enum_name(field.enum_type, value)
            )
        elif field.type == field.TYPE_BYTES:
            continue  # shown by the command, in the encoding asked for
        else:
            plain[field.name] = value
    return plain


def enum_name(enum: Any, number: int) -> str:
    """The one name of a role or a state (docs/glossary.md): what the protos call NODE_STATE_ACTIVE is ACTIVE, ROLE_LEADER is
    leader. `enum`: the generated type, or its descriptor. An unknown number, of a newer node, stands for itself.
    """
    enum = getattr(enum, "DESCRIPTOR", enum)
    value = enum.values_by_number.get(number)
    if value is None:
        return str(number)
    name = str(value.name).removeprefix(enum.values_by_number[0].name.removesuffix("UNSPECIFIED"))
    return name.lower() if enum.name in NAMED_IN_SMALL_LETTERS else name


def hlc_time(hlc: int) -> str:
    """The physical part of a hybrid logical clock, as UTC."""
    return time_text(hlc >> HLC_COUNTER_BITS)


def time_text(unix_ms: int) -> str:
    """Unix milliseconds as UTC, ISO 8601."""
    return (
        datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    )


def size_text(size_bytes: float) -> str:
    """A size for a person: 1.5 MiB, 266 MiB."""
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while round(size_bytes) >= 1024 and len(units) > 1:
        size_bytes /= 1024
        del units[0]
    return f"{size_bytes:.{0 if units[0] == 'B' or size_bytes >= 99.95 else 1}f} {units[0]}"


def numbers_text(numbers: Sequence[int]) -> str:
    """Numbers in a sentence, those that follow each other as a range: 0 to 7, 9, 11."""
    parts: list[str] = []
    for _, group in itertools.groupby(enumerate(sorted(numbers)), key=lambda one: one[1] - one[0]):
        run = [number for _, number in group]
        parts += [f"{run[0]} to {run[-1]}"] if len(run) > 2 else map(str, run)
    return ", ".join(parts)


def duration_text(seconds: float) -> str:
    """A duration for a person: 850 ms, 3.2 s, 5 min 12 s, 3 h 05 min."""
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {rest} s"
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes:02} min" if hours < 48 else f"{hours // 24} d {hours % 24} h"


def count_text(number: int, noun: str) -> str:
    """1 error, 2 errors, 3,000 errors."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
