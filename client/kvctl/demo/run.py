"""Runs the demo's scenario against a local three-node cluster.

The demo applies a steady load and runs transfers between accounts. The cluster starts with one shard, which
the demo splits under that load, so that the transfers then cross shards. It kills the leader of the busiest
shard during a transfer and restarts it. It then writes to an isolated node twice: the first eventual write is
applied, and the second is superseded by a strong write. A new key on that node survives the expiry of another
key in its shard. Finally, the demo reads back every acknowledged write.

All printed numbers are measured during the run, and the demo fails if a claim cannot be verified.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import grpc
from rich.markup import escape

import kvclient
from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvcommon.hashing import shard_of
from kvcommon.transport import TRANSPORT_DEFAULT, async_channel
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import count_text
from kvctl.demo.checks import CONVERGENCE_TIMEOUT_S, NODE_TIMEOUT_S, POLL_INTERVAL_S, Checks
from kvctl.demo.load import BUSY_TAG, Latencies, Load, longest_gap_s
from kvctl.demo.narrator import Narrator, format_seconds
from kvctl.demo.transfers import SUCCESS, TELLERS, Transfers
from kvctl.playground.cluster import Playground, PlaygroundError, free_base_port
from kvctl.playground.files import PlaygroundFiles

NODES = 3
SHARDS = 8
"""The number of shards after the split."""
RATE = 50.0
"""The rate of the load, in operations per second.

