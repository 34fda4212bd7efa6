"""Stores the bytes of backups in a local directory or in an object store, behind one interface.

The settings and credentials of an object store come only from the environment. No error repeats them.
"""

from __future__ import annotations

import copy
import os
import re
import shutil
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import BinaryIO, Literal

from kvcommon import portable
from kvcommon.atomic_write import atomic_write, sync

SYNC_INTERVAL_BYTES = 512 * 1024
"""The bytes to write between syncs. One large sync would stall the WAL of a node on the same disk."""
FILE_READ_SIZE_BYTES = 256 * 1024
PART_SIZE_BYTES = 16 * 1024 * 1024
"""The size of a request to an object store. S3 allows 10,000 parts, which limits a backup to 156 GiB."""
PARTS_IN_FLIGHT_MAX = 2
RETRY_TIMEOUT = timedelta(minutes=1)

Reason = Literal["USAGE", "NOT_FOUND", "PERMISSION_DENIED", "WRONG_KEY", "IN_USE", "UNAVAILABLE", "GAP"]

_URL = re.compile(r"(?P<bucket>(?:s3|gs|az)://[\w.-]+)(?:/(?P<path>[^?#@%\\\x00-\x1f\x7f]*))?", re.ASCII)
_UNFINISHED = re.compile(r"\d{8}T\d{6}Z_.*\.[0-9a-f]{8}\.part")
"""Matches the temporary file of a killed backup, on a file system that has no unnamed files."""
_CREDENTIALS_HINT = "check the store's credentials in the environment, such as AWS_ACCESS_KEY_ID"
_ENDPOINT_HINT = "check the store's address in the environment, such as AWS_ENDPOINT_URL and AWS_REGION"
_CAUSES: tuple[tuple[str, Reason, str, str], ...] = (
    (
        r"/latest/api/token|/computeMetadata/|/oauth2/token|Missing \w*AccessKey|AssumeRole",
        "PERMISSION_DENIED",
        "no credentials could be obtained",
        _CREDENTIALS_HINT,
    ),
    ("status code: 40[13]", "PERMISSION_DENIED", "access was denied", _CREDENTIALS_HINT),
    ("<Code>NoSuchBucket", "NOT_FOUND", "the bucket does not exist", "check its name, or create it first"),
    ("status code: 404", "NOT_FOUND", "it does not exist", "check the URL; a prefix must end with a slash"),
    ("status code: 412", "IN_USE", "another program has written it", "use a new name for each backup"),
    ("BadScheme", "USAGE", "the endpoint does not use TLS", "use https://, or set AWS_ALLOW_HTTP=true"),
    ("No CA certificates", "USAGE", "this host has no CA certificates", "install ca-certificates"),
    (
        "InvalidCertificate",
        "UNAVAILABLE",
        "the store's certificate is not trusted",
        "check the endpoint's host name, or set SSL_CERT_FILE to the certificate of its CA",
    ),
    ("kind: Timeout", "UNAVAILABLE", "a request timed out", "on a slow link, set AWS_TIMEOUT=5m"),
    ("kind: Connect", "UNAVAILABLE", "the store is unreachable", _ENDPOINT_HINT),
    (
        "failed to parse|must be specified",
        "USAGE",
        "a setting is missing or invalid",
        "check the environment",
    ),
    ("", "UNAVAILABLE", "the request failed", _ENDPOINT_HINT),
)
"""The reason, cause and hint for the first pattern that an error of obstore matches."""


class StorageError(Exception):
    """A backup cannot be stored or read, for another reason than its content."""

    def __init__(self, reason: Reason, message: str, hint: str) -> None:
        super().__init__(f"{message}; {hint}")
        self.reason = reason
        self.message = message
        self.hint = hint


def require(package: str, purpose: str) -> None:
    """Raise `StorageError` unless a package of the extra `backup` is installed."""
    try:
        import_module(package)
    except ImportError:
        raise StorageError(
            "USAGE",
            f"{purpose} needs the package {package}, which is not installed",
            "install kvnode or its client with the extra [backup], or run: pip install obstore pyrage",
        ) from None


class Storage(ABC):
    """A directory or a prefix, whose entries appear completely or not at all."""

    @abstractmethod
    def path_of(self, name: str) -> str:
        """Return the path or URL of an entry."""

    @abstractmethod
    def names(self) -> set[str]:
        """Return the names of the entries. They have no order, because some stores do not sort them."""

    @abstractmethod
    def folders(self) -> set[str]:
        """Return the names of the subdirectories, or of the prefixes one level below."""

    @abstractmethod
    def folder(self, name: str, create: bool = False) -> Storage:
        """Return one of the `folders`. With `create`, it is new, and may be written afterwards."""

    @abstractmethod
    def delete_folder(self, name: str) -> None:
        """Delete one of the `folders` with its entries."""

    @abstractmethod
    def reserve(self, name: str) -> AbstractContextManager[None]:
        """Prepare to write `name`, or a generated name if it is empty. Refuse a conflicting writer."""

    @abstractmethod
    def write(self, name: str, parts: Iterable[bytes]) -> None:
        """Store an entry durably. If `parts` raises an exception, nothing is stored."""

    @abstractmethod
    def write_checked(self, name: str, parts: Iterable[bytes]) -> AbstractContextManager[Generator[bytes]]:
        """Store a reserved entry, and provide the stored bytes. If the block fails, undo the write."""

    @abstractmethod
    def read(self, name: str) -> Generator[bytes]:
        """Yield the bytes of one version of an entry."""

    @abstractmethod
    def read_small(self, name: str) -> bytes:
        """Return one version of a small entry, even while it is replaced. A missing entry is empty."""

    @abstractmethod
    def delete(self, name: str) -> None:
        """Delete an entry if it exists."""


