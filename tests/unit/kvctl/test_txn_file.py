"""Tests the parser of the transaction files that `kvctl txn run` reads."""

from __future__ import annotations

import contextlib
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.output import Encoding
from kvctl.formats.txn_file import Comparison, Operation, Transaction, parse_transaction
from tests.support.steps import count_steps

EXAMPLE = """
# sell the last one
if    value stock/1 = "3"
if    exists user/7
if    revision cart/7 > 12   # somebody added to it
if    absent order/9
if    number stock/2 > -5

then  put stock/1 2
then  put order/9 'paid by card'
then  delete cart/7
then  increment sold
then  increment stock/2 -1 min 0 max 100
else  get stock/1
else  range user/ limit 10 keys-only
"""


def parse(text: str) -> Transaction:
    """Parse `text` with the text encoding."""
    return parse_transaction(text, Encoding.TEXT)


def failure_of(text: str, encoding: Encoding = Encoding.TEXT) -> CliError:
    """Assert that parsing `text` fails with a usage error, and return the error."""
    with pytest.raises(CliError) as failed:
        parse_transaction(text, encoding)
    assert failed.value.code is ExitCode.USAGE
    return failed.value


def test_every_kind_of_line_is_parsed() -> None:
    assert parse(EXAMPLE) == Transaction(
        [
            Comparison("value", b"stock/1", "=", b"3"),
            Comparison("exists", b"user/7"),
            Comparison("revision", b"cart/7", ">", 12),
            Comparison("absent", b"order/9"),
            Comparison("number", b"stock/2", ">", -5),
        ],
        [
            Operation("put", b"stock/1", b"2"),
            Operation("put", b"order/9", b"paid by card"),
            Operation("delete", b"cart/7"),
            Operation("increment", b"sold", by=1),
            Operation("increment", b"stock/2", by=-1, low=0, high=100),
        ],
        [Operation("get", b"stock/1"), Operation("range", b"user/", limit=10, keys_only=True)],
    )


@pytest.mark.parametrize("operator", ["=", "!=", "<", ">"])
def test_operator_of_value_and_revision_is_kept(operator: str) -> None:
    transaction = parse(f"if value k {operator} v\nif revision k {operator} 0")
    assert transaction.comparisons == [
        Comparison("value", b"k", operator, b"v"),
        Comparison("revision", b"k", operator, 0),
    ]


@pytest.mark.parametrize(
    ("word", "key"),
    [
        ("order#9", b"order#9"),
        ("a'#'b", b"a#b"),
        ("'#'", b"#"),
        (r"\#", b"#"),
        ('"two words"', b"two words"),
        (r"two\ words", b"two words"),
        (r'"a \"b\" \\"', b'a "b" \\'),
        (r"'\n'", rb"\n"),
        ("{tag}/x=y", b"{tag}/x=y"),
        ("b\u00e4r\u00a0\u2028", "b\u00e4r\u00a0\u2028".encode()),
        ("\udcff", b"\xff"),
    ],
)
def test_word_is_quoted_as_in_a_shell(word: str, key: bytes) -> None:
    """`#` starts a comment only at the start of a word, and only ASCII whitespace separates words."""
    assert parse(f"then get {word} # comment").then == [Operation("get", key)]


def test_empty_word_in_quotes_is_a_value() -> None:
    assert parse("if value k = ''").comparisons == [Comparison("value", b"k", "=", b"")]


def test_bom_crlf_tabs_and_missing_final_newline_are_accepted() -> None:
    assert parse("\ufeff\tif exists a\r\n  then\tget b\r\n\r\nelse get c").otherwise == [
        Operation("get", b"c")
    ]


@pytest.mark.parametrize(
    ("encoding", "key", "value"),
    [(Encoding.HEX, "00ff", "c0ffee"), (Encoding.BASE64, "AP8=", "wP/u")],
    ids=["hex", "base64"],
)
def test_keys_and_values_use_requested_encoding(encoding: Encoding, key: str, value: str) -> None:
    """Numbers and keywords are not encoded."""
    text = (
        f"if value {key} = {value}\nif revision {key} = 12\nthen put {key} {value}\nelse range {key} limit 5"
    )
    assert parse_transaction(text, encoding) == Transaction(
        [Comparison("value", b"\0\xff", "=", b"\xc0\xff\xee"), Comparison("revision", b"\0\xff", "=", 12)],
        [Operation("put", b"\0\xff", b"\xc0\xff\xee")],
        [Operation("range", b"\0\xff", limit=5)],
    )


