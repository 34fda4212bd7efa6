"""Tests the translation between the names of nodes and of members."""

from __future__ import annotations

import pytest

from kvcommon.member_names import member_named, with_node_names


@pytest.mark.parametrize(
    ("name", "member"), [("n1", "n1"), ("n3", "n3~10"), ("n3~9", "n3~9"), ("n3~2", "n3~2"), ("n", "n")]
)
def test_name_of_a_node_selects_its_newest_member(name: str, member: str) -> None:
    assert member_named(name, ["n1", "n3~10", "n3~9", "n30"]) == member


def test_suffix_is_shown_only_while_a_node_has_several_members() -> None:
    text = "n2~2 and n3~2 replace n3, but n4~2 is gone"
    assert with_node_names(text, ["n2~2", "n3", "n3~2"]) == "n2 and n3~2 replace n3, but n4~2 is gone"
