"""Property tests of kvwire's HPACK codec, with the `hpack` library as the oracle."""

from __future__ import annotations

import hpack
import pytest
from hpack.exceptions import HPACKError
from hypothesis import given
from hypothesis import strategies as st

from kvwire.core import hpack as core_hpack
from kvwire.core import limits
from kvwire.core.frames import COMPRESSION_ERROR, ProtocolError
from kvwire.core.headers import RequestHeaders
from kvwire.core.hpack import STATIC, Field, HeaderDecoder, HeadersTooLarge, encode, integer, list_size
from tests.support.hypothesis_profile import fuzz
from tests.wire import frames as h2

LIST_BYTES = 16 * 1024

texts = st.one_of(
    st.binary(max_size=40), st.sampled_from((b"", b"a", b"0" * 126, b"1" * 127, b"~" * 128, b"x" * 300))
)
names = st.one_of(st.sampled_from([name for name, _ in STATIC]), st.binary(min_size=1, max_size=20))
fields = st.one_of(st.tuples(names, texts), st.sampled_from(STATIC))
lists = st.lists(fields, max_size=12)
"""Header lists that stay within the limits, which have their own tests."""


def stateful() -> HeaderDecoder:
    """Return a decoder with a dynamic table."""
    return HeaderDecoder(LIST_BYTES, RequestHeaders)


def stateless() -> HeaderDecoder:
    """Return a decoder whose dynamic table is disabled."""
    decoder = stateful()
    decoder.disable_dynamic_table()
    return decoder


def decoded(decoder: HeaderDecoder, block: bytes) -> list[Field] | str:
    """Return the decoded fields, or a string that classifies the expected kinds of error."""
    try:
        return decoder.decode(block)
    except HeadersTooLarge:
        return "too large"
    except ProtocolError as error:
        return "error" if error.code == COMPRESSION_ERROR else "another error"


def library_decode(block: bytes, table_size: int = 0) -> list[Field] | str:
    """Decode a block with the `hpack` library. Return the fields, or "error"."""
    decoder = hpack.Decoder(max_header_list_size=1 << 20)
    decoder.max_allowed_table_size = decoder.header_table_size = table_size
    try:
        return [(bytes(name), bytes(value)) for name, value in decoder.decode(block, raw=True)]
    except HPACKError, IndexError, ValueError:
        return "error"


@fuzz(100)
@given(lists)
def test_encoded_block_decodes_without_a_dynamic_table(written: list[Field]) -> None:
    block = b"".join(encode(name, value) for name, value in written)
    assert library_decode(block) == written
    assert decoded(stateless(), block) == written
    assert decoded(stateful(), block) == written


@fuzz(60)
@given(st.lists(st.tuples(lists, st.booleans()), max_size=4))
def test_library_blocks_with_dynamic_table_decode_in_order(
    written: list[tuple[list[Field], bool]],
) -> None:
    encoder = hpack.Encoder()
    decoder = stateful()
    for wanted, huffman in written:
        assert decoded(decoder, encoder.encode(wanted, huffman=huffman)) == wanted


@fuzz(60)
@given(st.lists(st.tuples(lists, st.booleans()), max_size=4))
def test_library_blocks_without_dynamic_table_decode_in_any_order(
    written: list[tuple[list[Field], bool]],
) -> None:
    """Both decoders also accept the size update that disables the table."""
    encoder = hpack.Encoder()
    encoder.header_table_size = 0
    blocks = [encoder.encode(wanted, huffman=huffman) for wanted, huffman in written]
    with_table = stateful()
    without = stateless()
    for (wanted, _), block in zip(written, blocks, strict=True):
        assert decoded(with_table, block) == wanted
        assert decoded(without, block) == wanted
    for (wanted, _), block in reversed(list(zip(written, blocks, strict=True))):
        assert decoded(without, block) == wanted


literals = st.builds(
    lambda first, index, name, value, huffman: (
        integer(index, 6 if first == 0x40 else 4, first)
        + (b"" if index else h2.string(name, huffman=huffman))
        + h2.string(value, huffman=huffman)
    ),
    st.sampled_from((0x00, 0x10, 0x40)),
    st.sampled_from((0, 0, 1, 15, 16, 61, 62, 70)),
    st.text(st.characters(max_codepoint=255), max_size=12),
    st.text(st.characters(max_codepoint=255), max_size=12),
    st.booleans(),
)
pieces = st.one_of(
    literals,
    literals,
    st.integers(0, 80).map(h2.indexed),
    st.sampled_from((b" ", b"!", h2.table_size(4096))),
    st.binary(max_size=4),
)
blocks = st.one_of(
    st.lists(pieces, max_size=8).map(b"".join),
    st.builds(
        lambda parts, cut: b"".join(parts)[:-cut], st.lists(pieces, min_size=1, max_size=4), st.integers(1, 3)
    ),
    st.binary(max_size=60),
)


