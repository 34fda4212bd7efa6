"""Adds tree nodes for work that has no span of its own but can be inferred from other spans.

There are five kinds:

- Transit: a call's duration minus the remote side's duration, which needs no synchronised clocks. Nothing has
  measured this remainder, so it is named after the network or an event loop only if their own measurements
  account for most of it.
- The wait in the client, which the client has reported to a node.
- The fsync within a WAL write.
- The work of the follower that a quorum waited for.
- The rest of the batch that an operation waited for.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvctl.traces.node import Node
from kvctl.traces.related import Related, is_client_batch

_US = 1000
TRANSIT = "transit"
NETWORK = "network"
EVENT_LOOP = "event_loop"
NETWORK_DELAY = "kvnode.network.delay_us"
LAG = "kvnode.event_loop.lag_us"
BATCH = "batch"
FSYNC = "fsync"
DISK_STAGES = ("wal_queue", "wal_write", FSYNC)
DISK_OR_CPU = "disk_or_cpu"


def insert_batches(roots: Sequence[Node], related: Related) -> None:
    """Insert the batch RPC, where known, between each SDK call and its operation on the server."""
    nodes = [node for root in roots for node in root.walk()]
    local_batches = {node.span.batch_id: node for node in nodes if is_client_batch(node.span)}
    calls = [node for node in nodes if node.stage == "client.call" and node.span.batch_id and node.children]
    for call in calls:
        if batch := local_batches.get(call.span.batch_id):
            rpc = next((child.span for child in batch.children), None)
        else:
            rpc = related.batch_on_node(call.span.batch_id)
        if rpc is not None:
            between = Node(rpc, BATCH, rpc.node, rpc.start_ns, rpc.end_ns, derived=True)
            between.children = call.children
            call.children = [between]


def nest_operations(root: Node) -> None:
    """Move the operations of a batch under the stage in which they ran."""
    for batch in root.walk():
        stage = next((child for child in batch.children if child.stage == "batch_ops"), None)
        if stage is not None:
            inner = [child for child in batch.children if child.is_operation and not child.concurrent]
            batch.children = [child for child in batch.children if child not in inner]
            stage.children += inner


def derive(node: Node, related: Related) -> None:
    """Add derived nodes to `node` and its descendants. Their clocks must already be aligned."""
    for child in node.children:
        derive(child, related)
    _add_transit(node)
    if node.stage == "wal_write":
        _add_fsync(node, related)
    for write in node.children:
        if write.stage == "wal_write":
            _add_handover(write, node.span.number(LAG) * _US)
    appends = [child for child in node.children if child.stage == "append" and not child.derived]
    for quorum in node.children:
        if quorum.stage == "quorum" and (deciding := _deciding(quorum, appends)):
            _add_follower(quorum, deciding, node)


def lags_of(nodes: Iterable[Node]) -> dict[str, float]:
    """Return the lag of each event loop that the spans of a request report, in nanoseconds."""
    measured = (node for node in nodes if LAG in node.span.attributes and not node.derived)
    return {node.where: node.span.number(LAG) * _US for node in measured}


def mark_possible_pauses(root: Node) -> None:
    """Rename each disk stage that lasted about as long as its node's timers were late.

    A pause of the process, as under a CPU quota, also stops the thread that measures the disk.
    """
    lags_ns = lags_of(root.walk())
    for node in root.walk():
        if node.stage in DISK_STAGES and (lag_ns := lags_ns.get(node.where)):
            own_ns = node.duration_ns - sum(child.duration_ns for child in node.children)
            if lag_ns / 2 <= own_ns <= 2 * lag_ns:
                node.stage = DISK_OR_CPU


def add_client_wait(root: Node) -> None:
    """Extend a node's request by the time that it has waited in a client that has left no spans."""
    wait_ns = int(min(root.span.number("kvnode.client.wait_us"), 10**9) * _US)
    if wait_ns > 0:
        root.start_ns -= wait_ns
        _add(root, "client.queue", "", root.start_ns, root.start_ns + wait_ns)