def locate(text: str, is_directory: bool = False) -> tuple[Storage, str]:
    """Return the storage and the name that a path or URL refers to. A directory or prefix has no name."""
    if not re.match(r"[A-Za-z][\w+.-]+://", text):
        directory, name = (text, "") if is_directory or os.path.isdir(text) else os.path.split(text)
        return Directory(directory), name
    url = _URL.fullmatch(text)
    if url is None or re.search(r"//|/\.\.?(/|$)", f"/{url['path'] or ''}"):
        raise StorageError(  # The URL is not repeated, because it may contain a secret.
            "USAGE",
            "the URL is not of the form s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH",
            "pass credentials and the endpoint in the environment, such as AWS_ACCESS_KEY_ID",
        )
    path = url["path"] or ""
    prefix, _, name = (f"{path.rstrip('/')}/" if is_directory else path).rpartition("/")
    return Bucket(f"{url['bucket']}/{prefix}".rstrip("/")), name


def read_parts(file: BinaryIO) -> Generator[bytes]:
    """Yield the remaining bytes of a file."""
    while part := file.read(FILE_READ_SIZE_BYTES):
        yield part


def write_parts(file: BinaryIO, parts: Iterable[bytes]) -> None:
    """Write to a file, and sync it in small steps if it is a regular file."""
    size = 0
    for part in parts:
        file.write(part)
        size += len(part)
        if size % SYNC_INTERVAL_BYTES < len(part):
            sync(file)


class Directory(Storage):
    """A local directory. A write replaces an existing file. Most failures raise `OSError`."""

    def __init__(self, path: str) -> None:
        self._path = path

    def path_of(self, name: str) -> str:
        return os.path.join(self._path, name)

    def names(self) -> set[str]:
        return set(os.listdir(self._path))

    def folders(self) -> set[str]:
        return {name for name in self.names() if os.path.isdir(self.path_of(name))}

    def folder(self, name: str, create: bool = False) -> Storage:
        if create:
            os.mkdir(self.path_of(name), 0o700)
            portable.sync_directory(self._path)
        return Directory(self.path_of(name))

    def delete_folder(self, name: str) -> None:
        shutil.rmtree(self.path_of(name))

    @contextmanager
    def reserve(self, name: str) -> Iterator[None]:
        with ExitStack() as stack:
            if not name:
                if not os.path.isdir(self._path):
                    raise StorageError("USAGE", f"{self._path} is not a directory", "create it first")
                try:
                    stack.enter_context(portable.directory_lock(Path(self._path)))
                except BlockingIOError:
                    message = f"another backup is being written to {self._path}"
                    raise StorageError(
                        "IN_USE", message, "stop it or wait for it, or choose another directory"
                    ) from None
                for leftover in filter(_UNFINISHED.fullmatch, self.names()):
                    self.delete(leftover)
            yield

    def write(self, name: str, parts: Iterable[bytes]) -> None:
        with atomic_write(Path(self.path_of(name)), 0o600) as file:
            write_parts(file, parts)

    @contextmanager
    def write_checked(self, name: str, parts: Iterable[bytes]) -> Iterator[Generator[bytes]]:
        # The file gets its name only after the check, because it may replace a good backup.
        with atomic_write(Path(self.path_of(name)), 0o600) as file:
            write_parts(file, parts)
            sync(file)
            with open(file.fileno(), "rb", closefd=False) as stored:
                stored.seek(0)
                yield read_parts(stored)

    def read(self, name: str) -> Generator[bytes]:
        with open(self.path_of(name), "rb") as file:
            yield from read_parts(file)

    def read_small(self, name: str) -> bytes:
        with suppress(FileNotFoundError):
            return Path(self.path_of(name)).read_bytes()
        return b""

    def delete(self, name: str) -> None:
        Path(self.path_of(name)).unlink(missing_ok=True)


