"""Generates random valid and invalid requests of etcd's API.

The generator avoids the requests for which kvnode differs from etcd on purpose. docs/etcd.md lists
these differences, and a comment marks each of them here.
"""

from __future__ import annotations

import random
from typing import Any

KEYS = (b"\0", b"a", b"a\0", b"a/b", b"b", b"c", b"{x}", b"}", b"~", b"\xff\xff")
VALUES = (b"", b"0", b"1", b"10", b"\xff", b"long" * 200)
LEASES = (1, 2, -3, 2**63 - 1)
NO_END = b"\0"
NONE = 0
ASCEND = 1
OPERANDS = ("version", "create_revision", "mod_revision", "value", "lease")

Fields = dict[str, Any]


class Requests:
    """A seeded source of requests. The caller keeps `revision` and `compacted` current."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        # Difference: among many keys, etcd sorts those with equal fields in no particular order.
        self._keys = self.random.sample(KEYS, 6)
        self.revision = 1
        self.compacted = 0

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def unary(self) -> tuple[str, Fields]:
        """Return the name of a method, and the fields of its request."""
        weights = {
            ("Range", self._range): 25,
            ("Put", self._put): 22,
            ("DeleteRange", self._delete): 5,
            ("Txn", self._txn): 35,
            ("Compact", lambda: {"revision": self._revision() or 1, "physical": True}): 2,
            ("LeaseGrant", self._grant): 5,
            ("LeaseRevoke", lambda: {"ID": self._lease()}): 2,
            ("LeaseTimeToLive", lambda: {"ID": self._lease(), "keys": self.chance(0.7)}): 3,
            ("LeaseLeases", dict): 1,
        }
        name, build = self.random.choices(list(weights), list(weights.values()))[0]
        return name, build()

    def watch(self) -> Fields:
        """Return the fields of a request that creates a watch."""
        start = self._revision() if self.chance(0.6) else 0
        return self._bounds() | {
            "start_revision": start,
            # Difference: etcd loses the previous values of the compacted revision itself.
            "prev_kv": self.chance(0.5) and not 0 < start == self.compacted,
            "filters": [kind for kind in (0, 1) if self.chance(0.2)],
            "watch_id": self.random.choice((0, 0, 0, 1, 7)),
            "fragment": self.chance(0.2),
        }

    def _key(self) -> bytes:
        return b"" if self.chance(0.01) else self.random.choice(self._keys)

    def _bounds(self) -> Fields:
        return {"key": self._key(), "range_end": self.random.choice((b"", NO_END, self._key()))}

    def _lease(self) -> int:
        return self.random.choice(LEASES)

    def _revision(self) -> int:
        near = self.random.choice((self.revision, self.revision, self.compacted, 0))
        return near + self.random.choice((-9, -5, -3, -2, -1, 0, 0, 1, 2))

    def _grant(self) -> Fields:
        return {"ID": self._lease(), "TTL": self.random.choice((3_600, 7_200, 9 * 10**9, 9 * 10**9 + 1))}

    def _range(self) -> Fields:
        fields = self._bounds()
        for name in ("keys_only", "count_only", "serializable"):
            fields[name] = self.chance(0.15)
        for name in ("min_mod", "max_mod", "min_create", "max_create"):
            fields[f"{name}_revision"] = self._revision() if self.chance(0.1) else 0
        fields["revision"] = self._revision() if self.chance(0.3) else 0
        fields["limit"] = self.random.choice((0, 0, -1, 1, 2, 3, 100))
        if self.chance(0.4):
            fields["sort_target"] = self.random.randrange(5)
            # Difference: with a limit and no order, etcd sorts only the first keys.
            fields["sort_order"] = self.random.randrange(ASCEND if fields["limit"] > 0 else NONE, 3)
        return fields

    def _put(self) -> Fields:
        ignore_value = self.chance(0.1)
        ignore_lease = self.chance(0.1)
        return {
            "key": self._key(),
            "value": b"" if ignore_value and self.chance(0.9) else self.random.choice(VALUES),
            "lease": self._lease() if self.chance(0.05 if ignore_lease else 0.25) else 0,
            "prev_kv": self.chance(0.5),
            "ignore_value": ignore_value,
            "ignore_lease": ignore_lease,
        }

    def _delete(self) -> Fields:
        bounds = self._bounds() if self.chance(0.4) else {"key": self._key()}
        return bounds | {"prev_kv": self.chance(0.5)}

    def _compare(self) -> Fields:
        target = self.random.randrange(len(OPERANDS))
        operand = OPERANDS[target] if self.chance(0.9) else self.random.choice(OPERANDS)
        choices: dict[str, Any] = {"value": VALUES, "lease": (0, *LEASES), "version": range(4)}
        value = self.random.choice(choices.get(operand, (0, self._revision())))
        return self._bounds() | {"target": target, "result": self.random.randrange(4), operand: value}

    def _txn(self, depth: int = 0) -> Fields:
        return {
            "compare": [self._compare() for _ in range(self.random.choice((0, 1, 1, 2)))],
            "success": [self._operation(depth) for _ in range(self.random.randrange(4))],
            "failure": [self._operation(depth) for _ in range(self.random.randrange(4))],
        }

    def _operation(self, depth: int) -> Fields:
        if self.chance(0.005):
            return {}
        if depth < 2 and self.chance(0.15):
            return {"request_txn": self._txn(depth + 1)}
        if self.chance(0.4):
            read = self._range()
            # Difference: only inside a transaction, etcd takes a negative revision for a compacted one.
            return {"request_range": read | {"revision": max(0, read["revision"])}}
        if self.chance(0.7):
            return {"request_put": self._put()}
        delete = self._delete()
        # Difference: etcd does not notice that a delete without an end overlaps a put.
        if delete.get("range_end") == NO_END:
            delete["range_end"] = b"\xff\xff\xff"
        return {"request_delete_range": delete}