def _add(
    parent: Node, stage: str, where: str, start_ns: int, end_ns: int, source: Node | None = None
) -> Node | None:
    """Add and return a derived child, clipped to `parent`, or return None if the clipped child is empty.

    The child refers to the span of `source`, which defaults to the parent.
    """
    start_ns = max(start_ns, parent.start_ns)
    end_ns = min(end_ns, parent.end_ns)
    if end_ns <= start_ns:
        return None
    child = Node((source or parent).span, stage, where, start_ns, end_ns, derived=True)
    parent.children.append(child)
    return child


def _add_transit(node: Node) -> None:
    """Add the transit before and after a remote child, if `node` waited for nothing else."""
    inner = [child for child in node.children if not child.concurrent]
    if len(inner) == 1 and inner[0].span.process != node.span.process:
        remote = inner[0]
        _add(node, TRANSIT, remote.where, node.start_ns, remote.start_ns)
        _add(node, TRANSIT, remote.where, remote.end_ns, node.end_ns)


def _add_fsync(write: Node, related: Related) -> None:
    """Add the fsync at the end of a WAL write, taking its duration from the group commit if necessary."""
    commit = related.group_commit(write.span.batch_id)
    fsync_us = write.span.number("kvnode.wal.fsync_us") or (
        commit.number("kvnode.wal.fsync_us") if commit else 0
    )
    _add(write, FSYNC, write.where, write.end_ns - int(fsync_us * _US), write.end_ns)


def _add_handover(write: Node, lag_ns: float) -> None:
    """Add the time outside the WAL thread's own measurement, if the lag of the event loop accounts for it."""
    outside_ns = write.duration_ns - int(write.span.number("kvnode.wal.write_us") * _US)
    if lag_ns and "kvnode.wal.write_us" in write.span.attributes and outside_ns <= 2 * lag_ns:
        _add(write, EVENT_LOOP, write.where, write.start_ns, write.start_ns + outside_ns)


def _transit_of(append: Node, leader: Node, transit_ns: int) -> tuple[str, str]:
    """Return the stage and the node to which an append's transit is attributed."""
    measured_us, stage, where = max(
        (append.span.number(NETWORK_DELAY), NETWORK, append.where),
        (append.span.number(LAG), EVENT_LOOP, append.where),
        (leader.span.number(LAG), EVENT_LOOP, leader.where),
    )
    return (stage, where) if 2 * measured_us * _US >= transit_ns else (TRANSIT, append.where)


def _deciding(quorum: Node, appends: list[Node]) -> Node | None:
    """Return the append whose response completed the quorum."""
    name = quorum.span.attributes.get("kvnode.quorum.node")
    counted = [append for append in appends if append.span.attributes.get("kvnode.quorum")]
    named = [append for append in appends if append.where == name]
    return max(named or counted, key=lambda append: append.end_ns, default=None)


def _add_follower(quorum: Node, append: Node, leader: Node) -> None:
    """Add the follower's work under `quorum`: transit, WAL queue, WAL write, and transit again."""
    follower = _add(quorum, "append", append.where, append.start_ns, append.end_ns, append)
    if follower is None or "kvnode.append.transit_us" not in append.span.attributes:
        return
    transit_ns, queue_ns, write_ns, fsync_ns = (
        int(append.span.number(f"kvnode.append.{name}_us") * _US)
        for name in ("transit", "wal_queue", "wal_write", "fsync")
    )
    arrived_ns = append.start_ns + transit_ns // 2
    answered_ns = append.end_ns - transit_ns // 2
    begun_ns = answered_ns - write_ns
    transit = _transit_of(append, leader, transit_ns)
    _add(follower, *transit, append.start_ns, arrived_ns)
    if 2 * append.span.number(LAG) * _US >= begun_ns - queue_ns - arrived_ns:
        _add(follower, EVENT_LOOP, append.where, arrived_ns, begun_ns - queue_ns)
    wait = "write_throttle" if append.span.attributes.get("kvnode.append.was_throttled") else "wal_queue"
    _add(follower, wait, append.where, begun_ns - queue_ns, begun_ns)
    write = _add(follower, "wal_write", append.where, begun_ns, answered_ns)
    if write is not None:
        _add(write, FSYNC, append.where, answered_ns - fsync_ns, answered_ns)
    _add(follower, *transit, answered_ns, append.end_ns)
