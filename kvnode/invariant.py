"""Assertions that halt the node when they fail.

A violated invariant means that the state in memory no longer matches the disk or the other nodes. Continuing
could lose or invent data, so the driver halts the node.
"""


class InvariantViolated(BaseException):
    """An invariant does not hold. Only the driver catches this, and then halts the node.

    It derives from `BaseException` so that `except Exception` cannot hide it.
    """


def invariant(condition: object, message: str, *values: object) -> None:
    """Raise `InvariantViolated` unless `condition` is true.

    Unlike `assert`, this also runs under `python -O`. `message % values` is formatted only on failure.
    """
    if not condition:
        raise InvariantViolated(message % values if values else message)
