"""Generates the sections of the pages in docs/reference/ from the code."""

from __future__ import annotations

from tools.docs_site.references import commands, errors, grpc_api, sdk, settings


def generate() -> dict[str, str]:
    """Return the Markdown of each section, by the name that its marker in a page has."""
    return {
        "list of settings": settings.sections(),
        "list of kvctl's commands": commands.kvctl(),
        "list of kvnode's commands": commands.kvnode(),
        "table of server errors": errors.server_errors(),
        "table of exceptions": errors.exceptions(),
        "table of kvctl's exit codes": errors.kvctl_exit_codes(),
        "table of kvnode's exit codes": errors.kvnode_exit_codes(),
        **grpc_api.sections(),
        **sdk.sections(),
    }
