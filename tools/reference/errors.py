"""Generates the lists of errors and exit codes."""

from __future__ import annotations

import inspect

from kvclient import errors as sdk_errors
from kvcommon.status import Failure, error_from
from kvctl.cli.errors import ExitCode, error_for_reason
from kvnode import errors
from kvnode.grpc_status import CODES
from kvnode.process import exit_codes
from tools.reference.source import module_members, of_class
from tools.reference.text import definitions, link, prose

EXCEPTIONS_PAGE = "sdk/exceptions.md"


def server_errors() -> str:
    """Return each reason that a node sends, with the results in the SDK and in kvctl."""
    classes = [
        cls
        for cls in vars(errors).values()
        if inspect.isclass(cls) and issubclass(cls, errors.KvnodeError) and "reason" in vars(cls)
    ]
    entries = []
    for cls in sorted(classes, key=lambda cls: cls.reason):
        code = CODES[cls.code]
        raised = error_from(Failure(code, "", cls.reason, {}, None), is_write=True, key=None, node=None)
        facts = (
            f"`{code.name}`",
            "definite" if cls.definite else "not definite",
            f"`{type(raised).__name__}`",
            f"exit code {error_for_reason(cls.reason, '').code.value}",
        )
        meaning = "The node failed unexpectedly." if cls is errors.KvnodeError else _summary(cls)
        entries.append((f"**`{cls.reason}`** ({', '.join(facts)})", meaning))
    return definitions(entries)


def exceptions() -> str:
    """Return each exception of the SDK, with its usual reason and code."""
    entries = []
    for name in sdk_errors.__all__:
        cls = getattr(sdk_errors, name)
        facts = [f"`{cls.default_reason}`", f"`{cls.default_code.name}`"]
        if cls.default_definite or cls is sdk_errors.OutcomeUnknown:
            facts.append("definite" if cls.default_definite else "not definite")
        entries.append((f"{link(name, EXCEPTIONS_PAGE)} ({', '.join(facts)})", _summary(cls)))
    return definitions(entries)


def kvctl_exit_codes() -> str:
    """Return each exit code of `kvctl`."""
    members = of_class(ExitCode).members()
    return definitions((f"`{code.value}`", prose(members[code.name].docstring)) for code in ExitCode)


def kvnode_exit_codes() -> str:
    """Return each exit code of `kvnode`."""
    members = module_members(exit_codes.__name__)
    codes = {name: code for name, code in vars(exit_codes).items() if isinstance(code, int)}
    return definitions((f"`{code}`", prose(members[name].docstring)) for name, code in codes.items())


def _summary(cls: type) -> str:
    return prose(of_class(cls).docstring.partition("\n\n")[0])
