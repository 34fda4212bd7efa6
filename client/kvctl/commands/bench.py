"""The `kvctl bench` command, which turns its options into a `Plan` and runs it with `kvctl.bench.run`."""

from __future__ import annotations

import math
import shlex
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from kvctl.cli.errors import usage
from kvctl.cli.options import (
    CLUSTER,
    TIMEOUT_S,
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


LOAD = "Load"
WORK = "Keys and values"
CONSISTENCY = "Consistency"
GENERATOR = "Load generator"
RESULTS = "Results"


@command(app, "bench", panel=CLUSTER, timeout=OperationTimeout)
def bench(
    call: Context,
    rate: Annotated[
        float | None,
        typer.Option(
            "--rate",
            min=0.001,
            max=1_000_000,
            metavar="N",
            rich_help_panel=LOAD,
            help="Start N operations per second, even if earlier ones have not completed (open loop).",
        ),
    ] = None,
    concurrency: Annotated[
        int | None,
        typer.Option(
            "--concurrency",
            min=1,
            max=100_000,
            metavar="N",
            rich_help_panel=LOAD,
            help="Number of concurrent callers (default: 64). "
            "With --rate, the maximum number of operations in flight (default: 1024).",
        ),
    ] = None,
    arrivals: Annotated[
        Arrivals,
        typer.Option(
            "--arrivals", help="How operations are spaced in time with --rate.", rich_help_panel=LOAD
        ),
    ] = Arrivals.POISSON,
    duration: Annotated[
        str | None,
        typer.Option(
            "--duration",
            metavar="TIME",
            help="How long to measure, such as 500ms or 2min (default: 10s).",
            rich_help_panel=LOAD,
        ),
    ] = None,
    operations: Annotated[
        int | None,
        typer.Option(
            "--operations",
            min=0,
            metavar="N",
            help="Stop after N operations instead of after --duration. With 0, only load or delete the keys.",
            rich_help_panel=LOAD,
        ),
    ] = None,
    warmup: Annotated[
        str,
        typer.Option(
            "--warmup",
            metavar="TIME",
            help="How long to run the load before measuring.",
            rich_help_panel=LOAD,
        ),
    ] = "1s",
    mix: Annotated[
        str,
        typer.Option(
            "--mix",
            metavar="KIND=SHARE,...",
            help="Relative shares of the operations read, write, delete, cas, txn and range.",
            rich_help_panel=LOAD,
        ),
    ] = "read=90,write=10",
    keys: Annotated[
        int,
        typer.Option("--keys", min=1, max=KEYS_MAX, help="Number of distinct keys.", rich_help_panel=WORK),
    ] = KEYS,
    distribution: Annotated[
        Distribution,
        typer.Option("--distribution", help="How operations choose their keys.", rich_help_panel=WORK),
    ] = Distribution.UNIFORM,
    zipf_theta: Annotated[
        float,
        typer.Option(
            "--zipf-theta",
            help="Skew of zipf and latest, from near 0 (uniform) to near 1 (a few hot keys).",
            rich_help_panel=WORK,
        ),
    ] = 0.99,
    value_size: Annotated[
        str,
        typer.Option(
            "--value-size",
            metavar="BYTES",
            help="Size of the values, or a range such as 64-4096 to choose from uniformly.",
            rich_help_panel=WORK,
        ),
    ] = "100",
    prefix: Annotated[
        str,
        typer.Option(
            "--prefix",
            help="Prefix of the benchmark's keys. No other keys are touched.",
            rich_help_panel=WORK,
        ),
    ] = PREFIX,
    load: Annotated[
        bool, typer.Option("--load/--no-load", help="Write every key before the run.", rich_help_panel=WORK)
    ] = True,
    clean: Annotated[
        bool, typer.Option("--clean", help="Delete the benchmark's keys after the run.", rich_help_panel=WORK)
    ] = False,
    seed: Annotated[
        int,
        typer.Option("--seed", help="Random seed for the operations, keys and values.", rich_help_panel=WORK),
    ] = 1,
    read_consistency: Annotated[
        ReadConsistency,
        typer.Option(
            "--read-consistency", help="Consistency of reads and ranges.", rich_help_panel=CONSISTENCY
        ),
    ] = ReadConsistency.STRONG,
    max_staleness: Annotated[
        float | None,
        typer.Option(
            "--max-staleness",
            min=0.001,
            metavar="SECONDS",
            help="Maximum staleness of bounded reads (default: 1).",
            rich_help_panel=CONSISTENCY,
        ),
    ] = None,
    write_consistency: Annotated[
        WriteConsistency,
        typer.Option(
            "--write-consistency", help="Consistency of writes and deletes.", rich_help_panel=CONSISTENCY
        ),
    ] = WriteConsistency.STRONG,
    acks: Annotated[
        int | None,
        typer.Option(
            "--acks",
            min=1,
            help="Number of replicas that must acknowledge an eventual write (default: 1).",
            rich_help_panel=CONSISTENCY,
        ),
    ] = None,
    processes: Annotated[
        int,
        typer.Option(
            "--processes",
            min=1,
            max=256,
            help="Number of worker processes. Each can use one CPU core.",
            rich_help_panel=GENERATOR,
        ),
    ] = 1,
    clients: Annotated[
        int,
        typer.Option(
            "--clients",
            min=1,
            max=256,
            help="Number of SDK clients per process, each with its own connections.",
            rich_help_panel=GENERATOR,
        ),
    ] = 1,
    transport: Annotated[
        Transport,
        typer.Option("--transport", help="gRPC implementation of the clients.", rich_help_panel=GENERATOR),
    ] = Transport.KVWIRE,
    hdr: Annotated[
        Path | None,
        typer.Option(
            "--hdr",
            metavar="FILE",
            help="Write an HdrHistogram log to FILE, with one tag per kind of operation.",
            rich_help_panel=RESULTS,
        ),
    ] = None,
    interval: Annotated[
        str,
        typer.Option(
            "--interval",
            metavar="TIME",
            help="Length of the intervals in --hdr and --timeline.",
            rich_help_panel=RESULTS,
        ),
    ] = "1s",
    traces: Annotated[
        Path | None,
        typer.Option(
            "--traces",
            metavar="FILE",
            help="Write client spans to FILE as OTLP JSON lines.",
            rich_help_panel=RESULTS,
        ),
    ] = None,
    sample_ratio: Annotated[
        float | None,
        typer.Option(
            "--sample-ratio",
            min=0.0,
            max=1.0,
            metavar="SHARE",
            help="Fraction of the operations to trace with --traces (default: 0.01).",
            rich_help_panel=RESULTS,
        ),
    ] = None,
    timeline: Annotated[
        bool,
        typer.Option(
            "--timeline", help="Include the results of each interval. Needs -o json.", rich_help_panel=RESULTS
        ),
    ] = False,
) -> Results:
    """Measure the throughput and latency of a cluster.

    By default, a fixed number of callers send requests as fast as the cluster responds, which measures
    throughput. With --rate, operations start on a fixed schedule, and latency is measured from the scheduled
    start to avoid coordinated omission. Ctrl-C stops the run early and prints the results so far.
    """
    from kvctl.bench.plan import Plan, check, parse_duration, parse_mix, parse_sizes

    if operations is not None and duration is not None:
        raise usage("--duration and --operations cannot be combined")
    if sample_ratio is not None and traces is None:
        raise usage("--sample-ratio needs --traces FILE")
    if timeline and not call.as_json:
        raise usage("--timeline needs -o json")
    size_min, size_max = parse_sizes(value_size)
    plan = Plan(
        endpoints=tuple(call.endpoints),
        transport=transport.value,
        timeout_s=call.timeout_option_s or TIMEOUT_S,
        rate=rate,
        arrivals=arrivals.value,
        concurrency=concurrency or (CLOSED_LOOP_CONCURRENCY if rate is None else OPEN_LOOP_CONCURRENCY),
        duration_s=math.inf if operations is not None else parse_duration(duration or "10s", "--duration"),
        operations=operations,
        warmup_s=parse_duration(warmup, "--warmup"),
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
        prefix=call.encoding.decode(prefix, "--prefix"),
        load=load,
        clean=clean,
        seed=seed,
        interval_s=parse_duration(interval, "--interval"),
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
        key_options = f" --keys {keys}" * (keys != KEYS) + f" --prefix {shlex.quote(prefix)}" * (
            prefix != PREFIX
        )
        notice = (
            f"the keys {prefix}… were kept; to delete them: "
            f"kvctl bench --clean --no-load --operations 0{key_options}"
        )
        yield Result(parts=[Notice(notice, terminal_only=True)])
