"""Formats times, sizes, numbers and protobuf messages for text and JSON output."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

from kvcommon.times import time_text

LOWERCASE_ENUMS = ("Role", "Consistency")
"""The enums whose values are shown in lowercase, such as "leader" and "strong"."""
HLC_COUNTER_BITS = 16
"""The number of low bits of an HLC timestamp that hold the counter. The rest is Unix milliseconds."""


def message_json(message: Any, *, wire_names: bool = False) -> dict[str, Any]:
    """Convert a protobuf message to JSON values, keyed by proto field name.

    64-bit integers stay numbers, and singular bytes fields are omitted. Enum values use their display names,
    or with `wire_names` their proto names, such as NODE_STATE_ACTIVE.
    """
    fields: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            has_messages = field.message_type.fields_by_name["value"].message_type is not None
            fields[field.name] = {
                key: message_json(item, wire_names=wire_names) if has_messages else item
                for key, item in value.items()
            }
        elif field.is_repeated:
            fields[field.name] = [
                message_json(item, wire_names=wire_names) if field.message_type else item for item in value
            ]
        elif field.message_type is not None:
            fields[field.name] = message_json(value, wire_names=wire_names)
        elif field.has_presence and not message.HasField(field.name):
            fields[field.name] = None
        elif field.enum_type is not None:
            known = field.enum_type.values_by_number.get(value)
            fields[field.name] = (
                known.name if wire_names and known is not None else enum_name(field.enum_type, value)
            )
        elif field.type == field.TYPE_BYTES:
            continue  # The command adds this field in the requested encoding.
        else:
            fields[field.name] = value
    return fields


def enum_name(enum: Any, number: int) -> str:
    """Return the display name of an enum value: ACTIVE for NODE_STATE_ACTIVE, leader for ROLE_LEADER.

    `enum` is the generated type or its descriptor. An unknown value is returned as its number.
    docs/glossary.md lists the names.
    """
    enum = getattr(enum, "DESCRIPTOR", enum)
    value = enum.values_by_number.get(number)
    if value is None:
        return str(number)
    name = str(value.name).removeprefix(enum.values_by_number[0].name.removesuffix("UNSPECIFIED"))
    return name.lower() if enum.name in LOWERCASE_ENUMS else name


def hlc_time(hlc: int) -> str:
    """Format the physical part of an HLC timestamp as ISO 8601 in UTC."""
    return time_text(hlc >> HLC_COUNTER_BITS)


def size_text(size_bytes: float) -> str:
    """Format a size in binary units, such as "1.5 MiB" or "266 MiB"."""
    units = ["B", "KiB", "MiB", "GiB", "TiB"]
    while round(size_bytes) >= 1024 and len(units) > 1:
        size_bytes /= 1024
        del units[0]
    return f"{size_bytes:.{0 if units[0] == 'B' or size_bytes >= 99.95 else 1}f} {units[0]}"


def numbers_text(numbers: Sequence[int]) -> str:
    """Format numbers with consecutive runs collapsed, such as "0 to 7, 9, 11"."""
    parts: list[str] = []
    for _, group in itertools.groupby(enumerate(sorted(numbers)), key=lambda pair: pair[1] - pair[0]):
        run = [number for _, number in group]
        parts += [f"{run[0]} to {run[-1]}"] if len(run) > 2 else map(str, run)
    return ", ".join(parts)


def duration_text(seconds: float) -> str:
    """Format a duration, such as "850 ms", "3.2 s", "5 min 12 s" or "3 h 05 min"."""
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
    """Format a count with its noun, such as "1 error" or "3,000 errors"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
