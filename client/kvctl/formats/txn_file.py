"""Parses the transaction files of `kvctl txn run`.

Example:
    # sell the last one
    if    value stock/1 = "3"
    then  put stock/1 2
    else  get stock/1

Each line is a comparison or an operation, and words are quoted as in a shell. The parser checks the syntax
and the limits that it can attribute to a line. The cluster validates the rest.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvcommon.times import duration_s_of
from kvctl.cli.errors import CliError, usage
from kvctl.cli.output import Encoding

KEY_SIZE_BYTES_MAX = 4096
REVISION_MAX = 2**64 - 1
NUMBER_MIN = -(2**63)
NUMBER_MAX = 2**63 - 1
RANGE_LIMIT_MAX = 1_000
OPERATORS = ("=", "!=", "<", ">")
CONDITIONS = {
    "value": "if value KEY =|!=|<|> VALUE",
    "number": "if number KEY =|!=|<|> NUMBER",
    "revision": "if revision KEY =|!=|<|> NUMBER",
    "exists": "if exists KEY",
    "absent": "if absent KEY",
}
OPERATIONS = {
    "put": "put KEY VALUE [ttl SECONDS] [keep-ttl]",
    "get": "get KEY",
    "delete": "delete KEY",
    "increment": "increment KEY [BY] [min NUMBER] [max NUMBER] [ttl SECONDS] [no-keep-ttl]",
    "range": "range PREFIX [limit NUMBER] [keys-only]",
}
"""The syntax of each operation that may follow `then` or `else`."""
KEEP_TTL = {"keep-ttl": True, "no-keep-ttl": False}

_QUOTED = r"""'([^']*+)'|"((?:[^"\\]++|\\.)*+)"|\\(.)"""
_TOKEN = re.compile(
    rf"""(?P<comment>\#.*)|(?P<word>(?:[^\s'"\\]++|{_QUOTED})++)|(?P<unfinished>['"\\])""", re.ASCII
)
"""Matches one token of a line: a comment, a word, or an unmatched quote or backslash."""
_SECONDS = re.compile(r"[0-9]{1,9}(\.[0-9]+)?")
_NUMBER = re.compile(r"-?[0-9]{1,20}")


class Comparison(NamedTuple):
    """An `if` line."""

    subject: str
    """A key of CONDITIONS."""
    key: bytes
    operator: str = ""
    """One of OPERATORS for value, number and revision comparisons, and otherwise empty."""
    operand: bytes | int = b""


class Operation(NamedTuple):
    """A `then` or `else` line."""

    verb: str
    """A key of OPERATIONS."""
    key: bytes
    """The key, or the prefix of a range."""
    value: bytes = b""
    limit: int | None = None
    keys_only: bool = False
    by: int = 1
    """The amount of an increment. `low` and `high` are the bounds of the sum."""
    low: int | None = None
    high: int | None = None
    ttl: float | None = None
    keep_ttl: bool | None = None


@dataclass(frozen=True)
class Transaction:
    """A parsed transaction file, in line order."""

    comparisons: list[Comparison] = field(default_factory=list)
    then: list[Operation] = field(default_factory=list)
    otherwise: list[Operation] = field(default_factory=list)


def parse_transaction(text: str, encoding: Encoding) -> Transaction:
    """Parse a transaction whose keys and values are in `encoding`.

    Raises:
        CliError: A line is invalid. The error names the line and shows the expected syntax.
    """
    transaction = Transaction()
    written: dict[tuple[str, bytes], int] = {}
    for number, line in enumerate(text.removeprefix("\ufeff").split("\n"), 1):
        parser = _LineParser(number, encoding)
        words = parser.words(line)
        if not words:
            continue
        clause, *rest = words
        if clause == "if":
            transaction.comparisons.append(parser.comparison(rest))
        elif clause in ("then", "else"):
            operation = parser.operation(clause, rest)
            if operation.verb in ("put", "delete", "increment"):
                first = written.setdefault((clause, operation.key), number)
                if first != number:
                    raise parser.error(
                        f"this branch writes key '{encoding.encode(operation.key)}' twice, "
                        f"first in line {first}",
                        "a branch may write each key at most once",
                    )
            (transaction.then if clause == "then" else transaction.otherwise).append(operation)
        else:
            raise parser.unknown(
                clause, ("if", "then", "else"), "a line begins with if, then or else; # begins a comment"
            )
    if not (transaction.comparisons or transaction.then or transaction.otherwise):
        raise usage("the transaction is empty", "for example: then put KEY VALUE; see kvctl txn run --help")
    return transaction


