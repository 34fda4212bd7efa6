"""The record of everything that a keyspace's clients have sent and received."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tests.sim.history import Outcome

from .model import show

WATCH = "Watch"
"""The method of a message on a watch stream. Its `client` names the stream."""
STRONG = "native strong write"
EVENTUAL = "native eventual write"
"""The methods of writes through the SDK. Their request is the equivalent `EtcdTxnRequest`."""


@dataclass(eq=False)
class Call:
    """One call, or one message of a watch stream. Times are ticks of a counter that all clients share."""

    client: str
    method: str
    request: Any
    invoked: int
    answered: int | None = None
    outcome: Outcome = Outcome.PENDING
    response: Any = None
    error: str = ""

    def __str__(self) -> str:
        request = "" if self.request is None else f" {show(self.request)}"
        result = f"{self.outcome} {self.error}" if self.response is None else show(self.response)
        return f"[{self.invoked}-{self.answered}, {self.client}] {self.method}{request} -> {result}"


class CallLog:
    """Keeps the calls in memory, in the order of their invocation."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.tick = 0

    def begin(self, client: str, method: str, request: Any) -> Call:
        """Record a request before it is sent."""
        self.tick += 1
        self.calls.append(Call(client, method, request, self.tick))
        return self.calls[-1]

    def end(self, call: Call, outcome: Outcome, response: Any = None, error: str = "") -> None:
        """Record the outcome as soon as it is known."""
        self.tick += 1
        call.answered = self.tick
        call.outcome = outcome
        call.response = response
        call.error = error
