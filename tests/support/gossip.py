"""Reads the state of a gossip node through its protocol."""

from __future__ import annotations

from kvapi.v1.gossip_pb2 import ExchangeRequest, MemberRecord
from kvnode.protocol.gossip import Gossip


def known_record(gossip: Gossip, name: str) -> MemberRecord | None:
    """Return the node's record of a member, if it has one. A request without digests gets all records."""
    records = gossip.on_exchange(ExchangeRequest(), now=0.0).records
    return next((record for record in records if record.name == name), None)
