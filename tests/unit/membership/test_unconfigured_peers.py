"""Tests of `unconfigured_peers`, the members that a node would not contact after losing its disk."""

from __future__ import annotations

import pytest

from kvnode.config.settings import Config
from kvnode.membership.bootstrap import unconfigured_peers
from tests.support.doctor_targets import make_config, without_peers_listed

ONE_OF_THREE = make_config()


@pytest.mark.parametrize(
    ("config", "members", "others"),
    [
        (without_peers_listed(ONE_OF_THREE), ["n1"], []),
        (without_peers_listed(ONE_OF_THREE), ["n1~2", "n2", "n3", "n3~2"], ["n2", "n3"]),
        (without_peers_listed(ONE_OF_THREE), [], []),
        (ONE_OF_THREE, ["n1", "n2", "n4"], []),
    ],
)
def test_peers_are_unconfigured_only_if_the_node_lists_just_itself(
    config: Config, members: list[str], others: list[str]
) -> None:
    """One configured peer is enough, because it reports the other members."""
    assert unconfigured_peers(config, members) == others
