"""Keeps the commands that a follower has decoded for their validation, until it applies them."""

from __future__ import annotations

from typing import Final

from kvnode.codec.messages import Command

SIZE_BYTES_MAX: Final = 1024 * 1024
_OBJECT_BYTES: Final = 1024
"""The approximate memory of a small decoded command."""


class DecodedCommands:
    """A cache from serialized commands to decoded ones, which the replicas of a node share.

    Applying a command may modify it, so each object is handed out only once (invariant 13).
    """

    def __init__(self) -> None:
        self._commands: dict[bytes, Command] = {}
        self._size_bytes = 0

    def keep(self, data: bytes, command: Command) -> None:
        """Keep the command that `data` encodes. The caller must not use it afterwards."""
        size_bytes = _OBJECT_BYTES + len(data)
        if size_bytes > SIZE_BYTES_MAX or data in self._commands:
            return
        if self._size_bytes + size_bytes > SIZE_BYTES_MAX:  # Some entries are rejected and never applied.
            self._commands = {}
            self._size_bytes = 0
        self._commands[data] = command
        self._size_bytes += size_bytes

    def take(self, data: bytes) -> Command:
        """Return the command that `data` encodes. Raise `DecodeError` if it is malformed."""
        command = self._commands.get(data) if self._commands else None
        if command is None:
            return Command.decode(data)
        del self._commands[data]
        self._size_bytes -= _OBJECT_BYTES + len(data)
        return command
