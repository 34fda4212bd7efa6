"""Reads and merges the sources of settings, and reports errors with the source of the offending value.

Later sources override earlier ones: preset, TOML file, systemd credentials, environment, flags. An unknown
setting is always an error. Every error names the setting's path, such as `election.timeout_ms_min`, and the
source that set it. The settings themselves are defined in `kvnode.config.settings`.
"""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel, SecretStr, ValidationError
from pydantic_core import ErrorDetails

from kvcommon.addresses import redact_address, redact_message
from kvcommon.credentials import FILES
from kvnode.config.otel_sampler import SAMPLER, sampler_settings

ENVIRONMENT_PREFIX = "KVNODE_"
ENVIRONMENT_DELIMITER = "__"
CREDENTIALS_DIRECTORY = "CREDENTIALS_DIRECTORY"
"""The variable that names the directory of a service's credentials (LoadCredential in systemd.exec(5))."""
DEFAULT = "default"
"""The origin of a setting that no source has set."""

_KUBERNETES_VARIABLE = re.compile(
    r"(.+_)?(SERVICE_(HOST|PORT(_.+)?)|PORT(_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)"
)
"""Matches, after `KVNODE_`, the variables that Kubernetes injects for services named kvnode or kvnode-*."""

Tree = dict[str, Any]


class ConfigError(Exception):
    """The configuration is invalid. `problems` has one human-readable message for each mistake."""

    def __init__(self, problems: Sequence[str]) -> None:
        self.problems = tuple(map(redact_message, problems))
        super().__init__("\n".join(self.problems))


class ConflictingSettings(ValueError):
    """Settings that are valid individually conflict with each other.

    `conflicts` holds pairs of a setting's path and a message.
    """

    def __init__(self, conflicts: Sequence[tuple[str, str]]) -> None:
        super().__init__("; ".join(f"{path}: {message}" for path, message in conflicts))
        self.conflicts = tuple(conflicts)


@dataclass(frozen=True)
class ConfigSources:
    """The merged values of all sources, and for each setting's path the source that set it last."""

    tree: Tree
    origins: Mapping[str, str]

    def origin(self, path: str) -> str:
        """Return the source that set `path` or a value in that table, or "default" if none did."""
        within = (origin for setting, origin in self.origins.items() if setting.startswith(f"{path}."))
        return self.origins.get(path) or next(within, DEFAULT)


def read_sources(
    model: type[BaseModel],
    preset: str,
    preset_values: Tree,
    path: Path | str | None,
    flags: Mapping[str, str],
    environ: Mapping[str, str],
) -> ConfigSources:
    """Read and merge all sources. The values are not validated yet.

    Args:
        model: The configuration class, whose fields are the sections.
        preset: The preset's name, or empty.
        preset_values: The preset's settings.
        path: The TOML file, or None.
        flags: Values from the command line, by "section.field".
        environ: The environment variables.

    Raises:
        ConfigError: A source cannot be read or parsed.
    """
    # Create the required sections, so that pydantic reports each missing field and not the whole section.
    tree: Tree = {section: {} for section, field in model.model_fields.items() if field.is_required()}
    origins: dict[str, str] = {}
    for setting, origin, value in (
        *((setting, f"preset {preset}", value) for setting, value in _leaves(preset_values)),
        *(_file(Path(path)) if path else ()),
        *_credentials(environ.get(CREDENTIALS_DIRECTORY, "")),
        *_environment(model, environ),
        *_texts(flags, "flag --"),
    ):
        _put(tree, setting, value, origin)
        origins[".".join(setting)] = origin
    if "tracing.sample_ratio" not in origins:
        for name, value in sampler_settings(environ).items():
            if f"tracing.{name}" not in origins:
                _put(tree, ("tracing", name), value, f"environment {SAMPLER}")
                origins[f"tracing.{name}"] = f"environment {SAMPLER}"
    return ConfigSources(tree, origins)


def to_config_error(error: ValidationError, model: type[BaseModel], sources: ConfigSources) -> ConfigError:
    """Convert pydantic's errors to readable messages that name the path and source of each invalid value."""
    problems: list[str] = []
    for detail in error.errors():
        cause = detail.get("ctx", {}).get("error")
        if isinstance(cause, ConflictingSettings):
            problems.extend(
                f"{path}: {message} (from {sources.origin(path)})" for path, message in cause.conflicts
            )
        else:
            problems.append(_problem(detail, model, sources))
    return ConfigError(problems)


def _problem(detail: ErrorDetails, model: type[BaseModel], sources: ConfigSources) -> str:
    location = [str(part) for part in detail["loc"]]
    path = ".".join(location)
    if detail["type"] == "extra_forbidden":
        kind = "section" if len(location) == 1 else "field"
        return f"{path}: unknown {kind} (from {sources.origin(path)}){_suggestion(location, model)}"
    if detail["type"] == "missing":
        variable = ENVIRONMENT_PREFIX + path.replace(".", ENVIRONMENT_DELIMITER).upper()
        return f"{path}: required; set it in the file, as {variable}, or as --{path}"
    message = detail["msg"].removeprefix("Value error, ")
    value = detail["input"]
    shown = repr(redact_address(value)) if isinstance(value, str) else redact_address(repr(value))
    given = "" if _is_secret(location, model) else f", not {shown}"
    return f"{path}: {message[:1].lower()}{message[1:]}{given} (from {sources.origin(path)})"


def _is_secret(location: Sequence[str], model: type[BaseModel]) -> bool:
    field = _fields(model, location[:-1]).get(location[-1])
    return field is not None and field.annotation is SecretStr


