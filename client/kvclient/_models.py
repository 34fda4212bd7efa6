"""Converts between JSON and typed values, such as pydantic models and dataclasses.

This is the only module that imports pydantic, and the SDK imports it only when it meets a typed value.

Invariants:
- A typed value is stored only if its own type can read it back.
- In a transaction, a stored field that the type does not know stays with the object that was read from it. If
  that cannot be ensured, the write fails.
- A type that reads a field from a name that it does not write, other than the Python name, is never written.
- A transaction removes a stored field only if the type moves its content to another one, and it then warns.
- Elsewhere, a read warns about each unknown field that pydantic reports, unless its class configures `extra`.
"""

from __future__ import annotations

import dataclasses
import json
import math
import os
import warnings
from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import product
from typing import Any, NamedTuple, get_origin

from kvclient._declarations import Alias, Declaration, Declarations, Path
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
_MISMATCH_ERRORS = ("missing", "literal_error")
_BYTES_ADVICE = 'set both ser_json_bytes and val_json_bytes to "base64" in its configuration'
_PROBLEMS_SHOWN = 3
_REMOVED_ELEMENTS_MAX = 100
"""Keeps `_is_selection` from taking quadratic time. Beyond it, the stricter comparison by names decides."""
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_BARE_CONTAINERS = (dict, *_COLLECTIONS)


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
    return Counter(_outline(_dump(model, value)))


def _outline(document: Any) -> list[str]:
    """Return the parts of a document in their order, without the names of its fields."""
    return [type(part).__name__ if isinstance(part, dict | list) else repr(part) for part in _parts(document)]


def _meaning(model: Any, text: str) -> Counter[str]:
    """Return the contents and the names in the value that a text gives, without their order."""
    document = _dump(model, _validate(model, text))
    names = [repr(sorted(part)) for part in _parts(document) if isinstance(part, dict)]
    return Counter(_outline(document) + names)


def _changes_meaning(model: Any, text: str, variant: str) -> bool:
    """Return True if two texts give different values, apart from parts that differ at each read."""
    before, other, after = (_meaning(model, one) for one in (text, variant, text))
    return other != before if before == after else bool((before & after) - other)


def _problems(error: pydantic.ValidationError) -> list[tuple[str, str]]:
    """Return the path of each invalid field and its problem, without the value, which may be secret."""
    return [(".".join(map(str, found["loc"])), found["msg"]) for found in error.errors()]


def _describe(problems: list[tuple[str, str]]) -> str:
    shown = [f"field {path}: {text}" if path else text for path, text in problems[:_PROBLEMS_SHOWN]]
    more = len(problems) - len(shown)
    return "; ".join(shown) + (f"; and {more} more" if more else "")


@lru_cache(maxsize=1_024)
def _declarations(model: Any) -> Declarations:
    return Declarations(_adapter(model).core_schema)


def _strict_errors(model: Any, text: bytes | str) -> list[tuple[str, Path]]:
    """Return the type and the place of each error that a document has if unknown fields are forbidden."""
    try:
        _validate(model, text, extra="forbid")
    except pydantic.ValidationError as error:
        found = error.errors(include_url=False, include_context=False, include_input=False)
        return [(one["type"], one["loc"]) for one in found]
    except AttributeError, TypeError:
        # A validator of a model with extra="allow" has used `model_extra`, which is None in this mode.
        return _round_trip_errors(model, text)
    return []


def _round_trip_errors(model: Any, text: bytes | str) -> list[tuple[str, Path]]:
    """Approximate `_strict_errors` by the names that a round trip loses. Their places are not known."""
    value, stored = _validate(model, text), json.loads(text)
    written = _dump(model, value)
    lost = _lost_fields(model, value, stored, written)
    moved = _moved_names(model, stored, written, lost)
    return [(_UNKNOWN_FIELD_ERRORS[0], (field.name,)) for field in lost if field.name not in moved]


def _unknown_names(model: Any, text: bytes | str) -> set[Any]:
    """Return the names of the fields in a document, at any depth, that `model` does not declare."""
    return {path[-1] for kind, path in _strict_errors(model, text) if kind in _UNKNOWN_FIELD_ERRORS}


def decode(key: bytes, value: bytes, model: Any) -> Any:
    """Return a stored value as an instance of `model`, or raise `InvalidJson`.

    This function warns when it skips a stored field. A put cannot do that reliably, because it may receive a
    plain dict, such as the result of `model_dump()`, and it does not know what its caller has read.
    """
    decoded = _decode(key, value, model)
    skipped, duplicates = {}, []
    with suppress(Exception):  # The check runs the application's validators again, and must not fail a read.
        skipped = _skipped(model, value)
        duplicates = _duplicates(model, decoded, value)
    if duplicates:
        _warn(f"This read may be stale, because {_has_both(duplicates[0])}.")
    for owner, names in skipped.items():
        # Several members of a union can fit one object, but only the chosen one has skipped anything.
        if any(type(part) is owner.kind for part in _parts(decoded)):
            _warn(
                f"{owner.name} has skipped the stored {'fields' if names[1:] else 'field'} "
                f"{', '.join(names)}, which a put of the result would drop. To keep unknown fields, write "
                "with update(key, Model, change). If you only read the value, or accept their loss, give "
                f'{owner.name} pydantic\'s extra="ignore".'
            )
    return decoded


