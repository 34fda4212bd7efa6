"""The parameters of a benchmark run, and the parsing and validation of the options that set them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from kvctl.cli.errors import usage

KINDS = ("read", "write", "delete", "cas", "txn", "range")
"""The kinds of operations, in the order of the results table."""
ALIASES = {"get": "read", "put": "write", "del": "delete"}
"""Alternative names for --mix, as used by the SDK and the other commands."""
VALUE_SIZE_BYTES_MAX = 1536 * 1024
KEY_SIZE_BYTES_MAX = 4096
NUMBER_DIGITS = 8
INTERVAL_S_MIN = 0.05


@dataclass(frozen=True)
class Plan:
    """The complete parameters of a run. Rate, concurrency and operations are totals over all processes."""

    url: str
    """The cluster's URL. `transport` and `timeout_s` override its settings."""
    transport: str
    timeout_s: float
    """The timeout of one operation, including retries."""
    rate: float | None
    """The operations per second of an open loop, or None for a closed loop."""
    arrivals: str
    """The spacing of operations in an open loop: "poisson" or "even"."""
    concurrency: int
    """The maximum number of operations in flight. A closed loop always has this many."""
    duration_s: float
    """The length of the measurement. It is infinite if `operations` limits the run instead."""
    operations: int | None
    warmup_s: float
    processes: int
    clients: int
    """The number of SDK clients per process. Each has a connection to every node."""
    mix: Mapping[str, float]
    """The share of each kind of operation. The shares add up to 1."""
    keys: int
    distribution: str
    zipf_theta: float
    value_size_bytes_min: int
    value_size_bytes_max: int
    read_consistency: str
    max_staleness_s: float | None
    write_consistency: str
    acks: int | None
    prefix: bytes
    load: bool
    clean: bool
    seed: int
    interval_s: float
    traces: str
    """The path of the span file, or an empty string to disable tracing."""
    sample_ratio: float
    """The fraction of the operations that are traced."""

    @property
    def uri(self) -> str:
        """The URI to pass to `kvclient.connect`."""
        return f"{self.url}?timeout={self.timeout_s}&transport={self.transport}"

    @property
    def measures(self) -> bool:
        """False if the run only loads or deletes keys, because `operations` is 0."""
        return self.operations != 0

    def callers_of(self, index: int) -> int:
        """Return the number of callers in the worker with the given index."""
        return share(self.concurrency, self.processes, index)

    def operations_of(self, index: int) -> int | None:
        """Return the number of operations for a worker, or None if the run is limited by time."""
        return None if self.operations is None else share(self.operations, self.processes, index)

    def keys_of(self, index: int) -> range:
        """Return the numbers of the keys that a worker loads and deletes. Each key has exactly one worker."""
        return range(index, self.keys, self.processes)

    def key(self, number: int) -> bytes:
        """Return the key with the given number."""
        return b"%b%08d" % (self.prefix, number)  # The width must equal NUMBER_DIGITS.


def share(total: int, parts: int, index: int) -> int:
    """Return the size of part `index` when `total` is divided as evenly as possible into `parts`."""
    return total // parts + (index < total % parts)


def parse_mix(text: str) -> dict[str, float]:
    """Parse "read=90,write=10" into shares that add up to 1, or raise a usage error."""
    hint = "for example --mix read=90,write=10"
    weights: dict[str, float] = {}
    for part in text.split(","):
        name, equals, number = part.strip().partition("=")
        kind = ALIASES.get(name.strip(), name.strip())
        if kind not in KINDS:
            raise usage(f"--mix: {name.strip()!r} is not one of {', '.join(KINDS)}", hint)
        if kind in weights:
            raise usage(f"--mix lists {kind} twice")
        try:
            weight = float(number) if equals else 1.0
        except ValueError:
            weight = math.nan
        if not 0 <= weight < math.inf:
            raise usage(f"--mix: the share in {part.strip()!r} must be a non-negative number", hint)
        weights[kind] = weight
    total = sum(weights.values())
    if not total:
        raise usage("--mix: all shares are 0", hint)
    return {kind: weights[kind] / total for kind in KINDS if weights.get(kind)}


def parse_sizes(text: str) -> tuple[int, int]:
    """Parse "100" or "64-4096" into a minimum and a maximum size in bytes, or raise a usage error."""
    low, dash, high = text.replace(" ", "").partition("-")
    ends = (low, high if dash else low)
    if not all(end.isascii() and end.isdigit() and len(end) < 9 for end in ends):
        raise usage(
            f"--value-size: {text!r} is not a number of bytes or a range",
            "for example --value-size 100 or 64-4096",
        )
    size_min, size_max = (int(end) for end in ends)
    if size_min > size_max:
        raise usage(
            f"--value-size: the minimum {size_min} is greater than the maximum {size_max}",
            f"use --value-size {size_max}-{size_min}",
        )
    if size_max > VALUE_SIZE_BYTES_MAX:
        raise usage(f"--value-size: a value can have at most {VALUE_SIZE_BYTES_MAX} bytes (1.5 MiB)")
    return size_min, size_max


def check(plan: Plan) -> None:
    """Raise a usage error if the plan's parameters are out of range or conflict with each other."""
    if not plan.prefix or len(plan.prefix) + NUMBER_DIGITS > KEY_SIZE_BYTES_MAX:
        raise usage(
            f"--prefix has {len(plan.prefix)} bytes, but must have 1 to {KEY_SIZE_BYTES_MAX - NUMBER_DIGITS}"
        )
    if plan.duration_s <= 0 or plan.interval_s < INTERVAL_S_MIN:
        raise usage(f"--duration must be greater than 0, and --interval at least {INTERVAL_S_MIN:g} s")
    if math.isinf(plan.warmup_s + plan.interval_s):
        raise usage("--warmup and --interval must be finite")
    for name, total in (("--concurrency", plan.concurrency), ("--keys", plan.keys)):
        if total < plan.processes:
            raise usage(
                f"{name} {total} is less than --processes {plan.processes}",
                f"raise {name} or use fewer processes",
            )
    if plan.distribution in ("zipf", "latest") and not 0 < plan.zipf_theta < 1:
        raise usage(f"--zipf-theta {plan.zipf_theta:g} is not between 0 and 1", "YCSB uses 0.99")
    if "txn" in plan.mix and plan.keys < 2 * plan.processes:
        raise usage("--mix: txn needs two keys per process", f"use --keys {2 * plan.processes} or more")
    if plan.acks is not None and plan.write_consistency != "eventual":
        raise usage("--acks needs --write-consistency eventual", "strong writes wait for a majority")
    if plan.max_staleness_s is not None and plan.read_consistency != "bounded":
        raise usage("--max-staleness needs --read-consistency bounded")
