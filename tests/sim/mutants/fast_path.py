"""Mutants that make the fast path respond differently from the slow path."""

from __future__ import annotations

from .mutant import Change, Mutant

FAST_PATH = "kvnode.api.fast_path"


def _mutant(name: str, description: str, module: str, old: str, new: str) -> Mutant:
    # Only the SDK's clients reach the fast path. Every run of `dates` has them.
    return Mutant(name, description, ("transactions", "dates", "leases"), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "fast-read-passes-locks",
        "A strong get does not wait for a transaction that has locked its key and may have committed.",
        FAST_PATH,
        "if self.replica.machine.transactions.locks and self.path.locks.blocks(",
        "if False and self.path.locks.blocks(",
    ),
    _mutant(
        "fast-session-read-does-not-wait",
        "A session get is served immediately from the local replica, like an eventual get.",
        FAST_PATH,
        "            if full.text or full.consistency not in (STRONG, EVENTUAL):\n",
        "            if full.consistency == kv_pb2.CONSISTENCY_SESSION:\n"
        "                full.consistency = EVENTUAL\n"
        "            if full.text or full.consistency not in (STRONG, EVENTUAL):\n",
    ),
    _mutant(
        "fast-put-ignores-acks",
        "An eventual put that requests several acks is acknowledged after the first.",
        FAST_PATH,
        "if full.acks > 1:",
        "if False:",
    ),
    _mutant(
        "fast-put-timeout-is-definite",
        "A put that is still in the log at its deadline gets the definite error of a read.",
        FAST_PATH,
        "return self.path.local.write_timeout_error(self.replica)",
        "return self.path.local.read_timeout_error(self.replica)",
    ),
    _mutant(
        "fast-batch-in-order-of-completion",
        "The results of a batch are returned in the order in which its operations finished.",
        "kvnode.api.responders",
        "self._results[number] = result",
        "self._results[-self._missing] = result",
    ),
)
