"""The contents of a mirror at one moment."""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from typing import overload

from kvclient._decoding import default_item
from kvclient.types import KeyValue, StrOrBytes


class _Keys(KeysView[bytes]):
    def __reversed__(self) -> Iterator[bytes]:
        return reversed(list(self))


class _Items(ItemsView[bytes, KeyValue]):
    def __reversed__(self) -> Iterator[tuple[bytes, KeyValue]]:
        return reversed(list(self))


class MirrorSnapshot(Mapping[StrOrBytes, KeyValue]):
    """The read-only mapping that `mirror.copy()` returns.

    As in the mirror, keys are looked up as str or bytes, and iterated as bytes, in order.
    """

    def __init__(self, items: Iterable[KeyValue]) -> None:  # noqa: DOC101, DOC103
        self._items = {item.key: item for item in sorted(items, key=lambda item: item.key)}

    def __getitem__(self, key: StrOrBytes) -> KeyValue:
        found = self._items.get(key.encode() if isinstance(key, str) else key)
        if found is None:
            raise KeyError(key)
        return found

    @overload  # type: ignore[override]
    def get(self, key: StrOrBytes, default: None = None) -> KeyValue | None: ...

    @overload
    def get(self, key: StrOrBytes, default: StrOrBytes) -> KeyValue: ...

    def get(self, key: StrOrBytes, default: StrOrBytes | None = None) -> KeyValue | None:
        """Look up a key.

        Args:
            key: The whole key, including the mirror's prefix.
            default: The value of a key that does not exist. The result then has revision 0.

        Returns:
            The key with its value, or None if it does not exist.
        """
        return super().get(key, default_item(key, default))

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._items)

    def __reversed__(self) -> Iterator[bytes]:
        return reversed(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __repr__(self) -> str:
        return f"MirrorSnapshot({list(self._items.values())!r})"

    def keys(self) -> KeysView[bytes]:
        """List the keys.

        Returns:
            A view of the keys as bytes. Its `in` also accepts a str.
        """
        return _Keys(self)

    def items(self) -> ItemsView[bytes, KeyValue]:
        """List the keys and values.

        Returns:
            A view of the pairs, whose keys are bytes.
        """
        return _Items(self)

    def values(self) -> ValuesView[KeyValue]:
        """List the values.

        Returns:
            A view of the values, in the order of their keys.
        """
        return self._items.values()
