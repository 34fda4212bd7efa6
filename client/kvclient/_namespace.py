"""Namespaces, which prefix the keys of all operations.

Invariant: a key gets its prefix once, where a public method receives it, and loses it once, where a response
is decoded. Requests, routing, sessions, leases and lock queues in between see only full keys.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvapi.v1 import kv_pb2
from kvclient._requests import KEY_SIZE_BYTES_MAX, as_bytes, invalid, key_bytes, quoted
from kvclient.types import StrOrBytes
from kvcommon.hashing import hashed_part


@dataclass(frozen=True, slots=True)
class Namespace:
    """The keys that are longer than `prefix` and start with it."""

    prefix: bytes

    def child(self, prefix: StrOrBytes) -> Namespace:
        """Validate a prefix and return its namespace inside this one."""
        raw = as_bytes("namespace", prefix)
        if not raw:
            raise invalid("namespace", "is empty; give a prefix such as 'myapp/'")
        full = self.prefix + raw
        if len(full) >= KEY_SIZE_BYTES_MAX:
            raise invalid(
                "namespace",
                f"has {len(full)} bytes, which leaves no room in keys of at most {KEY_SIZE_BYTES_MAX}",
            )
        # An incomplete tag would disable the tags of the keys, and with them locks and sequential keys.
        if b"{" in full and hashed_part(full) == full:
            raise invalid(
                "namespace", f"{quoted(full)} has a '{{' that does not begin a complete {{tag}}; remove it"
            )
        return Namespace(full)

    def full_key(self, key: StrOrBytes) -> bytes:
        """Validate a key and return it with the prefix."""
        full = self.prefix + key_bytes(key)
        if len(full) > KEY_SIZE_BYTES_MAX:
            raise invalid(
                "key",
                f"has {len(full)} bytes together with its namespace {quoted(self.prefix)}; "
                f"keys have at most {KEY_SIZE_BYTES_MAX}",
            )
        return full

    def add_to_bounds(self, request: kv_pb2.RangeRequest | kv_pb2.WatchRequest) -> None:
        """Add the prefix to the bounds of a request, in place."""
        if not self.prefix:
            return
        if request.end == b"\0" and not request.start:  # The range is empty.
            request.end = self.prefix
        elif request.end:
            request.end = self.prefix + request.end
        if request.start or not (request.prefix or request.end == self.prefix):
            # A key that equals the prefix would be the empty key here, which no operation accepts.
            request.start = self.prefix + (request.start or b"\0")
        request.prefix = self.prefix + request.prefix


ROOT = Namespace(b"")
"""The namespace of all keys."""
