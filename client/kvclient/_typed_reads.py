"""Connects a transaction's reads with its writes, so that typed values keep their unknown fields.

This module imports `_models`, and with it pydantic, only after the application has used a model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import fields
from typing import TYPE_CHECKING, Any, NamedTuple

from kvclient.errors import InvalidArgument, KvError
from kvclient.types import Value

if TYPE_CHECKING:
    from kvclient._models import Readings

_FIELDS = tuple(field.name for field in fields(Value))


class TypedDocument(NamedTuple):
    """A value with its declared type, such as `list[User]`, which its class alone does not show."""

    value: Any
    model: Any


class _TrackedValue(Value):
    """A value that reports its typed decodings to a transaction. Its copies and pickles do not."""

    __slots__ = ("_reads",)
    _reads: TypedReads

    def json(self, model: object = None) -> Any:
        return super().json() if model is None else self._reads.decode(self, model)

    def __reduce__(self) -> tuple[Any, ...]:
        return Value.__new__, (Value,), self.__getstate__()

    def __repr__(self) -> str:
        return super().__repr__().replace(type(self).__name__, "Value", 1)


class TypedReads:
    """The typed values of one attempt of a transaction."""

    def __init__(self) -> None:
        self._readings: Readings | None = None

    def track(self, value: Value) -> Value:
        """Return an equal value whose `json(model)` this object observes."""
        tracked = _TrackedValue(**{name: getattr(value, name) for name in _FIELDS})
        object.__setattr__(tracked, "_reads", self)
        return tracked

    def decode(self, value: Value, model: object) -> Any:
        """Return a value as an instance of `model`."""
        from kvclient._models import Readings

        self._readings = self._readings or Readings()
        return self._readings.decode(value.key, value.value, model)

    def document(self, key: bytes, value: Any) -> Any:
        """Return what to store for the `json` argument of a put, which may be a `TypedDocument`."""
        if not isinstance(value, TypedDocument):
            if self._readings is None or not self._readings.concerns(key, value):
                return value
            value = TypedDocument(value, type(value))
        from kvclient._models import Readings

        with _refusing(key):
            return (self._readings or Readings()).document(key, *value)

    def has_decoded(self, key: bytes) -> bool:
        """Return True if the transaction has read the key as a type that declares its fields."""
        return self._readings is not None and self._readings.has_decoded(key)

    def check_replacement(self, key: bytes, value: Any, stored: bytes) -> None:
        """Raise `InvalidArgument` if a put of `value`, encoded as `stored`, would drop an unknown field."""
        if self._readings is not None:
            with _refusing(key):
                plain = value.value if isinstance(value, TypedDocument) else value
                self._readings.check_replacement(key, plain, stored)

    def forget(self, key: bytes) -> None:
        """Note that the transaction has deleted a key, and with it the key's unknown fields."""
        if self._readings is not None:
            self._readings.forget(key)


@contextmanager
def _refusing(key: bytes) -> Iterator[None]:
    try:
        yield
    except (TypeError, ValueError) as error:
        message = error.message if isinstance(error, KvError) else error
        raise InvalidArgument(f"the new value cannot be stored: {message}", key=key) from None
