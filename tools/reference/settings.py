"""Generates the reference of the node's settings from their pydantic models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Literal, get_args, get_origin

from pydantic import SecretStr
from pydantic.fields import FieldInfo

from kvnode.config.fields import GIB, KIB, MIB
from kvnode.config.settings import Config
from kvnode.process.reload import RELOADABLE
from tools.reference.source import of_class
from tools.reference.text import blocks, paragraphs, wrap

TYPES = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    Path: "path",
    SecretStr: "secret string",
    dict: "table of strings",
}
UNITS = {
    "_bytes_per_s": "bytes per second",
    "_per_s": "per second",
    "_rate": "per second",
    "_bytes": "bytes",
    "_ms": "milliseconds",
    "_s": "seconds",
}
"""The unit for each suffix of a setting's name. The first matching suffix applies."""
BOUNDS = {"gt": "above", "ge": "at least", "lt": "below", "le": "at most"}


def sections() -> str:
    """Return a heading for each section, followed by its settings."""
    parts = []
    for section, section_field in Config.model_fields.items():
        model = section_field.annotation
        definition = of_class(model)
        members = definition.members()
        parts += [f"## {section}", paragraphs(definition.docstring)]
        for name, field in model.model_fields.items():
            path = f"{section}.{name}"
            parts += [f"### {path}", paragraphs(members[name].docstring), _facts(path, field)]
    return blocks(*parts)


def _facts(path: str, field: FieldInfo) -> str:
    stem = path.removesuffix("_min").removesuffix("_max")
    unit = next((unit for suffix, unit in UNITS.items() if stem.endswith(suffix)), "")
    reloadable = "yes" if path in RELOADABLE else ""
    if path.startswith("security."):
        reloadable = "yes, unless `node.transport` is grpcio"
    facts = {
        "Default": _default(field, unit),
        "Unit": unit,
        "Type": _type(field, unit),
        "Reloadable": reloadable,
    }
    return wrap(" ".join(f"{label}: {text}." for label, text in facts.items() if text))


def _type(field: FieldInfo, unit: str) -> str:
    kind = get_origin(field.annotation) or field.annotation
    if kind is Literal:
        return "one of " + ", ".join(_value(choice, unit) for choice in get_args(field.annotation))
    bounds = [
        f"{words} {_value(getattr(constraint, attribute), unit)}"
        for attribute, words in BOUNDS.items()
        for constraint in field.metadata
        if getattr(constraint, attribute, None) is not None
    ]
    return ", ".join([TYPES[kind], *bounds])


def _default(field: FieldInfo, unit: str) -> str:
    if field.is_required():
        return "none; the setting is required"
    default = field.get_default(call_default_factory=True)
    return _value(default.get_secret_value() if isinstance(default, SecretStr) else default, unit)


def _value(value: object, unit: str) -> str:
    """Format a value as it is written in the configuration file."""
    if unit.startswith("bytes") and value:
        for name, size in (("GiB", GIB), ("MiB", MIB), ("KiB", KIB)):
            if value % size == 0:
                return f'`"{value // size}{name}"`'
    return f"`{json.dumps(value)}`"
