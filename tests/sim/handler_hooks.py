"""Keeps the checks' wrappers on the handlers of a state machine, which a snapshot replaces."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.shard.state_machine import StateMachine


def on_each_load(machine: StateMachine, wrap_handlers: Callable[[], None]) -> None:
    """Call `wrap_handlers` now, and again after each reload of the state machine."""
    reload = machine.reload

    def reload_and_wrap() -> None:
        reload()
        wrap_handlers()

    machine.reload = reload_and_wrap  # type: ignore[method-assign]
    wrap_handlers()
