"""Adds and checks the header of every peer message: sender, receiver, cluster and incarnation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvapi.v1 import members_pb2
from kvnode import cluster_version
from kvnode.codec import protobuf
from kvnode.codec.messages import HeartbeatRequest, HeartbeatResponse, Message
from kvnode.errors import InvalidRequest, Unavailable, WrongCluster
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.incarnations import IncarnationTracker
from kvnode.types import Hlc, NodeName

UID_SIZE_MAX: Final = 128
"""The maximum length of a data directory's id, in characters."""
OTHER_GENERATION: Final = "other_history"
"""The `WrongCluster` metadata key for the receiver's generation, set if only the generation differs."""

TYPES: Final[dict[type, int]] = {
    message: rpc.type for rpc in PEER_RPCS.values() for message in (rpc.request, rpc.response)
}
"""The `MessageType` of each request and response class."""
_NO_BOOT_IDS: Final[list[int]] = []


def header_of(message: Any) -> Message:
    """Return the header of a generated message, or a copy of a library message's. It may be empty."""
    header = message.message
    if isinstance(header, Message):
        return header
    return Message() if header is None else Message.decode(header.SerializeToString())


def incompatibility(me: NodeName, header: Message) -> str:
    """Explain why the sender's build cannot share a cluster with this one, or return "" (invariant 37)."""
    sender = header.from_node[:64]
    version = header.protocol_version
    if version > cluster_version.newest() and not header.history:
        return ""  # The sender has not joined. Its release may also support this cluster's version.
    if not cluster_version.is_supported(version):
        uses = f"uses cluster version {version}" if version else "states no cluster version"
        advice = "install releases that support a common version"
        if version < cluster_version.MIN_SUPPORTED:
            advice = f"there is no rolling upgrade from the release that {sender} runs"
        return (
            f"{sender} {uses}, but {me} supports {cluster_version.supported_text()}: {advice}. "
            f"See {cluster_version.UPGRADE_GUIDE}"
        )
    own_digest = cluster_version.digest_of(version)
    if header.rules_digest != own_digest:
        return (
            f"{sender} and {me} run different builds that both claim cluster version {version}, but would "
            f"apply entries by different rules ({header.rules_digest:08x} and {own_digest:08x}): install the "
            "same build on both"
        )
    return ""


