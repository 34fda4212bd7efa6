"""Finds likely causes of a request's latency, such as elections, disk stalls and hot keys.

Each function looks for one kind of cause in the trace and its related spans. Most report it only if the
explanation names a stage that the cause affects.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from kvctl.cli.format import count_text
from kvctl.traces.critical_path import Part, Step
from kvctl.traces.derive import DISK_OR_CPU, DISK_STAGES, EVENT_LOOP, NETWORK_DELAY, lags_of
from kvctl.traces.format import format_duration, join_names, times
from kvctl.traces.node import Node
from kvctl.traces.related import DISK_STALL, ELECTION, EVENTUAL_APPLY, WAL_BATCH, is_background
from kvctl.traces.span import Span
from kvctl.traces.tree import Trace

LARGE_COMMIT_RECORDS_MIN = 64
"""A group commit with at least this many records is mentioned as a cause."""
LAG_SHARE_MIN = 0.25


def causes_of(trace: Trace, request: Node, steps: Sequence[Step], parts: Sequence[Part]) -> Iterator[str]:
    """Yield the causes behind `parts`, the parts that the explanation names, most important first."""
    nodes = list(request.walk())
    yield from _attempts(nodes)
    yield from _elections(trace.related, parts)
    yield from _hot_keys(nodes, parts)
    yield from _needed_follower(nodes, steps, parts)
    yield from _failed_nodes(nodes, parts)
    yield from _late_loops(request, nodes, parts)
    yield from _slow_links(nodes, parts)
    yield from _stalls(trace.related, parts)
    yield from _writes_before(trace.related, nodes, parts)
    yield from _large_commits(nodes, parts)
    yield from _batches(nodes, parts)
    yield from _forwards(nodes, parts)
    yield from _supersession(trace.related)
    if is_background(request.span) and "kvnode.cause" in request.span.attributes:
        yield str(request.span.attributes["kvnode.cause"])


def _attempts(nodes: Iterable[Node]) -> Iterator[str]:
    errors = Counter(node.span.error or "an error" for node in nodes if node.stage == "client.backoff")
    if errors:
        counts = [f"{error} ({times(count)})" for error, count in sorted(errors.items())]
        yield f"it was retried after {join_names(counts)}"


def _hot_keys(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Yield each contended key, with the number of requests that were already waiting for it."""
    if any(part.stage == "lock_wait" for part in parts):
        found = {str(key): node.span for node in nodes if (key := node.span.attributes.get("kvnode.hot_key"))}
        for key, span in found.items():
            count = int(span.number("kvnode.hot_key.waiting"))
            others = "others were" if count > 1 else "other was"
            waited = f": {count:,} {others} already waiting for it" if count else ""
            yield f"key '{key}' was hot{waited}"


def _elections(related: Iterable[Span], parts: Sequence[Part]) -> Iterator[str]:
    if not any(part.stage in ("leader_wait", "client.backoff") for part in parts):
        return
    found: dict[tuple[str, str, str], dict[int, str]] = defaultdict(dict)
    for span in related:
        if span.name == ELECTION:
            attribute = span.attributes.get
            leader = str(attribute("kvnode.leader", span.node))
            before = str(attribute("kvnode.leader.previous") or "")
            terms = found[leader, before, str(attribute("kvnode.cause") or "")]
            terms[int(span.number("kvnode.shard"))] = str(attribute("kvnode.term", ""))
    for (leader, before, cause), terms in found.items():
        what = f"shard{'s' * (len(terms) > 1)} {join_names([str(shard) for shard in sorted(terms)])}"
        what += f" after {before}" if before not in ("", leader) else ""
        what += f" in term {next(iter(terms.values()))}" if len(terms) == 1 and any(terms.values()) else ""
        elected = "re-elected" if before == leader else "elected"
        yield f"{leader} was {elected} leader of {what}{cause and ': '}{cause}"


def _needed_follower(nodes: Sequence[Node], steps: Iterable[Step], parts: Sequence[Part]) -> Iterator[str]:
    """Explain why the quorum depended on a particular follower, for the longest quorum wait in `parts`."""
    waited = {id(step.node): step.self_ns for step in steps if step.part in parts}
    waits: list[tuple[int, Node, Node, Node]] = []
    for server in nodes:
        for quorum in server.children:
            for needed in quorum.children if quorum.stage == "quorum" else ():
                ns = sum(waited.get(id(node), 0) for node in needed.walk())
                waits += [(ns, server, quorum, needed)] if ns else []
    if not waits:
        yield from _needed_leader(nodes, waited)
        return
    _, server, quorum, needed = max(waits, key=lambda wait: wait[0])
    failed = [name for name in _failed_peers(server) if name != needed.where]
    others = [child for child in server.children if child.stage == "append" and child.where != needed.where]
    threshold_ns = quorum.end_ns + needed.span.duration_ns // 10
    later = [
        f"{other.where} ({format_duration(other.duration_ns)})"
        for other in others
        if other.end_ns > threshold_ns
    ]
    if failed:
        yield f"{_were(failed)} FAILED, so {needed.where} was needed for the quorum"
    elif later:
        took = format_duration(needed.span.duration_ns)
        yield f"{needed.where} responded first ({took}), before {join_names(later)}"


