"""Writes and reads backup files as streams.

A file starts with a line that names the format. `BackupRecord` messages follow, each preceded by its size and
CRC-32 (4 bytes each, big-endian): a header, the chunks, and a trailer. The trailer has the number of keys and
the SHA-256 of all preceding bytes. A file without a matching trailer is invalid.

A delta of a continuous backup has another first line, so that no release mistakes it for a full backup.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Generator, Iterable, Iterator, MutableSequence
from typing import BinaryIO

from google.protobuf.message import DecodeError

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BackupRecord, BackupTrailer
from kvcommon.keyspaces import NAME_PATTERN

FIRST_LINE = b"kvnode backup 1\n"
DELTA_FIRST_LINE = b"kvnode change 1\n"
RECORD_SIZE_BYTES_MAX = 16 * 1024 * 1024
_FRAME = struct.Struct(">II")


class InvalidBackup(Exception):
    """A backup file is invalid. The message continues a sentence about the file: "is truncated at byte 7"."""

    def __init__(self, message: str, path: str = "") -> None:
        super().__init__(message)
        self.path = path
        """The path or URL of the file, if it is known."""


def encode_backup(header: BackupHeader, chunks: Iterable[BackupChunk]) -> Generator[bytes]:
    """Yield the bytes of a backup file, one record at a time."""
    beginning = (DELTA_FIRST_LINE if header.since else FIRST_LINE) + _framed(BackupRecord(header=header))
    keys = 0
    digest = hashlib.sha256(beginning)
    yield beginning
    for chunk in chunks:
        digest.update(part := _framed(BackupRecord(chunk=chunk)))
        keys += len(chunk.keys)
        yield part
    yield _framed(BackupRecord(trailer=BackupTrailer(keys=keys, sha256=digest.digest())))


def _framed(record: BackupRecord) -> bytes:
    data = record.SerializeToString()
    return _FRAME.pack(len(data), zlib.crc32(data)) + data


def optional_columns(chunk: BackupChunk) -> tuple[MutableSequence[int], ...]:
    """Return the columns that are empty if they would hold only zeros."""
    return chunk.leases, chunk.keyspace_revisions, chunk.keyspace_create_revisions


def is_well_formed(chunk: BackupChunk) -> bool:
    """Return True if every column has one entry per key or is left out, and keyspace names are valid."""
    columns = (
        chunk.values,
        chunk.revisions,
        chunk.create_revisions,
        chunk.versions,
        chunk.hlcs,
        chunk.ttls_ms,
    )
    keys = len(chunk.keys)
    return (
        all(len(column) == keys for column in columns)
        and all(len(column) in (0, keys) for column in optional_columns(chunk))
        and all(NAME_PATTERN.fullmatch(keyspace.info.name) for keyspace in chunk.keyspaces)
    )


class BackupFile:
    """Reads a backup file. Iterate over it once to get its chunks.

    The file is known to be complete only when the iteration ends. Any step can raise `InvalidBackup`.
    """

    def __init__(self, file: BinaryIO) -> None:
        first = file.read(len(FIRST_LINE))
        if first not in (FIRST_LINE, DELTA_FIRST_LINE):
            if len(first) == len(FIRST_LINE) and first.startswith((FIRST_LINE[:-2], DELTA_FIRST_LINE[:-2])):
                raise InvalidBackup(
                    "has a format that this release does not read; install the release that wrote it"
                )
            raise InvalidBackup(
                "is not a kvnode backup, or is compressed or encrypted" if first else "is empty"
            )
        self._file = file
        self._digest = hashlib.sha256(first)
        self.size_bytes = len(first)
        self.keys = 0
        """The number of keys that were read so far."""
        self.header = self._next("header").header

    def __iter__(self) -> Iterator[BackupChunk]:
        while True:
            expected = BackupTrailer(keys=self.keys, sha256=self._digest.digest())
            record = self._next("chunk", "trailer")
            if record.HasField("trailer"):
                break
            if not is_well_formed(record.chunk):
                raise InvalidBackup(f"has a malformed chunk before byte {self.size_bytes:,}")
            self.keys += len(record.chunk.keys)
            yield record.chunk
        if record.trailer != expected:
            raise InvalidBackup("does not match its checksum: parts are missing or come from another backup")
        if self._file.read(1):
            raise InvalidBackup(f"has extra data after its end at byte {self.size_bytes:,}")

    def _next(self, *kinds: str) -> BackupRecord:
        corrupt = InvalidBackup(f"is corrupt in the record at byte {self.size_bytes:,}")
        size, crc = _FRAME.unpack(self._read(_FRAME.size))
        if size > RECORD_SIZE_BYTES_MAX or zlib.crc32(data := self._read(size)) != crc:
            raise corrupt
        try:
            record = BackupRecord.FromString(data)
        except DecodeError:
            raise corrupt from None
        if record.WhichOneof("record") not in kinds:
            raise corrupt
        return record

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self.size_bytes += len(data)
        if len(data) < size:
            raise InvalidBackup(
                f"is truncated at byte {self.size_bytes:,}: the backup or its copy did not finish"
            )
        self._digest.update(data)
        return data
