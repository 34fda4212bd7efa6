"""The `kvctl bench` command, which turns its options into a `Plan` and runs it with `kvctl.bench.run`."""

from __future__ import annotations

import math
import shlex
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.errors import usage
from kvctl.cli.options import (
    CLUSTER,
    Context,
    OperationTimeout,
    ReadConsistency,
    Results,
    Transport,
    WriteConsistency,
    app,
    command,
)
from kvctl.cli.output import Notice, Result

CLOSED_LOOP_CONCURRENCY = 64
"""The default --concurrency of a closed loop."""
OPEN_LOOP_CONCURRENCY = 1_024
"""The default --concurrency of an open loop."""
DURATION_S = 10.0
KEYS = 10_000
PREFIX = "bench/"
SAMPLE_RATIO = 0.01
KEYS_MAX = 100_000_000


class Arrivals(StrEnum):
    """The values of --arrivals."""

    POISSON = "poisson"
    EVEN = "even"


class Distribution(StrEnum):
    """The values of --distribution."""

    UNIFORM = "uniform"
    ZIPF = "zipf"
    LATEST = "latest"
    HOTSPOT = "hotspot"


# Each of these declares an option in one panel of the help.
_load_option = partial(typer.Option, rich_help_panel="Load")
_keys_option = partial(typer.Option, rich_help_panel="Keys and values")
_consistency_option = partial(typer.Option, rich_help_panel="Consistency")
_generator_option = partial(typer.Option, rich_help_panel="Load generator")
_results_option = partial(typer.Option, rich_help_panel="Results")