def _duplicates(model: Any, value: Any, text: bytes) -> list[Alias]:
    """Return the fields that a stored value has under both their own and their Python names."""
    aliases = (alias for found in _declarations(model).with_python_names for alias in found.python_names)
    if not any(all(f'"{name}"'.encode() in text for name in alias) for alias in aliases):
        return []  # Searching the text spares most reads the walk.
    return _without_python_names(model, value, json.loads(text))[2]


def _has_both(alias: Alias) -> str:
    return (
        f"the stored value has both {alias.written} and {alias.name}, which its model reads as one field. "
        f"Stop the programs that write {alias.name}, and then merge the two with update(key, dict, change)"
    )


def _skipped(model: Any, text: bytes) -> dict[Declaration, list[str]]:
    """Return the stored fields that each class skips without being configured to."""
    declarations = _declarations(model)
    if not declarations.is_lossy:
        return {}
    errors = _strict_errors(model, text)
    if not errors and (declarations.has_constructor or declarations.omits_invalid):
        errors = _round_trip_errors(model, text)
    if not errors:
        return {}
    # A member of a union that does not fit an object also reports the fields of the one that does.
    rejected = {path[:-1] for kind, path in errors if kind in _MISMATCH_ERRORS}
    return declarations.skipped(
        path
        for kind, path in errors
        if kind in _UNKNOWN_FIELD_ERRORS and not any(path[:end] in rejected for end in range(1, len(path)))
    )


def _warn(message: str) -> None:
    warnings.warn(message, RuntimeWarning, skip_file_prefixes=(os.path.dirname(__file__) + os.sep,))


def _decode(key: bytes, value: bytes, model: Any) -> Any:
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
    document = _serialize(value, model)
    _check_unwritten(value, model, document)
    return document


def _serialize(value: Any, model: Any) -> Any:
    """Do the same as `document_of`, but accept that excluded fields and undeclared keys are missing."""
    kind = get_origin(model) or model
    if isinstance(kind, type) and _is_model(kind) and not isinstance(value, kind):
        raise ValueError(f"it is not a valid {_name(model)}, but a {type(value).__name__}")
    models = _classes(value) if model in _BARE_CONTAINERS else [model]
    if misread := [one for declared in models for one in _declarations(declared).misread]:
        owner, alias = misread[0]
        raise ValueError(
            f"{owner.name} reads a field from {alias.name}, but writes it to {alias.written}, so a write "
            "could move or hide stored data. Once all stored values use one name, declare it with "
            "Field(alias=...) instead of validation_alias and serialization_alias. If the model parses other "
            "input, store another model"
        )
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
    # A dict in place of an object, as a patch with `model_copy` leaves it, still has the Python names.
    document, _, duplicates = _without_python_names(model, read_back, document)
    if duplicates:
        alias = duplicates[0]
        raise ValueError(f"it has both {alias.written} and {alias.name}, which are one field; remove one")
    return document


def _check_unwritten(value: Any, model: Any, document: Any) -> None:
    """Raise ValueError if the document lacks an excluded field's value, or a TypedDict's undeclared key."""
    if given := _excluded_values(value, model):
        read_back = _excluded_values(_validate(model, json.dumps(document)), model)
        if lost := [name for name, content in given if (name, content) not in read_back]:
            raise ValueError(
                f"the field {lost[0]} has exclude=True, so its value would be lost; remove that option to "
                "store the field, or make it a private attribute"
            )
    if _schemas(model, "typed-dict") and (lost := list(_undeclared_keys(value, model, document))):
        raise ValueError(
            f"the key {lost[0]} would be lost, because its TypedDict does not write it; declare the key "
            'without exclude=True, or give the TypedDict pydantic\'s extra="allow"'
        )


def _undeclared_keys(value: Any, model: Any, document: Any) -> Iterator[str]:
    """Yield the keys that serialization removes from a dict that fits one of the model's TypedDicts."""
    plain = _dump(model, value)
    if isinstance(value, dict) and isinstance(plain, dict):
        # A transaction has added the stored keys of the outermost TypedDict to the document.
        value = {name: part for name, part in value.items() if name in plain or name not in document}
    for part, place in _places(value, plain):
        if isinstance(part, dict) and isinstance(place, dict) and len(place) < len(part):
            for fields in (schema["fields"] for schema in _schemas(model, "typed-dict")):
                if all(name in part for name, field in fields.items() if field.get("required")):
                    yield from (
                        name
                        for name, content in part.items()
                        if str(name) not in place and _is_lost(fields.get(name), content)
                    )


