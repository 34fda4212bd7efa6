"""Opens the input and output files of commands, where "-" means a standard stream."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from kvcommon.atomic_write import atomic_write, descriptor_named
from kvctl.cli.stdio import OUTPUT_FD, standard_input


def output_name(file: str) -> str:
    """Map aliases of standard output, such as /dev/stdout, to "-", to keep summaries out of the data."""
    return "-" if descriptor_named(Path(file)) == OUTPUT_FD else file


@contextmanager
def open_output(file: str, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Open an output file that is replaced atomically on success, or standard output for "-"."""
    if file != "-":
        with atomic_write(Path(file), mode) as target:
            yield target
        return
    sys.stdout.flush()
    yield sys.stdout.buffer


@contextmanager
def open_input(file: str) -> Iterator[BinaryIO]:
    """Open an input file, or standard input for "-"."""
    if file == "-":
        yield standard_input()
        return
    with Path(file).open("rb") as source:
        yield source
