"""Checks and indents JSON as text, so that numbers, repeated names and the order of names stay as written."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import NoReturn

_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|\[\s*+\]|\{\s*+\}|[^\s"\[\]{},:]++|\S')
"""Matches a string, an empty array or object, a number or a literal, or punctuation."""
INDENT = "  "


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}")


def syntax_error(value: bytes) -> str:
    """Return the reason why a value is not JSON, or "" if it is."""
    try:
        json.loads(value.decode(), parse_int=str, parse_float=str, parse_constant=_reject_constant)
    except json.JSONDecodeError as error:
        return f"{error.msg.removesuffix(' at')} at line {error.lineno}, column {error.colno}"
    except UnicodeDecodeError:
        return "It is not UTF-8"
    except RecursionError:
        return "It is nested too deeply"
    except ValueError as error:
        return str(error)
    return ""


def looks_like_document(value: bytes) -> bool:
    """Return True if a value begins like a JSON object or array."""
    return value.lstrip().startswith((b"{", b"["))


def unescaped(string: str) -> str:
    """Return a JSON string with letters in place of their escape sequences."""
    return json.dumps(json.loads(string), ensure_ascii=False)


def indented(text: str, length_max: int, write_string: Callable[[str], str] = str) -> str | None:
    """Indent valid JSON. Return None if the result would have more than `length_max` characters."""
    parts = []
    length = 0
    depth = 0
    for token in _TOKEN.findall(text):
        if token in ("{", "[", ","):
            depth += token != ","
            part = f"{token}\n{INDENT * depth}"
        elif token in ("}", "]"):
            depth -= 1
            part = f"\n{INDENT * depth}{token}"
        elif token.startswith('"'):
            part = write_string(token)
        else:
            part = ": " if token == ":" else "".join(token.split())
        parts.append(part)
        length += len(part)
        # The indentation of a deeply nested document can be a thousand times as long as the document.
        if length > length_max:
            return None
    return "".join(parts)