def _is_lost(field: dict[str, Any] | None, content: Any) -> bool:
    """Return True if a key of a TypedDict has no schema, or is excluded and differs from its default."""
    return field is None or bool(
        field.get("serialization_exclude") and content != field["schema"].get("default")
    )


@lru_cache(maxsize=2_048)
def _schemas(model: Any, kind: str) -> list[dict[str, Any]]:
    """Return the parts of a model's pydantic-core schema that have this `type`."""
    parts = _parts(_adapter(model).core_schema)
    return [part for part in parts if isinstance(part, dict) and part.get("type") == kind]


def _excluded_values(value: Any, model: Any) -> list[tuple[str, Any]]:
    # Only the schema knows the excluded fields of a standard dataclass.
    of_dataclasses = [
        (schema["dataclass_name"], field["name"])
        for schema in _schemas(model, "dataclass-args")
        for field in schema["fields"]
        if field.get("serialization_exclude")
    ]
    return [
        (name, getattr(part, name, None))
        for part in _parts(value)
        for name in _excluded_names(part)
        or [name for owner, name in of_dataclasses if owner == type(part).__name__]
    ]


def _excluded_names(instance: Any) -> list[str]:
    described = getattr(type(instance), "__pydantic_fields__", {})
    return [name for name, field in described.items() if field.exclude]


def _is_model(kind: type) -> bool:
    return issubclass(kind, pydantic.BaseModel) or dataclasses.is_dataclass(kind)


def _loss(value: Any, read_back: Any, model: Any, text: str) -> str:
    """Describe what a round trip has lost. Other differences are allowed, because validators normalize."""
    before, after = list(_parts(value)), list(_parts(read_back))
    given, read = _classes(value), _classes(read_back)
    for kind, other in product(given - read, read - given):
        if not issubclass(kind, other) or _members(kind).keys() - _members(other).keys():
            return (
                f"its {kind.__name__} would become a {other.__name__}; declare a union of the classes, and "
                "give each a Literal field that tells them apart"
            )
    if _secrets(before) - _secrets(after):
        return "a secret would become asterisks; add a field_serializer that returns get_secret_value()"
    if lost := _non_finite(before) - _non_finite(after):
        return f"{min(lost)} would become null, because JSON has no such number; store a string or None"
    binary = [{part for part in parts if isinstance(part, bytes)} for parts in (before, after)]
    if binary[0] - binary[1] and binary[1] - binary[0]:
        return f"its bytes would change; {_BYTES_ADVICE}"
    for key in _dict_keys(before) - (kept := _dict_keys(after)):
        if not isinstance(key, str) and _dump(dict, {key: None}).keys() <= kept:
            return f"the dict key {key!r} would become a string; declare its type, as in dict[int, str]"
    if _drifts(read_back, model, text):
        return "a validator changes it at each read; convert the data before you create the model"
    if (unread := _unknown_names(model, text)) and _contents(model, read_back) != _contents(model, value):
        return (
            f"it writes {', '.join(sorted(map(str, unread)))}, but does not read that; avoid init=False in a "
            'dataclass, and give a TypedDict pydantic\'s extra="allow"'
        )
    return ""


def _non_finite(parts: list[Any]) -> set[str]:
    return {str(part) for part in parts if isinstance(part, float) and not math.isfinite(part)}


def _dict_keys(parts: list[Any]) -> set[Any]:
    return {key for part in parts if isinstance(part, dict) for key in part}


def _drifts(read_back: Any, model: Any, text: str) -> bool:
    """Return True if each round trip changes the value further, as a validator that hashes a password does.

    A validator that sets a field to the present time gives different results for one text, and is allowed.
    """
    rewritten = json.dumps(_dump(model, read_back))
    if rewritten == text:
        return False
    once = _contents(model, read_back)
    try:
        twice = _contents(model, _validate(model, rewritten))
    except pydantic.ValidationError:
        return True
    return twice != once and _contents(model, _validate(model, text)) == once


def _classes(value: Any) -> Counter[type]:
    return Counter(type(part) for part in _parts(value) if is_typed(part))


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
        inner += (getattr(value, "__pydantic_extra__", None) or {}).values()
    elif isinstance(value, dict):
        inner = value.values()
    elif isinstance(value, _COLLECTIONS):
        inner = value
    for part in inner:
        yield from _parts(part)


