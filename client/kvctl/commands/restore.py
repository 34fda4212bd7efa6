"""The `kvctl restore` commands, which bring back the keys with a prefix in a running cluster."""

from __future__ import annotations

import shlex
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.times import time_text
from kvctl.cli.backup_options import (
    AtOption,
    IdentityOption,
    KeyspaceOption,
    SourceArgument,
    StepTimeout,
    native_prefix,
    opened,
    optional_time_ms,
)
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.format import count_text
from kvctl.cli.options import CLUSTER, Context, OperationTimeout, Results, command, command_group
from kvctl.cli.output import Part, Result, verbatim
from kvctl.cli.progress import track_progress
from kvctl.cli.table import Table
from kvctl.recovery.plan_file import (
    DELETED_AGAIN,
    UNCHECKED,
    Change,
    PlanFile,
    State,
    Subject,
    check_replaceable,
    open_plan,
    write_plan,
)

if TYPE_CHECKING:
    from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
    from kvapi.v1.cluster_pb2 import TopologyResponse
    from kvcommon.backup_catalog import Cut
    from kvctl.recovery.comparison import Comparison

SHOWN_KEYS_MAX = 10
SHOWN_VALUE_SIZE_BYTES_MAX = 40
DEFAULT_PLAN = Path("restore.plan")
SIDE_EFFECTS = (
    "Restored keys get new revisions, and watches see them as writes. Restored jobs of a queue run again, "
    "and pending eventual increments add to a restored counter."
)

group = command_group(
    "restore", CLUSTER, "Restore the keys with a prefix from a backup into the running cluster."
)
PlanArgument = Annotated[Path, typer.Argument(metavar="[PLAN]", help="The file of kvctl restore plan.")]


@command(group, "plan", takes_bytes=True, timeout=StepTimeout)
def plan_(
    context: Context,
    source: SourceArgument,
    prefix: Annotated[
        str, typer.Option("--prefix", metavar="PREFIX", help="The keys to restore ('' for all).")
    ],
    keyspace: KeyspaceOption = "",
    at: AtOption = None,
    until: Annotated[
        str | None,
        typer.Option("--until", metavar="TIME", help="Undo all changes up to this time, or up to now."),
    ] = None,
    delete: Annotated[
        bool, typer.Option("--delete", help="With --until, also delete the keys that were created.")
    ] = False,
    file: Annotated[Path, typer.Option("--plan", metavar="FILE", help="The file to write.")] = DEFAULT_PLAN,
    identity: IdentityOption = None,
    from_cluster: Annotated[
        str | None,
        typer.Option("--from-cluster", metavar="ID", help="Accept a backup of this other cluster."),
    ] = None,
) -> Result:
    """Compare a backup with the cluster, show the differences, and save them as a plan. This changes no key.

    The plan brings back the keys that are missing. With --until, it also undoes the other changes between
    --at and that time. A key that has changed later is kept. Use kvctl restore apply to carry out the plan.
    """
    from kvapi.v1.backup_pb2 import BeginBackupRequest
    from kvcommon.backup_merge import temporary_database
    from kvctl.recovery.comparison import Comparison
    from kvctl.remote.backup_stream import read_snapshot

    selected = native_prefix(context, prefix, keyspace)
    began_ms = _now_ms()
    at_ms = optional_time_ms("--at", at)
    # A write has the time of its node, which may be ahead of any other clock. So "now" excludes no timestamp.
    until_ms = sys.maxsize if until == "now" else optional_time_ms("--until", until)
    if delete and until is None:
        raise usage("--delete needs --until", "pass --until now to delete every key that the backup lacks")
    check_replaceable(file)
    with context.admin() as admin:
        topology = admin.topology()
    with opened(context, source, at_ms, identity) as (path, backup), temporary_database() as database:
        header = backup.header
        _check_backup(header, path, from_cluster or topology.cluster_id, until_ms)
        comparison = Comparison(database, selected, context.namespace)
        comparison.add_backup(_shown(context, "Reading the backup", backup), header.taken_ms)
        cuts = _Cuts(context, source, header, identity)
        later_ms = 0
        if until_ms is not None and until_ms < began_ms:
            later_ms = cuts.add_those_around(until_ms, comparison)
        deletes = cuts.deletes_of_own_delta(selected)
        live = read_snapshot(
            context,
            BeginBackupRequest(prefix=selected),
            lambda chunks: comparison.add_cluster(_shown(context, "Reading the cluster", chunks), _now_ms()),
        )
        if keyspace and not comparison.has_keyspace(keyspace):
            raise usage(
                f"neither the backup nor the cluster has a keyspace {keyspace}", "see kvctl etcd list"
            )
        changes = comparison.changes(len(live.cut), _now_ms(), until_ms, delete)
        keyspaces = comparison.live_keyspaces
        subject = Subject(live.cluster_id, live.generation, path, header.taken_ms, keyspaces, list(live.cut))
        write_plan(file, subject, changes)
    remarks = list(_remarks(until is not None, deletes, live.pending_eventual, topology))
    with open_plan(file) as plan:
        later = None if until is None else time_text(later_ms) if later_ms else "now"
        return _describe_plan(context, plan, file, comparison.counts, later, remarks)


