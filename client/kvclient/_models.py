"""Converts between JSON and typed values, such as pydantic models and dataclasses.

This is the only module that imports pydantic, and the SDK imports it only when it meets a typed value.

Invariants:
- A typed value is stored only if its own type can read it back.
- In a transaction, a stored field that the type does not know stays with the object that was read from it. If
  that cannot be ensured, the write fails.
"""

from __future__ import annotations

import dataclasses
import json
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, get_origin

from kvclient.errors import InvalidArgument, InvalidJson
from kvclient.types import is_typed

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
_BYTES_ADVICE = 'set both ser_json_bytes and val_json_bytes to "base64" in its configuration'
_PROBLEMS_SHOWN = 3


@lru_cache(maxsize=1_024)
def _adapter(model: Any) -> pydantic.TypeAdapter[Any]:
    try:
        adapter = pydantic.TypeAdapter(model)
    except pydantic.PydanticUserError as error:
        reason = error.message.splitlines()[0]
        raise InvalidArgument(f"pydantic cannot store {_name(model)}: {reason}") from None
    if not adapter.pydantic_complete and not adapter.rebuild(raise_errors=False):
        raise InvalidArgument(
            f"{_name(model)} names a type that its module lacks; define that at module level"
        )
    return adapter


def _name(model: Any) -> str:
    return model.__name__ if isinstance(model, type) else repr(model)


def _validate(model: Any, text: bytes | str, **options: Any) -> Any:
    return _adapter(model).validate_json(text, by_alias=True, by_name=True, **options)


def _dump(model: Any, value: Any) -> Any:
    return _adapter(model).dump_python(value, mode="json", by_alias=True, round_trip=True, warnings=False)


def _contents(model: Any, value: Any) -> Counter[str]:
    """Return the parts of a value's document without their order, which is arbitrary for a set."""
    parts = _parts(_dump(model, value))
    return Counter(type(part).__name__ if isinstance(part, dict | list) else repr(part) for part in parts)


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
    kind = get_origin(model) or model
    if isinstance(kind, type) and _is_model(kind) and not isinstance(value, kind):
        raise ValueError(f"it is not a valid {_name(model)}, but a {type(value).__name__}")
    try:
        document = _dump(model, value)
    except UnicodeDecodeError:
        raise ValueError(f"{_name(model)} has binary data; {_BYTES_ADVICE}") from None
    text = json.dumps(document, allow_nan=False)
    try:
        read_back = _validate(model, text)
    except pydantic.ValidationError as error:
        raise ValueError(f"it is not a valid {_name(model)}: {_describe(_problems(error))}") from None
    if loss := _loss(value, read_back, model, text):
        raise ValueError(f"{_name(model)} would not be read back as it is: {loss}")
    return document


def _is_model(kind: type) -> bool:
    return issubclass(kind, pydantic.BaseModel) or dataclasses.is_dataclass(kind)


def _loss(value: Any, read_back: Any, model: Any, text: str) -> str:
    """Describe what a round trip has lost. Other differences are allowed, because validators normalize."""
    before, after = list(_parts(value)), list(_parts(read_back))
    kinds = {type(part) for part in after if is_typed(part)}
    for kind in {type(part) for part in before if is_typed(part)} - kinds:
        for base in kinds.intersection(kind.__mro__):
            if _members(kind).keys() - _members(base).keys():
                return f"its {kind.__name__} would become a {base.__name__}; declare a union of the classes"
    if _secrets(before) - _secrets(after):
        return "a secret would become asterisks; add a field_serializer that returns get_secret_value()"
    binary = [{part for part in parts if isinstance(part, bytes)} for parts in (before, after)]
    if binary[0] - binary[1] and binary[1] - binary[0]:
        return f"its bytes would change; {_BYTES_ADVICE}"
    if (unread := _unknown_names(model, text)) and _contents(model, read_back) != _contents(model, value):
        return (
            f"it writes {', '.join(sorted(map(str, unread)))}, but does not read that; avoid "
            "serialization_alias and init=False"
        )
    return ""


def _secrets(parts: list[Any]) -> set[str]:
    return {repr(part.get_secret_value()) for part in parts if hasattr(part, "get_secret_value")}


