"""Value types of settings, such as sizes, addresses and names, with their parsers and error messages.

Each parser checks a single value. Constraints between settings are in `kvnode.config.settings`.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, Field, SecretStr

from kvcommon.addresses import host_and_port, redact_address
from kvnode.limits import NODE_NAME

KIB = 1024
MIB = 1024**2
GIB = 1024**3
_UNITS = {"": 1, "B": 1, "KIB": KIB, "MIB": MIB, "GIB": GIB, "TIB": 1024**4}
_NAME = re.compile(NODE_NAME)

_HEADER = r"\s*[a-z0-9_.-]+\s*=[\x20-\x2b\x2d-\x7e]*"
_HEADERS = re.compile(rf"{_HEADER}(,{_HEADER})*")


def _size(value: object) -> object:
    """Convert text such as "64MiB" to bytes. Other values are returned unchanged."""
    if not isinstance(value, str):
        return value
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([A-Za-z]*)\s*", value)
    if not match or match[2].upper() not in _UNITS:
        raise ValueError('must be a number of bytes or a size such as "64MiB"')
    number = float(match[1]) if "." in match[1] else int(match[1])
    return int(number * _UNITS[match[2].upper()])


def _address_or_none(value: str) -> str:
    try:
        return host_and_port(value, port_min=0) if value else value
    except ValueError as error:
        raise ValueError(f"{error}, or empty (port 0 picks a free port)") from None


def _name(value: str) -> str:
    if not _NAME.fullmatch(value):
        raise ValueError('must be 1 to 63 letters, digits, "_", "." or "-", and begin with a letter or digit')
    return value


def _endpoint(value: str) -> str:
    if redact_address(value) != value:
        raise ValueError("must not contain a user name or password (put those into tracing.otlp_headers)")
    if value and not re.fullmatch(r"https?://[^/\s]+(/\S*)?", value):
        raise ValueError('must be empty or a URL such as "http://host:4317"')
    return value


def _headers(value: SecretStr) -> SecretStr:
    if value.get_secret_value() and not _HEADERS.fullmatch(value.get_secret_value()):
        raise ValueError('must be empty or have the form "name=value,name=value" with lowercase names')
    return value


def headers(value: SecretStr) -> dict[str, str]:
    """Split a validated `Headers` value into header names and values."""
    pairs = (pair.partition("=") for pair in value.get_secret_value().split(",") if pair)
    return {name.strip(): text.strip() for name, _, text in pairs}


def _directory(value: object) -> object:
    if value == "":
        raise ValueError("must not be empty")
    return value


Size = Annotated[int, BeforeValidator(_size)]
Address = Annotated[str, AfterValidator(host_and_port)]
OptionalAddress = Annotated[str, AfterValidator(_address_or_none)]
Endpoint = Annotated[str, AfterValidator(_endpoint)]
Headers = Annotated[SecretStr, AfterValidator(_headers)]
Name = Annotated[str, AfterValidator(_name)]
Directory = Annotated[Path, BeforeValidator(_directory)]
Milliseconds = Annotated[int, Field(ge=1, le=3_600_000)]
