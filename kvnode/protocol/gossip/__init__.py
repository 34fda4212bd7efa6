"""The gossip protocol, which spreads members' states and suspicions (docs/protocols/gossip.md)."""

from kvnode.protocol.gossip.gossip import Gossip
from kvnode.protocol.gossip.record import merge
from kvnode.protocol.gossip.settings import GossipSettings

__all__ = ["Gossip", "GossipSettings", "merge"]
