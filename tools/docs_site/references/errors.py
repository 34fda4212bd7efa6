"""Generates the tables of errors and exit codes."""

from __future__ import annotations

import inspect

from kvclient import errors as sdk_errors
from kvcommon.status import Failure, error_from
from kvctl.cli.errors import ExitCode, error_for_reason
from kvnode import errors
from kvnode.grpc_status import CODES
from kvnode.process import exit_codes
from tools.docs_site.references.text import attribute_docstrings, prose, table


def server_errors() -> str:
    """Return a row for each reason that a node sends, with the results in the SDK and in kvctl."""
    classes = [
        cls
        for cls in vars(errors).values()
        if inspect.isclass(cls) and issubclass(cls, errors.KvnodeError) and "reason" in vars(cls)
    ]
    rows = []
    for cls in sorted(classes, key=lambda cls: cls.reason):
        code = CODES[cls.code]
        raised = error_from(Failure(code, "", cls.reason, {}, None), is_write=True, key=None, node=None)
        meaning = "The node failed unexpectedly." if cls is errors.KvnodeError else _summary(cls)
        definite = "yes" if cls.definite else "no"
        rows.append(
            (f"`{cls.reason}`", f"`{code.name}`", definite, _link(type(raised)), _exit(cls.reason), meaning)
        )
    return table(("Reason", "gRPC code", "Definite", "Exception", "Exit code", "Meaning"), rows)


def exceptions() -> str:
    """Return a row for each exception of the SDK."""
    classes = [getattr(sdk_errors, name) for name in sdk_errors.__all__]
    rows = [
        (
            _link(cls),
            f"`{cls.default_reason}`",
            f"`{cls.default_code.name}`",
            "yes" if cls.default_definite else "no" if cls is sdk_errors.OutcomeUnknown else "varies",
            _summary(cls),
        )
        for cls in classes
    ]
    return table(("Exception", "Reason", "gRPC code", "Definite", "Meaning"), rows)


def kvctl_exit_codes() -> str:
    """Return a row for each exit code of `kvctl`."""
    meanings = attribute_docstrings(ExitCode)
    return table(("Code", "Meaning"), [(str(code.value), prose(meanings[code.name])) for code in ExitCode])


def kvnode_exit_codes() -> str:
    """Return a row for each exit code of `kvnode`."""
    meanings = attribute_docstrings(exit_codes)
    codes = {name: code for name, code in vars(exit_codes).items() if isinstance(code, int)}
    return table(("Code", "Meaning"), [(str(code), prose(meanings[name])) for name, code in codes.items()])


def _summary(cls: type) -> str:
    return prose(inspect.getdoc(cls).partition("\n\n")[0])


def _link(cls: type) -> str:
    return f"[`{cls.__name__}`](sdk/exceptions.md#kvclient.{cls.__name__})"


def _exit(reason: str) -> str:
    return str(error_for_reason(reason, "").code.value)
