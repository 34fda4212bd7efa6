"""Describes the classes of a typed value, as its pydantic-core schema declares them.

Only the schema shows the fields, aliases and configuration of models, dataclasses and TypedDicts alike.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

type Path = tuple[str | int, ...]
"""The keys and indices that lead to a part of a document."""

_FIELD_LISTS = ("model-fields", "dataclass-args", "typed-dict")
_NOT_VALIDATED = ("definitions", "metadata", "serialization", "default")


class Alias(NamedTuple):
    """A name that a field is read from, but not written to."""

    name: str
    written: str
    """The name that the field is written to."""


@dataclass(eq=False)
class Declaration:
    """A model, a dataclass or a TypedDict."""

    name: str
    kind: type
    """The class of its instances, which is `dict` for a TypedDict."""
    is_lossy: bool
    """True if it drops unknown fields without being configured to."""
    inner: dict[str | int, list[Declaration]] = field(default_factory=dict)
    """The outermost classes in each field, under each name of that field."""
    written: set[str] = field(default_factory=set)
    """The names of its fields in a document."""
    required: set[str] = field(default_factory=set)
    """The names that each of its documents has."""
    tags: dict[str, list[Any]] = field(default_factory=dict)
    """The contents that each `Literal` field accepts."""
    python_names: list[Alias] = field(default_factory=list)
    """The names that `model_dump()` gives to the fields that have an alias."""
    derived: set[str | int] = field(default_factory=set)
    """The names of the fields that it computes. pydantic reports them as unknown."""
    labels: set[Any] = field(default_factory=set)
    """The steps that select it from a union in the path of an error: its name and its tags."""

    def fits(self, place: dict[str, Any]) -> bool:
        """Return True if an object of a document has the required names and the tags of this class."""
        return self.required <= place.keys() and all(
            place[name] in accepted for name, accepted in self.tags.items() if name in place
        )


class Declarations:
    """The classes in one type."""

    def __init__(self, schema: Any) -> None:
        self._definitions = {found["ref"]: found for found in schema.get("definitions", ())}
        self._by_schema: dict[int, Declaration] = {}
        self.has_constructor = False
        """True if a model has its own `__init__`, which keeps unknown fields from being reported."""
        self.omits_invalid = False
        """True if the type skips invalid parts, as `OnErrorOmit` does, and so hides their unknown fields."""
        self.misread: list[tuple[Declaration, Alias]] = []
        """The declared names that a write would remove, or that would hide what it has written."""
        self._pending: list[tuple[Declaration, dict[str, Any]]] = []
        self._outermost = list(dict.fromkeys(self._find(schema)))
        while self._pending:  # Recursion would limit the number of classes that can refer to each other.
            self._add_fields(*self._pending.pop())
        self.is_lossy = any(found.is_lossy for found in self._by_schema.values())
        self.with_python_names = [found for found in self._by_schema.values() if found.python_names]

    def classes_of(self, part: Any, place: Any) -> tuple[Declaration, ...] | None:
        """Return the possible classes of an object whose document is `place`, or None for a plain dict."""
        classes = tuple(found for found in self._by_schema.values() if type(part) is found.kind)
        if isinstance(part, dict) and isinstance(place, dict):
            # Only its keys and its tags distinguish a TypedDict from other dicts.
            return (
                tuple(found for found in classes if place.keys() <= found.written and found.fits(place))
                or None
            )
        return classes

    def declares(self, name: str, places: list[dict[str, Any]]) -> bool:
        """Return True if each of these objects that has the name fits a class with such a field."""
        classes = [found for found in self._by_schema.values() if name in found.written]
        return all(any(found.fits(place) for found in classes) for place in places if name in place)

    def skipped(self, unknown: Iterable[Path]) -> dict[Declaration, list[str]]:
        """Return the sorted names of the unknown fields that belong to each lossy class."""
        found: dict[Declaration, set[str]] = {}
        for *steps, name in unknown:
            owners = self._outermost
            for step in steps:
                # A step that is neither a label nor a field is an index or a dict key.
                owners = (
                    [owner for owner in owners if len(owners) > 1 and step in owner.labels]
                    or [inner for owner in owners for inner in owner.inner.get(step, ())]
                    or owners
                )
            for owner in owners:
                if owner.is_lossy and name not in owner.derived:
                    found.setdefault(owner, set()).add(str(name))
        return {owner: sorted(names) for owner, names in found.items()}

    def _find(self, schema: Any, followed: frozenset[str] = frozenset()) -> Iterator[Declaration]:
        """Yield the outermost classes in a part of the schema."""
        match schema:
            case {"type": "model" | "dataclass" | "typed-dict"} if not schema.get("root_model"):
                yield self._by_schema.get(id(schema)) or self._declare(schema)
            case {"type": "definition-ref", "schema_ref": reference}:
                if reference not in followed:
                    yield from self._find(self._definitions.get(reference), followed | {reference})
            case {"type": "tagged-union", "choices": choices}:
                for tag, choice in choices.items():
                    for found in self._find(choice, followed):
                        found.labels |= {tag, getattr(tag, "value", tag)}
                        yield found
            case {"type": str()}:
                self.omits_invalid |= schema.get("on_error", "raise") != "raise"
                yield from self._find([schema[key] for key in schema if key not in _NOT_VALIDATED], followed)
            case list() | tuple():
                for part in schema:
                    yield from self._find(part, followed)

    def _declare(self, schema: dict[str, Any]) -> Declaration:
        body = schema
        while body and body["type"] not in _FIELD_LISTS:
            body = body.get("schema", {})
        extra = schema.get("config", {}).get("extra_fields_behavior")
        if schema["type"] == "dataclass":
            # pydantic does not write the extra fields of a dataclass, even with extra="allow".
            is_lossy = extra not in ("ignore", "forbid")
        else:  # A TypedDict with `extra_items` keeps its unknown keys without a configuration.
            is_lossy = extra is None and schema.get("extra_behavior") != "allow"
        kind = schema.get("cls", dict)
        declared = Declaration(kind.__name__, dict if schema["type"] == "typed-dict" else kind, is_lossy)
        declared.labels.add(declared.name)
        self._by_schema[id(schema)] = declared
        self.has_constructor |= schema.get("custom_init", False)

        for found in body.get("computed_fields", ()):
            declared.derived |= {found["property_name"], found.get("alias", found["property_name"])}
        of_dataclass = getattr(kind, "__dataclass_fields__", {})
        declared.derived |= {name for name, found in of_dataclass.items() if not found.init}
        fields = body.get("fields", {})
        self._pending.append(
            (declared, {found["name"]: found for found in fields} if isinstance(fields, list) else fields)
        )
        return declared

    def _add_fields(self, declared: Declaration, fields: dict[str, Any]) -> None:
        written = {name: found.get("serialization_alias", name) for name, found in fields.items()}
        taken = declared.written = set(written.values())
        for name, found in fields.items():
            has_default = found["schema"]["type"] == "default"
            if found.get("required", not has_default):
                declared.required.add(written[name])
            if expected := (found["schema"]["schema"] if has_default else found["schema"]).get("expected"):
                declared.tags[written[name]] = [getattr(tag, "value", tag) for tag in expected]
            inner = list(dict.fromkeys(self._find(found["schema"])))
            own = (written[name],)
            paths = list(dict.fromkeys([*_paths(found.get("validation_alias")), (name,)]))
            for rank, path in enumerate(paths):
                declared.inner.setdefault(path[0], []).extend(inner)
                alias = Alias(".".join(map(str, path)), written[name])
                if path == own or (path[0] in taken and own in paths[:rank]):
                    continue  # A fallback to another field of the class stays in the document.
                if path == (name,) and own in paths and name not in taken:
                    declared.python_names.append(alias)
                else:
                    self.misread.append((declared, alias))


def _paths(alias: Any) -> list[Path]:
    """Return the paths of a field's `validation_alias`, which is a name, a path or a list of paths."""
    if not isinstance(alias, list):
        return [(alias,)] if alias else []
    return [tuple(path) for path in alias] if isinstance(alias[0], list) else [tuple(alias)]
