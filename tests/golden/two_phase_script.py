"""Golden script environment for two-phase commit on pure shards. See `script.py` for the format."""

from __future__ import annotations

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.codec.messages import DecideRequest, ForgetCommand, PrepareRequest, ResolveRequest
from kvnode.errors import KvnodeError
from kvnode.protocol.two_phase_commit.attempt import Outcome
from kvnode.protocol.two_phase_commit.locks import wounded_by
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.transaction_table import TransactionTable
from kvnode.transactions.split import ShardedTxn
from kvnode.types import Txn
from tests.golden.notation import select_messages
from tests.golden.pure_shards import Command, Message, PureShard, PureShards
from tests.golden.txn_drivers import PureAttempt, last_digit
from tests.golden.txn_notation import (
    STATES,
    format_apply_result,
    format_command,
    format_decision,
    format_outcome,
    format_part,
    format_txn_outcome,
    name_of,
    request,
)
from tests.support.messages import to_generated, to_library


class ScriptShards(PureShards):
    """Pure shards that print every event. The last digit of a key is its shard."""

    def __init__(self, shards: int) -> None:
        self.output: list[str] = []
        self.requests: dict[str, kv_pb2.RequestId] = {}
        super().__init__(shards)
        self._printed_state = [shard_facts(shard) for shard in self.shards]

    @classmethod
    def begin(cls, shards: str) -> ScriptShards:
        """Create the shards from a command such as `shards 2`."""
        return cls(int(shards))

    def emit(self, line: str) -> None:
        """Add a line to the output."""
        self.output.append(f"  {line}")

    # ---- event hooks -------------------------------------------------------------------------------------

    def on_sent(self, message: Message) -> None:
        """Print the message."""
        self.emit(describe(message))

    def on_applied(self, shard: PureShard, command: Command, result: ApplyResult) -> None:
        """Print the entry, its result, and the changes to the shard's state."""
        self.emit(
            f"{shard.number} applies {len(shard.log)}: {format_command(command)} "
            f"-> {format_apply_result(result)}"
        )
        before = self._printed_state[shard.number]
        now = shard_facts(shard)
        changes = [f"{what} {value}" for what, value in now.items() if before.get(what) != value]
        changes += [
            f"{what} {'free' if what.endswith(' locked by') else 'removed'}"
            for what in before
            if what not in now
        ]
        if changes:
            text = ", ".join(changes).replace(" locked by free", " free")
            self.emit(f"{shard.number}: {text}".replace(" blocks removed", " unblocked"))
        self._printed_state[shard.number] = now

    def on_waits(self, shard: PureShard, txn: Txn, holders: tuple[Txn, ...]) -> None:
        """Print the lock holders that the transaction waits for and those that it wounds."""
        wounded = wounded_by(txn, holders)
        text = f"{name_of(txn)} waits for {' '.join(map(name_of, holders))}"
        self.emit(
            f"{shard.number}: {text}" + f", and wounds {' '.join(map(name_of, wounded))}" * bool(wounded)
        )

    def on_outcome(self, attempt: PureAttempt, outcome: Outcome) -> None:
        """Print the result that the client receives."""
        self.emit(f"{attempt.name} replies: {format_outcome(outcome)}")

    def on_state_change(self, attempt: PureAttempt) -> None:
        """Print the coordinator's new state."""
        why = f" ({attempt.machine.reason})" if attempt.machine.reason else ""
        self.emit(f"{attempt.name}: {attempt.machine.state}{why}")

    # ---- transactions ------------------------------------------------------------------------------------

    def do_txn(self, name: str, *words: str) -> None:
        """Start a transaction, as in `txn t1 if a0=1 then a0=2 b1=3 else a0 as c.1`.

        A single-shard transaction needs no coordinator and is applied immediately.
        """
        words, client = self._client(words)
        body = request(words)
        if client is not None:
            body.request.CopyFrom(client)
        parts = ShardedTxn(to_generated(body), len(self.shards), last_digit)
        if len(parts.parts) > 1:
            self.coordinate(name, body)
        else:
            transact = replication_pb2.TransactCommand(part=to_library(parts.parts[parts.anchor]))
            self.apply(self.shards[parts.anchor], Command(transact=transact, request=client))

    def do_retry(self, old: str, new: str) -> None:
        """Start a new attempt of the same request, with the start timestamp of the old attempt."""
        first = self.attempts[old]
        self.coordinate(new, first.request, first)

    def do_resend(self, name: str) -> None:
        """Make the coordinator resend its unanswered requests."""
        self.attempts[name].resend()

    def do_timeout(self, name: str) -> None:
        """Make the coordinator stop waiting for the votes, or for the decision."""
        self.attempts[name].on_timeout()

    def do_crash(self, name: str) -> None:
        """Crash the coordinator."""
        self.attempts[name].alive = False

    def do_push(self, shard: str, name: str) -> None:
        """Make the shard push the transaction, as if it had been unresolved for too long."""
        self.push(int(shard), self.attempts[name].txn)

    # ---- other writes ------------------------------------------------------------------------------------

    def do_put(self, pair: str, *words: str) -> None:
        """Apply a strong put, as in `put a0=1 if 3 as c.2`."""
        words, client = self._client(words)
        key, _, value = pair.partition("=")
        put = replication_pb2.PutCommand(key=key.encode(), value=value.encode())
        if words:
            put.if_revision = int(words[1])
        self.apply(self.shards[last_digit(put.key, len(self.shards))], Command(put=put, request=client))

    def do_eventual(self, name: str, pair: str, base: str) -> None:
        """Sequence the eventual write NODE.INCARNATION.SEQUENCE, which was accepted at index `base`."""
        node, incarnation, sequence = name.split(".")
        key, _, value = pair.partition("=")
        write = replication_pb2.EventualWrite(
            node=node, incarnation=int(incarnation), sequence=int(sequence), hlc=self.clock()
        )
        write.key = key.encode()
        write.value = value.encode()
        write.base = int(base)
        self.apply(
            self.shards[last_digit(write.key, len(self.shards))],
            Command(sequence=replication_pb2.SequenceCommand(writes=[write])),
        )

    def _client(self, words: tuple[str, ...]) -> tuple[tuple[str, ...], kv_pb2.RequestId | None]:
        """Split off a trailing `as CLIENT.NUMBER`. The same name always gives the same request id."""
        if "as" not in words:
            return words, None
        at = words.index("as")
        name = words[at + 1]
        if name not in self.requests:
            client, number = name.split(".")
            self.requests[name] = kv_pb2.RequestId(
                session=client.encode(), sequence=int(number), started=self.clock()
            )
        return words[:at], self.requests[name]

    # ---- network and time --------------------------------------------------------------------------------

    def do_deliver(self, *words: str) -> None:
        """Deliver the selected messages in order."""
        for message in select_messages(self.network, words):
            self.deliver(message)

    def do_duplicate(self, *words: str) -> None:
        """Deliver the selected messages and keep them in the network as duplicates."""
        for message in select_messages(self.network, words):
            self.deliver(message, keep=True)

    def do_drop(self, *words: str) -> None:
        """Drop the selected messages."""
        for message in select_messages(self.network, words):
            self.drop(message)

    def do_settle(self) -> None:
        """Deliver messages until none is in flight."""
        while self.network:
            self.deliver(self.network[0])

    def do_sleep(self, milliseconds: str) -> None:
        """Advance the clock."""
        self.time_ms += int(milliseconds.removesuffix("ms"))

    # ---- shards ------------------------------------------------------------------------------------------

    def do_flush(self, shard: str) -> None:
        """Flush the shard's memtable to its store."""
        self.shards[int(shard)].flush()

    def do_restart(self, shard: str) -> None:
        """Restart the shard from its store and log. Requests that waited for locks must be resent."""
        flushed = len(self.shards[int(shard)].log) - self.restart(int(shard))
        replayed = len(self.shards[int(shard)].log) - flushed
        self.emit(f"{shard}: loads {flushed} entries from the store, replays {replayed}")
        assert shard_facts(self.shards[int(shard)]) == self._printed_state[int(shard)]

    def do_show(self, *names: str) -> None:
        """Print the state of the given shards, or of all shards."""
        for shard in self.shards:
            if not names or str(shard.number) in names:
                facts = ", ".join(
                    f"{what} {value}" for what, value in self._printed_state[shard.number].items()
                )
                self.emit(f"{shard.number}: log {len(shard.log)}; {facts or 'empty'}")