@command(app, "bench", panel=CLUSTER, timeout=OperationTimeout)
def bench(
    context: Context,
    rate: Annotated[
        float | None,
        _load_option(
            "--rate",
            min=0.001,
            max=1_000_000,
            metavar="N",
            help="Start N operations per second, even if earlier ones have not completed (open loop).",
        ),
    ] = None,
    concurrency: Annotated[
        int | None,
        _load_option(
            "--concurrency",
            min=1,
            max=100_000,
            metavar="N",
            help="Number of concurrent callers (default: 64). "
            "With --rate, the maximum number of operations in flight (default: 1024).",
        ),
    ] = None,
    arrivals: Annotated[
        Arrivals, _load_option("--arrivals", help="How operations are spaced in time with --rate.")
    ] = Arrivals.POISSON,
    duration: Annotated[
        float | None,
        _load_option(
            "--duration", metavar="SECONDS", help="How long to measure, such as 500ms or 2min (default: 10s)."
        ),
    ] = None,
    operations: Annotated[
        int | None,
        _load_option(
            "--operations",
            min=0,
            metavar="N",
            help="Stop after N operations instead of after --duration. With 0, only load or delete the keys.",
        ),
    ] = None,
    warmup: Annotated[
        float,
        _load_option("--warmup", min=0, metavar="SECONDS", help="How long to run the load before measuring."),
    ] = 1,
    mix: Annotated[
        str,
        _load_option(
            "--mix",
            metavar="KIND=SHARE,...",
            help="Relative shares of the operations read, write, delete, cas, txn and range.",
        ),
    ] = "read=90,write=10",
    keys: Annotated[int, _keys_option("--keys", min=1, max=KEYS_MAX, help="Number of distinct keys.")] = KEYS,
    distribution: Annotated[
        Distribution, _keys_option("--distribution", help="How operations choose their keys.")
    ] = Distribution.UNIFORM,
    zipf_theta: Annotated[
        float,
        _keys_option(
            "--zipf-theta", help="Skew of zipf and latest, from near 0 (uniform) to near 1 (a few hot keys)."
        ),
    ] = 0.99,
    value_size: Annotated[
        str,
        _keys_option(
            "--value-size",
            metavar="BYTES",
            help="Size of the values, or a range such as 64-4096 to choose from uniformly.",
        ),
    ] = "100",
    prefix: Annotated[
        str, _keys_option("--prefix", help="Prefix of the benchmark's keys. No other keys are touched.")
    ] = PREFIX,
    load: Annotated[bool, _keys_option("--load/--no-load", help="Write every key before the run.")] = True,
    clean: Annotated[
        bool, _keys_option("--clean", help="Delete the benchmark's keys after the run.")
    ] = False,
    seed: Annotated[int, _keys_option("--seed", help="Random seed for the operations, keys and values.")] = 1,
    read_consistency: Annotated[
        ReadConsistency, _consistency_option("--read-consistency", help="Consistency of reads and ranges.")
    ] = ReadConsistency.STRONG,
    max_staleness: Annotated[
        float | None,
        _consistency_option(
            "--max-staleness",
            min=0.001,
            metavar="SECONDS",
            help="Maximum staleness of bounded reads (default: 1).",
        ),
    ] = None,
    write_consistency: Annotated[
        WriteConsistency,
        _consistency_option("--write-consistency", help="Consistency of writes and deletes."),
    ] = WriteConsistency.STRONG,
    acks: Annotated[
        int | None,
        _consistency_option(
            "--acks", min=1, help="Number of replicas that must acknowledge an eventual write (default: 1)."
        ),
    ] = None,
    processes: Annotated[
        int,
        _generator_option(
            "--processes", min=1, max=256, help="Number of worker processes. Each can use one CPU core."
        ),
    ] = 1,
    clients: Annotated[
        int,
        _generator_option(
            "--clients",
            min=1,
            max=256,
            help="Number of SDK clients per process, each with its own connections.",
        ),
    ] = 1,
    transport: Annotated[
        Transport | None,
        _generator_option(
            "--transport", help="gRPC implementation of the clients (default: the URL's, or kvwire)."
        ),
    ] = None,
    hdr: Annotated[
        Path | None,
        _results_option(
            "--hdr",
            metavar="FILE",
            help="Write an HdrHistogram log to FILE, with one tag per kind of operation.",
        ),
    ] = None,
    interval: Annotated[
        float,
        _results_option(
            "--interval", metavar="SECONDS", help="Length of the intervals in --hdr and --timeline."
        ),
    ] = 1,
    traces: Annotated[
        Path | None,
        _results_option("--traces", metavar="FILE", help="Write client spans to FILE as OTLP JSON lines."),
    ] = None,
    sample_ratio: Annotated[
        float | None,
        _results_option(
            "--sample-ratio",
            min=0.0,
            max=1.0,
            metavar="SHARE",
            help="Fraction of the operations to trace with --traces (default: 0.01).",
        ),
    ] = None,
    timeline: Annotated[
        bool, _results_option("--timeline", help="Include the results of each interval. Needs -o json.")
    ] = False,
) -> Results:
    """Measure the throughput and latency of a cluster.

    By default, a fixed number of callers send requests as fast as the cluster responds, which measures
    throughput. With --rate, operations start on a fixed schedule, and latency is measured from the scheduled
    start to avoid coordinated omission. Ctrl-C stops the run early and prints the results so far.
    """
    from kvctl.bench.plan import Plan, check, parse_mix, parse_sizes

    if operations is not None and duration is not None:
        raise usage("--duration and --operations cannot be combined")
    if sample_ratio is not None and traces is None:
        raise usage("--sample-ratio needs --traces FILE")
    if timeline and not context.as_json:
        raise usage("--timeline needs -o json")
    uri = context.uri
    size_min, size_max = parse_sizes(value_size)
    plan = Plan(
        url=context.url,
        transport=transport.value if transport else uri.transport,
        timeout_s=context.timeout_s,
        rate=rate,
        arrivals=arrivals.value,
        concurrency=concurrency or (CLOSED_LOOP_CONCURRENCY if rate is None else OPEN_LOOP_CONCURRENCY),
        duration_s=math.inf if operations is not None else DURATION_S if duration is None else duration,
        operations=operations,
        warmup_s=warmup,
        processes=processes,
        clients=clients,
        mix=parse_mix(mix),
        keys=keys,
        distribution=distribution.value,
        zipf_theta=zipf_theta,
        value_size_bytes_min=size_min,
        value_size_bytes_max=size_max,
        read_consistency=read_consistency.value,
        max_staleness_s=max_staleness or (1.0 if read_consistency is ReadConsistency.BOUNDED else None),
        write_consistency=write_consistency.value,
        acks=acks,
        prefix=context.encoding.decode(prefix, "--prefix"),
        load=load,
        clean=clean,
        seed=seed,
        interval_s=interval,
        traces="" if traces is None else str(traces.absolute()),
        sample_ratio=SAMPLE_RATIO if sample_ratio is None else sample_ratio,
    )
    check(plan)

    from kvctl.bench.run import run

    was_measured = False
    for report in run(plan, hdr):
        was_measured = True
        yield report.to_result(timeline=timeline)
    if not clean and (load or was_measured):
        key_options = f" --keys {keys}" if keys != KEYS else ""
        key_options += f" --prefix {shlex.quote(prefix)}" if prefix != PREFIX else ""
        notice = (
            f"the keys {prefix}… were kept; to delete them: "
            f"kvctl bench --clean --no-load --operations 0{key_options}"
        )
        yield Result(parts=[Notice(notice, terminal_only=True)])
