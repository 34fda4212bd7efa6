"""What must hold, or the node stops.

A broken invariant means that memory no longer says what the disk and the other nodes agreed on. Going on could lose or
invent data, so the driver halts the node; nobody else catches this.
"""


class InvariantViolated(BaseException):
    """Never caught outside the driver, which halts the node. A `BaseException`, so that no `except Exception` hides it."""


def invariant(condition: object, message: str, *values: object) -> None:
    """Demand `condition`; unlike `assert` it survives `python -O`. `values` are put into the message by `%`, and only if it
    fails."""
    if not condition:
        raise InvariantViolated(message % values if values else message)
