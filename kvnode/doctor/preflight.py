"""The checks of `kvnode config check` that look at this host: what would make `kvnode run` refuse to start.

They create nothing and contact no other node, and they may run beside a running node.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator

from kvnode.config.settings import Config, ConfigError
from kvnode.doctor.data_dir import check_contents
from kvnode.doctor.filesystem import existing
from kvnode.doctor.finding import Severity
from kvnode.doctor.ports import bind
from kvnode.doctor.target import Target, as_user, look
from kvnode.security.tls_loader import load_tls
from kvnode.startup_errors import cannot_listen
from kvnode.storage.directory import obstacle


def check_host(config: Config, *, with_certificates: bool) -> None:
    """Check the certificates, the listen addresses, the data directory and the file for spans.

    Args:
        config: A valid configuration.
        with_certificates: Whether to load `security.credentials`.

    Raises:
        ConfigError: With one sentence for each reason why the node would not start.
    """
    # Root checks on behalf of the service, which runs as the owner of the data directory. Other users check for themselves.
    subject = look(config, "", uid=os.geteuid() or None)
    problems = [
        *_data_directory_problems(subject),
        *_address_problems(subject),
        *_span_file_problems(subject),
    ]
    if with_certificates:
        try:
            load_tls(config)
        except ConfigError as error:
            problems.extend(error.problems)
    if problems:
        raise ConfigError(problems)


def _data_directory_problems(subject: Target) -> Iterator[str]:
    path = subject.path
    if not os.path.lexists(path):
        parent = existing(path)
        if not _is_writable_directory(parent):
            yield (
                f"the data directory {path} cannot be created: {parent} is not a directory that this user may write to; "
                "create the data directory, or correct node.data_dir"
            )
    elif problem := as_user(subject.uid, lambda: obstacle(path)):
        yield problem
    else:
        for finding in check_contents(subject, is_running=bool(subject.pid)):
            if finding.level is Severity.PROBLEM:
                yield f"{finding.found}. {finding.advice}"


def _address_problems(subject: Target) -> Iterator[str]:
    config = subject.config
    for setting, address in (("node.listen", config.node.listen), ("metrics.listen", config.metrics.listen)):
        error = bind(address) if address else None
        # A node that holds the data directory is expected to hold its ports too.
        if error is not None and not (error.errno == errno.EADDRINUSE and subject.pid):
            yield str(cannot_listen(address, setting, error))


def _span_file_problems(subject: Target) -> Iterator[str]:
    if not subject.config.tracing.file:
        return
    file = os.path.abspath(subject.config.tracing.file)
    directory = os.path.dirname(file)
    if os.path.exists(file):
        is_writable = not os.path.isdir(file) and os.access(file, os.W_OK)
    elif os.path.exists(directory):
        is_writable = _is_writable_directory(directory)
    else:  # The node creates its data directory, and the directories above it, before it opens the file.
        is_writable = os.path.commonpath([directory, subject.path]) == directory
    if not is_writable:
        yield f"cannot write spans to {file}: create its directory, make it writable, or correct tracing.file"


def _is_writable_directory(path: str) -> bool:
    return os.path.isdir(path) and os.access(path, os.W_OK | os.X_OK)
