"""Runs the checks of `kvnode doctor` in order, and prints the report.

The checks of the configuration, certificates and file system run first, while the process has a single
thread, because some of them fork to act as the service user. The network probes and the fsync measurement
then run concurrently, with timeouts. The remaining checks follow. Among them is the check of the WAL, which
needs the probes' results because it is skipped while the node is running.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvnode.config.settings import Config
from kvnode.config.sources import ConfigError
from kvnode.doctor import report
from kvnode.doctor.certificates import check_certificates
from kvnode.doctor.data_dir import check_contents
from kvnode.doctor.dependencies import check_software
from kvnode.doctor.filesystem import check_directory, check_file_system, check_space
from kvnode.doctor.finding import Finding, Severity, run_check, skipped
from kvnode.doctor.fsync_latency import check_fsync_latency_with_timeout
from kvnode.doctor.kernel_clock import check_kernel_clock
from kvnode.doctor.membership import check_reachability, check_running
from kvnode.doctor.peers import check_peers, cluster_of, is_member, probe_nodes
from kvnode.doctor.ports import check_ports, reachable
from kvnode.doctor.probe import ProbeOutcome
from kvnode.doctor.resources import check_files, check_memory
from kvnode.doctor.settings import check_invalid, check_readable, check_settings
from kvnode.doctor.target import Target, inspect_target

HEALTHY = 0
PROBLEMS = 1
INTERRUPTED = 130


def run_doctor(load: Callable[[], Config], config_path: str, uid: int | None, output: str) -> int:
    """Run all checks and print the report.

    Args:
        load: Loads the configuration.
        config_path: The configuration file, or empty.
        uid: The user that the node runs as, or None to detect it.
        output: "table" or "json".

    Returns:
        The exit code: 1 if a check found a problem, 130 if interrupted, and otherwise 0.
    """
    try:
        config = load()
    except ConfigError as error:
        findings = [*check_invalid(error), skipped("other checks", "they need a valid configuration")]
        return _print_report(findings, output, {"config": config_path}, config_path or "the configuration")
    target = inspect_target(config, config_path, uid)
    try:
        findings = check(target)
    except KeyboardInterrupt:
        return INTERRUPTED
    about = {
        "node": config.node.name,
        "cluster": config.cluster.id,
        "config": config_path,
        "user": target.user,
    }
    return _print_report(findings, output, about, config.node.name)


def check(target: Target) -> list[Finding]:
    """Run all checks and return their findings in the order of the report."""
    config = target.config
    local_findings = [
        *check_settings(config, target.config_path),
        *run_check("configuration", check_readable, target),
        *run_check("certificates", check_certificates, target),
        *run_check("data directory", check_directory, target),
        *run_check("disk space", check_space, target),
        *run_check("file system", check_file_system, target),
    ]
    own_probe, peer_probes, network_findings, fsync_findings = asyncio.run(_probe_all(target))
    is_running = bool(target.pid) or is_member(config, config.node.name, own_probe)
    cluster = cluster_of(config, peer_probes)
    return [
        *local_findings,
        *run_check("data format", check_contents, target, is_running, cluster),
        *check_running(target, own_probe, cluster),
        *check_reachability(config, {config.node.name: own_probe, **peer_probes}),
        *fsync_findings,
        *network_findings,
        *check_kernel_clock(config.clock.skew_ms_max),
        *run_check("open files", check_files, target),
        *run_check("memory", check_memory, target),
        *run_check("software", check_software, config.node.transport),
    ]


async def _probe_all(
    target: Target,
) -> tuple[ProbeOutcome, dict[str, ProbeOutcome], list[Finding], list[Finding]]:
    """Probe all nodes and measure the disk concurrently.

    Returns:
        The probe of this node, the probes of its peers by name, the findings about ports and peers, and the
        findings about fsync latency.
    """
    config = target.config
    addresses = {**config.cluster.addresses, config.node.name: reachable(config.node.listen)}
    with _progress(f"probing {len(addresses) - 1} peers and measuring fsync latency …"):
        fsync_check = asyncio.create_task(check_fsync_latency_with_timeout(target))
        peer_probes = await probe_nodes(config, addresses)
        own_probe = peer_probes.pop(config.node.name)
        network_findings = [*await check_ports(target, own_probe), *check_peers(config, peer_probes)]
        return own_probe, peer_probes, network_findings, await fsync_check


@contextmanager
def _progress(message: str) -> Iterator[None]:
    """Show a progress message while the block runs, if standard error is a terminal."""
    if not sys.stderr.isatty():
        yield
        return
    print(message, end="", flush=True, file=sys.stderr)
    try:
        yield
    finally:
        print("\r\x1b[K", end="", flush=True, file=sys.stderr)


def _print_report(findings: list[Finding], output: str, about: dict[str, str], title: str) -> int:
    try:
        if output == "json":
            print(report.as_json(findings, **about))
        else:
            report.show(findings, title, sys.stdout)
        sys.stdout.flush()
    except BrokenPipeError:
        # A reader such as `head` has exited. Discard the rest, or the flush at exit would fail too.
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stdout.fileno())
    return PROBLEMS if any(finding.severity is Severity.PROBLEM for finding in findings) else HEALTHY
