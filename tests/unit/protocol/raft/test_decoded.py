"""Tests the cache of decoded commands."""

from __future__ import annotations

from kvnode.codec.messages import Command, PutCommand
from kvnode.protocol.raft.decoded import SIZE_BYTES_MAX, DecodedCommands


def put(value: bytes) -> Command:
    return Command(put=PutCommand(key=b"k", value=value))


def test_kept_command_is_handed_out_once() -> None:
    decoded = DecodedCommands()
    command = put(b"v")
    decoded.keep(command.encode(), command)
    assert decoded.take(command.encode()) is command
    again = decoded.take(command.encode())
    assert again is not command
    assert again == command


def test_commands_that_are_never_applied_are_dropped() -> None:
    decoded = DecodedCommands()
    commands = [put(bytes([number]) * (SIZE_BYTES_MAX // 3)) for number in range(3)]
    for command in commands:
        decoded.keep(command.encode(), command)
    assert [decoded.take(command.encode()) is command for command in commands] == [False, False, True]