@fuzz(250)
@given(blocks)
def test_arbitrary_block_decodes_as_in_the_library_or_is_rejected(block: bytes) -> None:
    """If both decoders accept a block, they return the same fields."""
    ours = decoded(stateless(), block)
    library = library_decode(block)
    assert ours != "another error"
    if isinstance(ours, list) and isinstance(library, list):
        assert ours == library
    elif isinstance(ours, list):
        # The library rejects a size update after a field (RFC 7541 §4.2), and more than two updates. kvwire
        # accepts them because they cannot affect a table of size zero.
        assert library_decode(bytes_without_size_updates(block)) == ours
    if len(block) <= limits.HEADER_CACHE_ENTRY_SIZE_BYTES_MAX:
        again = stateless()
        assert decoded(again, block) == decoded(again, block) == ours


def bytes_without_size_updates(block: bytes) -> bytes:
    """Return the block without its dynamic table size updates."""
    kept = bytearray()
    position = 0
    while position < len(block):
        first = block[position]
        start = position
        if first & 0x80:
            _, position = core_hpack._integer(block, position, 7)
        elif first & 0xE0 == 0x20:
            _, position = core_hpack._integer(block, position, 5)
            continue
        else:
            position = core_hpack._end_of_literal(block, position, 6 if first & 0x40 else 4)
        kept += block[start:position]
    return bytes(kept)


@fuzz(100)
@given(lists, lists, st.integers(0, 100))
def test_header_cache_does_not_change_decoding(first: list[Field], second: list[Field], times: int) -> None:
    """This also holds when the field cache overflows between two blocks."""
    decoder = stateless()
    first_block = b"".join(encode(*field) for field in first)
    second_block = b"".join(encode(*field) for field in second)
    filler = b"".join(encode(b"x%d" % number, b"y") for number in range(times * 4))
    for block, wanted in ((first_block, first), (second_block, second), (first_block, first)):
        assert decoded(decoder, block) == wanted
        decoded(decoder, filler)
    assert len(decoder._fields) <= limits.HEADER_CACHE_ENTRIES_MAX


request_fields = st.lists(
    st.one_of(
        st.sampled_from(
            [
                *[
                    (b":method", b"POST"),
                    (b":method", b"GET"),
                    (b":scheme", b"http"),
                    (b":path", b"/a/b"),
                    (b":path", b"/c"),
                ],
                *[(b":authority", b"one"), (b":authority", b"two"), (b"te", b"trailers"), (b"te", b"gzip")],
                *[(b"content-type", b"application/grpc"), (b"grpc-timeout", b"1S"), (b"grpc-timeout", b"2S")],
                *[
                    (b"grpc-timeout", b"soon"),
                    (b"grpc-encoding", b"gzip"),
                    (b"x", b"1"),
                    (b"x", b"2"),
                    (b"x-bin", b"!"),
                ],
            ]
        ),
        st.tuples(st.just(b"y"), st.binary(max_size=2)),
    ),
    max_size=7,
)
whole_requests = st.builds(
    lambda path, authority, rest: [
        *[(b":method", b"POST"), (b":scheme", b"http"), (b":path", path), *authority],
        *[(b"te", b"trailers"), (b"content-type", b"application/grpc"), *rest],
    ],
    st.sampled_from((b"/a/b", b"/c")),
    st.sampled_from(([], [(b":authority", b"one")], [(b":authority", b"two")], [(b":authority", b"three")])),
    request_fields,
)


@fuzz(150)
@given(st.lists(st.one_of(request_fields, whole_requests), max_size=12))
def test_cached_prefix_gives_same_headers_as_full_decoding(written: list[list[Field]]) -> None:
    """The result must not depend on which blocks the connection has seen before."""
    decoder = stateless()
    for wanted in written:
        block = b"".join(encode(*field) for field in wanted)
        known = decoder.blocks.get(block)
        head = known if known is not None else decoder.read(block)[0]
        expected = RequestHeaders(list(wanted))
        assert bool(head.malformed) == bool(expected.malformed)
        if not expected.malformed:
            for name in (
                "fields",
                "size",
                "method",
                "path",
                "authority",
                "content_type",
                "encoding",
                "timeout",
                "metadata",
            ):
                assert getattr(head, name) == getattr(expected, name), name
            assert head.timeout_is_bad == expected.timeout_is_bad


@fuzz(60)
@given(st.integers(0, 600), st.integers(0, 200), st.booleans())
def test_header_list_is_rejected_only_above_the_limit(count: int, size: int, is_stateless: bool) -> None:
    """Sizes count as for SETTINGS_MAX_HEADER_LIST_SIZE. Far above it, a connection error is allowed."""
    written = [(b"name", b"v" * size)] * count
    block = b"".join(encode(*field) for field in written)
    outcome = decoded(stateless() if is_stateless else stateful(), block)
    if list_size(written) <= LIST_BYTES and count <= limits.HEADER_FIELDS_MAX:
        assert outcome == written
    elif list_size(written) <= 4 * LIST_BYTES:
        assert outcome == "too large"
    else:
        assert outcome in ("too large", "error")


@pytest.mark.parametrize("bits", range(4, 8))
@fuzz(40)
@given(st.integers(0, 2**28))
def test_integer_encoding_matches_library_and_round_trips(bits: int, value: int) -> None:
    """RFC 7541 §5.1 defines the encoding."""
    encoded = integer(value, bits)
    assert hpack.hpack.decode_integer(encoded, bits) == (value, len(encoded))
    assert encoded == bytes(hpack.hpack.encode_integer(value, bits))
    if value < 2**28:
        assert core_hpack._integer(encoded, 0, bits) == (value, len(encoded))