def _suggestion(location: Sequence[str], model: type[BaseModel]) -> str:
    name = location[-1]
    siblings = list(_fields(model, location[:-1]))
    sections = [section for section in model.model_fields if name in _fields(model, [section])]
    if sections:
        return f"; {name} belongs to [{sections[0]}]"
    close = difflib.get_close_matches(name.lower().replace("-", "_"), siblings, n=1, cutoff=0.6)
    if close:
        return f"; did you mean {close[0]}?"
    return f"; valid names: {', '.join(siblings)}"


def _fields(model: type[BaseModel], location: Sequence[str]) -> Mapping[str, Any]:
    for part in location:
        annotation = model.model_fields[part].annotation if part in model.model_fields else None
        if not (isinstance(annotation, type) and issubclass(annotation, BaseModel)):
            return {}
        model = annotation
    return model.model_fields


def _leaves(tree: Mapping[str, Any], above: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name, value in tree.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, (*above, name))
        else:
            yield (*above, name), value


def _put(tree: Tree, setting: tuple[str, ...], value: Any, origin: str) -> None:
    for depth, part in enumerate(setting[:-1], 1):
        tree = tree.setdefault(part, {})
        if not isinstance(tree, dict):
            raise ConfigError(
                [f"{'.'.join(setting)}: {'.'.join(setting[:depth])} is a value, not a table (from {origin})"]
            )
    tree[setting[-1]] = value


_Leaf = tuple[tuple[str, ...], str, Any]


def _file(path: Path) -> Iterator[_Leaf]:
    try:
        tree = tomllib.loads(path.read_bytes().decode("utf-8-sig"))  # Windows editors write a BOM.
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}"]) from error
    except UnicodeDecodeError as error:
        raise ConfigError([f"{path}: not UTF-8 text: {error}"]) from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError([f"{path}: not valid TOML: {error}"]) from error
    for name, value in tree.items():
        if not isinstance(value, Mapping):
            raise ConfigError(
                [f"{name}: is outside of any section; put it below a [section] line (from {path})"]
            )
    for setting, value in _leaves(tree):
        yield setting, str(path), value


def _environment(model: type[BaseModel], environ: Mapping[str, str]) -> Iterator[_Leaf]:
    ours: dict[str, str] = {}
    problems = []
    for name, value in environ.items():
        short = name.upper().removeprefix(ENVIRONMENT_PREFIX)
        if short == name.upper() or _KUBERNETES_VARIABLE.fullmatch(short):
            continue
        ours[name] = value
        section, delimiter, _ = short.lower().partition(ENVIRONMENT_DELIMITER)
        if delimiter and section not in model.model_fields:
            problems.append(
                f"{section}: unknown section (from environment {name}){_suggestion([section], model)}"
            )
        elif not delimiter and (meant := _intended_variable(model, short)):
            problems.append(
                f"{name}: unknown variable; section and field are separated by two underscores: did you "
                f"mean {meant}?"
            )
        elif section in model.model_fields and not delimiter and not value.lstrip().startswith("{"):
            problems.append(
                f"{name}: [{section}] is a section, not a setting; write {name}{ENVIRONMENT_DELIMITER}FIELD"
            )
    if problems:
        raise ConfigError(problems)
    if not ours:
        return
    from kvnode.config.environment import read_environment  # Imported lazily because it takes 60 ms.

    try:
        tree = read_environment(model, ours, ENVIRONMENT_PREFIX, ENVIRONMENT_DELIMITER)
    except ValueError as error:
        raise ConfigError(
            [f"environment: {error}; a variable that sets a whole table must be JSON"]
        ) from error
    for setting, value in _leaves(tree):
        yield setting, f"environment {ENVIRONMENT_PREFIX}{ENVIRONMENT_DELIMITER.join(setting).upper()}", value


def _intended_variable(model: type[BaseModel], short: str) -> str:
    """Return the variable that `short` resembles except for a missing underscore, or "" if there is none."""
    known = {
        f"{section}_{field}".upper(): (section, field)
        for section in model.model_fields
        for field in _fields(model, [section])
    }
    close = difflib.get_close_matches(short, known, n=1, cutoff=0.9)
    return ENVIRONMENT_PREFIX + ENVIRONMENT_DELIMITER.join(known[close[0]]).upper() if close else ""


def _credentials(directory: str) -> Iterator[_Leaf]:
    """Yield the settings in files named "section.field". Other files in the directory are ignored."""
    texts: dict[str, str] = {}
    try:
        for file in sorted(Path(directory).iterdir()) if directory else ():
            if "." in file.name and not file.name.startswith(".") and file.name not in FILES:
                texts[file.name] = file.read_text(encoding="utf-8-sig").rstrip("\n")
    except OSError as error:
        raise ConfigError([f"{error.filename}: the credential cannot be read: {error.strerror}"]) from error
    except UnicodeDecodeError as error:
        # The cause is dropped because it contains the secret.
        raise ConfigError([f"{file}: the credential is not UTF-8 text: {error.reason}"]) from None
    yield from _texts(texts, "credential ")


def _texts(texts: Mapping[str, str], origin: str) -> Iterator[_Leaf]:
    """Yield the settings in a mapping from "section.field" to text."""
    tree: Tree = {}
    for path, value in texts.items():
        _put(tree, tuple(path.split(".")), value, f"{origin}{path}")
    for setting, value in _leaves(tree):
        yield setting, f"{origin}{'.'.join(setting)}", value
