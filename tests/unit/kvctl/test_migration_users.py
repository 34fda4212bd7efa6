"""Tests that a role that is copied from etcd is never wider than the original."""

from __future__ import annotations

import itertools

from kvapi.v1.etcd_pb2 import EtcdPermission
from kvctl.migration.users import convert_role

ALPHABET = (b"\0", b"a", b"b", b"\xff")
READ, WRITE, READWRITE = EtcdPermission.READ, EtcdPermission.WRITE, EtcdPermission.READWRITE


def words(length_max: int) -> list[bytes]:
    lengths = range(1, length_max + 1)
    return [b"".join(letters) for length in lengths for letters in itertools.product(ALPHABET, repeat=length)]


KEYS = words(3)


def allowed_in_etcd(permissions: list[EtcdPermission], kind: int) -> set[bytes]:
    return {
        key
        for each in permissions
        if each.permType in (kind, READWRITE)
        for key in KEYS
        if key == each.key or (key > each.key and (each.range_end == b"\0" or key < each.range_end))
    }


def test_role_is_never_wider_and_everything_that_it_lacks_is_reported() -> None:
    ranges = [(key, end) for key in words(2) for end in (b"", *words(2)) if end in (b"", b"\0") or end > key]
    prefixes = ((b"a", b"b"), (b"\0", b"\0"), (b"\0", b"\1"), (b"\xff", b"\0"))
    for bounds in itertools.product(ranges, prefixes):
        for kinds in itertools.product((READ, WRITE, READWRITE), repeat=2):
            permissions = [
                EtcdPermission(permType=kind, key=key, range_end=end)
                for kind, (key, end) in zip(kinds, bounds, strict=True)
            ]
            role, left_out = convert_role("k", "app", permissions)
            for kind, granted in ((READ, (*role.read, *role.write)), (WRITE, tuple(role.write))):
                copied = {key for key in KEYS if (b"etcd/{k}" + key).startswith(granted)}
                original = allowed_in_etcd(permissions, kind)
                assert copied <= original, permissions
                assert original - copied <= allowed_in_etcd(left_out, kind), permissions


def test_prefixes_and_the_role_root_are_copied_exactly() -> None:
    permissions = [
        EtcdPermission(permType=READ, key=b"app/", range_end=b"app0"),
        EtcdPermission(permType=WRITE, key=b"app/\xff", range_end=b"app0"),
        EtcdPermission(permType=READ, key=b"app/one"),
    ]
    role, left_out = convert_role("k", "app", permissions)
    assert (role.name, [*role.read], [*role.write]) == ("k/app", [b"etcd/{k}app/"], [b"etcd/{k}app/\xff"])
    assert left_out == []
    root, left_out = convert_role("k", "root", [])
    assert ([*root.write], root.admin, left_out) == ([b"etcd/{k}"], False, [])
