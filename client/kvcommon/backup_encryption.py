"""Encrypts and decrypts a stream of bytes in the age format (https://age-encryption.org/v1).

No error repeats a key, because a user may pass a private key where a public one or a file is expected.
"""

from __future__ import annotations

import io
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, BinaryIO

from kvcommon.backup_format import InvalidBackup
from kvcommon.backup_storage import StorageError, require

FIRST_LINE = b"age-encryption.org/v1\n"
_PRIVATE_KEY = "AGE-SECRET-KEY-"


class Encryption:
    """Encrypts backups for some public keys.

    Attributes:
        identity: An additional private key, which exists only in this process. With it, the writer can verify
            the stored backup although it holds none of the recipients' private keys.
    """

    def __init__(self, public_keys: Sequence[str]) -> None:
        require("pyrage", "encryption")
        from pyrage import RecipientError, x25519

        try:
            self._recipients = [x25519.Recipient.from_str(key) for key in public_keys]
        except RecipientError:
            raise StorageError(
                "USAGE",
                "a recipient is not a valid public key of age",
                "pass the key that begins with age1; age-keygen -y FILE prints it",
            ) from None
        self.identity = x25519.Identity.generate()

    def encrypt(self, parts: Iterable[bytes]) -> Generator[bytes]:
        """Yield the encrypted bytes."""
        from pyrage import encrypt_io

        return _piped(encrypt_io, parts, [*self._recipients, self.identity.to_public()])


def read_identities(file: str | None) -> list[Any]:
    """Return the private keys in a file that age-keygen has written, or none if there is no file."""
    if file is None:
        return []
    require("pyrage", "decryption")
    from pyrage import IdentityError, x25519

    hint = f"pass the path of a file from age-keygen, which has a line that begins with {_PRIVATE_KEY}"
    if _PRIVATE_KEY in file.upper():
        raise StorageError("USAGE", "--identity takes a file, and not the key itself", hint)
    lines = [line.strip() for line in Path(file).read_text("ascii", "replace").splitlines()]
    try:
        identities = [x25519.Identity.from_str(line) for line in lines if line and not line.startswith("#")]
    except IdentityError:
        identities = []
    if not identities:
        raise StorageError("USAGE", f"{file} is not a file of private keys of age", hint)
    return identities


def decrypt(parts: Iterable[bytes], identities: Sequence[Any], name: str) -> Generator[bytes]:
    """Yield the decrypted bytes of the backup `name`. Raise `InvalidBackup` if they have been changed."""
    if not identities:
        raise StorageError("WRONG_KEY", f"{name} is encrypted", "pass its private key with --identity FILE")
    from pyrage import DecryptError, decrypt_io

    def run(*arguments: Any) -> None:
        try:
            decrypt_io(*arguments)
        except (DecryptError, OSError) as error:
            if "No matching keys" in str(error):
                message = f"{name} is encrypted for other keys than those in --identity"
                raise StorageError("WRONG_KEY", message, "pass the private key of a recipient") from None
            raise InvalidBackup("is corrupt or truncated, so its decryption failed") from None

    return _piped(run, parts, list(identities))


def as_file(parts: Iterable[bytes]) -> BinaryIO:
    """Return a file that reads `parts`. A read is short only at the end."""
    return io.BufferedReader(_PartReader(iter(parts)))


class _PartReader(io.RawIOBase):
    def __init__(self, parts: Iterator[bytes]) -> None:
        self._parts = filter(None, parts)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._parts, b""))
        size = min(len(buffer), len(rest))
        buffer[:size] = rest[:size]
        self._rest = rest[size:]
        return size


def _piped(
    function: Callable[[Any, Any, list[Any]], None], parts: Iterable[bytes], keys: list[Any]
) -> Generator[bytes]:
    """Run pyrage's `function(reader, writer, keys)` on a thread, and yield what it writes.

    The thread gets one part at a time, which bounds the memory. All real I/O stays with the caller, so the
    writer cannot fail. That matters, because pyrage 1.4.0 ignores an error of its last write.
    """
    inputs: SimpleQueue[bytes] = SimpleQueue()
    outputs: SimpleQueue[bytes | BaseException | None] = SimpleQueue()
    """Holds output, None as the request for a part, and finally `StopIteration` or the function's error."""

    def request() -> bytes:
        outputs.put(None)
        return inputs.get()

    def write(data: bytes) -> int:
        outputs.put(data)
        return len(data)

    def run() -> None:
        try:
            function(as_file(iter(request, b"")), SimpleNamespace(write=write, flush=lambda: None), keys)
            outputs.put(StopIteration())
        except BaseException as error:
            outputs.put(error)

    remaining = filter(None, parts)
    thread = threading.Thread(target=run, name="backup-encryption", daemon=True)
    thread.start()
    try:
        while not isinstance(output := outputs.get(), StopIteration):
            if output is None:
                inputs.put(next(remaining, b""))
            elif isinstance(output, BaseException):
                raise output
            else:
                yield output
    finally:
        inputs.put(b"")
        thread.join()