def _now_ms() -> int:
    return int(time.time() * 1000)


def _remarks(
    has_until: bool, deletes: int, pending_eventual: int, topology: TopologyResponse
) -> Iterator[str]:
    """Yield what the plan cannot know. `deletes` counts those in the five seconds or so before the cut."""
    from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE

    if not has_until:
        yield "Keys that were deleted on purpose since the cut come back too."
    if deletes:
        yield (
            f"Warning: the cut already lacks {count_text(deletes, 'key')} that the cut before it has. If the "
            "accident had begun by then, choose an earlier --at with kvctl backup log."
        )
    unseen = [f"{count_text(pending_eventual, 'eventual write')} outside the log"] * bool(pending_eventual)
    unseen += [
        f"the eventual writes that {member.name} may hold"
        for member in topology.members
        if member.state != NODE_STATE_ACTIVE
    ]
    if unseen:
        yield (
            f"Warning: the plan cannot see {' and '.join(unseen)}, and supersedes those of its keys. To keep "
            "them, make the plan once kvctl health is green."
        )


def _check_backup(header: BackupHeader, path: str, cluster_id: str, until_ms: int | None) -> None:
    if header.cluster_id != cluster_id:
        raise CliError(
            ExitCode.REFUSED,
            "WRONG_CLUSTER",
            f"{path} is a backup of the cluster {header.cluster_id}, and not of {cluster_id}",
            f"check the source and the endpoints, or pass --from-cluster {header.cluster_id}",
        )
    if until_ms is not None and until_ms <= header.taken_ms:
        raise usage(
            f"--until {time_text(until_ms)} is not after the cut of {time_text(header.taken_ms)}",
            "pass a time before the accident as --at, and one after it as --until",
        )


class _Cuts:
    """Reads the other cuts that the source has of the backup's cluster and generation."""

    def __init__(self, context: Context, source: str, header: BackupHeader, identity: str | None) -> None:
        from kvcommon.backup_catalog import Catalog
        from kvcommon.backup_encryption import read_identities
        from kvcommon.backup_series import origin_of

        self._context = context
        self._taken_ms = header.taken_ms
        self._identities = read_identities(identity)
        cuts = [] if source == "-" else Catalog.of(source).cuts
        self._cuts = sorted(
            (cut for cut in cuts if cut.origin == origin_of(header)), key=lambda cut: cut.time_ms
        )

    def deletes_of_own_delta(self, prefix: bytes) -> int:
        """Count the keys with a prefix that were deleted just before the cut that is restored."""
        from kvcommon.backup_merge import open_files

        own = [cut for cut in self._cuts if cut.previous and cut.time_ms == self._taken_ms]
        with closing(open_files(own, self._identities)) as files:
            keys = (key for _, file in files for chunk in file for key in chunk.deleted_keys)
            return sum(key.startswith(prefix) for key in keys)

    def add_those_around(self, until_ms: int, comparison: Comparison) -> int:
        """Add what is known about the time around --until. Return the time of the next cut, or 0."""
        from kvcommon.backup_merge import open_files

        if earlier := [cut for cut in self._cuts if self._taken_ms < cut.time_ms <= until_ms]:
            self._add(earlier[-1], "Reading the cut before --until", comparison.add_earlier_cut)
        else:
            comparison.add_earlier_cut(None)
        later = [cut for cut in self._cuts if cut.time_ms >= until_ms]
        if not later:
            return 0
        state = self._add(later[0], "Reading the cut after --until", comparison.add_later_cut)
        deltas = [cut for cut in later[1:] if cut.previous]
        with (
            closing(open_files(deltas, self._identities)) as files,
            track_progress(
                "Reading the later changes", "delta", self._context.as_json, is_logged=True
            ) as progress,
        ):
            for done, (_, file) in enumerate(files):
                comparison.add_later_delta(file, overlaps=not done and file.header.since != state.cut)
                progress.advance_to(done + 1, len(deltas))
        return later[0].time_ms

    def _add(self, cut: Cut, action: str, add: Callable[[Iterable[BackupChunk]], None]) -> BackupHeader:
        from kvcommon.backup_merge import open_cut

        with open_cut(cut, self._identities, lambda done, total: None) as backup:
            add(_shown(self._context, action, backup))
            return backup.header