def _members(kind: Any) -> dict[str, Any]:
    fields: dict[str, Any] = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", {})
    return fields


def _parts(value: Any) -> Iterator[Any]:
    """Yield a typed value or a document and everything in it, in the order of its serialization."""
    yield value
    inner: Any = ()
    if is_typed(value):
        inner = [getattr(value, name, None) for name in _members(type(value))]
    elif isinstance(value, dict):
        inner = value.values()
    elif isinstance(value, list | tuple | set | frozenset | deque):
        inner = value
    for part in inner:
        yield from _parts(part)


def changed(value: Any, model: Any, change: Any) -> Any:
    """Return the result of a function that either modifies `value` or returns a new one.

    Raises:
        InvalidArgument: The function has returned something by accident, as `lambda cart: cart.pop()` does.
    """
    before = _contents(model, value)
    parts = list(_parts(value))[1:]
    returned = change(value)
    if returned is None or returned is value:
        return value
    is_part = isinstance(returned, dict | list) and any(returned is part for part in parts)
    if is_part or (returned != value and _contents(model, value) != before):
        raise InvalidArgument(
            f"change: has modified the value or returned a part of it, and its result is a "
            f"{type(returned).__name__}; use a function that returns either nothing or the whole new value"
        )
    return returned


class _Reading:
    """A typed value as a transaction has read it, with the stored fields that its type does not know."""

    def __init__(self, key: bytes, stored: bytes, model: Any) -> None:
        self.value = decode(key, stored, model)
        self.unknown: dict[int, dict[str, Any]] = {}
        """The unknown fields of the objects inside the value, by their `id`."""
        self.of_root: dict[str, Any] = {}
        self.lost: list[str] = []
        """The names of the unknown fields whose objects could not be identified."""
        document = json.loads(stored)
        flagged = _unknown_names(model, stored)
        # pydantic 2.14 raises AttributeError for a dataclass with slots: findings/pydantic_extra_on_slots.sh.
        with suppress(AttributeError, pydantic.ValidationError):
            self.value = _validate(model, stored, extra="allow") if flagged else self.value
        self.objects = [part for part in _parts(self.value) if is_typed(part)]
        """All objects as they were read. This list keeps their ids from being reused."""
        self.unknown = {id(part): found for part in self.objects if (found := _take_extra(part, flagged))}
        written = _dump(model, self.value)
        _attach(self.value, written, self.unknown)
        self.of_root = self.unknown.pop(id(self.value), {})
        for name in _lost_names(document, written, flagged):
            if isinstance(document, dict) and name in document and name not in written:
                self.of_root[name] = written[name] = document[name]
        self.lost = _lost_names(document, written, flagged)


def _take_extra(instance: Any, names: set[Any]) -> dict[str, Any]:
    """Remove and return the fields that validation with `extra="allow"` has added to an instance."""
    if not isinstance(instance, pydantic.BaseModel):
        attributes = getattr(instance, "__dict__", {})
        declared = _members(type(instance))
        return {
            name: attributes.pop(name) for name in [*attributes] if name in names and name not in declared
        }
    extra = instance.model_extra
    if extra is None or instance.model_config.get("extra") == "allow":
        return {}
    object.__setattr__(instance, "__pydantic_extra__", None)
    instance.model_fields_set.difference_update(extra)
    return extra


def _attach(value: Any, document: Any, unknown: dict[int, dict[str, Any]]) -> list[str]:
    """Add the unknown fields of the objects in `value` to its document. Return the names without a place.

    An object's place is the part of the document that equals its own serialization. Equal objects take their
    places in order.
    """
    if not unknown:
        return []
    places: dict[str, deque[dict[str, Any]]] = {}
    for part in _parts(document):
        if isinstance(part, dict):
            places.setdefault(json.dumps(part), deque()).append(part)
    unplaced: list[str] = []
    for part in filter(is_typed, _parts(value)):
        equal = places.get(json.dumps(_dump(type(part), part)))
        if equal:
            _add(equal.popleft(), part, unknown.get(id(part), {}))
        else:
            unplaced += unknown.get(id(part), ())
    return unplaced