class PeerHeaders:
    """Adds the header to outgoing peer messages, and checks the header of incoming ones."""

    def __init__(
        self,
        me: NodeName,
        cluster_id: str,
        uid: str,
        incarnation: int,
        cluster_map: ClusterMap,
        clock: Callable[[], Hlc],
        observe: Callable[[Hlc], bool],
        incarnations: IncarnationTracker,
        check_incarnation: Callable[[NodeName, int, str, bool], None],
    ) -> None:
        self.me = me
        self.cluster_id = cluster_id
        self.uid = uid
        self.incarnation = incarnation
        self.clock = clock
        self.observe = observe
        self.incarnations = incarnations
        self._next_id = 0
        self._check_start = check_incarnation
        """May reject a peer's new incarnation before it is recorded. See `Addresses.check_incarnation`."""
        self.apply_cluster_map(cluster_map)

    def apply_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Use the members, cluster version and generation of `cluster_map` from now on."""
        self.map = cluster_map
        self.cluster_version: int = cluster_map.level
        self.rules_digest: int = cluster_version.digest_of(cluster_map.level)
        self.generation: int = cluster_map.history
        self.map_epoch: int = cluster_map.epoch
        self.splits: int = len(cluster_map.splits)
        self.access_epoch: int = cluster_map.access.epoch
        self.uids: dict[NodeName, str] = {member.name: member.uid for member in cluster_map.members}
        """The id of each member's data directory. It is empty for a member that has not joined yet."""

    def add_header(self, to: NodeName, message: Any) -> Any:
        """Fill in the header of a request or response for node `to`, and return the message."""
        self._next_id += 1
        header = Message(
            id=self._next_id,
            from_node=self.me,
            to_node=to,
            type=TYPES[type(message)],
            sent_at=self.clock(),
            cluster_id=self.cluster_id,
            protocol_version=self.cluster_version,
            rules_digest=self.rules_digest,
            from_incarnation=self.incarnation,
            from_uid=self.uid,
            history=self.generation,
            map_epoch=self.map_epoch,
            splits=self.splits,
        )
        if isinstance(message, protobuf.Message):
            generated: Any = message
            generated.message = header
        else:
            message.message.MergeFromString(header.encode())  # This keeps a trace context.
        return message

    def check_cluster(self, message: Any) -> None:
        """Check that a message belongs to this cluster. The sender does not have to be a member.

        Raises:
            WrongCluster: The cluster id or generation differs, or the sender's build is incompatible.
            InvalidRequest: The id of the sender's data directory is missing or too long.
        """
        header = header_of(message)
        sender = header.from_node
        if header.cluster_id != self.cluster_id:
            raise WrongCluster(
                f"{self.me} belongs to cluster {self.cluster_id}, but {sender[:64] or 'an unnamed node'} "
                f"sent a message for cluster {header.cluster_id[:64] or '(unset)'}: "
                "check cluster.id and cluster.members in both configurations"
            )
        if problem := incompatibility(self.me, header):
            raise WrongCluster(problem)
        if not 0 < len(header.from_uid) <= UID_SIZE_MAX:
            raise InvalidRequest("message.from_uid", f"{sender} sent no valid data directory id")
        if header.history not in (0, self.generation):
            raise WrongCluster(
                f"{sender[:64]} belongs to another generation of cluster {self.cluster_id}: one of the two "
                f"data directories is left over from an earlier cluster. Start {sender[:64]} with its data "
                "directory from this cluster, or with an empty one",
                **{OTHER_GENERATION: self.generation},
            )

    def check(self, message: Any) -> None:
        """Check that a message is for this node and from a member's current incarnation.

        A valid message also advances the hybrid logical clock.

        Raises:
            WrongCluster: The message is for another node, or its sender is not a member.
            StaleDataDir: The sender runs on an outdated copy of its data directory.
            Unavailable: The sender's incarnation has not been introduced yet.
        """
        header = header_of(message)
        sender = header.from_node
        known_uid = self.uids.get(sender, "")
        # Fast path: one condition covers everything except the incarnation.
        if (
            known_uid != header.from_uid
            or not known_uid
            or sender == self.me
            or header.to_node != self.me
            or header.history != self.generation
            or header.protocol_version != self.cluster_version
            or header.rules_digest != self.rules_digest
            or header.cluster_id != self.cluster_id
        ):
            self._diagnose_mismatch(message, self.uids.get(sender))
        # A node introduces a new incarnation with the boot ids in its heartbeats.
        boot_ids = _NO_BOOT_IDS
        accepted = 0
        if isinstance(message, (HeartbeatRequest, HeartbeatResponse)):
            boot_ids = message.lives
            accepted = message.accepted_incarnation
        if (
            boot_ids
            and message.address
            and self.incarnations.is_new(header.from_uid, header.from_incarnation, boot_ids, accepted)
        ):
            self._check_start(sender, boot_ids[-1], message.address, isinstance(message, HeartbeatResponse))
        try:
            self.incarnations.check(sender, header.from_uid, header.from_incarnation, boot_ids, accepted)
        except Unavailable:
            # If the sender's cluster map lacks this node, no heartbeat will ever introduce its incarnation.
            if type(message) is not members_pb2.JoinResponse:
                raise
        self.observe(header.sent_at)

    def _diagnose_mismatch(self, message: Any, known_uid: str | None) -> None:
        """Raise the error that explains a header mismatch. Another supported cluster version is allowed."""
        self.check_cluster(message)
        header = header_of(message)
        sender = header.from_node
        if header.to_node != self.me:
            raise WrongCluster(
                f"{self.me} received a message for {header.to_node[:64]!r}: "
                "check the addresses in cluster.members"
            )
        if known_uid is None or sender == self.me:
            raise WrongCluster(
                f"{sender[:64]!r} is not a peer of {self.me}: the members are {', '.join(self.uids)}"
            )
        if known_uid != header.from_uid:
            raise WrongCluster(
                f"{sender} has data directory {header.from_uid}, but had {known_uid or 'none'} before. "
                "A node that lost its disk must not vote under its old identity. "
                f"Start it with an empty data directory, then run: kvctl node replace {sender}"
            )
        if not header.history:
            raise WrongCluster(f"{sender[:64]} did not state its generation of cluster {self.cluster_id}")
