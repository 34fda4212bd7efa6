"""Compares the generated codec with the protobuf library for lists of strings and of fixed64 values."""

from __future__ import annotations

import pytest
from google.protobuf.message import DecodeError

from kvapi.v1 import failure_detection_pb2
from kvnode.codec.messages import HeartbeatResponse
from kvnode.codec.protobuf import TooManyParts

LIVES = [0, 1, 1 << 63, (1 << 64) - 1]
NAMES = ["n1", "", "né"]
DATA = failure_detection_pb2.HeartbeatResponse(lives=LIVES, callable_instead=NAMES).SerializeToString()


def test_lists_are_encoded_as_the_library_encodes_them() -> None:
    assert HeartbeatResponse(lives=LIVES, callable_instead=NAMES).encode() == DATA


def test_lists_are_decoded_as_the_library_decodes_them_after_any_change_of_one_byte() -> None:
    for at in range(len(DATA)):
        for byte in (0, 1, 7, 31, 33, 57, 128, 255):
            data = DATA[:at] + bytes([byte]) + DATA[at + 1 :]
            try:
                expected = failure_detection_pb2.HeartbeatResponse.FromString(data)
            except DecodeError:
                with pytest.raises(DecodeError):
                    HeartbeatResponse.decode(data)
            else:
                decoded = HeartbeatResponse.decode(data)
                assert decoded.lives == list(expected.lives)
                assert decoded.callable_instead == list(expected.callable_instead)


def test_every_list_item_counts_as_a_part() -> None:
    HeartbeatResponse.decode(DATA, len(LIVES) + len(NAMES))
    with pytest.raises(TooManyParts):
        HeartbeatResponse.decode(DATA, len(LIVES) + len(NAMES) - 1)
