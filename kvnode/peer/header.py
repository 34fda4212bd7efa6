"""The envelope of every peer message: who sends, to whom, in which cluster and incarnation; checked on arrival."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from librt.strings import BytesWriter

from kvapi.v1 import failure_detection_pb2, members_pb2, message_pb2
from kvnode import cluster_version
from kvnode.codec import protobuf
from kvnode.errors import InvalidRequest, Unavailable, WrongCluster
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.incarnations import IncarnationTracker
from kvnode.types import Hlc, NodeName

UID_SIZE_MAX: Final = 128
"""Characters of a data directory's id."""
OTHER_HISTORY: Final = "other_history"
"""The key of the receiver's history in a `WrongCluster` for a sender with the same cluster id and another history."""

TYPES: Final = {message: rpc.type for rpc in PEER_RPCS.values() for message in (rpc.request, rpc.response)}
"""What requests and answers are about."""
HEARTBEATS: Final = (failure_detection_pb2.HeartbeatRequest, failure_detection_pb2.HeartbeatResponse)
"""By these a node introduces each of its starts."""


class PeerHeaders:
    """Stamps what leaves and checks what arrives."""

    def __init__(
        self,
        me: NodeName,
        cluster_id: str,
        uid: str,
        incarnation: int,
        cluster_map: ClusterMap,
        clock: Callable[[], Hlc],
        observe: Callable[[Hlc], bool],
        lives: IncarnationTracker,
        check_start: Callable[[NodeName, int, str], None],
    ) -> None:
        self.me = me
        self.cluster_id = cluster_id
        self.uid = uid
        self.incarnation = incarnation
        self.clock = clock
        self.observe = observe
        self.lives = lives
        self._next_id = 0
        self._check_start = check_start
        """May refuse a new start of a peer before it is recorded; see `Addresses.check_start`."""
        self.follow(cluster_map)

    def follow(self, cluster_map: ClusterMap) -> None:
        """Who is a member from now on."""
        self.map = cluster_map
        self.level = cluster_map.level
        self.history = cluster_map.history
        self._sealed: dict[tuple[NodeName, type], bytes] = {}
        """What all envelopes of a kind for a member have in common."""
        self.uids = {member.name: member.uid for member in cluster_map.members}
        """The data directory of each member; empty: it has not come yet."""

    def seal(self, to: NodeName, message: Any) -> Any:
        """Fills the envelope of a request or an answer for `to`."""
        self._next_id += 1
        known = self._sealed.get((to, type(message)))
        if known is None:
            known = self._envelope(to, TYPES[type(message)])
            if to in self.uids:
                self._sealed[to, type(message)] = known
        out = BytesWriter()
        out.write(known)
        protobuf.write_varint(out, 1, self._next_id)
        protobuf.fixed(out, 5, self.clock())
        message.message.MergeFromString(out.getvalue())
        return message

    def _envelope(self, to: NodeName, kind: message_pb2.MessageType) -> bytes:
        envelope = message_pb2.Message(from_node=self.me, to_node=to, type=kind, history=self.history)
        envelope.cluster_id = self.cluster_id
        envelope.protocol_version = self.level
        envelope.from_incarnation = self.incarnation
        envelope.from_uid = self.uid
        envelope.map_epoch = self.map.epoch
        return envelope.SerializeToString()

    def check_stranger(self, message: Any) -> None:
        """Raises `WrongCluster` for a message of another cluster; its sender need be no member."""
        envelope: message_pb2.Message = message.message
        sender = envelope.from_node
        if envelope.cluster_id != self.cluster_id:
            raise WrongCluster(
                f"{self.me} belongs to cluster {self.cluster_id}, the message of {sender[:64] or 'an unnamed node'} to "
                f"{envelope.cluster_id[:64] or 'none'}: check cluster.id and cluster.members in both configurations"
            )
        # (Who belongs to no cluster yet speaks none: it learns by the map whether it can join.)
        if envelope.history and not cluster_version.is_supported(envelope.protocol_version):
            raise WrongCluster(
                f"{sender[:64]} speaks level {envelope.protocol_version} of the peer protocols, {self.me} {cluster_version.MIN_SUPPORTED} to "
                f"{cluster_version.newest()}: install a release that both know"
            )
        if not 0 < len(envelope.from_uid) <= UID_SIZE_MAX:
            raise InvalidRequest("message.from_uid", f"{sender} does not say which data directory it has")
        if envelope.history not in (0, self.history):
            raise WrongCluster(
                f"{sender[:64]} belongs to another cluster that was founded as {self.cluster_id}: one of the two data "
                f"directories is from before. Start {sender[:64]} with that of this cluster, or with an empty one",
                **{OTHER_HISTORY: self.history},
            )

    def check(self, message: Any) -> None:
        """Raises `WrongCluster` for a message that is not for this node, or not from a member; `OldCopy`, `Unavailable` as
        `IncarnationTracker.check`."""
        envelope: message_pb2.Message = message.message
        sender = envelope.from_node
        known = self.uids.get(sender)
        # (All that there is to say of a member's messages, but for its start, in one look.)
        if (
            known != envelope.from_uid
            or not known
            or sender == self.me
            or envelope.to_node != self.me
            or envelope.history != self.history
            or envelope.protocol_version != self.level
            or envelope.cluster_id != self.cluster_id
        ):
            self._refuse(message, known)
        marks = message.lives if type(message) in HEARTBEATS else ()
        if (
            marks
            and message.address
            and self.lives.is_new(envelope.from_uid, envelope.from_incarnation, marks)
        ):
            self._check_start(sender, marks[-1], message.address)
        try:
            self.lives.check(sender, envelope.from_uid, envelope.from_incarnation, marks)
        except Unavailable:
            # (Where the map that it knows lacks this node, no heartbeat will ever introduce its start.)
            if type(message) is not members_pb2.IntroduceResponse:
                raise
        self.observe(envelope.sent_at)

    def _refuse(self, message: Any, known: str | None) -> None:
        """Raises why a message is none of a member's; a level that both speak is no reason."""
        self.check_stranger(message)
        envelope = message.message
        sender = envelope.from_node
        if envelope.to_node != self.me:
            raise WrongCluster(
                f"this is {self.me}, the message is for {envelope.to_node[:64]!r}: check the addresses in cluster.members"
            )
        if known is None or sender == self.me:
            raise WrongCluster(
                f"{sender[:64]!r} is not a peer of {self.me}: its members are {', '.join(self.uids)}"
            )
        if known != envelope.from_uid:
            raise WrongCluster(
                f"{sender} has data directory {envelope.from_uid}, but had {known or 'none'} before: a node that lost its "
                "disk is a new node, which must not vote under the old name. Start it with an empty data directory, and: "
                f"kvctl node replace {sender}"
            )
        if not envelope.history:
            raise WrongCluster(
                f"{sender[:64]} does not say which founding of {self.cluster_id} it belongs to"
            )
