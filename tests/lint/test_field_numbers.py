"""Checks that protobuf field numbers stand only in the generated codec, which follows the protos."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from kvnode.codec import protobuf
from tests.support.source_files import ROOT, parse, place, python_files

WRITERS = frozenset(name for name in vars(protobuf) if name.startswith("write_")) - {"write_i64_le"}


def literal_field_numbers(tree: ast.Module) -> Iterator[ast.Call]:
    """Yield the calls of `protobuf.write_*` whose field number is a literal."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in WRITERS:
            numbers = [*node.args[1:2], *(item.value for item in node.keywords if item.arg == "field")]
            if any(isinstance(number, ast.Constant) for number in numbers):
                yield node


def test_no_module_outside_the_codec_writes_a_literal_field_number() -> None:
    files = [file for file in python_files("kvnode") if not file.is_relative_to(ROOT / "kvnode/codec")]
    found = [place(file, call) for file in files for call in literal_field_numbers(parse(file))]
    assert not found, "use a generated class, or its constant NAME_FIELD"


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ("protobuf.write_blob(out, 1, data)", 1),
        ("write_uint64(out, field=2, value=number)", 1),
        ("write_uint64(out, Response.ITEMS_FIELD, 1)", 0),
    ],
)
def test_check_finds_only_literal_field_numbers(source: str, count: int) -> None:
    assert len(list(literal_field_numbers(ast.parse(source)))) == count
