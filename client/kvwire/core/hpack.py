"""HPACK header compression (RFC 7541) with a dynamic table of size zero in both directions.

We advertise SETTINGS_HEADER_TABLE_SIZE = 0. Until the peer acknowledges that, its blocks may use the default
dynamic table, and the `hpack` library decodes them. After that, decoding is stateless, so fields and whole
blocks can be cached by their bytes, and only Huffman-coded strings need the library. The encoder never uses
the dynamic table.

The block size, the number of fields and the decoded list size are checked before the list is parsed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from hpack import Decoder
from hpack.exceptions import HPACKError, OversizedHeaderListError
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from kvwire.core import limits
from kvwire.core.callbacks import released
from kvwire.core.frames import COMPRESSION_ERROR, ProtocolError

Field = tuple[bytes, bytes]
STATIC: Final = tuple((bytes(name), bytes(value)) for name, value in HeaderTable.STATIC_TABLE)
_STATIC_NAMES: Final = {name: index for index, (name, _) in reversed(list(enumerate(STATIC, 1)))}
_STATIC_FIELDS: Final = {field: index for index, field in enumerate(STATIC, 1)}

BLOCK_WORK_SHIFT: Final = 6
"""Every 2**6 bytes of an uncached header block count as one more unit of work."""
FIELDS_PER_WORK_UNIT: Final = 8
"""The number of uncached fields that count as one more unit of work."""


class HeadersTooLarge(Exception):
    """A header list exceeds the limit. The HPACK state is intact, so only the stream has to fail."""

    def __init__(self, size: int) -> None:
        super().__init__(f"received metadata size exceeds limit ({size} bytes)")
        self.size = size


def integer(value: int, bits: int, first: int = 0) -> bytes:
    """Encode an integer with a `bits`-bit prefix (§5.1). `first` has the other bits of the first byte."""
    limit = (1 << bits) - 1
    if value < limit:
        return bytes((first | value,))
    encoded = bytearray((first | limit,))
    value -= limit
    while value > 127:
        encoded.append(value & 127 | 128)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def encode(name: bytes, value: bytes) -> bytes:
    """Encode a field as a static table index if possible, otherwise as a literal without indexing (§6.2.2).

    Huffman coding is never used.
    """
    index = _STATIC_FIELDS.get((name, value))
    if index is not None:
        return bytes((0x80 | index,))
    known = _STATIC_NAMES.get(name)
    if known is not None:
        return integer(known, 4) + integer(len(value), 7) + value
    return b"\x00" + integer(len(name), 7) + name + integer(len(value), 7) + value


def list_size(fields: list[Field]) -> int:
    """Return the size of a header list as SETTINGS_MAX_HEADER_LIST_SIZE defines it."""
    return sum(len(name) + len(value) + 32 for name, value in fields)


class Headers(Protocol):
    """A parsed header list, which the decoder can cache."""

    fields: list[Field]
    size: int
    malformed: str | None


class HeaderDecoder:
    """Decodes and caches the header blocks of one connection. Blocks must be passed in arrival order."""

    __slots__ = (
        "_fields",
        "_first_miss",
        "_limit",
        "_parse",
        "_prefix_sizes",
        "_prefixes",
        "_stateful",
        "blocks",
    )

    def __init__(self, list_size_bytes_max: int, parse: Callable[[list[Field], Any], Headers]) -> None:
        """Create a decoder. `parse(fields, prefix)` parses a list, or the rest of a list after `prefix`."""
        self._limit = list_size_bytes_max
        self._parse = parse
        # The library's limit is fatal to the connection. It is set higher so that a moderately oversized list
        # fails only its call.
        self._stateful: Decoder | None = Decoder(max_header_list_size=list_size_bytes_max * 4)
        self._fields: dict[bytes, Field] = {}
        self._prefixes: dict[bytes, Headers] = {}
        self._prefix_sizes: list[int] = []
        self._first_miss: tuple[int, int] | None = None
        """The byte offset and index of the first uncached literal in the last block, or None if it had none.
        """
        self.blocks: dict[bytes, Headers] = {}
        """The cache of parsed header lists, keyed by the encoded block."""

    def disable_dynamic_table(self) -> None:
        """Switch to stateless decoding, once the peer has acknowledged the table size of zero."""
        self._stateful = None

    def clear_caches(self) -> None:
        """Free the decoded headers of a closed connection."""
        self.blocks.clear()
        self._fields.clear()
        self._prefixes.clear()
        self._prefix_sizes.clear()

    def release(self) -> None:
        """Drop the reference to the connection. No block can be read afterwards."""
        self._parse = released

    def read(self, block: bytes) -> tuple[Headers, int]:
        """Decode and parse a block that is not in `blocks`. Return the headers and the cost in units of work.

        If some fields change with every call, such as a timeout or a trace id, the fields before them are
        cached as a prefix. Raises the same errors as `decode`.
        """
        prefix, known = self._find_prefix(block)
        fields = self.decode(block[known:] if known else block, 0 if prefix is None else prefix.size)
        cost = 1 + (len(block) - known >> BLOCK_WORK_SHIFT) + len(fields) // FIELDS_PER_WORK_UNIT
        headers = self._parse(fields, prefix)
        if self._stateful is None and len(block) <= limits.HEADER_CACHE_ENTRY_SIZE_BYTES_MAX:
            if self._first_miss is None:
                self._cache_block(block, headers)
            elif prefix is None and 0 < self._first_miss[1] <= limits.HEADER_CACHE_FIELDS_MAX:
                start, count = self._first_miss
                if fields[count - 1][0][:1] == b":":
                    return headers, cost  # More pseudo-headers may follow, so this prefix cannot be cached.
                new_prefix = self._parse(fields[:count], None)
                if new_prefix.malformed is None:
                    self._cache_prefix(block[:start], new_prefix)
        return headers, cost

    def _find_prefix(self, block: bytes) -> tuple[Headers | None, int]:
        """Return the cached headers that `block` starts with and their encoded size, or (None, 0).

        Without a dynamic table, the same bytes always decode to the same fields.
        """
        for size in self._prefix_sizes:
            headers = self._prefixes.get(block[:size])
            if headers is not None:
                return headers, size
        return None, 0

    def _cache_block(self, block: bytes, headers: Headers) -> None:
        if len(headers.fields) <= limits.HEADER_CACHE_FIELDS_MAX:
            if len(self.blocks) >= limits.HEADER_CACHE_ENTRIES_MAX:
                self.blocks.clear()
            self.blocks[block] = headers

    def _cache_prefix(self, new_prefix: bytes, headers: Headers) -> None:
        size = len(new_prefix)
        is_full = len(self._prefixes) >= limits.HEADER_CACHE_FIELDS_MAX
        if is_full or (
            size not in self._prefix_sizes and len(self._prefix_sizes) >= limits.HEADER_CACHE_PREFIX_SIZES_MAX
        ):
            self._prefixes.clear()
            self._prefix_sizes.clear()
        if size not in self._prefix_sizes:
            self._prefix_sizes.append(size)
        self._prefixes[new_prefix] = headers

    def decode(self, block: bytes, size_before: int = 0) -> list[Field]:
        """Decode a block, or the rest of a block after fields whose list size is `size_before`.

        Raises:
            ProtocolError: The block cannot be decoded. This is a connection error (COMPRESSION_ERROR).
            HeadersTooLarge: The list has too many bytes or fields.
        """
        try:
            if self._stateful is not None:
                fields = [
                    (bytes(name), bytes(value)) for name, value in self._stateful.decode(block, raw=True)
                ]
            else:
                fields = self._decode_stateless(block)
        except OversizedHeaderListError as error:
            # The dynamic table may have missed part of the block, so later blocks cannot be decoded.
            raise ProtocolError(
                COMPRESSION_ERROR, f"header list far exceeds the limit of {self._limit} bytes"
            ) from error
        except (HPACKError, IndexError, ValueError) as error:
            # The peer receives this message, and the library's text may contain memory addresses.
            raise ProtocolError(
                COMPRESSION_ERROR, f"failed to decode a header block ({type(error).__name__})"
            ) from error
        size = size_before + list_size(fields)
        if size > self._limit or len(fields) > limits.HEADER_FIELDS_MAX:
            raise HeadersTooLarge(size)
        return fields

    def _decode_stateless(self, block: bytes) -> list[Field]:
        fields: list[Field] = []
        self._first_miss = None
        known = self._fields
        position = 0
        end = len(block)
        size = 0
        size_max = 4 * self._limit
        while position < end:
            start = position
            first = block[position]
            if first & 0x80:
                index, position = _integer(block, position, 7)
                field = _static(index)
            elif first & 0xE0 == 0x20:
                table_size, position = _integer(block, position, 5)
                if table_size:
                    raise ValueError("dynamic table size update exceeds the limit of 0")
                continue
            else:
                position = _end_of_literal(block, position, 6 if first & 0x40 else 4)
                if position > end:
                    raise ValueError("truncated header field")
                raw = block[start:position]
                found = known.get(raw)
                if found is not None:
                    field = found
                else:
                    self._first_miss = self._first_miss or (start, len(fields))
                    field = self._literal(raw, 6 if first & 0x40 else 4)
            size += len(field[0]) + len(field[1]) + 32
            if size > size_max:  # Repeated indexed fields can expand a small block enormously.
                raise HeadersTooLarge(size)
            fields.append(field)
        return fields

    def _literal(self, raw: bytes, bits: int) -> Field:
        index, position = _integer(raw, 0, bits)
        name, position = (_static(index)[0], position) if index else _string(raw, position, self._limit)
        value, _ = _string(raw, position, self._limit)
        if len(raw) <= limits.HEADER_CACHE_ENTRY_SIZE_BYTES_MAX:
            if len(self._fields) >= limits.HEADER_CACHE_ENTRIES_MAX:
                self._fields.clear()
            self._fields[raw] = (name, value)
        return name, value


def _static(index: int) -> Field:
    if not 0 < index <= len(STATIC):
        raise ValueError(f"invalid static table index {index}")
    return STATIC[index - 1]


def _integer(block: bytes, position: int, bits: int) -> tuple[int, int]:
    limit = (1 << bits) - 1
    value = block[position] & limit
    position += 1
    if value < limit:
        return value, position
    for shift in (0, 7, 14, 21):  # No legitimate value needs more than 28 bits.
        byte = block[position]
        position += 1
        value += (byte & 127) << shift
        if not byte & 128:
            return value, position
    raise ValueError("integer encoding is too long")


def _end_of_literal(block: bytes, position: int, bits: int) -> int:
    """Return the offset after the literal field that starts at `position`."""
    index, position = _integer(block, position, bits)
    if not index:
        size, position = _integer(block, position, 7)
        position += size
    size, position = _integer(block, position, 7)
    return position + size


def _string(raw: bytes, position: int, size_max: int) -> tuple[bytes, int]:
    is_huffman = raw[position] & 0x80
    size, position = _integer(raw, position, 7)
    value = raw[position : position + size]
    if is_huffman:
        if size > size_max:
            raise ValueError("Huffman-coded string exceeds the header list limit")
        value = bytes(decode_huffman(value))
    return value, position + size
