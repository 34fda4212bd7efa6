"""Checks that uvloop is installed, and that protobuf and google-crc32c use their compiled implementations."""

from __future__ import annotations

import importlib.util
import platform

import google_crc32c
from google.protobuf.internal import api_implementation

from kvnode import __version__, is_compiled
from kvnode.doctor.finding import Finding, ok, problem, warning

NAME = "software"


def check_software(transport: str) -> list[Finding]:
    """Report the versions in use, and warn about libraries that have fallen back to pure Python."""
    build = "compiled" if is_compiled() else "interpreted"
    what = f"kvnode {__version__} ({build}), Python {platform.python_version()}, transport {transport}"
    if importlib.util.find_spec("uvloop") is None:
        found = f"{what}; uvloop is not installed, and the node cannot start without it"
        return [problem(NAME, found, "pip install uvloop")]
    if slow := slow_libraries(google_crc32c.implementation, api_implementation.Type()):
        found = f"{what}; {' and '.join(slow)} without compiled code: the node is several times slower"
        return [warning(NAME, found, "Install wheels that are built for this platform and this Python")]
    if not is_compiled():
        return [ok(NAME, what, "A compiled build is faster; `make dist` builds one")]
    return [ok(NAME, what)]


def slow_libraries(crc32c: str, protobuf: str) -> list[str]:
    """Return the libraries whose reported implementation is pure Python."""
    implementations = {"google-crc32c": crc32c, "protobuf": protobuf}
    return [name for name, implementation in implementations.items() if implementation == "python"]
