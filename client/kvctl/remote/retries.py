"""Repeats requests through elections, restarts and overloads, for commands that run for long."""

from __future__ import annotations

import time
from collections.abc import Callable

from kvctl.cli.errors import CliError, ExitCode

DELAY_S_MIN = 0.05
DELAY_S_MAX = 1.0
FIRST_CONTACT_PATIENCE_S = 1.0
"""The time for which a cluster that has never responded is tried again. It covers a reset connection."""


def is_transient(error: CliError) -> bool:
    """Return True if a later attempt of the same request may succeed."""
    if error.reason == "OUTCOME_UNKNOWN":
        return not error.metadata.get("kind")  # Otherwise, the keyspace has refused the last attempt.
    return error.code is ExitCode.UNAVAILABLE or error.reason in ("OVERLOADED", "SESSION_EXPIRED")


class Retrier:
    """Repeats the requests to one cluster for up to `patience_s` seconds after their first failure.

    A cluster that has never responded fails soon, because its address or credentials are probably wrong.
    """

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._has_responded = False

    def call[Response](
        self, send: Callable[[], Response], is_final: Callable[[CliError], bool] | None = None
    ) -> Response:
        """Return the result of `send`, which must be safe to repeat. `is_final` exempts further errors."""
        began = time.monotonic()
        failed_at = float("inf")
        delay_s = DELAY_S_MIN
        while True:
            try:
                response = send()
            except CliError as error:
                self._has_responded |= error.reason not in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
                now = time.monotonic()
                failed_at = min(failed_at, now)
                if self._has_responded:
                    deadline = failed_at + self._patience_s
                else:
                    deadline = min(failed_at + FIRST_CONTACT_PATIENCE_S, began + self._patience_s)
                may_retry = now < deadline and is_transient(error)
                if not may_retry or (is_final is not None and is_final(error)):
                    raise
                time.sleep(delay_s)
                delay_s = min(2 * delay_s, DELAY_S_MAX)
            else:
                self._has_responded = True
                return response