The nodes and the client share the machine, and may be pure Python. The rate must leave most of two cores
idle, or the latencies would only show the time spent in queues.
"""
WARM_UP_S = 1.0
"""The time in which the client connects and the leaderships settle. It belongs to no latency table."""
STEADY_S = 4.0
DOWN_S = 3.0
"""The time for which the killed node stays down."""
AFTER_S = 2.0
NEW_KEY = b"order"
EXPIRING_KEY = b"cache{order}"
"""A key whose hash tag places it in the shard of `NEW_KEY`."""
TTL_S = 2.0


class Demo:
    """One run of the demo's scenario."""

    def __init__(self, playground: Playground, narrator: Narrator, transport: str = "") -> None:
        self.playground = playground
        self.narrator = narrator
        self.figures: dict[str, Any] = {}
        """The measurements of the run, which --json writes to a file."""
        self.transport = transport or TRANSPORT_DEFAULT
        self.checks = Checks(playground)
        self.shards = 0
        self.killed_at = 0.0
        self.victim_shards = set[int]()

    async def run(self) -> None:
        """Run all steps in order."""
        await self.start()
        async with kvclient.connect(f"{self.playground.uri}?transport={self.transport}") as client:
            load = Load(client, RATE)
            transfers = Transfers(client)
            await transfers.open(SHARDS)
            running = asyncio.gather(load.run(), transfers.run())
            try:
                await self.serve(load)
                await self.split(load)
                during_crash = await self.crash(client, load, transfers)
            finally:
                load.stop()
                transfers.stop()
                await running
            self.crash_report(load, during_crash)
            await self.audit(transfers)
            await self.isolated(client)
            await self.supersede(client)
            await self.verify(client, load)

    def _elapsed(self, figure: str, began: float) -> str:
        """Record the seconds since `began` under the name `figure`, and return them as bold text."""
        seconds = time.monotonic() - began
        self.figures[figure] = round(seconds, 4)
        return f"[bold]{format_seconds(seconds)}[/]"

    # The steps.

    async def start(self) -> None:
        """Start the nodes and wait until the cluster is ready."""
        narrator = self.narrator
        narrator.chapter("Start three nodes")
        began = time.monotonic()
        with narrator.waiting("starting …"):
            await asyncio.to_thread(self.playground.up)
        took = self._elapsed("start_s", began)
        for node in self.playground.nodes:
            narrator.fact(f"{node.name}  [bold]{node.address}[/]  pid {node.pid}")
        self.shards = await asyncio.to_thread(self.playground.current_shards)
        narrator.fact(
            f"The cluster is ready after {took}. It has {count_text(self.shards, 'shard')} with {NODES} "
            "replicas and an elected leader."
        )

    async def serve(self, load: Load) -> None:
        """Let the load run without failures, and report its latencies and the longest gap between writes."""
        self.narrator.chapter("Run a steady load of strong and eventual puts and gets")
        self.narrator.fact(
            f"The async SDK sends {RATE:.0f} operations per second (open loop). "
            "Half of the strong puts have the same hash tag, which keeps their shard busy."
        )
        with self.narrator.waiting("running the load …"):
            await asyncio.sleep(WARM_UP_S)
            healthy = load.begin_phase()
            await asyncio.sleep(STEADY_S)
        load.begin_phase()
        acks = [ack.at for ack in load.ledger.acks if ack.busy]
        now = time.monotonic()
        gap = longest_gap_s(acks, now - STEADY_S, now)
        self.figures["steady_gap_s"] = round(gap, 4)
        self.narrator.fact(
            f"{len(load.ledger.strong):,} strong and {len(load.ledger.eventual):,} eventual puts were "
            "acknowledged. The longest gap between writes on the busy shard was "
            f"[bold]{format_seconds(gap)}[/]."
        )
        await load.wait_for_issued()
        self._latency_table("healthy", healthy, "while all nodes are healthy")

    async def split(self, load: Load) -> None:
        """Split the shards under the load, and report how long that has interrupted writes."""
        narrator = self.narrator
        narrator.chapter(f"Split into {SHARDS} shards under load, as kvctl split does")
        if self.shards == SHARDS:
            narrator.fact("An earlier run in this directory has already split the cluster.")
            return
        failures_before = load.ledger.failures.total()
        began = time.monotonic()
        with narrator.waiting("splitting …"):
            await asyncio.to_thread(self.checks.split, SHARDS)
        took = self._elapsed("split_s", began)
        with narrator.waiting("running the load …"):
            await asyncio.sleep(WARM_UP_S)
        gap = longest_gap_s([ack.at for ack in load.ledger.acks], began, time.monotonic())
        await load.wait_for_issued()
        failures = load.ledger.failures.total() - failures_before
        self.shards = await asyncio.to_thread(self.playground.current_shards)
        self.figures |= {"split_gap_s": round(gap, 4), "split_failures": failures}
        narrator.claim(
            self.shards == SHARDS and not failures,
            f"the cluster has {count_text(self.shards, 'shard')} after {took}, "
            f"and [bold]{failures or 'no'} operations failed[/]",
        )
        narrator.fact(
            f"The longest gap between strong writes was [bold]{format_seconds(gap)}[/]. "
            "The two accounts of each transfer are now on different shards."
        )

    def _latency_table(self, phase: str, latencies: Latencies, when: str) -> None:
        """Print the latencies of one phase, and record them under the name `phase`."""
        rows = latencies.rows()
        self.figures[f"latency_{phase}"] = [row._asdict() for row in rows]
        self.narrator.fact(f"Latencies {when}, measured from each operation's scheduled start:")
        self.narrator.latencies(rows)

    async def crash(self, client: kvclient.AsyncClient, load: Load, transfers: Transfers) -> Latencies:
        """Kill the leader of the busy shard during transfers, then restart it and wait for it to catch up.

        Returns:
            The latencies of the operations that began from the crash on.
        """
        narrator = self.narrator
        playground = self.playground
        topology = await asyncio.to_thread(self.checks.topology)
        location = await client.locate(f"load/{BUSY_TAG}/")
        victim = next(member.name for member in topology.members if member.address == location.leader)
        led = sorted(shard.shard for shard in topology.shards if shard.leader == victim)
        self.victim_shards = set(led)
        narrator.chapter(f"Crash {victim}, the leader of the busy shard, with kill -9 during transfers")
        await transfers.burst()
        latencies = load.begin_phase()
        self.killed_at = time.monotonic()
        playground.kill(victim)
        self.figures |= {"victim": victim, "busy_shard": location.shard, "shards_led": led}
        narrator.fact(f"{victim} led shards {', '.join(map(str, led))}. The busy shard is {location.shard}.")
        with narrator.waiting("electing new leaders …"):
            await asyncio.sleep(DOWN_S)
        location = await client.locate(f"load/{BUSY_TAG}/")
        leader = next(
            (member.name for member in topology.members if member.address == location.leader), "no node"
        )
        narrator.claim(leader not in (victim, "no node"), f"{leader} now leads the busy shard")

        narrator.chapter(f"Restart {victim}")
        began = time.monotonic()
        with narrator.waiting(f"starting {victim} …"):
            await asyncio.to_thread(playground.start, victim)
        took = self._elapsed("restart_s", began)
        behind = await asyncio.to_thread(self.checks.entries_behind, victim)
        narrator.fact(f"{victim} responded after {took}, {behind:,} log entries behind the leaders.")
        with narrator.waiting(f"waiting for {victim} to catch up …"):
            caught_up_s = await asyncio.to_thread(self.checks.catch_up, victim)
        self.figures |= {"entries_behind": behind, "caught_up_s": caught_up_s and round(caught_up_s, 4)}
        if caught_up_s is None:
            narrator.claim(False, f"{victim} did not catch up with the leaders")
        else:
            took = f"[bold]{format_seconds(caught_up_s)}[/]"
            narrator.claim(True, f"{victim} caught up with the leaders in {took} while under load")
        with narrator.waiting("running the load …"):
            await asyncio.sleep(AFTER_S)
        return latencies

    def crash_report(self, load: Load, latencies: Latencies) -> None:
        """Report how long the crash interrupted writes, and how many operations failed."""
        ledger = load.ledger
        until = min(time.monotonic(), self.killed_at + DOWN_S)
        groups = {
            "busy": [ack.at for ack in ledger.acks if ack.busy],
            "others_of_victim": [
                ack.at for ack in ledger.acks if not ack.busy and ack.shard in self.victim_shards
            ],
        }
        survivors_led = len(self.victim_shards) < self.shards
        if survivors_led:
            groups["led_by_survivors"] = [
                ack.at for ack in ledger.acks if ack.shard not in self.victim_shards
            ]
        gaps = {name: longest_gap_s(times, self.killed_at, until) for name, times in groups.items()}
        self.figures |= {f"crash_gap_{name}_s": round(gap, 4) for name, gap in gaps.items()}
        self.figures["failures"] = dict(ledger.failures)
        self.narrator.chapter("Measure the impact of the crash")
        self.narrator.fact(
            f"The busy shard acknowledged no strong write for [bold]{format_seconds(gaps['busy'])}[/]. "
            f"Before the crash, its longest gap was {format_seconds(self.figures['steady_gap_s'])}."
        )
        if survivors_led:
            self.narrator.fact(
                "On the shards that the surviving nodes already led, the longest gap was "
                f"[bold]{format_seconds(gaps['led_by_survivors'])}[/]."
            )
        failed = ", ".join(f"{count} {reason}" for reason, count in ledger.failures.most_common()) or "none"
        self.narrator.fact(f"Failures among {load.issued:,} operations: [bold]{failed}[/].")
        self.figures |= {"operations": load.issued, "in_flight_peak": load.in_flight_peak}
        self._latency_table("crash", latencies, "from the crash until after the restart")

    async def audit(self, transfers: Transfers) -> None:
        """Verify that every transfer was atomic and succeeded, including those in flight during the crash."""
        book = transfers.completed
        wrong = transfers.wrong_sums
        others = Counter(transfer.outcome for transfer in book if transfer.outcome != SUCCESS)
        during_crash_s = [
            transfer.ended - self.killed_at
            for transfer in book
            if transfer.began <= self.killed_at < transfer.ended
        ]
        balanced = await self.checks.retry(transfers.balanced)
        self.figures |= {
            "transfers": len(book),
            "transfers_without_success": dict(others),
            "transfers_rejected": dict(transfers.rejections),
            "transfers_during_crash_s": [round(seconds, 4) for seconds in during_crash_s],
            "audits": transfers.audits,
            "audits_wrong": len(wrong),
        }
        self.narrator.chapter("Verify the transfers that ran throughout the split and the crash")
        sums = "the total never changed"
        if wrong:
            sums = f"{len(wrong)} saw a wrong total, such as {wrong[0]:,}"
        self.narrator.claim(
            balanced and not wrong,
            f"{transfers.audits:,} read-only transactions read all {2 * TELLERS} accounts: [bold]{sums}[/]"
            + ("" if balanced else "; the final balances do not match the acknowledged transfers"),
        )
        if others:
            outcome = ", ".join(f"{count} ended with {reason}" for reason, count in others.items())
        elif during_crash_s:
            outcome = (
                f"all succeeded, including {len(during_crash_s)} in flight during the crash, "
                f"which completed within [bold]{format_seconds(max(during_crash_s))}[/]"
            )
        else:
            outcome = "none was in flight during the crash"
        self.narrator.claim(
            bool(during_crash_s) and not others,
            f"{len(book):,} transfers, each a compare-and-set of two accounts: {outcome}",
        )

    async def isolated(self, client: kvclient.AsyncClient) -> None:
        """Show that an isolated node accepts an eventual write, which is applied once the others return."""
        narrator = self.narrator
        playground = self.playground
        isolated, *others = playground.names
        narrator.chapter(
            f"Pause {' and '.join(others)} with SIGSTOP: {isolated} is isolated but accepts eventual writes"
        )
        for name in others:
            playground.pause(name)
        try:
            async with async_channel(self.transport, playground.node(isolated).address) as channel:
                operation_id = await self._eventual_put_on(channel, isolated, b"isolated", b"hello")
                await self._strong_put_without_quorum(channel, isolated)
        finally:
            for name in others:
                playground.resume(name)
        resumed_at = time.monotonic()
        narrator.fact(f"Resumed {' and '.join(others)} with SIGCONT.")
        with narrator.waiting("converging …"):
            status = await self.checks.wait_for_outcome(client, operation_id)
        self.figures["isolated_state"] = state_name(status)
        took = self._elapsed("isolated_converged_s", resumed_at)
        value = await client.get(b"isolated")
        seen_s = time.monotonic() - resumed_at
        if narrator.claim(
            state_name(status) == "APPLIED" and value is not None and value.value == b"hello",
            f"the write is {state_name(status).lower()} after {took}, "
            f"and a strong read returns it after [bold]{format_seconds(seen_s)}[/]",
        ):
            assert value is not None
            narrator.fact(f"The write has revision {value.revision} in shard {value.served.shard}.")

    async def _eventual_put_on(
        self, channel: grpc.aio.Channel, isolated: str, key: bytes, value: bytes
    ) -> str:
        """Send an eventual put directly to one node and read it back there. Return its operation id."""
        stub = kv_pb2_grpc.KVStub(channel)
        began = time.monotonic()
        put: kv_pb2.PutResponse = await stub.Put(
            kv_pb2.PutRequest(key=key, value=value, consistency=kv_pb2.CONSISTENCY_EVENTUAL),
            timeout=NODE_TIMEOUT_S,
        )
        took = self._elapsed(f"{key.decode()}_accepted_s", began)
        self.narrator.fact(
            f"{isolated} wrote the eventual put {key.decode()} = {value.decode()!r} to disk "
            f"and acknowledged it after {took}."
        )
        get: kv_pb2.GetResponse = await stub.Get(
            kv_pb2.GetRequest(key=key, consistency=kv_pb2.CONSISTENCY_EVENTUAL), timeout=NODE_TIMEOUT_S
        )
        self.narrator.claim(
            get.found and get.value == value and get.tentative,
            f"an eventual read on {isolated} returns the value, marked as tentative",
        )
        return put.operation_id

    async def _strong_put_without_quorum(self, channel: grpc.aio.Channel, isolated: str) -> None:
        """Verify that a node without a quorum does not acknowledge a strong put."""
        stub = kv_pb2_grpc.KVStub(channel)
        began = time.monotonic()
        try:
            await stub.Put(kv_pb2.PutRequest(key=b"isolated/strong", value=b"?"), timeout=1.0)
            error_code = ""
        except grpc.aio.AioRpcError as error:
            error_code = error.code().name
        elapsed_s = time.monotonic() - began
        self.narrator.claim(
            bool(error_code),
            f"a strong put on {isolated} is not acknowledged without a quorum "
            f"({error_code or 'OK'} after {format_seconds(elapsed_s)})",
        )

    async def supersede(self, client: kvclient.AsyncClient) -> None:
        """Show that an eventual write loses to an unseen strong write, but not to another key's expiry."""
        narrator = self.narrator
        playground = self.playground
        isolated, *others = playground.names
        narrator.chapter("Partition again: an eventual write loses only to a write of the same key")
        await self.checks.retry(lambda: client.put(b"contested", b"before", timeout=NODE_TIMEOUT_S))
        await self.checks.retry(lambda: client.put(EXPIRING_KEY, b"x", ttl=TTL_S, timeout=NODE_TIMEOUT_S))
        was_served = await self._wait_for_expiring_key(isolated, is_found=True)
        for name in others:
            playground.kill(name)
        narrator.fact(
            f"Put {EXPIRING_KEY.decode()} with a TTL of {TTL_S:.0f} s, "
            f"and killed {' and '.join(others)} with kill -9."
        )
        async with async_channel(self.transport, playground.node(isolated).address) as channel:
            operation_id = await self._eventual_put_on(channel, isolated, b"contested", b"eventual")
            new_key_id = await self._eventual_put_on(channel, isolated, NEW_KEY, b"new")
        narrator.claim(
            was_served and await self._wait_for_expiring_key(isolated, is_found=False),
            f"{isolated} stops serving {EXPIRING_KEY.decode()} when its TTL ends, without a leader",
        )
        playground.pause(isolated)
        try:
            began = time.monotonic()
            with narrator.waiting(f"starting {' and '.join(others)} …"):
                await asyncio.gather(*(asyncio.to_thread(playground.start, name) for name in others))
                strong = await self.checks.retry(
                    lambda: client.put(b"contested", b"strong", timeout=NODE_TIMEOUT_S)
                )
            took = self._elapsed("majority_back_s", began)
            narrator.fact(
                f"Paused {isolated} and restarted {' and '.join(others)}. "
                f"Within {took}, they elected leaders and "
                f"committed contested = 'strong' as revision {strong.revision}."
            )
            await self._expire_on_majority(client, isolated, others)
        finally:
            playground.resume(isolated)
        resumed_at = time.monotonic()
        with narrator.waiting(f"resuming {isolated} …"):
            status = await self.checks.wait_for_outcome(client, operation_id)
        self.figures["contested_state"] = state_name(status)
        took = self._elapsed("contested_settled_s", resumed_at)
        value = await client.get(b"contested")
        outcome = state_name(status).lower()
        if status is not None:
            outcome += f" by revision {status.superseded_by} ({status.reason.name.lower().replace('_', ' ')})"
        narrator.claim(
            status is not None
            and state_name(status) == "SUPERSEDED"
            and status.superseded_by == strong.revision,
            f"{took} after {isolated} resumed, its write is {outcome}",
        )
        narrator.claim(
            value is not None and value.value == b"strong",
            "a strong read returns 'strong': the eventual write did not overwrite it",
        )
        await self.checks.wait_for_outcome(client, new_key_id)
        value = await client.get(NEW_KEY)
        narrator.claim(
            value is not None and value.value == b"new",
            f"a strong read returns {NEW_KEY.decode()} = 'new': it survived the expiry in its shard",
        )

    async def _wait_for_expiring_key(self, name: str, *, is_found: bool) -> bool:
        """Wait until an eventual read on one node finds or misses the key. Return False on a timeout."""
        request = kv_pb2.GetRequest(key=EXPIRING_KEY, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        async with async_channel(self.transport, self.playground.node(name).address) as channel:
            stub = kv_pb2_grpc.KVStub(channel)
            with self.narrator.waiting(f"reading {EXPIRING_KEY.decode()} on {name} …"):
                while time.monotonic() < deadline:
                    if (await stub.Get(request, timeout=NODE_TIMEOUT_S)).found == is_found:
                        return True
                    await asyncio.sleep(POLL_INTERVAL_S)
        return False

    async def _expire_on_majority(
        self, client: kvclient.AsyncClient, isolated: str, others: list[str]
    ) -> None:
        """Verify that the majority deletes the expiring key and archives its tombstone."""
        shard = shard_of(NEW_KEY, self.shards)
        with self.narrator.waiting(f"waiting for {EXPIRING_KEY.decode()} to expire …"):
            is_archived = await asyncio.to_thread(self.checks.wait_for_archived_tombstone, others, shard)
            value = await self.checks.retry(lambda: client.get(EXPIRING_KEY, timeout=NODE_TIMEOUT_S))
        self.narrator.claim(
            is_archived and value is None,
            f"{EXPIRING_KEY.decode()} has expired on the majority, "
            f"which remembers the deletion for {isolated}",
        )

    async def verify(self, client: kvclient.AsyncClient, load: Load) -> None:
        """Verify that no acknowledged write was lost and that all replicas agree."""
        narrator = self.narrator
        ledger = load.ledger
        narrator.chapter("Read back every acknowledged write")
        present = {
            item.key: item.value async for item in client.range(prefix="load/", timeout=CONVERGENCE_TIMEOUT_S)
        }
        for kind, acknowledged in (("strong", ledger.strong), ("eventual", ledger.eventual)):
            lost = [key for key, value in acknowledged.items() if present.get(key) != value]
            self.figures |= {f"{kind}_acknowledged": len(acknowledged), f"{kind}_lost": len(lost)}
            missing = f"{len(lost)} lost, such as {lost[0].decode()}" if lost else "none lost"
            narrator.claim(not lost, f"{len(acknowledged):,} {kind} puts acknowledged: [bold]{missing}[/]")
        applied = sum(present.get(key) == value for key, value in ledger.unknown.items())
        self.figures |= {
            "unknown": len(ledger.unknown),
            "unknown_applied": applied,
            "stale_strong_reads": len(ledger.stale_strong_reads),
        }
        if ledger.unknown:
            narrator.fact(
                f"{len(ledger.unknown)} strong puts raised OutcomeUnknown. Of these, {applied} were applied."
            )
        narrator.claim(
            not ledger.stale_strong_reads,
            f"{len(ledger.stale_strong_reads) or 'no'} strong reads missed an acknowledged write",
        )
        shards, seconds = await asyncio.to_thread(self.checks.wait_for_convergence, self.shards)
        self.figures |= {"shards_agreeing": shards, "agreement_s": round(seconds, 4)}
        narrator.claim(
            shards == self.shards,
            f"all replicas have the same state hash in {shards} of {self.shards} shards",
        )


def state_name(status: kvclient.WriteStatus | None) -> str:
    """Return the name of an eventual write's state, or "UNKNOWN" if no status was received."""
    return status.state.name if status is not None else "UNKNOWN"


def create_playground(directory: Path, base_port: int | None, transport: str) -> Playground:
    """Create or open the demo's cluster. A new cluster gets free ports unless `base_port` is given."""
    if base_port is None and not PlaygroundFiles(directory).exists():
        base_port = free_base_port(NODES)
    return Playground.create(directory, NODES, base_port, transport=transport or None)


def run_demo(
    *,
    json_path: Path | None = None,
    transport: str = "",
    directory: Path | None = None,
    base_port: int | None = None,
) -> None:
    """Run the demo and stop its cluster afterwards.

    Args:
        json_path: A file to write the claims and measurements to.
        transport: The gRPC implementation of the nodes and clients. Empty selects the default.
        directory: The directory for the cluster's files, which are then kept. By default, the demo uses a
            temporary directory and keeps it only after a failure.
        base_port: The port of the first node. By default, the demo picks free ports. A cluster that already
            exists in `directory` keeps its ports.

    Raises:
        CliError: A claim failed.
    """
    narrator = Narrator()
    narrator.title(
        "kvnode demo: a replicated key-value store under load and failures",
        f"{NODES} nodes run as separate processes on this machine. All numbers are measured during this run.",
    )
    cluster_dir = directory or Path(tempfile.mkdtemp(prefix="kvctl-demo-"))
    playground = create_playground(cluster_dir, base_port, transport)
    demo = Demo(playground, narrator, transport)
    is_interrupted = False
    try:
        asyncio.run(demo.run())
    except KeyboardInterrupt:
        is_interrupted = True
        raise
    except (kvclient.KvError, grpc.RpcError, PlaygroundError, CliError) as error:
        narrator.claim(False, f"the demo was aborted: {escape(str(error))}")
    finally:
        for node in playground.nodes:
            if node.state == "died":
                last_line = escape(playground.log_tail(node.name, 1))
                narrator.claim(False, f"{node.name} exited unexpectedly; its last log line:\n{last_line}")
        playground.down()
        if is_interrupted and directory is None:
            shutil.rmtree(cluster_dir)
        if json_path is not None:
            claims = [{"passed": ok, "claim": text} for ok, text in narrator.claims]
            figures = {
                "seconds": round(narrator.seconds, 3),
                "passed": narrator.passed,
                "claims": claims,
                **demo.figures,
            }
            json_path.write_text(json.dumps(figures, indent=2) + "\n")
    narrator.end()
    if not narrator.passed:
        raise CliError(
            ExitCode.PLAYGROUND,
            "CLAIM_FAILED",
            "the demo could not verify all of its claims",
            f"logs and data are in {cluster_dir}",
        )
    if directory is None:
        shutil.rmtree(cluster_dir)