def _shown(context: Context, action: str, chunks: Iterable[BackupChunk]) -> Iterator[BackupChunk]:
    with track_progress(action, "key", context.as_json, is_logged=True) as progress:
        for chunk in chunks:
            progress.advance_to(progress.number + len(chunk.keys))
            yield chunk


def _describe_plan(
    context: Context, plan: PlanFile, file: Path, counts: Counter[str], later: str | None, remarks: list[str]
) -> Result:
    """Show a plan. `later` is the first known time after --until, or None without that option."""
    from kvctl.recovery.application import is_atomic
    from kvctl.recovery.comparison import CHANGED_SINCE, DELETED_NEAR_END

    actions = Counter(change.action for change in plan.changes(State.PLANNED))
    reasons = plan.reasons(State.KEPT)
    atomic = is_atomic(plan)
    totals = ", ".join(f"{actions[action]:,} to {action}" for action in ("create", "change", "delete"))
    parts: list[Part] = [
        f"The backup is the cut of {time_text(plan.subject.taken_ms)}.",
        *_listed(context, plan, file, "To restore", State.PLANNED),
        *_listed(context, plan, file, "Kept as they are", State.KEPT),
        f"{totals}; {reasons.total():,} kept, {counts['equal']:,} equal, "
        f"{counts['newer']:,} newer than the backup",
    ]
    if reasons[CHANGED_SINCE] and later is None:
        parts.append("To undo changed values too, pass the end of the accident as --until.")
    if doubtful := reasons[DELETED_NEAR_END]:
        parts.append(
            f"To restore {count_text(doubtful, 'key')} with no known time of deletion, pass --until {later}. "
            "That also undoes every other change up to then."
        )
    parts += remarks
    if not actions:
        parts.append(
            "There is nothing to restore. If keys are missing, check --prefix, or choose an earlier --at."
        )
    else:
        parts.append(
            "The plan is atomic. Keys outside it stay as they are, even if a transaction wrote both."
            if atomic
            else "The plan is not atomic: clients see the keys change in many transactions."
        )
        parts += [SIDE_EFFECTS, verbatim(f"To proceed, run: kvctl restore apply {shlex.quote(str(file))}")]
    data = {
        "plan": str(file),
        "source": plan.subject.source,
        "taken_ms": plan.subject.taken_ms,
        **{action: actions[action] for action in ("create", "change", "delete")},
        "kept": reasons.total(),
        "equal": counts["equal"],
        "newer": counts["newer"],
        "is_atomic": atomic,
        "remarks": remarks,
    }
    return Result(data, parts)


def _listed(context: Context, plan: PlanFile, file: Path, title: str, state: State) -> Iterator[Part]:
    """Yield a table of the first keys with a state, and the command that lists all of them."""
    total = plan.counts()[state]
    if not total:
        return
    last = "action" if state is State.PLANNED else "reason"
    rows = [
        (
            context.encoding.encode(change.key.removeprefix(context.namespace)),
            _value_text(context, change.before, change.before_expires_ms),
            _value_text(context, change.after, change.after_expires_ms),
            change.reason or change.action,
        )
        for change in islice(plan.changes(state), SHOWN_KEYS_MAX)
    ]
    seen = "before" if state is State.CONFLICT else "cluster"
    yield Table(("key", seen, "backup", last), rows, title, data=f"key {seen} backup")
    if total > len(rows):
        yield verbatim(
            f"and {total - len(rows):,} more; see kvctl restore show {shlex.quote(str(file))} --state {state}"
        )


