"""The files that commands write and read, where - is the standard stream."""

from __future__ import annotations

import io
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from kvctl.atomic_write import atomic_write, descriptor_named
from kvctl.cli.stdio import OUTPUT_FD, standard_input


def output_name(file: str) -> str:
    """Return "-" for another name of standard output, such as /dev/stdout, so that no summary is printed into the data."""
    return "-" if descriptor_named(Path(file)) == OUTPUT_FD else file


@contextmanager
def writing(file: str, mode: int = 0o666) -> Iterator[BinaryIO]:
    """A file appears when all of it is written."""
    if file != "-":
        with atomic_write(Path(file), mode) as target:
            yield target
        return
    sys.stdout.flush()
    yield sys.stdout.buffer


@contextmanager
def reading(file: str) -> Iterator[BinaryIO]:
    """From its beginning."""
    if file == "-":
        yield standard_input()
        return
    with Path(file).open("rb") as source:
        yield source


def sync(target: BinaryIO) -> None:
    """Brings what was written to the disk, if that is where it goes."""
    target.flush()
    with suppress(io.UnsupportedOperation):
        if stat.S_ISREG(os.fstat(target.fileno()).st_mode):
            os.fsync(target.fileno())
