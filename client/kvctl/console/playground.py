"""The controls of a playground: a sample load, and faults that let a new user watch a failover."""

from __future__ import annotations

import json
import random
import threading
import time
import tomllib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

from kvclient import Client, Increment, KvError
from kvctl.cli.errors import CliError, usage
from kvctl.cli.format_faults import ends_in, fault_text
from kvctl.cli.options import Context
from kvctl.playground.cluster import Node, Playground, PlaygroundError
from kvctl.remote.faults import FaultClient, disk_fault, link_fault
from kvctl.remote.store import open_client

LOAD_S_MAX = 600
LOAD_TIMEOUT_S = 10.0
LOAD_THREADS = 6
LOAD_PAUSE_S = 0.03
KEYS = 500
FAULT_S = 60
DELAY_MS = 150
HOT_KEY = "sample/stock/bestseller"


def _mixed_operation(client: Client, choose: random.Random) -> None:
    number = choose.randrange(KEYS)
    draw = choose.random()
    if draw < 0.5:
        client.get(f"sample/orders/{number:04}")
    elif draw < 0.8:
        order = {"customer": choose.randrange(100), "items": choose.randrange(1, 9), "state": "paid"}
        client.put(f"sample/orders/{number:04}", json.dumps(order))
    elif draw < 0.95:
        client.put(f"sample/sessions/{number:04}", choose.randbytes(16), ttl=60, consistency="eventual")
    else:
        payer = f"sample/accounts/{number:04}"
        client.txn().then(Increment(payer, -1), Increment(f"sample/accounts/{number + 1:04}", 1)).commit()


def _contended_operation(client: Client, choose: random.Random) -> None:
    cart = f"sample/carts/{choose.randrange(KEYS):04}"
    client.txn().then(Increment(HOT_KEY, -1), Increment(cart, 1)).commit()


class Load:
    """A few threads that repeat one operation until they are stopped, or for `LOAD_S_MAX` seconds."""

    def __init__(self, context: Context, operation: Callable[[Client, random.Random], None]) -> None:
        self._context = replace(context, timeout_option_s=LOAD_TIMEOUT_S)
        self._operation = operation
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self) -> None:
        if not self.is_running:
            self._stop.clear()
            self._thread = threading.Thread(target=self._run, name="console load", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        until = time.monotonic() + LOAD_S_MAX

        def work(client: Client) -> None:
            choose = random.Random()
            while not self._stop.wait(choose.uniform(0, 2 * LOAD_PAUSE_S)) and time.monotonic() < until:
                with suppress(KvError):  # Failures are what the user wants to watch.
                    self._operation(client, choose)

        with suppress(CliError), open_client(self._context, waits_for_cluster=True) as client:
            workers = [threading.Thread(target=work, args=[client], daemon=True) for _ in range(LOAD_THREADS)]
            for worker in workers:
                worker.start()
            for worker in workers:
                worker.join()


@dataclass(frozen=True, slots=True)
class NodeControls:
    """A node of the playground, with its active faults."""

    node: Node
    accepts_faults: bool
    faults: list[str]


class Controls:
    """Carries out the actions of the playground page, one at a time."""

    def __init__(self, context: Context) -> None:
        assert context.playground is not None
        self._context = context
        self._playground = Playground(context.playground)
        self._mutex = threading.Lock()
        self._paused: dict[str, int | None] = {}
        """The process id of each node that this console has paused and not resumed."""
        self.loads = {
            "mixed": Load(context, _mixed_operation),
            "contended": Load(context, _contended_operation),
        }

    def nodes(self) -> list[NodeControls]:
        """Return the state of each node."""
        found = []
        with FaultClient(timeout_s=0.3) as client:
            for node in self._playground.nodes:
                accepts = bool(tomllib.loads(node.config_path.read_text()).get("faults", {}).get("enabled"))
                faults = []
                if accepts and node.state == "running":
                    with suppress(CliError):
                        faults = [
                            f"{fault_text(one)}, {ends_in(one)} left" for one in client.active(node.address)
                        ]
                found.append(NodeControls(node, accepts, faults))
        return found

    def perform(self, action: str, target: str) -> None:
        """Apply an action to the node or the load that `target` names.

        Raises:
            CliError: The action is unknown, or a node has refused a fault.
            PlaygroundError: The node is unknown, or its process has not followed.
        """
        with self._mutex:
            self._perform(action, target)

    def close(self) -> None:
        """Resume the paused nodes, whose ports would otherwise accept calls forever, and stop the loads."""
        for name, pid in self._paused.copy().items():
            with suppress(PlaygroundError):
                if self._playground.node(name).pid == pid:
                    self._playground.resume(name)
        for load in self.loads.values():
            load.stop()

    def _perform(self, action: str, target: str) -> None:
        playground = self._playground
        signals: dict[str, Callable[[str], object]] = {
            "kill": playground.kill,
            "start": playground.start,
            "pause": playground.pause,
            "resume": playground.resume,
        }
        faults = {"slow-disk": disk_fault(delay_ms=DELAY_MS), "slow-link": link_fault(delay_ms=DELAY_MS)}
        if action in signals:
            node = playground.node(target)
            self._paused.pop(node.name, None)
            if action == "pause":
                self._paused[node.name] = node.pid
            signals[action](node.name)
        elif action in faults or action == "heal":
            address = playground.node(target).address
            with FaultClient(self._context.timeout_s) as client:
                if action == "heal":
                    client.heal(address)
                else:
                    client.inject(address, faults[action], FAULT_S)
        elif action == "start-load" and target in self.loads:
            self.loads[target].start()
        elif action == "stop-load" and target in self.loads:
            self.loads[target].stop()
        elif action == "enable-faults":
            Playground.create(playground.directory, settings={"faults.enabled": True})
            for node in playground.nodes:
                if node.state in ("running", "paused"):
                    playground.stop(node.name)
                    playground.start(node.name)
        else:
            raise usage(f"the playground has no action {action!r} for {target!r}")