def _add(place: dict[str, Any], instance: Any, unknown: dict[str, Any]) -> None:
    computed = getattr(type(instance), "model_computed_fields", ())
    for name, stored in unknown.items():
        place.setdefault(name, _dump(Any, getattr(instance, name)) if name in computed else stored)


def _lost_names(stored: Any, written: Any, flagged: set[Any]) -> list[str]:
    """Return the names that are rarer in `written` than in `stored`, except those that were only renamed."""
    old, new = (
        [member for part in _parts(document) if isinstance(part, dict) for member in part.items()]
        for document in (stored, written)
    )
    balance = Counter(name for name, _ in old)
    balance.subtract(name for name, _ in new)
    gained = {json.dumps(member) for name, member in new if balance[name] < 0}
    lost = (
        name
        for name, member in old
        if balance[name] > 0 and (name in flagged or json.dumps(member) not in gained)
    )
    return list(dict.fromkeys(lost))


class Readings:
    """The typed values that one transaction has read. It writes them back with their unknown fields."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, list[_Reading]] = {}

    def decode(self, key: bytes, stored: bytes, model: Any) -> Any:
        """Decode a value like the function `decode`, and remember what its type does not know."""
        reading = _Reading(key, stored, model)
        self._by_key.setdefault(key, []).append(reading)
        return reading.value

    def concerns(self, key: bytes, value: Any) -> bool:
        """Return True if a value has an object that was read, or replaces one of its own class."""
        read = {id(part) for found in self._by_key.values() for one in found for part in one.objects}
        return any(id(part) in read for part in _parts(value)) or any(
            one.objects and type(one.value) is type(value) for one in self._by_key.get(key, ())
        )

    def document(self, key: bytes, value: Any, model: Any) -> Any:
        """Return the document of a value that is written to `key`, including its unknown fields.

        Raises:
            ValueError: The value is invalid, or an unknown field could be lost or change its meaning.
        """
        document = document_of(value, model)
        plain = json.dumps(document)
        readings = [reading for found in self._by_key.values() for reading in found]
        unknown = {id(reading.value): reading.of_root for reading in readings if reading.of_root}
        for reading in readings:
            unknown |= reading.unknown
        objects = {id(part): part for part in _parts(value) if is_typed(part)}
        lost: list[str] = []
        own = [reading for reading in self._by_key.get(key, ()) if type(reading.value) is type(value)]
        if own:
            source = next((one for one in own if any(id(part) in objects for part in one.objects)), own[-1])
            read = {id(part) for reading in readings for part in reading.objects}
            new = [part for part in objects.values() if id(part) not in read and part is not value]
            lost = [*source.lost, *_follow_copies(source, objects, new, unknown)]
        lost += _attach(value, document, {number: unknown[number] for number in unknown if number in objects})
        if own and isinstance(document, dict) and id(value) not in unknown.keys() & objects.keys():
            _add(document, value, source.of_root)  # The value is a copy, or another object for the same key.
        if not lost and (completed := json.dumps(document)) != plain:
            # A validator may still read a field that the model does not write, such as one that it migrates.
            meanings = [_contents(model, _validate(model, text)) for text in (plain, completed)]
            lost = [*source.of_root] if own and meanings[0] != meanings[1] else []
        if lost:
            raise ValueError(
                f"it could lose the stored field {lost[0]}, which its model does not know; add that "
                "field to the model, modify nested objects instead of replacing them, or use a dict"
            )
        return document


def _follow_copies(
    source: _Reading, objects: dict[int, Any], new: list[Any], unknown: dict[int, dict[str, Any]]
) -> Iterator[str]:
    """Give equal copies the unknown fields of missing objects. Yield the names whose fate is unclear.

    A missing object was removed, unless a new one of its class may be a changed copy of it.
    """
    missing = [part for part in source.objects if id(part) not in objects and part is not source.value]
    for part in list(missing):
        if (copy := next((one for one in new if type(one) is type(part) and one == part), None)) is not None:
            unknown[id(copy)] = unknown.get(id(part), {})
            new = [one for one in new if one is not copy]
            missing = [one for one in missing if one is not part]
    kinds = set(map(type, new))
    for part in missing:
        if type(part) in kinds:
            yield from unknown.get(id(part), ())
