"""Converts between JSON and typed values, such as pydantic models and dataclasses.

This is the only module that imports pydantic, and the SDK imports it only when it meets a typed value.

Invariants:
- A typed value is stored only if its own type can read it back.
- An update keeps each stored field that its type does not know, unless it removes the object that has the
  field. If that cannot be decided, the update fails.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

from kvclient.errors import InvalidArgument, InvalidJson

try:
    import pydantic
except ImportError as error:
    raise ModuleNotFoundError(
        "Typed values need pydantic 2.12 or newer, also for dataclasses. Install it: pip install pydantic",
        name="pydantic",
    ) from error

if tuple(map(int, pydantic.VERSION.split(".")[:2])) < (2, 12):
    raise ImportError(f"Typed values need pydantic 2.12 or newer, but {pydantic.VERSION} is installed.")

_UNKNOWN_FIELD_ERRORS = ("extra_forbidden", "unexpected_keyword_argument")
_MASKED_SECRET = '"**********"'
_PROBLEMS_SHOWN = 3


@lru_cache(maxsize=1_024)
def _adapter(model: Any) -> pydantic.TypeAdapter[Any]:
    try:
        return pydantic.TypeAdapter(model)
    except pydantic.PydanticUserError as error:
        reason = error.message.splitlines()[0]
        raise InvalidArgument(f"pydantic cannot store {_name(model)}: {reason}") from None


def _name(model: Any) -> str:
    return model.__name__ if isinstance(model, type) else repr(model)


def _validate(model: Any, text: bytes | str, **options: Any) -> Any:
    return _adapter(model).validate_json(text, by_alias=True, by_name=True, **options)


def _dump(model: Any, value: Any, mode: Any = "json") -> Any:
    return _adapter(model).dump_python(value, mode=mode, by_alias=True, round_trip=True, warnings=False)


def _problems(error: pydantic.ValidationError) -> list[tuple[str, str]]:
    """Return the path of each invalid field and its problem, without the value, which may be secret."""
    return [(".".join(map(str, found["loc"])), found["msg"]) for found in error.errors()]


def _describe(problems: list[tuple[str, str]]) -> str:
    shown = [f"field {path}: {text}" if path else text for path, text in problems[:_PROBLEMS_SHOWN]]
    more = len(problems) - len(shown)
    return "; ".join(shown) + (f"; and {more} more" if more else "")


def _unknown_names(model: Any, text: bytes | str) -> set[Any]:
    """Return the names of the fields in a document, at any depth, that `model` does not declare."""
    try:
        _validate(model, text, extra="forbid")
    except pydantic.ValidationError as error:
        return {found["loc"][-1] for found in error.errors() if found["type"] in _UNKNOWN_FIELD_ERRORS}
    return set()


def decode(key: bytes, value: bytes, model: Any) -> Any:
    """Return a stored value as an instance of `model`, or raise `InvalidJson`."""
    if isinstance(model, pydantic.BaseModel | str | dict | list):
        raise InvalidArgument(f"model: expected a class, got an instance of {type(model).__name__}")
    try:
        return _validate(model, value)
    except pydantic.ValidationError as error:
        problems = _problems(error)
    raise InvalidJson(
        f"the value is not a valid {_name(model)}: {_describe(problems)}",
        key=key or None,
        metadata={"field": problems[0][0]},
    )


def document_of(value: Any, model: Any) -> Any:
    """Return a typed value as a JSON document. Raise ValueError if `model` could not read that back."""
    document = _dump(model, value)
    text = json.dumps(document, allow_nan=False)
    try:
        read_back = _validate(model, text)
    except pydantic.ValidationError as error:
        raise ValueError(f"it is not a valid {_name(model)}: {_describe(_problems(error))}") from None
    # Validators may normalize a value, so a difference is a fault only together with a known cause of loss.
    is_masked = _MASKED_SECRET in text
    unread = _unknown_names(model, text)
    if (is_masked or unread) and _dump(model, read_back, "python") != _dump(model, value, "python"):
        if is_masked:
            raise ValueError(
                f"pydantic would store a secret of {_name(model)} as asterisks; give that field a "
                "field_serializer that returns get_secret_value()"
            )
        raise ValueError(
            f"{_name(model)} does not read the fields {', '.join(sorted(map(str, unread)))} that it writes; "
            "give them an alias instead of a serialization_alias"
        )
    return document


def updated_document(value: Any, model: Any, stored: bytes) -> Any:
    """Return `document_of(value, model)` with those fields of `stored` that `model` does not know.

    Raises:
        ValueError: The value is invalid, or it is not clear which of its objects an unknown field belongs to.
    """
    document = document_of(value, model)
    if not (names := _unknown_names(model, stored)):
        return document
    try:
        known = _dump(model, _validate(model, stored))
    except pydantic.ValidationError:  # The value replaces one of another type.
        return document
    merge = _Merge(list(_objects(known, json.loads(stored), names, ())), document)
    if (lost := merge.undecided()) is not None:
        field = ".".join(map(str, (*lost.path, next(iter(lost.unknown)))))
        raise ValueError(
            f"the stored value has the field {field}, which {_name(model)} does not know and could lose, "
            "because the update changes a list item or moves a changed object; add the field to the model, "
            "or update the value as a dict"
        )
    return document


class _Object(NamedTuple):
    """An object inside a stored document."""

    path: tuple[str | int, ...]
    known: dict[str, Any]
    """The object as the model has read it."""
    unknown: dict[str, Any]
    """The stored fields that the model has ignored."""


def _objects(known: Any, stored: Any, names: set[Any], path: tuple[str | int, ...]) -> Iterator[_Object]:
    """Yield all objects of a stored document. `known` is the same document after the model has read it."""
    if isinstance(known, dict) and isinstance(stored, dict):
        yield _Object(path, known, {name: stored[name] for name in stored if name in names - known.keys()})
        # The model writes a field under its alias, even if it was stored under another name.
        renamed = [stored[name] for name in stored if name not in known and name not in names]
        for name, member in known.items():
            for candidate in [stored[name]] if name in stored else renamed:
                yield from _objects(member, candidate, names, (*path, name))
    elif isinstance(known, list) and isinstance(stored, list):
        for index, pair in enumerate(zip(known, stored, strict=False)):
            yield from _objects(*pair, names, (*path, index))


class _Merge:
    """Adds unknown fields to the objects of a new document, in place.

    An object corresponds to the stored one with the same path. An index in a list identifies nothing, because
    items can be inserted and sorted. Objects in lists and under new names therefore correspond to equal ones.
    """

    def __init__(self, stored: list[_Object], document: Any) -> None:
        by_path = {found.path: found for found in stored}
        pairs: list[tuple[dict[str, Any], _Object]] = []
        unplaced: list[dict[str, Any]] = []
        for path, new in _walk(document, ()):
            if path in by_path and all(isinstance(step, str) for step in path):
                pairs.append((new, by_path.pop(path)))
            else:
                unplaced.append(new)
        self._left: dict[str, list[_Object]] = {}
        for found in by_path.values():
            self._left.setdefault(json.dumps(found.known, sort_keys=True), []).append(found)
        self._new_shapes: set[frozenset[str]] = set()
        for new in unplaced:
            if equal := self._left.get(json.dumps(new, sort_keys=True)):
                pairs.append((new, equal.pop(0)))
            else:
                self._new_shapes.add(frozenset(new))
        for new, found in pairs:
            new.update({name: member for name, member in found.unknown.items() if name not in new})

    def undecided(self) -> _Object | None:
        """Return a missing object with unknown fields that may have been changed instead of removed."""
        missing = (found for equal in self._left.values() for found in equal if found.unknown)
        return next((found for found in missing if frozenset(found.known) in self._new_shapes), None)


def _walk(document: Any, path: tuple[str | int, ...]) -> Iterator[tuple[tuple[str | int, ...], Any]]:
    """Yield each object of a document with its path."""
    if isinstance(document, dict):
        yield path, document
        for name, member in document.items():
            yield from _walk(member, (*path, name))
    elif isinstance(document, list):
        for index, item in enumerate(document):
            yield from _walk(item, (*path, index))