def _needed_leader(nodes: Iterable[Node], waited: Mapping[int, int]) -> Iterator[str]:
    """Explain a wait for the leader's own disk: with nodes FAILED, the followers alone are no majority."""
    for server in nodes:
        failed = [name for name in _failed_peers(server) if name != server.where]
        own = [child for child in server.children if child.stage in (*DISK_STAGES, DISK_OR_CPU)]
        if failed and any(id(node) in waited for child in own for node in child.walk()):
            yield f"{_were(failed)} FAILED, so the quorum needed the leader's own write on {server.where}"
            return


def _failed_nodes(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Name the FAILED nodes if the request waited for peers, since the trace does not say which responded."""
    if any(part.stage in ("read_index", "quorum", "ack_wait") for part in parts):
        failed = sorted({name for node in nodes for name in _failed_peers(node)})
        if failed:
            yield f"{_were(failed)} FAILED at the time"


def _failed_peers(node: Node) -> list[str]:
    """Return the cluster nodes that were FAILED when the span was recorded."""
    return [str(name) for name in node.span.attributes.get("kvnode.nodes.failed") or ()]


def _were(names: Sequence[str]) -> str:
    return f"{join_names(names)} {'was' if len(names) == 1 else 'were'}"


def _late_loops(request: Node, nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Name the nodes that lacked CPU time, which lengthens whichever stage is running on them."""
    hosts = {part.where or request.where for part in parts}
    hosts -= {part.where for part in parts if part.stage == EVENT_LOOP}
    for where, lag_ns in sorted(lags_of(nodes).items()):
        if where in hosts and lag_ns >= LAG_SHARE_MIN * request.duration_ns:
            yield f"the event loop of {where} was late by {format_duration(lag_ns)} at the time"


def _slow_links(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Report a slow network if the request has waited for peers without a span of their own."""
    hosts = {part.where for part in parts if part.stage in ("read_index", "ack_wait")}
    delays_us = {node.where: node.span.number(NETWORK_DELAY) for node in nodes if node.is_operation}
    for where, delay_us in sorted(delays_us.items()):
        if where in hosts and delay_us:
            delay = format_duration(delay_us * 1000)
            yield f"heartbeats from {where} to a majority spent {delay} on the network at the time"


def _stalls(related: Iterable[Span], parts: Sequence[Part]) -> Iterator[str]:
    hosts = {part.where for part in parts if part.stage in (*DISK_STAGES, DISK_OR_CPU)}
    found: dict[str, list[int]] = defaultdict(list)
    for span in related:
        if span.name == DISK_STALL and span.node in hosts:
            found[span.node].append(span.duration_ns)
    for node, stalls in found.items():
        often = f" {times(len(stalls))}," if len(stalls) > 1 else ""
        total = format_duration(sum(stalls)) + (" in total" if often else "")
        yield f"the disk of {node} stalled{often} for {total}"


def _writes_before(related: Iterable[Span], nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Describe the longest group commit that the request's WAL write was queued behind."""
    hosts = {part.where for part in parts if part.stage in ("wal_queue", DISK_OR_CPU)}
    own = {node.span.batch_id for node in nodes if node.span.stage == "wal_write"}
    before = [
        span for span in related if span.name == WAL_BATCH and span.node in hosts and span.batch_id not in own
    ]
    if before:
        longest = max(before, key=lambda span: (span.duration_ns, span.batch_id))
        records = count_text(int(longest.number("kvnode.batch.records")), "record")
        fsync = format_duration(longest.number("kvnode.wal.fsync_us") * 1000)
        took = format_duration(longest.duration_ns)
        yield f"the previous group commit ({records}) took {took}, including {fsync} of fsync"


def _large_commits(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Describe the large group commits that contained the request, summed by node.

    A commit counts once, even if it contained several operations of a batch.
    """
    hosts = {part.where for part in parts if part.stage in ("fsync", "wal_write", DISK_OR_CPU)}
    found: dict[str, dict[str, Span]] = defaultdict(dict)
    for node in nodes:
        if node.span.stage == "wal_write" and not node.derived and node.where in hosts:
            if node.span.number("kvnode.batch.records") >= LARGE_COMMIT_RECORDS_MIN:
                found[node.where][node.span.batch_id or node.span.span_id] = node.span
    for where, commits in found.items():
        records = sum(int(span.number("kvnode.batch.records")) for span in commits.values())
        what = f"group commit on {where}"
        if len(commits) > 1:
            what = f"{len(commits)} group commits on {where} together"
        yield f"its {what} held {records:,} records"


def _batches(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    if any(part.stage in ("batch", "client.call", "batch_ops") for part in parts):
        sizes = [int(node.span.number("kvnode.batch.size")) for node in nodes if node.stage == "client.call"]
        if max(sizes, default=0) > 1:
            yield f"it was sent in a batch of {max(sizes):,} operations"


def _forwards(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    if any(part.stage in ("forward", "transit") for part in parts):
        hops = [(node.span.node, node.where) for node in nodes if node.stage == "forward"]
        yield from dict.fromkeys(f"{by} forwarded it" + (f" to {to}" if to != by else "") for by, to in hops)


def _supersession(related: Iterable[Span]) -> Iterator[str]:
    """Report that an eventual write was superseded, according to the first node that recorded it."""
    for span in related:
        if span.name == EVENTUAL_APPLY and span.attributes.get("kvnode.outcome") == "superseded":
            reason = str(span.attributes.get("kvnode.cause", "")).removeprefix("SUPERSEDED_REASON_")
            yield f"it was superseded{f' ({reason})' if reason else ''} and had no effect"
            return
