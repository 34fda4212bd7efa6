"""Generates the reference of the node's settings from their pydantic models."""

from __future__ import annotations

import inspect
import json
from pathlib import Path
from typing import Literal, get_args, get_origin

from pydantic import SecretStr
from pydantic.fields import FieldInfo

from kvnode.config.fields import GIB, KIB, MIB
from kvnode.config.settings import Config
from kvnode.config.sources import ENVIRONMENT_DELIMITER, ENVIRONMENT_PREFIX
from kvnode.process.reload import RELOADABLE
from tools.docs_site.references.text import attribute_docstrings, blocks, prose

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
        descriptions = attribute_docstrings(model)
        parts += [f"## {section}", prose(inspect.getdoc(model))]
        parts += [
            _setting(section, name, field, descriptions[name]) for name, field in model.model_fields.items()
        ]
    return blocks(*parts)


def _setting(section: str, name: str, field: FieldInfo, description: str) -> str:
    path = f"{section}.{name}"
    stem = name.removesuffix("_min").removesuffix("_max")
    unit = next((unit for suffix, unit in UNITS.items() if stem.endswith(suffix)), "")
    variable = f"{ENVIRONMENT_PREFIX}{section}{ENVIRONMENT_DELIMITER}{name}".upper()
    flag = f"--{path}"
    if get_origin(field.annotation) is dict:
        variable += f"{ENVIRONMENT_DELIMITER}NAME"
        flag += ".NAME"
    reloadable = "yes" if path in RELOADABLE else "no"
    if section == "security":
        reloadable = "yes, unless `node.transport` is grpcio"
    facts = [
        {"Type": _type(field, unit), "Unit": unit},
        {"Default": _default(field, unit), "Reloadable": reloadable},
        {"Variable": f"`{variable}`", "Flag": f"`{flag}`"},
    ]
    lines = [" · ".join(f"**{label}:** {text}" for label, text in line.items() if text) for line in facts]
    return blocks(
        f'### {path} {{#{path} data-toc-label="{name}"}}', prose(description), "> " + "<br>".join(lines)
    )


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
