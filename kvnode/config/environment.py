"""Reads settings from `KVNODE_SECTION__FIELD` environment variables with pydantic-settings.

This is a separate module so that the library, which is slow to import, is loaded only if such a variable is
set.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from pydantic import BaseModel
from pydantic_settings import BaseSettings, EnvSettingsSource


def read_environment(
    model: type[BaseModel], environ: Mapping[str, str], prefix: str, delimiter: str
) -> dict[str, Any]:
    """Return the settings in `environ`, grouped by section. The sections are the fields of `model`.

    Raises:
        ValueError: A variable that sets a whole table does not contain valid JSON.
    """
    settings = cast("type[BaseSettings]", type("Settings", (model, BaseSettings), {}))
    return _Source(settings, environ, prefix, delimiter)()


class _Source(EnvSettingsSource):
    """A settings source that reads the given mapping instead of `os.environ`."""

    def __init__(
        self, settings: type[BaseSettings], environ: Mapping[str, str], prefix: str, delimiter: str
    ) -> None:
        self._environ = {name.lower(): value for name, value in environ.items()}
        super().__init__(settings, env_prefix=prefix, env_nested_delimiter=delimiter)

    def _load_env_vars(self) -> Mapping[str, str | None]:
        return self._environ
