"""Mutants of the fast path: requests that get another answer there than on the ordinary path."""

from __future__ import annotations

from .mutant import Change, Mutant

FAST_PATH = "kvnode.api.fast_path"


def _mutant(name: str, story: str, module: str, old: str, new: str) -> Mutant:
    # Only the SDK's clients reach the fast path. Every run of `dates` has them.
    return Mutant(name, story, ("transactions", "dates", "leases"), (Change(module, old, new),))


MUTANTS = (
    _mutant(
        "fast-read-passes-locks",
        "A strong get does not wait for a transaction that has locked its key and may have committed.",
        FAST_PATH,
        "if self.replica.machine.transactions.locks and self.way.local.locks.blocks(self.replica, self.request.key, outcome):",
        "if False:",
    ),
    _mutant(
        "fast-session-read-does-not-wait",
        "A session get is answered at once from the local replica, like an eventual one.",
        FAST_PATH,
        "            if full.text or full.consistency not in (STRONG, EVENTUAL):\n",
        "            if full.consistency == kv_pb2.CONSISTENCY_SESSION:\n"
        "                full.consistency = EVENTUAL\n"
        "            if full.text or full.consistency not in (STRONG, EVENTUAL):\n",
    ),
    _mutant(
        "fast-put-ignores-acks",
        "An eventual put that asks for several copies is acknowledged after the first.",
        FAST_PATH,
        "if full.acks > 1:",
        "if False:",
    ),
    _mutant(
        "fast-put-timeout-is-definite",
        "A put that is still in the log at its deadline gets the definite error of a read.",
        FAST_PATH,
        "return self.way.local.late_write(self.replica)",
        "return self.way.local.late_read(self.replica)",
    ),
    _mutant(
        "fast-batch-in-order-of-completion",
        "The results of a batch are returned in the order in which its operations finished.",
        "kvnode.api.responders",
        "self._results[number] = result",
        "self._results[-self._missing] = result",
    ),
)
