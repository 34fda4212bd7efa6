"""Golden script environment for the replicas of one shard. See `script.py` for the format."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.errors import KvnodeError
from kvnode.protocol.eventual.write import Write, decode_write, write_of
from kvnode.protocol.raft.core import RaftSettings
from kvnode.shard.client_sessions import WriteResult
from kvnode.shard.ready import Ready, Reply
from kvnode.shard.replica import QUORUM_AGE_UNKNOWN
from kvnode.types import Origin
from tests.golden.notation import format_write, select_messages
from tests.support.messages import to_generated
from tests.support.pure_cluster import Message, PureCluster, PureNode


class ScriptCluster(PureCluster):
    """A cluster of pure replicas that prints every event. Its `do_*` methods are the script commands."""

    def __init__(self, nodes: int, **options: Any) -> None:
        self.output: list[str] = []
        self.quiet = False
        self.partitioned_links: dict[tuple[str, str], None] = {}
        self._printed_state: dict[str, dict[str, object]] = {}
        super().__init__(nodes, **options)

    @classmethod
    def begin(cls, nodes: str, *options: str) -> ScriptCluster:
        """Create the cluster from a command such as `cluster 3 append_size=1 retained=2`."""
        numbers = {name: int(value) for name, value in (word.split("=") for word in options)}
        settings = RaftSettings(append_size_bytes_max=numbers.pop("append_size", 1 << 20))
        cluster = cls(int(nodes), settings=settings, **numbers)
        cluster.time = 10.0
        cluster.start_all()
        return cluster

    def emit(self, line: str) -> None:
        """Add a line to the output. In quiet mode, only replies to clients are added."""
        if not self.quiet or " replies to " in line:
            self.output.append(line)

    # ---- event hooks -------------------------------------------------------------------------------------

    def on_sent(self, message: Message) -> None:
        """Print the message, and drop it if its link is partitioned."""
        is_dropped = (message.source, message.to) in self.partitioned_links
        self.emit(f"  {describe(message)}" + ("  (dropped)" if is_dropped else ""))
        if is_dropped:
            self.network.remove(message)

    def on_reply(self, node: PureNode, reply: Reply) -> None:
        """Print the outcome of a local request."""
        super().on_reply(node, reply)
        self.emit(f"  {node.name} replies to {reply.token}: {outcome(reply.result)}")

    def on_ready(self, node: PureNode, ready: Ready) -> None:
        """Print the node's state changes and the records that it must persist."""
        raft = node.replica.raft
        replica = node.replica
        now: dict[str, object] = {
            "role": raft.role.value,
            "term": raft.term,
            "vote": raft.vote,
            "leader": raft.leader,
        }
        now |= {
            "commit": raft.commit,
            "applied": replica.applied,
            "pending": replica.pending_writes.size,
            "offset": raft.log.offset,
        }
        before = self._printed_state.get(node.name, {})
        changed = [
            f"{name} {value if value != '' else 'none'}"
            for name, value in now.items()
            if value != before.get(name)
        ]
        self._printed_state[node.name] = now
        if changed and before:
            self.emit(f"  {node.name}: {', '.join(changed)}")
        if ready.durable is not None:
            parts = []
            if ready.hard_state:
                parts.append(f"term {ready.hard_state.term} vote {ready.hard_state.vote or 'none'}")
            parts.extend(f"entry {entry.index}/{entry.term} {command(entry.data)}" for entry in ready.entries)
            parts.extend(format_write(decode_write(data)) for data in ready.eventual)
            self.emit(f"  {node.name} writes {'; '.join(parts)}")

    # ---- commands ----------------------------------------------------------------------------------------

    def do_campaign(self, name: str) -> None:
        """Expire the node's election timeout."""
        self.campaign(name)

    def do_tick(self, milliseconds: str) -> None:
        """Advance the clock and tick every node."""
        self.time += int(milliseconds.removesuffix("ms")) / 1000
        for name in self.names:
            self.tick(name)

    def do_sleep(self, milliseconds: str) -> None:
        """Advance the clock without ticking any node."""
        self.time += int(milliseconds.removesuffix("ms")) / 1000

    def do_sync(self, name: str, writes: str = "") -> None:
        """Complete the first `writes` pending disk writes of the node, or all of them."""
        for node_name in self.names if name == "all" else [name]:
            if self.nodes[node_name].up:
                self.durable(node_name, int(writes) if writes else None)

    def do_deliver(self, *words: str) -> None:
        """Deliver the selected messages in order."""
        for message in select_messages(self.network, words):
            self.deliver(message)

    def do_duplicate(self, *words: str) -> None:
        """Deliver the selected messages and keep them in the network as duplicates."""
        for message in select_messages(self.network, words):
            self.deliver(message, keep=True)

    def do_drop(self, *words: str) -> None:
        """Drop the selected messages. A sender that awaits a response sees the request fail."""
        for message in select_messages(self.network, words):
            self.drop(message)

    def do_partition(self, *links: str) -> None:
        """Drop all future messages on the given links, such as "1->2"."""
        for link in links:
            source, to = link.split("->")
            self.partitioned_links[source, to] = None

    def do_heal(self) -> None:
        """Restore all links."""
        self.partitioned_links.clear()

    def do_settle(self) -> None:
        """Run the cluster until it is idle. Print only the replies to clients and the final state."""
        self.quiet = True
        self.settle()
        self.quiet = False
        self.do_show("all")

    def do_propose(self, name: str, token: str, *words: str) -> None:
        """Propose a strong write: `put a=1`, `delete a` or `cas a=1 if 3`."""
        key, _, value = words[1].partition("=")
        if words[0] == "delete":
            proposal = replication_pb2.Command(delete=replication_pb2.DeleteCommand(key=key.encode()))
        else:
            put = replication_pb2.PutCommand(key=key.encode(), value=value.encode())
            if words[0] == "cas":
                put.if_revision = int(words[3])
            proposal = replication_pb2.Command(put=put)
        self.propose(name, proposal, token)

    def do_read(self, name: str, token: str) -> None:
        """Start a ReadIndex request on the node."""
        self.read(name, token)

    def do_eventual(self, name: str, token: str, what: str, pair: str) -> None:
        """Submit an eventual write: `put a=1` or `delete a`."""
        key, _, value = pair.partition("=")
        self.accept(name, key.encode(), value.encode() if what == "put" else None, token)

    def do_replicate(self, name: str) -> None:
        """Make the node replicate its pending eventual writes."""
        self.replicate_eventual(name)

    def do_heartbeat(self, name: str) -> None:
        """Make the node send a round of heartbeats."""
        self.send_heartbeats(name)

    def do_peer_failed(self, name: str, peer: str) -> None:
        """Notify the node that its failure detector considers the peer failed."""
        node = self.nodes[name]
        node.replica.raft.on_node_failed(peer, self.now(name))
        self.drain(node)

    def do_disk_stall(self, name: str) -> None:
        """Notify the node that its disk has stalled."""
        node = self.nodes[name]
        node.replica.raft.on_disk_stalled(True, self.now(name))
        self.drain(node)

    def do_transfer(self, name: str, to: str) -> None:
        """Start a leadership transfer."""
        self.emit(f"  {'started' if self.transfer_leadership(name, to) else 'rejected'}")

    def do_flush(self, name: str) -> None:
        """Flush the memtable to the store and compact the log."""
        self.flush(name)
        self.drain(self.nodes[name])

    def do_crash(self, name: str, written: str = "0") -> None:
        """Crash the node after `written` of its pending writes have reached the disk."""
        self.crash(name, int(written))

    def do_start(self, name: str) -> None:
        """Start the node from its disk."""
        self._printed_state.pop(name, None)
        self.start(name)
        self.do_show(name)

    def do_show(self, name: str) -> None:
        """Print the Raft state and the log of a node, or of all nodes."""
        for node_name in self.names if name == "all" else [name]:
            node = self.nodes[node_name]
            if not node.up:
                self.emit(f"  {node_name}: down")
                continue
            raft = node.replica.raft
            replica = node.replica
            log = " ".join(f"{e.index}/{e.term}" for e in raft.log.slice(raft.log.first_index, 1 << 62))
            compacted = f"({raft.log.offset}/{raft.log.offset_term}) " if raft.log.offset else ""
            pending = f" pending {replica.pending_writes.size}" if replica.pending_writes.size else ""
            self.emit(
                f"  {node_name}: {raft.role.value} term {raft.term} leader {raft.leader or 'none'} "
                f"commit {raft.commit} applied {replica.applied}{pending}  log {compacted}{log}".rstrip()
            )

    def do_get(self, name: str, key: str) -> None:
        """Print the node's applied version of a key."""
        version = self.nodes[name].replica.machine.rows.version(key.encode())
        if version is None:
            self.emit("  not found")
        else:
            value = "deleted" if version.value is None else repr(version.value.decode())
            by = f"eventual, from {version.node}" if version.node else "strong"
            self.emit(f"  {value}, revision {version.revision}, {by}")

    def do_write_status(self, name: str, operation: str) -> None:
        """Print the status of the eventual write NODE.INCARNATION.SEQUENCE."""
        node, incarnation, sequence = operation.split(".")
        replica = self.nodes[name].replica
        origin = Origin(node, int(incarnation))
        superseded = replica.machine.eventual.superseded.find(origin, int(sequence))
        if superseded is not None:
            reason = kv_pb2.SupersededReason.Name(superseded.outcome.reason).removeprefix(
                "SUPERSEDED_REASON_"
            )
            self.emit(f"  superseded at {superseded.revision}: {reason} by {superseded.outcome.by}")
        elif replica.machine.eventual.sequenced[origin] >= int(sequence):
            self.emit(f"  applied at {replica.machine.eventual.find(origin, int(sequence))[0]}")
        else:
            self.emit("  pending" if replica.pending_writes.held(origin) >= int(sequence) else "  unknown")