class _LineParser:
    """Parses one line, and includes its number in errors."""

    def __init__(self, number: int, encoding: Encoding) -> None:
        self.number = number
        self.encoding = encoding

    def error(self, message: str, hint: str) -> CliError:
        """Return a usage error for this line."""
        return usage(f"line {self.number}: {message}", hint)

    def unknown(self, word: str, known: Sequence[str], hint: str) -> CliError:
        """Return the error for an unexpected word, suggesting the closest valid word."""
        near = difflib.get_close_matches(word, known, 1)
        suggestion = f"; did you mean {near[0]}?" if near else ""
        return self.error(f"{word!r} is not one of {', '.join(known)}{suggestion}", hint)

    def words(self, line: str) -> list[str]:
        """Split a line as a shell does. A `#` at the beginning of a word starts a comment."""
        words: list[str] = []
        for token in _TOKEN.finditer(line):
            if token.lastgroup == "comment":
                break
            if token[0] == "\\":
                raise self.error("the line ends with a backslash", "line continuation is not supported")
            if token.lastgroup == "unfinished":
                raise self.error(
                    f"the quote {token[0]} is not closed",
                    "use --hex or --base64 for values that contain newlines",
                )
            words.append(re.sub(_QUOTED, _unquoted, token[0]))
        return words

    def comparison(self, words: Sequence[str]) -> Comparison:
        """Parse the words after `if`."""
        subject = words[0] if words else ""
        if subject not in CONDITIONS:
            raise self.missing_or_unknown("if", subject, list(CONDITIONS), "; ".join(CONDITIONS.values()))
        syntax = CONDITIONS[subject]
        if subject in ("exists", "absent"):
            (key,) = self.exactly(1, f"if {subject}", words[1:], syntax)
            return Comparison(subject, self.key(key))
        key, operator, operand = self.exactly(3, f"if {subject}", words[1:], syntax)
        if operator not in OPERATORS:
            raise self.unknown(operator, OPERATORS, syntax)
        if subject == "value":
            return Comparison(subject, self.key(key), operator, self.bytes(operand, "VALUE"))
        minimum = 0 if subject == "revision" else NUMBER_MIN
        maximum = REVISION_MAX if subject == "revision" else NUMBER_MAX
        return Comparison(
            subject, self.key(key), operator, self.number_between(operand, minimum, maximum, syntax)
        )

    def operation(self, clause: str, words: Sequence[str]) -> Operation:
        """Parse the words after `then` or `else`."""
        verb = words[0] if words else ""
        if verb not in OPERATIONS:
            raise self.missing_or_unknown(
                clause,
                verb,
                list(OPERATIONS),
                "; ".join(f"{clause} {syntax}" for syntax in OPERATIONS.values()),
            )
        syntax = f"{clause} {OPERATIONS[verb]}"
        option_words = len(words) - {"put": 3, "increment": 2}.get(verb, math.inf)
        if option_words >= 1 and words[-1] in KEEP_TTL:
            return self.operation(clause, words[:-1])._replace(keep_ttl=KEEP_TTL[words[-1]])
        if option_words >= 2 and words[-2] == "ttl":
            ttl = float(words[-1]) if _SECONDS.fullmatch(words[-1]) else duration_s_of(words[-1])
            if ttl is None or ttl < 0.1:
                raise self.error(f"{words[-1]!r} is not a valid TTL: expected at least 0.1 seconds", syntax)
            return self.operation(clause, words[:-2])._replace(ttl=ttl)
        if verb == "put":
            key, value = self.exactly(2, f"{clause} put", words[1:], syntax)
            return Operation(verb, self.key(key), self.bytes(value, "VALUE"))
        if verb == "range":
            return self.range(clause, words[1:], syntax)
        if verb == "increment":
            return self.increment(clause, words[1:], syntax)
        (key,) = self.exactly(1, f"{clause} {verb}", words[1:], syntax)
        return Operation(verb, self.key(key))

    def range(self, clause: str, words: Sequence[str], syntax: str) -> Operation:
        """Parse the words after `range`."""
        if not words:
            raise self.error(f"{clause} range needs a prefix", syntax)
        limit = None
        keys_only = False
        options = iter(words[1:])
        for option in options:
            if option == "keys-only":
                keys_only = True
            elif option == "limit":
                limit = self.number_between(next(options, ""), 1, RANGE_LIMIT_MAX, syntax)
            else:
                raise self.unknown(option, ("limit", "keys-only"), syntax)
        return Operation("range", self.key(words[0], "PREFIX"), limit=limit, keys_only=keys_only)

    def increment(self, clause: str, words: Sequence[str], syntax: str) -> Operation:
        """Parse the words after `increment`."""
        if not words:
            raise self.error(f"{clause} increment needs a key", syntax)
        key, *rest = words
        by = (
            self.number_between(rest.pop(0), NUMBER_MIN, NUMBER_MAX, syntax)
            if rest and _NUMBER.match(rest[0])
            else 1
        )
        bounds: dict[str, int] = {}
        options = iter(rest)
        for option in options:
            if option not in ("min", "max"):
                raise self.unknown(option, ("min", "max"), syntax)
            bounds[option] = self.number_between(next(options, ""), NUMBER_MIN, NUMBER_MAX, syntax)
        return Operation("increment", self.key(key), by=by, low=bounds.get("min"), high=bounds.get("max"))

    def missing_or_unknown(self, clause: str, word: str, known: Sequence[str], hint: str) -> CliError:
        """Return the error for a missing or unknown second word."""
        return self.unknown(word, known, hint) if word else self.error(f"nothing follows {clause}", hint)

    def exactly(self, count: int, what: str, words: Sequence[str], syntax: str) -> Sequence[str]:
        """Return `words`, or raise a usage error unless there are exactly `count` of them."""
        if len(words) != count:
            raise self.error(
                f"{what} takes {count} word{'s' * (count > 1)}, not {len(words)}",
                f"{syntax}; quote words that contain spaces",
            )
        return words

    def key(self, word: str, what: str = "KEY") -> bytes:
        """Decode a key or prefix, and check its length."""
        key = self.bytes(word, what)
        if not 1 <= len(key) <= KEY_SIZE_BYTES_MAX:
            raise self.error(
                f"{what} has {len(key)} bytes", f"a {what.lower()} must have 1 to {KEY_SIZE_BYTES_MAX} bytes"
            )
        return key

    def bytes(self, word: str, what: str) -> bytes:
        """Decode a key, prefix or value."""
        return self.encoding.decode(word, f"line {self.number}: {what}")

    def number_between(self, word: str, minimum: int, maximum: int, syntax: str) -> int:
        """Parse a decimal integer from `minimum` to `maximum`, inclusive."""
        if not (_NUMBER.fullmatch(word) and minimum <= int(word) <= maximum):
            raise self.error(f"{word!r} is not a number from {minimum} to {maximum}", syntax)
        return int(word)


def _unquoted(quoted: re.Match[str]) -> str:
    """Remove the quoting from a match. Inside double quotes, a backslash escapes only itself and `"`."""
    single, double, character = quoted.groups()
    return single or character or re.sub(r'\\(["\\])', r"\1", double or "")