@pytest.mark.parametrize(
    ("line", "message", "hint"),
    [
        ("when exists k", "'when' is not one of if, then, else", "a line begins with if, then or else"),
        ("els get k", "did you mean else?", "a line begins with"),
        ("if", "nothing follows if", "if absent KEY"),
        ("if vallue k = 3", "did you mean value?", "if value KEY =|!=|<|> VALUE"),
        ("if value k 3", "if value takes 3 words, not 2", "if value KEY =|!=|<|> VALUE"),
        ("if value k = two words", "if value takes 3 words, not 4", "quote words that contain spaces"),
        ("if value k == 3", "'==' is not one of =, !=, <, >; did you mean =?", "if value KEY =|!=|<|> VALUE"),
        ("if revision k = last", "'last' is not a number from 0 to 18446744073709551615", "if revision KEY"),
        ("if revision k = -1", "'-1' is not a number", "if revision KEY"),
        ("if revision k = 99999999999999999999", "is not a number", "if revision KEY"),
        ("if exists", "if exists takes 1 word, not 0", "if exists KEY"),
        ("if absent a b", "if absent takes 1 word, not 2", "if absent KEY"),
        ("then", "nothing follows then", "then put KEY VALUE"),
        ("then del k", "'del' is not one of put, get, delete, increment, range", "then delete KEY"),
        ("else put k", "else put takes 2 words, not 1", "else put KEY VALUE"),
        ("then get", "then get takes 1 word, not 0", "then get KEY"),
        ("then range", "then range needs a prefix", "then range PREFIX"),
        ("then range a limit", "'' is not a number from 1 to 1000", "[limit NUMBER]"),
        ("then range a limit 0", "'0' is not a number from 1 to 1000", "[limit NUMBER]"),
        (
            "then range a limt 5",
            "'limt' is not one of limit, keys-only; did you mean limit?",
            "[limit NUMBER]",
        ),
        (
            "if number k > 5.5",
            "'5.5' is not a number from -9223372036854775808 to 9223372036854775807",
            "if number KEY",
        ),
        ("then increment", "then increment needs a key", "then increment KEY [BY]"),
        ("then increment k 5x", "'5x' is not a number", "then increment KEY [BY]"),
        ("then increment k by 5", "'by' is not one of min, max", "then increment KEY [BY]"),
        ("then increment k 5 min", "'' is not a number", "[min NUMBER]"),
        ("then put '' v", "KEY has 0 bytes", "a key must have 1 to 4096 bytes"),
        ("then range ''", "PREFIX has 0 bytes", "a prefix must have 1 to 4096 bytes"),
        (f"if exists {'k' * 4097}", "KEY has 4097 bytes", "a key must have 1 to 4096 bytes"),
        ("then put k 'v", "the quote ' is not closed", "--hex"),
        ('then put k a"v', 'the quote " is not closed', "--hex"),
        ("then put k v\\", "ends with a backslash", "line continuation"),
    ],
)
def test_invalid_line_error_has_line_number_and_expected_form(line: str, message: str, hint: str) -> None:
    failure = failure_of(f"# one\nthen get k\n{line}\n")
    assert failure.message.startswith("line 3: ")
    assert message in failure.message
    assert hint in failure.hint


def test_undecodable_value_error_has_line_number() -> None:
    failure = failure_of("then put 00 xyz", Encoding.HEX)
    assert failure.message == "line 1: VALUE is not valid hex: 'xyz'; expected pairs of 0-9 and a-f"


def test_duplicate_write_in_branch_is_rejected_with_both_lines() -> None:
    """The cluster's own error would lack the line numbers. Different branches may write the same key."""
    failure = failure_of("then put k v\nelse put k w\nthen increment k")
    assert failure.message == "line 3: this branch writes key 'k' twice, first in line 1"
    assert len(parse("then put k v\nthen get k\nelse delete k").then) == 2


@pytest.mark.parametrize("text", ["", "\n\n", "# nothing\n"])
def test_empty_file_is_rejected(text: str) -> None:
    assert failure_of(text).message == "the transaction is empty"


WORDS = st.sampled_from(
    [
        "if",
        "then",
        "else",
        "value",
        "revision",
        "exists",
        "put",
        "get",
        "range",
        "limit",
        "=",
        "3",
        *"#'\"\\ \n",
    ]
)


@given(
    st.one_of(st.text(), st.lists(WORDS).map(" ".join), st.lists(WORDS).map("".join)),
    st.sampled_from(Encoding),
)
def test_any_text_parses_or_raises_cli_error(text: str, encoding: Encoding) -> None:
    with contextlib.suppress(CliError):
        assert parse_transaction(text, encoding) != Transaction()


@given(st.lists(st.text(alphabet="a b'\"\\#\t$", min_size=1), min_size=1))
def test_word_splitting_agrees_with_shlex(words: list[str]) -> None:
    for word in words:
        assert parse(f"then put k {shlex.quote(word)}").then[0].value == word.encode()
    line = " ".join(words).replace("#", "")
    try:
        expected = shlex.split(line)
    except ValueError:
        expected = []
    if len(expected) == 1:
        assert parse(f"then put k {line}").then[0].value == expected[0].encode()


@pytest.mark.parametrize("form", ["{}", "'{}'", '"{}"', "{}'"])
def test_large_value_is_not_parsed_character_by_character(form: str) -> None:
    """A value of 1 MiB takes few interpreter steps, whether it is quoted or not."""
    value = "v" * (1 << 20)

    def read() -> None:
        with contextlib.suppress(CliError):
            assert parse(f"then put k {form.format(value)}").then[0].value == value.encode()

    assert count_steps(read) < len(value) // 10


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("put k keep-ttl", Operation("put", b"k", b"keep-ttl")),
        ("put k v ttl 5 keep-ttl", Operation("put", b"k", b"v", ttl=5, keep_ttl=True)),
        ("put k v keep-ttl ttl 5", Operation("put", b"k", b"v", ttl=5, keep_ttl=True)),
        ("increment no-keep-ttl", Operation("increment", b"no-keep-ttl")),
        ("increment k 2 max 9 no-keep-ttl", Operation("increment", b"k", by=2, high=9, keep_ttl=False)),
    ],
)
def test_keep_ttl_is_an_option_only_after_the_key_and_the_value(line: str, expected: Operation) -> None:
    """A key or a value may itself be "keep-ttl"."""
    assert parse(f"then {line}").then == [expected]
