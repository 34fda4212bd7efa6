"""What was behind it: facts in a trace, and in others that it has to do with, which a person would want to know.

Owns which facts are told with which parts of the time. Each function looks for one kind. Pure.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from kvctl.cli.format import size_text
from kvctl.traces.critical_path import Part, Step
from kvctl.traces.format import duration_words, listed, times
from kvctl.traces.node import Node
from kvctl.traces.related import DISK_STALL, ELECTION, EVENTUAL_APPLY, LOG_BATCH, is_background
from kvctl.traces.span import Span
from kvctl.traces.tree import Trace

RECORDS_MANY = 64
"""In a group commit: so many are worth a word."""
_DISK = ("fsync", "wal_write", "wal_queue")


def causes_of(trace: Trace, request: Node, steps: Sequence[Step], parts: Sequence[Part]) -> Iterator[str]:
    """Facts behind the parts of a request's time that are told of, the most important first."""
    nodes = list(request.walk())
    yield from _attempts(nodes)
    yield from _elections(trace.related, parts)
    yield from _hot_keys(nodes, parts)
    yield from _needed_follower(nodes, steps, parts)
    yield from _failed_nodes(nodes, parts)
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
        yield f"it was tried again after {listed([f'{error} ({times(count)})' for error, count in sorted(errors.items())])}"