class Bucket(Storage):
    """A prefix in an object store. Failures raise `StorageError`."""

    def __init__(self, url: str) -> None:
        require("obstore", "an object store")
        from obstore.store import from_url

        _check_environment()
        self._url = url
        self._folder = ""
        """The part of `_url` below the prefix of `_store`. The folders share the store's connections."""
        with self._errors("open", ""):
            self._store = from_url(url, retry_config={"retry_timeout": RETRY_TIMEOUT})

    def path_of(self, name: str) -> str:
        return f"{self._url}/{name}"

    def names(self) -> set[str]:
        with self._errors("list", ""):
            objects = self._store.list_with_delimiter(self._folder or None)["objects"]
        return {entry["path"].removeprefix(self._folder) for entry in objects}

    def folders(self) -> set[str]:
        with self._errors("list", ""):
            prefixes = self._store.list_with_delimiter(self._folder or None)["common_prefixes"]
        return {prefix.removeprefix(self._folder) for prefix in prefixes}

    def folder(self, name: str, create: bool = False) -> Bucket:
        inside = copy.copy(self)
        inside._url = self.path_of(name)
        inside._folder = f"{self._folder}{name}/"
        return inside

    def delete_folder(self, name: str) -> None:
        paths = [f"{self._folder}{name}/{entry}" for entry in self.folder(name).names()]
        with self._errors("delete", name):
            self._store.delete(paths)

    @contextmanager
    def reserve(self, name: str) -> Iterator[None]:
        """Refuse a name that exists. A multipart upload cannot have a condition, but a small object can."""
        if not name:
            yield
            return
        from obstore.exceptions import AlreadyExistsError

        with self._errors("list", name):
            below = self._store.list_with_delimiter(self._folder + name)
        if below["objects"] or below["common_prefixes"]:  # A restore from the prefix would miss this backup.
            raise StorageError("USAGE", f"{self.path_of(name)} is a prefix", "end the URL with a slash")
        taken = StorageError(
            "IN_USE",
            f"{self.path_of(name)} exists, or another backup has reserved that name",
            "use a new name, or end the URL with a slash to have one generated",
        )
        claim = f"{name}.reserved"
        with self._errors("write", name):
            try:
                self._store.put(self._folder + claim, b"", mode="create")
            except AlreadyExistsError:
                raise taken from None
        try:
            with self._errors("read", name), suppress(FileNotFoundError):
                self._store.head(self._folder + name)
                raise taken
            yield
        finally:
            with suppress(StorageError):
                self.delete(claim)

    def write(self, name: str, parts: Iterable[bytes]) -> None:
        with self._errors("write", name):
            self._store.put(
                self._folder + name,
                iter(parts),
                chunk_size=PART_SIZE_BYTES,
                max_concurrency=PARTS_IN_FLIGHT_MAX,
            )

    @contextmanager
    def write_checked(self, name: str, parts: Iterable[bytes]) -> Iterator[Generator[bytes]]:
        self.write(name, parts)
        try:
            yield self.read(name)
        except BaseException as error:
            is_replaced = isinstance(error, StorageError) and error.reason == "IN_USE"
            if not is_replaced:
                with suppress(StorageError):
                    self.delete(name)
            raise

    def read(self, name: str) -> Generator[bytes]:
        # obstore's own reader would continue with the new version if the object were replaced.
        with self._errors("read", name):
            found = self._store.head(self._folder + name)
            for start in range(0, found["size"], PART_SIZE_BYTES):
                span = (start, min(start + PART_SIZE_BYTES, found["size"]))
                yield bytes(
                    self._store.get(
                        self._folder + name, options={"range": span, "if_match": found["e_tag"]}
                    ).bytes()
                )

    def read_small(self, name: str) -> bytes:
        # `read` needs two requests, and fails if the object is replaced between them.
        with self._errors("read", name), suppress(FileNotFoundError):
            return bytes(self._store.get(self._folder + name).bytes())
        return b""

    def delete(self, name: str) -> None:
        with self._errors("delete", name), suppress(FileNotFoundError):
            self._store.delete(self._folder + name)

    @contextmanager
    def _errors(self, action: str, name: str) -> Iterator[None]:
        """Replace obstore's errors. They quote URLs and responses, which may contain a token."""
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, FileNotFoundError) as error:
            text = str(error)
            reason, cause, hint = next(row[1:] for row in _CAUSES if re.search(row[0], text))
            details = re.findall(r"(?<=status code: )\d{3}|(?<=<Code>)[A-Za-z]+", text.partition("Debug")[0])
            message = f"cannot {action} {self.path_of(name)}: {cause}"
            raise StorageError(
                reason, message + (f" ({' '.join(details)})" if details else ""), hint
            ) from None


def _check_environment() -> None:
    """Refuse the common mistakes for which obstore 0.12.1 prints only a Rust backtrace."""
    for name, value in os.environ.items():
        if re.fullmatch(r"AWS_\w*(KEY|KEY_ID|SESSION_TOKEN|REGION|ENDPOINT\w*)", name) and re.search(
            r"\s", value
        ):
            raise StorageError("USAGE", f"{name} contains a space or a line break", "remove it")
        if re.fullmatch(r"AWS_ENDPOINT(_URL(_S3)?)?", name) and not re.match("https?://.", value):
            raise StorageError("USAGE", f"{name} is not a URL", "begin it with https://, or unset it")