def _value_text(context: Context, value: bytes | None, expires_ms: int) -> str:
    if value is None:
        return "(missing)"
    text = context.encoding.encode(value[:SHOWN_VALUE_SIZE_BYTES_MAX])
    return text + "…" * (len(value) > SHOWN_VALUE_SIZE_BYTES_MAX) + " (expires)" * bool(expires_ms)


@command(group, "apply", takes_bytes=True, timeout=OperationTimeout)
def apply_(
    context: Context,
    file: PlanArgument = DEFAULT_PLAN,
    reverse: Annotated[bool, typer.Option("--reverse", help="Undo what this plan has written.")] = False,
    accept_unchecked: Annotated[
        bool,
        typer.Option(
            "--accept-unchecked", help="Write keys even if no node knows what clients have done to them."
        ),
    ] = False,
) -> Result:
    """Write the keys of a plan, except those that have changed since it was made.

    The command lists such conflicts, and then exits with code 3. It also does so if it cannot check a key.
    It records its progress in the plan, so it can be repeated after a failure or an interruption.
    """
    from kvctl.recovery.application import CHANGED_SINCE_RESTORE, TO_APPLY, TO_REVERSE, Application
    from kvctl.recovery.deletions import Deletions
    from kvctl.remote.backup_stream import read_snapshot
    from kvctl.remote.store import open_client

    states = TO_REVERSE if reverse else TO_APPLY
    with open_plan(file) as plan:
        _check_namespace(context, plan, file)
        _check_cluster(context, plan.subject, file)
        total = sum(plan.counts()[state] for state in states)
        try:
            with (
                open_client(context, whole_cluster=True) as client,
                track_progress(
                    "Reversing" if reverse else "Restoring", "key", context.as_json, is_logged=True
                ) as progress,
            ):
                deletions = Deletions(plan, client, partial(read_snapshot, context))
                application = Application(plan, client, deletions, accept_unchecked)
                application.run(states, lambda done: progress.advance_to(done, total))
        except CliError as failure:
            advice = "" if failure.code is ExitCode.OUTCOME_UNKNOWN else failure.hint
            failure.hint = "; ".join(filter(None, (advice, "repeat the command to continue")))
            raise
        counts = plan.counts()
        withheld = application.count_withheld(states)
        in_doubt = plan.count_written_unchecked(states)
        remarks = list(_unchecked_remarks(plan, withheld, in_doubt))
        # A key that was never restored needs no reversal.
        conflicts = plan.reasons(State.CONFLICT)
        failed = conflicts[CHANGED_SINCE_RESTORE] if reverse else conflicts.total()
        title = "Conflicts, which were not written"
        parts = list(_listed(context, plan, file, title, State.CONFLICT)) if failed else []
    written = application.written
    summary = f"{'reversed' if reverse else 'restored'}  {count_text(written, 'key')}"
    earlier = counts[State.REVERSED if reverse else State.RESTORED] - written
    others = (
        (earlier, "written earlier"),
        (counts[State.MATCHES], "already equal"),
        (failed, "in conflict"),
        (withheld, "unchecked and not written"),
        (conflicts.total() - failed, "never restored"),
        (counts[State.KEPT], "kept as planned"),
    )
    parts.append("; ".join([summary, *(f"{count:,} {text}" for count, text in others if count)]))
    if failed and not reverse:
        parts.append("To compare the keys in conflict again, make a new plan, with another file as --plan.")
        if deleted := conflicts[DELETED_AGAIN]:
            parts.append(
                f"A new plan would also create {count_text(deleted, 'key')} that a client has deleted."
            )
    parts += remarks
    again = f"kvctl restore apply {shlex.quote(str(file))}"
    if unchecked := withheld + in_doubt:
        options = "--reverse --accept-unchecked" if reverse else "--accept-unchecked"
        parts.append(verbatim(f"To list them, run: kvctl restore show {shlex.quote(str(file))} --unchecked"))
        parts.append(verbatim(f"To accept them, run: {again} {options}"))
    if counts[State.RESTORED] and not reverse:
        parts.append(verbatim(f"To undo this, run: {again} --reverse"))
    data = {
        "written": written,
        **{state.value: counts[state] for state in State},
        "unchecked": unchecked,
        "remarks": remarks,
    }
    return Result(data, parts, ExitCode.COMPARE_FAILED if failed or unchecked else ExitCode.OK)