def changed(value: Any, model: Any, change: Any) -> Any:
    """Return the result of a function that either modifies `value` or returns a new one.

    Raises:
        InvalidArgument: The function has returned something by accident, as `lambda cart: cart.pop()` does,
            or it has returned another value for a dict.
    """
    before = _contents(model, value)
    parts = list(_parts(value))[1:]
    returned = change(value)
    if returned is None or returned is value:
        return value
    if isinstance(value, dict):
        # The methods of a dict return anything, so a new value looks like the result of `pop`.
        raise InvalidArgument(
            f"change: has returned a value of type {type(returned).__name__}, but a dict must be modified in "
            "place; call its methods, such as pop or setdefault, in a def that returns nothing"
        )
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
        self.key = key
        self.model = model
        self.value = _decode(key, stored, model)
        self.unknown: dict[int, dict[str, Any]] = {}
        """The unknown fields of the objects inside the value, by their `id`."""
        self.of_root: dict[str, Any] = {}
        document = json.loads(stored)
        flagged = _unknown_names(model, stored)
        # pydantic 2.14 raises AttributeError for a dataclass with slots: findings/pydantic_extra_on_slots.sh.
        with suppress(AttributeError, pydantic.ValidationError):
            self.value = _validate(model, stored, extra="allow") if flagged else self.value
        self.objects = [part for part in _parts(self.value) if is_typed(part)]
        """All objects as they were read. This list keeps their ids from being reused."""
        self.unknown = {id(part): found for part in self.objects if (found := _take_extra(part, flagged))}
        written = _dump(model, self.value)
        self.forms = [
            frozenset(names)
            for part, place in _places(self.value, written)
            if isinstance(place, dict) and (part is self.value or id(part) in self.unknown)
            for names in (place, _members(type(part)) or place)
        ]
        """The names in a copy of the value or of an object with unknown fields, with and without aliases."""
        _attach(self.value, written, self.unknown)
        self.of_root = self.unknown.pop(id(self.value), {})
        document, renamed, self.duplicates = _without_python_names(model, self.value, document)
        lost = _lost_fields(model, self.value, document, written)
        declarations = _declarations(model)
        # A name that the type reads but leaves in place is a fallback. A constructor hides which those are.
        fallbacks = flagged | {alias.name for _, alias in declarations.misread}
        moved = (
            set()
            if declarations.has_constructor
            else _moved_names(model, document, written, lost) - fallbacks
        )
        self.moved = [alias.name for alias in renamed] + sorted(moved)
        """The stored names whose contents a write puts under other names."""
        roots = (found for found in declarations.with_python_names if type(self.value) is found.kind)
        python_names = {alias.name for found in roots for alias in found.python_names}
        self.lost: list[str] = []
        """The names of the unknown fields whose objects could not be identified."""
        for field in (field for field in lost if field.name not in moved):
            if field.place is document and field.name not in python_names:
                self.of_root[field.name] = document[field.name]
            else:
                self.lost.append(field.name)

    def unknown_names(self) -> list[str]:
        """Return the names of all stored fields that the type does not know."""
        return [name for fields in (self.of_root, self.lost, *self.unknown.values()) for name in fields]


def _without_python_names(model: Any, value: Any, original: Any) -> tuple[Any, list[Alias], list[Alias]]:
    """Give the fields that a value's document has under their Python names the names that the type writes.

    Returns:
        The new document, its renamed fields, and those that it has under both names, which remain.
    """
    if not (classes := _declarations(model).with_python_names):
        return original, [], []
    renamed, duplicates = [], []
    text = json.dumps(original)
    document = json.loads(text)
    # The walk enters a field only after it has been renamed, and so finds the names inside it too.
    for part, place in _places(value, document):
        # A nested TypedDict is indistinguishable from other dicts.
        if not isinstance(place, dict) or not (part is value or is_typed(part)):
            continue
        for alias in (one for found in classes if type(part) is found.kind for one in found.python_names):
            if alias.name in place and alias.written in place:
                duplicates.append(alias)
            elif alias.name in place:
                renamed.append(alias)
                for name in list(place):  # `_places` relies on the order of a dataclass's fields.
                    place[alias.written if name == alias.name else name] = place.pop(name)
    # The walk pairs the wrong objects in a list that a validator sorts or trims, so the result is verified.
    with suppress(pydantic.ValidationError):
        if renamed and not _changes_meaning(model, text, json.dumps(document)):
            return document, renamed, duplicates
    return original, [], duplicates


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
    """Add the unknown fields of the objects in `value` to its document. Return the names without a place."""
    if not unknown:
        return []
    # A custom serializer may have moved an object, so a place must also equal the object's own serialization.
    # The names can differ, because a standard dataclass inherits the aliases of the model that contains it.
    places = [
        (part, place)
        for part, place in _places(value, document)
        if id(part) in unknown
        and isinstance(place, dict)
        and _outline(place) == _outline(_dump(type(part), part))
    ]
    for part, place in places:
        _add(place, part, unknown[id(part)])
    placed = {id(part) for part, _ in places}
    return [name for number, fields in unknown.items() if number not in placed for name in fields]