def shard_facts(shard: PureShard) -> dict[str, str]:
    """Return the shard's keys, transactions, locks, and blocked and superseded writes as printable facts."""
    machine = shard.machine
    transactions = shard.machine.transactions
    facts: dict[str, str] = {}
    for key, version in machine.rows.scan(b"", None):
        value = "deleted" if version.value is None else repr(version.value.decode())
        facts[key.decode()] = f"{value} at {version.revision}" + f" from {version.node}" * bool(version.node)
    facts |= transaction_facts(transactions)
    for key, holders in sorted(holders_of(transactions).items()):
        facts[f"{key} locked by"] = " ".join(holders)
    for key in sorted(machine.eventual.blocked.keys()):
        facts[f"{key.decode()} blocks"] = " ".join(
            f"{w.origin.node}.{w.origin.incarnation}.{w.sequence}"
            for w in machine.eventual.blocked.at_key(key)
        )
    for record in reversed(machine.eventual.superseded.latest()):
        origin = record.origin
        reason = kv_pb2.SupersededReason.Name(record.outcome.reason).removeprefix("SUPERSEDED_REASON_")
        facts[f"{origin.node}.{origin.incarnation}.{record.sequence}"] = (
            f"superseded at {record.revision}: {reason}"
        )
    return facts


def holders_of(transactions: TransactionTable) -> dict[str, list[str]]:
    """Return the names of the transactions that lock each key or prefix."""
    found: dict[str, list[str]] = {}
    for txn in sorted(transactions.prepared):
        locks = transactions.locks.held(txn)
        name = name_of(txn)
        for key in locks.writes:
            found.setdefault(key.decode(), []).append(name)
        for shared in (
            *(key.decode() for key in locks.reads),
            *(f"{interval.start.decode()}*" for interval in locks.ranges),
        ):
            found.setdefault(shared, []).append(f"{name} (shared)")
    return found