def _unchecked_remarks(plan: PlanFile, withheld: int, in_doubt: int) -> Iterator[str]:
    from kvctl.recovery.application import is_atomic

    if withheld:
        yield (
            f"The command has not written {count_text(withheld, 'key')}, which a client may have written or "
            "deleted meanwhile." + " The plan is atomic, so it has written no key." * is_atomic(plan)
        )
    if in_doubt:
        yield (
            f"The command could not follow a transaction, and found {count_text(in_doubt, 'key')} of it with "
            "the planned value. A client may have written that value, or have deleted the key just before."
        )
    if withheld or in_doubt:
        yield (
            "The nodes forget such changes after restarts or very many writes. If you accept these unchecked "
            "keys, those that a client has deleted on purpose come back too."
        )


def _check_namespace(context: Context, plan: PlanFile, file: Path) -> None:
    """Refuse a plan that reaches beyond the URL's namespace. A plan stores full keys."""
    if context.namespace and not all(each.key.startswith(context.namespace) for each in plan.changes(*State)):
        context.reject_namespace(f"{file} has keys outside it")


def _check_cluster(context: Context, subject: Subject, file: Path) -> None:
    """Refuse another cluster or generation, in which the plan's revisions and missing keys mean nothing."""
    from kvctl.remote.keyspaces import list_keyspaces

    with context.admin() as admin:
        live = admin.topology()
        keyspaces = {each.info.name for each in list_keyspaces(admin)} if subject.keyspaces else set()
    if (live.cluster_id, live.generation) != (subject.cluster_id, subject.generation):
        raise CliError(
            ExitCode.REFUSED,
            "WRONG_CLUSTER",
            f"{file} was made for the cluster {subject.cluster_id}, but this is "
            + (live.cluster_id if live.cluster_id != subject.cluster_id else "another one with that id"),
            "check the endpoints, or make a new plan",
        )
    if dropped := sorted({*subject.keyspaces} - keyspaces):
        message = f"the keyspace {dropped[0]} has been dropped since {file} was made"
        raise CliError(ExitCode.REFUSED, "KEYSPACE_ERROR", message, "make a new plan")


@command(group, "show", takes_bytes=True)
def show(
    context: Context,
    file: PlanArgument = DEFAULT_PLAN,
    state: Annotated[State | None, typer.Option("--state", help="Only the keys with this state.")] = None,
    unchecked: Annotated[
        bool, typer.Option("--unchecked", help="Only the keys that apply cannot check.")
    ] = False,
) -> Results:
    """List every key of a plan with its state and both values, one per line. This needs no cluster."""
    encoding = context.encoding
    with open_plan(file) as plan:
        _check_namespace(context, plan, file)
        for stored in plan.changes(*([state] if state else State)):
            if unchecked and stored.reason != UNCHECKED:
                continue
            change = stored._replace(key=stored.key.removeprefix(context.namespace))
            values = (change.before, change.after)
            shown = ("(missing)" if value is None else encoding.shorten(value) for value in values)
            cells = (change.state, change.action, encoding.encode(change.key), *shown, change.reason)
            yield Result(
                _change_json(context, change), [verbatim("\t".join(cells).rstrip("\t"))], is_line=True
            )


def _change_json(context: Context, change: Change) -> dict[str, Any]:
    field = context.encoding.json_field
    data: dict[str, Any] = {"state": change.state, "action": change.action, **field("key", change.key)}
    for name, value in (("cluster", change.before), ("backup", change.after)):
        data |= {name: None} if value is None else field(name, value)
    return data | {"reason": change.reason}