def _places(value: Any, document: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each part of a value with the part of its document that has the same position."""
    yield value, document
    inner: Any = ()
    if isinstance(value, pydantic.RootModel):
        inner = [(value.root, document)]
    elif is_typed(value) and isinstance(document, dict):
        described = getattr(type(value), "__pydantic_fields__", {})
        names = _members(type(value))
        if not described and len(document) == len(names) and document.keys() != names.keys():
            # A standard dataclass does not show its aliases, but its fields keep their order.
            inner = zip((getattr(value, name, None) for name in names), document.values(), strict=True)
        else:
            for name in names:
                alias = getattr(described.get(name), "serialization_alias", None)
                yield from _places(getattr(value, name, None), document.get(alias or name))
    elif isinstance(value, dict) and isinstance(document, dict):
        # The order of a TypedDict can differ. Only the order identifies keys that serialization converts.
        places = map(document.get, value) if value.keys() <= document.keys() else document.values()
        inner = zip(value.values(), places, strict=False)
    elif isinstance(value, _COLLECTIONS) and isinstance(document, list) and len(value) == len(document):
        inner = zip(value, document, strict=True)
    for part, place in inner:
        yield from _places(part, place)


def _add(place: dict[str, Any], instance: Any, unknown: dict[str, Any]) -> None:
    """Add stored fields to an object's document. Computed and excluded ones get their present values."""
    described = getattr(type(instance), "__pydantic_fields__", {})
    fields = {name: described[name] for name in _excluded_names(instance)}
    fields |= getattr(type(instance), "model_computed_fields", {})
    attributes = {alias: name for name, field in fields.items() for alias in (name, field.alias)}
    for name, stored in unknown.items():
        present = getattr(instance, attributes[name]) if name in attributes else stored
        place.setdefault(name, _dump(Any, present.get_secret_value() if _secrets([present]) else present))


class _LostField(NamedTuple):
    """A stored field that reading and writing its value removes."""

    name: str
    place: dict[str, Any]
    """The part of the stored document that has the field."""
    is_declared: bool
    """True if its class has a field of this name, but does not write it."""


def _elements(parts: list[Any]) -> list[Any]:
    """Return the parts of a document without nulls, and with the elements of each list in its place."""
    return [
        element
        for part in parts
        for element in (_elements(part) if isinstance(part, list) else [part])
        if element is not None
    ]


def _by_name(parts: list[Any]) -> dict[str, list[Any]]:
    """Return the contents that the dicts among the parts of a document have under each name."""
    contents = defaultdict(list)
    for part in parts:
        for name in part if isinstance(part, dict) else ():
            contents[name].append(part[name])
    return contents


def _lost_fields(model: Any, value: Any, stored: Any, written: Any) -> list[_LostField]:
    """Return the stored fields that are missing from the objects in `written`, the value's document."""
    return list(_Comparison(_declarations(model), value, written).lost([stored], [written]))


class _Comparison:
    """Finds the fields of a stored document that the document of its value lacks."""

    def __init__(self, declarations: Declarations, value: Any, written: Any) -> None:
        self._declarations = declarations
        self._value = value
        self._written = written

    @cached_property
    def _origins(self) -> dict[int, tuple[Any, Any]]:
        """The result of `_places` by the `id` of each place, which the pair keeps from being reused."""
        return {id(pair[1]): pair for pair in _places(self._value, self._written)}

    def _part(self, target: Any) -> Any:
        return self._origins.get(id(target), (None,))[0]

    def _classes_of(self, target: Any) -> tuple[Declaration, ...] | None:
        return self._declarations.classes_of(self._part(target), target)

    def lost(self, places: list[Any], targets: list[Any]) -> Iterator[_LostField]:
        """Compare all stored parts at one path with all written ones.

        Positions mean nothing, because validators may sort, change and remove the elements of a list and the
        keys of a plain dict.
        """
        if places == targets:
            return
        places, targets = _elements(places), _elements(targets)
        if not any(isinstance(place, dict) or _embedded(place) for place in places):
            return
        if not self._declarations.omits_invalid and _is_selection(places, targets):
            return
        # Plain data that is unchanged says nothing about the objects beside it.
        plain = [target for target in targets if not self._classes_of(target)] if targets[1:] else []
        unchanged = _texts(plain) & _texts(places) if plain else Counter()
        places, targets = _without(places, unchanged), _without(targets, unchanged)
        yield from self._lost_in_strings(places, targets)
        if places := [place for place in places if isinstance(place, dict)]:
            for group in self._by_class(places, targets):
                yield from self._lost_in_objects(*group)

    def _by_class(self, places: list[Any], targets: list[Any]) -> list[tuple[list[Any], list[Any]]]:
        """Separate the classes of a union, so that a default of one does not hide the loss of another.

        The result is a single group if the class of a stored object is unclear.
        """
        groups: dict[tuple[Declaration, ...], tuple[list[Any], list[Any]]] = {}
        for target in targets if len(targets) > 1 else ():
            groups.setdefault(self._classes_of(target) or (), ([], []))[1].append(target)
        if len(groups) < 2:
            return [(places, targets)]
        for place in places:
            # pydantic also prefers the class that knows the most fields.
            known = {
                classes: len(place.keys() & found.written)
                for classes in groups
                for found in classes
                if found.fits(place)
            }
            best = [classes for classes, count in known.items() if count == max(known.values())]
            if len(best) != 1 or () in groups:
                return [(places, targets)]
            groups[best[0]][0].append(place)
        return list(groups.values())

    def _lost_in_objects(self, places: list[Any], targets: list[Any]) -> Iterator[_LostField]:
        """Compare how many objects have each name. An element that pydantic omits as invalid is a loss."""
        old, new = _by_name(places), _by_name(targets)
        if missing := [name for name in old if len(old[name]) > len(new.get(name, ()))]:
            declared = [(one if isinstance(one, dict) else {}, self._classes_of(one)) for one in targets]
            objects = [(target, classes) for target, classes in declared if classes is not None]
            for name in missing:
                lacking = [classes for target, classes in objects if name not in target]
                is_trimmed = len(old[name]) - len(new.get(name, ())) <= len(places) - len(targets)
                is_kept = not lacking or (is_trimmed and self._declarations.declares(name, places))
                if not is_kept or self._declarations.omits_invalid:
                    is_declared = not lacking or any(
                        name in one.written for found in lacking for one in found
                    )
                    yield from (_LostField(name, place, is_declared) for place in places if name in place)
            # The keys of a plain dict may have changed their notation.
            if not objects and (added := [part for name in new if name not in old for part in new[name]]):
                yield from self.lost([part for name in missing for part in old[name]], added)
        for name in old:
            if name in new:
                yield from self.lost(old[name], new[name])

    def _lost_in_strings(self, places: list[Any], targets: list[Any]) -> Iterator[_LostField]:
        """Compare the documents inside the stored strings that the type parses, as `Json[Model]` does."""
        if not (texts := [place for place in places if _embedded(place) is not None]):
            return
        parsed = []
        for target in targets:
            part = self._part(target)
            if not isinstance(target, str):
                parsed.append(target)
            elif (is_typed(part) or isinstance(part, _BARE_CONTAINERS)) and (
                inner := _embedded(target)
            ) is not None:
                self._origins |= {id(pair[1]): pair for pair in _places(part, inner)}
                parsed.append(inner)
        wrapped = {part for part in _parts(parsed) if isinstance(part, str)}
        # `_without_python_names` does not enter strings.
        aliases = (alias for found in self._declarations.with_python_names for alias in found.python_names)
        present = _names(parsed)
        renamed = {alias.name for alias in aliases if alias.written in present}
        lost = self.lost([_embedded(text) for text in texts if text not in wrapped], parsed)
        yield from (field for field in lost if field.name not in renamed)


def _text(part: Any) -> str:
    return json.dumps(part, sort_keys=True)


def _texts(parts: list[Any]) -> Counter[str]:
    return Counter(map(_text, parts))


def _without(parts: list[Any], texts: Counter[str]) -> list[Any]:
    """Return the parts of a document without those that have these texts, as often as each is counted."""
    if not texts:
        return parts
    remaining, left = [], texts.copy()
    for part, text in zip(parts, map(_text, parts), strict=True):
        left[text] -= 1
        if left[text] < 0:
            remaining.append(part)
    return remaining


def _is_selection(places: list[Any], targets: list[Any]) -> bool:
    """Return True if a validator has removed a few stored elements, and has left the others as they are."""
    if not 0 < len(places) - len(targets) <= _REMOVED_ELEMENTS_MAX:
        return False
    removed = _without(places, _texts(targets))
    # An element that has lost a field can equal an older one, which was removed in its stead.
    return len(removed) == len(places) - len(targets) and not any(
        place != target and _contains(place, target) for place in removed for target in targets
    )


def _contains(place: Any, target: Any) -> bool:
    """Return True if removing fields from one part of a document can give another."""
    if isinstance(place, dict) and isinstance(target, dict):
        return all(name in place and _contains(place[name], target[name]) for name in target)
    if isinstance(place, list) and isinstance(target, list):
        return len(place) == len(target) and all(map(_contains, place, target, strict=True))
    return bool(place == target)


def _embedded(part: Any) -> Any:
    """Return the object or the array whose JSON text is `part`, or None."""
    if isinstance(part, str) and part.lstrip().startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            return json.loads(part)
    return None


def _moved_names(model: Any, stored: Any, written: Any, lost: list[_LostField]) -> set[str]:
    """Return the names of the lost fields whose whole contents a validator passes to other fields.

    Equal contents would not prove a move, because an unknown field can equal a default. This function
    therefore replaces each content for a moment, and checks whether that changes the value.
    """
    if not lost:
        return set()
    moved = set()
    text, present = json.dumps(stored), _names(written)
    for name in {field.name for field in lost} - {field.name for field in lost if field.is_declared}:
        originals = [(field.place, field.place[name]) for field in lost if field.name == name]
        if not _names([content for _, content in originals]) <= present:
            continue
        for place, content in originals:
            place[name] = _other_than(content)
        variant = json.dumps(stored)
        for place, content in originals:
            place[name] = content
        try:
            if _changes_meaning(model, text, variant):
                moved.add(name)
        except Exception:  # A validator can raise anything for a content that it reads and does not expect.
            moved.add(name)
    return moved


def _other_than(content: Any) -> Any:
    if isinstance(content, bool):
        return not content
    return content + 1 if isinstance(content, int | float) else "another content"


def _names(document: Any) -> set[str]:
    """Return the names in a document, at any depth."""
    return {name for part in _parts(document) if isinstance(part, dict) for name in part}


def lossy_class(document: Any) -> str:
    """Name a class in a document that drops unknown fields without being configured to, or return ""."""
    for kind in _classes(document):
        if issubclass(kind, pydantic.BaseModel):
            is_configured = "extra" in kind.model_config or issubclass(kind, pydantic.RootModel)
        else:  # pydantic does not write the extra fields of a dataclass, even with extra="allow".
            is_configured = getattr(kind, "__pydantic_config__", {}).get("extra") in ("ignore", "forbid")
        if not is_configured:
            return kind.__name__
    return ""


class Readings:
    """The typed values that one transaction has read. It writes them back with their unknown fields."""

    def __init__(self) -> None:
        self._by_key: dict[bytes, list[_Reading]] = {}
        """The readings of deleted keys are listed under the empty key, which cannot be written."""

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

    def has_decoded(self, key: bytes) -> bool:
        """Return True if the key's unknown fields are known, so that a put cannot drop them unnoticed."""
        models = [reading.model for reading in self._by_key.get(key, ())]
        return any(_schemas(model, kind) for model in models for kind in ("model", "dataclass", "typed-dict"))

    def document(self, key: bytes, value: Any, model: Any) -> Any:
        """Return the document of a value that is written to `key`, including its unknown fields.

        Raises:
            ValueError: The value is invalid, or an unknown field could be lost or change its meaning.
        """
        document = _serialize(value, model)
        plain = json.dumps(document)
        readings = [reading for found in self._by_key.values() for reading in found]
        unknown = {id(reading.value): reading.of_root for reading in readings if reading.of_root}
        for reading in readings:
            unknown |= reading.unknown
        objects = {id(part): part for part in _parts(value) if is_typed(part)}
        copied = [one for one in readings if one.key != key and objects.keys() & map(id, one.objects)]
        lost = [name for reading in copied for name in reading.lost]
        own = [reading for reading in self._by_key.get(key, ()) if type(reading.value) is type(value)]
        if own:
            source = next((one for one in own if any(id(part) in objects for part in one.objects)), own[-1])
            lost += source.lost
            if source.duplicates:
                raise ValueError(_has_both(source.duplicates[0]))
        if own and source.unknown:
            read = {id(part) for reading in readings for part in reading.objects}
            new = [part for part in objects.values() if id(part) not in read and part is not value]
            lost += _follow_copies(source, objects, new, unknown)
            # A dict in place of an object is a copy that cannot be traced.
            as_dicts = _classes(_validate(model, plain)) - _classes(value)
            gone = [part for part in source.objects if type(part) in as_dicts and id(part) not in objects]
            lost += [name for part in gone for name in source.unknown.get(id(part), ())]
        lost += _attach(value, document, {number: unknown[number] for number in unknown if number in objects})
        if own and isinstance(value, dict) and isinstance(document, dict):
            # A TypedDict holds its unknown fields as ordinary keys, but pydantic does not write them.
            lost += [name for name in source.of_root if name not in value]
            document |= {name: _dump(Any, value[name]) for name in source.of_root if name in value}
        elif own and isinstance(document, dict) and id(value) not in unknown.keys() & objects.keys():
            _add(document, value, source.of_root)  # The value is a copy, or another object for the same key.
        if lost:
            raise _could_lose(lost[0])
        if (completed := json.dumps(document)) != plain:
            # A validator may still read a field that the model does not write, such as one that it migrates.
            try:
                is_overridden = any(
                    _changes_meaning(*one) for one in _variants(model, value, plain, completed)
                )
            except pydantic.ValidationError as error:  # Its own text would show the value.
                problems = _describe(_problems(error))
                raise ValueError(f"the stored fields that it must keep make it invalid: {problems}") from None
            if is_overridden:
                names = ", ".join(sorted({name for one in readings for name in one.unknown_names()}))
                raise ValueError(
                    f"it must keep the stored fields {names}, but its model reads one of them, which would "
                    "override the change; remove that field first with update(key, dict, change)"
                )
        _check_unwritten(value, model, document)
        if own and source.moved:
            _warn(
                f"This write moves the stored field {source.moved[0]} to another name, so programs that only "
                "know the old name lose it. While such programs run, keep the stored name with "
                "Field(alias=...), and put models themselves instead of their model_dump()."
            )
        return document

    def check_replacement(self, key: bytes, value: Any, stored: bytes) -> None:
        """Raise ValueError if a plain value, or one of another type than was read, drops an unknown field."""
        own = self._by_key.get(key, ())
        if not own:
            self._warn_of_copy(key, value, stored)
        elif not any(reading.objects and type(reading.value) is type(value) for reading in own):
            for name in _absent([name for one in own for name in one.unknown_names()], stored):
                raise _could_lose(name)

    def _warn_of_copy(self, key: bytes, value: Any, stored: bytes) -> None:
        """Warn if a value looks like one that was read from another key, but lacks its unknown fields.

        A refusal would be wrong, because a copy cannot be distinguished from a new value of the same class.
        """
        readings = [one for found in self._by_key.values() for one in found]
        others = [one for one in readings if one.key != key and one.unknown_names()]
        if not others or any(value is one.value and one.objects for one in readings):
            return
        forms: set[frozenset[str]] = set()
        with suppress(ValueError):
            forms = {frozenset(part) for part in _parts(json.loads(stored)) if isinstance(part, dict)}
        similar = [one for one in others if forms.intersection(one.forms)]
        if absent := _absent([name for one in similar for name in one.unknown_names()], stored):
            _warn(
                f"This value lacks the stored field {absent[0]}, which the transaction has read from another "
                "key and its model does not know. To move a value with all its fields, modify the object "
                "that was read and put that, instead of a copy."
            )

    def forget(self, key: bytes) -> None:
        """Let the next value of a deleted key start afresh. The objects that were read keep their fields."""
        self._by_key.setdefault(b"", []).extend(self._by_key.pop(key, ()))


def _variants(model: Any, value: Any, plain: str, completed: str) -> Iterator[tuple[Any, str, str]]:
    """Yield a value's type with its two texts, or the types and texts of the objects in a bare container."""
    if model not in _BARE_CONTAINERS:
        yield model, plain, completed
        return
    documents = [json.loads(text) for text in (plain, completed)]
    columns = (one.values() if isinstance(one, dict) else one for one in (value, *documents))
    for part, before, after in zip(*columns, strict=False):
        if before != after:
            yield from _variants(type(part), part, json.dumps(before), json.dumps(after))


def _absent(names: list[str], stored: bytes) -> list[str]:
    """Return the names that a value does not have at any depth."""
    present: set[str] = set()
    if names:
        with suppress(ValueError):
            present = _names(json.loads(stored))
    return [name for name in names if name not in present]


def _could_lose(name: str) -> ValueError:
    return ValueError(
        f"it could lose the stored field {name}, which its model does not know; add that field to the model, "
        "or modify the objects that were read and write them. To drop the field, delete the key before you "
        "put it in a transaction"
    )


def _follow_copies(
    source: _Reading, objects: dict[int, Any], new: list[Any], unknown: dict[int, dict[str, Any]]
) -> Iterator[str]:
    """Give equal copies the unknown fields of missing objects. Yield the names whose fate is unclear.

    A missing object was removed, unless a new one of its class may be a changed copy of it.
    """
    missing = [part for part in source.objects if id(part) not in objects and part is not source.value]
    new_ids = set(map(id, new))
    removed: list[Any] = []
    added: set[type] = set()
    for equal in _equal_groups([*missing, *new]):
        originals = [part for part in equal if id(part) not in new_ids]
        copies = equal[len(originals) :]
        fields = [unknown.get(id(part), {}) for part in originals]
        if copies and len(copies) != len(originals) and any(found != fields[0] for found in fields):
            yield from (name for found in fields for name in found)
        unknown.update(zip(map(id, copies), fields, strict=False))
        removed += originals[len(copies) :]
        added.update(map(type, copies[len(originals) :]))
    yield from (name for part in removed if type(part) in added for name in unknown.get(id(part), ()))


def _equal_groups(parts: list[Any]) -> list[list[Any]]:
    """Group equal objects, and keep their order. Only objects with the same contents are compared."""
    similar: dict[Any, list[list[Any]]] = {}
    for part in parts:
        groups = similar.setdefault((type(part), frozenset(_contents(type(part), part).items())), [])
        if (group := next((group for group in groups if group[0] == part), None)) is None:
            groups.append([part])
        else:
            group.append(part)
    return [group for groups in similar.values() for group in groups]