def _hot_keys(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Which key others wanted too, and how many stood there when it came."""
    if any(part.stage == "lock_wait" for part in parts):
        found = {str(key): node.span for node in nodes if (key := node.span.attributes.get("kvnode.hot_key"))}
        for key, span in found.items():
            count = int(span.number("kvnode.hot_key.waiting"))
            waited = (
                f": {count:,} {'others' if count > 1 else 'other'} waited for it already" if count else ""
            )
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
        what = f"shard{'s' * (len(terms) > 1)} {listed([str(shard) for shard in sorted(terms)])}"
        what += f" after {before}" if before else ""
        what += f" in term {next(iter(terms.values()))}" if len(terms) == 1 and any(terms.values()) else ""
        yield f"{leader} was elected leader of {what}{cause and ': '}{cause}"


def _needed_follower(nodes: Iterable[Node], steps: Iterable[Step], parts: Sequence[Part]) -> Iterator[str]:
    """Why a quorum waited for just this follower: of the longest such wait that is told of."""
    nodes = list(nodes)
    waited = {id(step.node): step.self_ns for step in steps if step.part in parts}
    told: list[tuple[int, Node, Node, Node]] = []
    for server in nodes:
        for quorum in server.children:
            for needed in quorum.children if quorum.stage == "quorum" else ():
                ns = sum(waited.get(id(node), 0) for node in needed.walk())
                told += [(ns, server, quorum, needed)] if ns else []
    if not told:
        yield from _needed_leader(nodes, waited)
        return
    _, server, quorum, needed = max(told, key=lambda one: one[0])
    failed = [
        name for name in server.span.attributes.get("kvnode.nodes.failed") or () if name != needed.where
    ]
    others = [child for child in server.children if child.stage == "append" and child.where != needed.where]
    clearly = quorum.end_ns + needed.span.duration_ns // 10
    later = [f"{one.where} ({duration_words(one.duration_ns)})" for one in others if one.end_ns > clearly]
    if failed:
        yield f"{_were(failed)} FAILED, so {needed.where} was needed for the quorum"
    elif later:
        yield f"{needed.where} answered first ({duration_words(needed.span.duration_ns)}), before {listed(later)}"


def _needed_leader(nodes: Iterable[Node], waited: Mapping[int, int]) -> Iterator[str]:
    """Why a leader's own disk was waited for: with others FAILED, followers alone are no majority."""
    for server in nodes:
        failed = [
            name for name in server.span.attributes.get("kvnode.nodes.failed") or () if name != server.where
        ]
        own = [
            node
            for child in server.children
            if child.stage in ("wal_queue", "wal_write")
            for node in child.walk()
        ]
        if failed and any(id(node) in waited for node in own):
            yield f"{_were(failed)} FAILED, so the disk of {server.where} itself was needed for the quorum"
            return


def _failed_nodes(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Who could not answer, where it is not recorded who did."""
    if any(part.stage in ("read_index", "quorum", "acks") for part in parts):
        failed = sorted(
            {str(name) for node in nodes for name in node.span.attributes.get("kvnode.nodes.failed") or ()}
        )
        if failed:
            yield f"{_were(failed)} FAILED then"


def _were(names: Sequence[str]) -> str:
    return f"{listed(names)} {'was' if len(names) == 1 else 'were'}"


def _stalls(related: Iterable[Span], parts: Sequence[Part]) -> Iterator[str]:
    found: dict[str, list[int]] = defaultdict(list)
    for span in related:
        if span.name == DISK_STALL and any(part.where == span.node and part.stage in _DISK for part in parts):
            found[span.node].append(span.duration_ns)
    for node, stalls in found.items():
        often = f" {times(len(stalls))}," if len(stalls) > 1 else ""
        yield f"the disk of {node} stalled{often} for {duration_words(sum(stalls))}{' in all' if often else ''}"


def _writes_before(related: Iterable[Span], nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """What a write of the log waited behind."""
    places = {part.where for part in parts if part.stage == "wal_queue"}
    own = {node.span.batch_id for node in nodes if node.stage == "wal_write"}
    before = [
        span
        for span in related
        if span.name == LOG_BATCH and span.node in places and span.batch_id not in own
    ]
    if before:
        longest = max(before, key=lambda span: (span.duration_ns, span.batch_id))
        records = int(longest.number("kvnode.batch.records"))
        fsync = duration_words(longest.number("kvnode.log.fsync_us") * 1000)
        took = duration_words(longest.duration_ns)
        yield f"the group commit before it ({records:,} records) took {took}, {fsync} of it fsync"


def _large_commits(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    """Each once, however many of a batch's operations were in it; those of one node together."""
    places = {part.where for part in parts if part.stage in ("fsync", "wal_write")}
    found: dict[str, dict[str, Span]] = defaultdict(dict)
    for node in nodes:
        if node.stage == "wal_write" and not node.derived and node.where in places:
            if node.span.number("kvnode.batch.records") >= RECORDS_MANY:
                found[node.where][node.span.batch_id or node.span.span_id] = node.span
    for where, commits in found.items():
        records = sum(int(span.number("kvnode.batch.records")) for span in commits.values())
        size = sum(int(span.number("kvnode.batch.size_bytes")) for span in commits.values())
        what = (
            f"{len(commits)} group commits on {where} together"
            if len(commits) > 1
            else f"group commit on {where}"
        )
        yield f"its {what} held {records:,} records" + (f", {size_text(size)}" if size else "")


def _batches(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    if any(part.stage in ("batch", "client.call", "operations") for part in parts):
        sizes = [int(node.span.number("kvnode.batch.size")) for node in nodes if node.stage == "client.call"]
        if max(sizes, default=0) > 1:
            yield f"it travelled in a batch of {max(sizes):,} operations"


def _forwards(nodes: Iterable[Node], parts: Sequence[Part]) -> Iterator[str]:
    if any(part.stage in ("forward", "network") for part in parts):
        ways = [(node.span.node, node.where) for node in nodes if node.stage == "forward"]
        yield from dict.fromkeys(f"{by} forwarded it" + (f" to {to}" if to != by else "") for by, to in ways)


def _supersession(related: Iterable[Span]) -> Iterator[str]:
    """What became of an eventual write, as the first node saw it."""
    for span in related:
        if span.name == EVENTUAL_APPLY and span.attributes.get("kvnode.outcome") == "superseded":
            reason = str(span.attributes.get("kvnode.cause", "")).removeprefix("SUPERSEDED_REASON_")
            yield f"it was superseded{f' ({reason})' if reason else ''} and took no effect"
            return