def describe(message: Message) -> str:
    """Format a message as one line of output."""
    body: Any = message.body
    kind = message.kind
    text = ""
    if kind == "vote?":
        text = f"term {body.term} log {body.last_log_index}/{body.last_log_term}"
        text += " pre-vote" * body.pre_vote + " transfer" * body.leadership_transfer
    elif kind == "vote!":
        text = f"term {body.term} {'granted' if body.granted else 'rejected'}{' pre-vote' * body.pre_vote}"
    elif kind == "timeout-now":
        text = f"term {body.term}"
    elif kind == "append?":
        entries = " ".join(f"{body.previous_index + 1 + i}/{e.term}" for i, e in enumerate(body.entries))
        text = f"term {body.term} after {body.previous_index}/{body.previous_term} "
        text += f"commit {body.commit} [{entries}]"
    elif kind == "append!":
        if body.success:
            text = f"term {body.term} matches up to {body.index}"
        else:
            text = f"term {body.term} rejected {body.index}, hint {body.hint_index}/{body.hint_term}"
    elif kind == "heartbeat?":
        heartbeat, round_, _, _ = body
        text = f"round {round_}"
        if heartbeat is not None:
            unknown = (
                " (no entry of the term is committed)"
                if heartbeat.quorum_age_ms == QUORUM_AGE_UNKNOWN
                else ""
            )
            text += f" term {heartbeat.term} commit {heartbeat.commit} match {heartbeat.match}{unknown}"
    elif kind == "heartbeat!":
        ack, round_, _, _ = body
        text = f"round {round_}" + (
            f" term {ack.term} {'accepted' if ack.accepted else 'rejected'}" if ack else ""
        )
    elif kind == "eventual?":
        writes = ", ".join(format_write(write_of(to_generated(write))) for write in body.writes)
        text = f"origin {body.node}.{body.incarnation}, sequenced up to {body.sequenced}: [{writes}]"
    elif kind == "eventual!":
        text = f"origin {body.node}.{body.incarnation}: stored up to {body.held}"
    elif kind == "snapshot?":
        text = f"term {body[0]} up to {body[1]}/{body[2]}, {len(body[3])} rows"
    elif kind == "snapshot!":
        text = f"up to {body[0]} {'installed' if body[1] else 'rejected'}"
    return f"{message.source}->{message.to} {kind} {text}"


def command(data: bytes) -> str:
    """Format the command of a log entry."""
    parsed = replication_pb2.Command.FromString(data)
    operation = parsed.WhichOneof("operation")
    if operation == "put":
        return f"put {parsed.put.key.decode()}={parsed.put.value.decode()}"
    if operation == "delete":
        return f"delete {parsed.delete.key.decode()}"
    if operation == "sequence":
        return (
            "sequence ["
            + ", ".join(format_write(write_of(to_generated(write))) for write in parsed.sequence.writes)
            + "]"
        )
    if operation == "collect":
        return f"gc up to {parsed.collect.horizon}"
    return "term start"


def outcome(result: object) -> str:
    """Format the result of a client request."""
    if isinstance(result, WriteResult):
        return f"done, revision {result.revision}"
    if isinstance(result, KvnodeError):
        return result.reason
    if isinstance(result, Write):
        return f"accepted as {result.origin.node}.{result.origin.incarnation}.{result.sequence}"
    return f"read at {result}"