def transaction_facts(transactions: TransactionTable) -> dict[str, str]:
    """Return the state of each transaction that the shard retains, and its horizon."""
    facts = {name_of(txn): "PREPARED" for txn in transactions.prepared}
    for txn, end in transactions.unresolved_commits.items():
        facts[name_of(txn)] = (
            f"{format_txn_outcome(end)} (unresolved in {' '.join(map(str, end.unresolved))})"
        )
    facts |= {
        name_of(txn): f"{format_txn_outcome(end)} (early)" for txn, end in transactions.early_commits.items()
    }
    facts |= {name_of(txn): format_txn_outcome(end) for txn, end in transactions.ended.items()}
    if transactions.horizon:
        facts["horizon"] = format_time(transactions.horizon)
    return facts


def format_time(hlc: int) -> str:
    """Format a timestamp as milliseconds since the start of the script."""
    return str((hlc >> 16) - 1_000_000)


def describe(message: Message) -> str:
    """Format a message as one line of output."""
    body = message.request
    answer = to_library(message.answer)
    text = f"{message.source}->{message.to} {message.kind}"
    name = name_of(txn_of(body.transactions[0] if isinstance(body, ForgetCommand) else body.transaction))
    # Omit the transaction's name if its coordinator is the sender or the receiver.
    text += f" {name}" * (name not in (message.source, message.to))
    if isinstance(body, ForgetCommand):
        return text
    if answer is None:
        if isinstance(body, PrepareRequest):
            return f"{text} {format_part(to_library(body.part))}"
        decision = (
            format_decision(to_library(body))
            if isinstance(body, DecideRequest | ResolveRequest)
            else "or refuse"
        )
        return f"{text} {decision}"
    if isinstance(answer, KvnodeError):
        return f"{text} {answer.reason}"
    if isinstance(body, ResolveRequest):
        return text
    state = STATES.Name(answer.state).removeprefix("TRANSACTION_STATE_")
    if isinstance(body, PrepareRequest):
        if state == "PREPARED":
            return f"{text} yes at {answer.index}" + ", compare failed" * (not answer.matched)
        if answer.HasField("executed"):
            return f"{text} no: already executed"
        return f"{text} no: {state}" + f", horizon {format_time(answer.horizon)}" * bool(answer.horizon)
    return f"{text} {state}"
