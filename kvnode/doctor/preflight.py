"""The host checks of `kvnode config check`, which find what would keep `kvnode run` from starting.

They create nothing and contact no other node, so they are safe to run next to a running node.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator

from kvnode.config.settings import Config, ConfigError
from kvnode.doctor.data_dir import check_contents
from kvnode.doctor.filesystem import is_writable_directory, nearest_existing
from kvnode.doctor.finding import Severity
from kvnode.doctor.ports import bind
from kvnode.doctor.target import Target, as_user, inspect_target
from kvnode.security.tls_loader import load_port_tls, load_tls
from kvnode.startup_errors import cannot_listen
from kvnode.storage.directory import find_problem


def check_host(config: Config, *, with_certificates: bool) -> None:
    """Check the certificates, the listen addresses, the data directory and the span file.

    Args:
        config: A valid configuration.
        with_certificates: If true, load `security.credentials` and the files of the keyspaces' ports.

    Raises:
        ConfigError: The node would not start. The error has one message for each reason.
    """
    # Root checks on behalf of the service, which runs as the owner of the data directory. Other users check
    # for themselves.
    target = inspect_target(config, "", uid=os.geteuid() or None)
    problems = [*_data_directory_problems(target), *_address_problems(target), *_span_file_problems(target)]
    if with_certificates:
        try:
            load_tls(config)
            for keyspace in config.etcd.cert_file:
                load_port_tls(config, keyspace)
        except ConfigError as error:
            problems.extend(error.problems)
    if problems:
        raise ConfigError(problems)


def _data_directory_problems(target: Target) -> Iterator[str]:
    path = target.path
    if not os.path.lexists(path):
        parent = nearest_existing(path)
        if not is_writable_directory(parent):
            yield (
                f"the data directory {path} cannot be created: {parent} is not a directory that this user "
                "may write to; create the data directory, or correct node.data_dir"
            )
    elif problem := as_user(target.uid, lambda: find_problem(path)):
        yield problem
    else:
        for finding in check_contents(target, is_running=bool(target.pid)):
            if finding.severity is Severity.PROBLEM:
                yield f"{finding.found}. {finding.advice}"


def _address_problems(target: Target) -> Iterator[str]:
    config = target.config
    addresses = {"node.listen": config.node.listen, "metrics.listen": config.metrics.listen}
    addresses |= {f"etcd.listen.{keyspace}": listen for keyspace, listen in config.etcd.listen.items()}
    for setting, address in addresses.items():
        error = bind(address) if address else None
        # A node that holds the data directory is expected to hold its ports too.
        if error is not None and not (error.errno == errno.EADDRINUSE and target.pid):
            yield str(cannot_listen(address, setting, error))


def _span_file_problems(target: Target) -> Iterator[str]:
    if not target.config.tracing.file:
        return
    file = os.path.abspath(target.config.tracing.file)
    directory = os.path.dirname(file)
    if os.path.exists(file):
        is_writable = not os.path.isdir(file) and os.access(file, os.W_OK)
    elif os.path.exists(directory):
        is_writable = is_writable_directory(directory)
    else:
        # The node creates its data directory and that directory's ancestors before it opens the file.
        is_writable = os.path.commonpath([directory, target.path]) == directory
    if not is_writable:
        yield f"cannot write spans to {file}: create its directory, make it writable, or correct tracing.file"
