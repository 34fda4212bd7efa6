"""Mutants of the request path: the planner, the operations, and the calls that nodes relay to each other."""

from __future__ import annotations

from .mutant import Change, Mutant

PLANNER = "kvnode.routing.planner"

MUTANTS = (
    Mutant(
        "planner-ignores-prepared-writer",
        "The planner serves a read without waiting for a transaction that has locked its key and may have "
        "committed.",
        ("transactions", "dates", "leases"),
        (Change(PLANNER, "if locked_keys is not None:", "if False:"),),
    ),
    Mutant(
        "session-read-does-not-wait",
        "A session read is served immediately from the local replica, like an eventual read.",
        ("transactions", "dates", "leases"),
        (Change(PLANNER, " and session.is_served_by(replica, read.seen):", ":"),),
    ),
    Mutant(
        "eventual-write-ignores-acks",
        "An eventual write that requests several acks is acknowledged after the first.",
        ("transactions", "dates", "leases"),
        (Change("kvnode.routing.writes", "if acks <= 1:", "if True:"),),
    ),
    Mutant(
        "write-times-out-like-a-read",
        "A write that is still in the log at its deadline gets the definite error of a read.",
        ("transactions", "dates", "leases"),
        (
            Change(
                "kvnode.routing.operation",
                "is_read = self._awaited in (_READ_INDEX, _CONFIRMATION)",
                "is_read = True",
            ),
        ),
    ),
    Mutant(
        "batch-in-order-of-completion",
        "The results of a batch are returned in the order in which its operations finished.",
        ("transactions", "dates", "leases"),
        (
            Change(
                "kvnode.api.batch",
                "self._results[number] = result",
                "self._results[1 - self._missing] = result",
            ),
        ),
    ),
    Mutant(
        "read-joins-a-sent-read-index",
        "A follower's read shares a ReadIndex call that was sent before the read arrived, so it may miss a "
        "write that was acknowledged in between.",
        ("split-votes", "recovery", "calm", "mixed", "partitions"),
        (Change("kvnode.routing.read_index", "            or call.is_sent\n", ""),),
    ),
    Mutant(
        "sent-call-reported-as-refused",
        "A relay stream that breaks reports its calls as refused, although the peer may have started them.",
        ("crashes", "failover", "partitions", "mixed"),
        (Change("kvnode.peer.relay", "is_refused = error is None or not call.is_sent", "is_refused = True"),),
    ),
)
