"""Generates the reference of the SDK from its signatures and docstrings."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterator

import kvclient
from tools.reference.source import Definition, Function, decorators, find
from tools.reference.text import WIDTH, blocks, code, definitions, link, paragraphs, prose, wrap

BLOCKING_PAGE = "blocking.md"
_SECTION = re.compile(r"^([A-Z][a-z]+):\n((?:    .*\n|\n)+)", re.MULTILINE)
"""Matches a section of a docstring in Google's style, such as "Args:"."""


def sections() -> dict[str, str]:
    """Divide the public names among the pages, and return the section of each page."""
    blocking = ["connect_sync", "Client"]
    exceptions = ["KvError"]
    others = []
    for name in kvclient.__all__:
        if name in (*blocking, *exceptions, "connect", "errors") or name.startswith(("Async", "_")):
            continue
        if f"Async{name}" in kvclient.__all__:
            blocking.append(name)
        elif name in kvclient.errors.__all__:
            exceptions.append(name)
        elif name == "hashing":
            others += [f"hashing.{member}" for member in kvclient.hashing.__all__]
        else:
            others.append(name)
    return {
        "blocking client": _page(blocking),
        "asyncio client": blocks(_page(["connect"]), *map(_differences, blocking[1:])),
        "types": _page(others),
        "exceptions": _page(exceptions),
    }


def _page(names: list[str]) -> str:
    shown: dict[ast.stmt, str] = {}
    parts = []
    for name in names:
        definition = find("kvclient", name)
        parts.append(f"## {name}")
        if isinstance(definition.node, ast.ClassDef):
            parts += _class(definition, shown)
        else:
            parts += [_declaration(definition), _docstring(definition.docstring)]
    return blocks(*parts)


def _class(cls: Definition, shown: dict[ast.stmt, str]) -> Iterator[str]:
    """Yield the blocks of a class. `shown` has the class under which the page has shown each member."""
    is_exception = cls.name in kvclient.errors.__all__
    members = cls.members() if is_exception else _all_members(cls)
    if is_exception:
        yield code(f"class {cls.name}({', '.join(map(cls.text, cls.node.bases))})", "python")
    elif "\nArgs:\n" in cls.docstring and "__init__" in members:
        yield _declaration(members["__init__"]._replace(name=cls.name))
    yield _docstring(cls.docstring)
    attributes, methods, shared = [], [], {}
    for name, member in members.items():
        if name.startswith("_") or (is_exception and not member.docstring):
            continue
        if shown.setdefault(member.node, cls.name) != cls.name:
            shared.setdefault(shown[member.node], []).append(f"`{name}`")
        elif _is_method(member) or _SECTION.search(member.docstring):
            methods += [f"### {cls.name}.{name}", _declaration(member), _docstring(member.docstring)]
        else:
            attributes.append((f"`{_attribute(member)}`", prose(member.docstring)))
    for owner, names in shared.items():
        yield wrap(f"It shares these members with {link(owner)}: {', '.join(names)}.")
    if attributes:
        yield blocks("Attributes:", definitions(attributes))
    yield from methods


def _differences(name: str) -> str:
    """Return what distinguishes a class for asyncio from the blocking class that is generated from it."""
    members = _all_members(find("kvclient", f"Async{name}"))
    methods = [member for member in members.values() if _is_method(member) and member.name[0] != "_"]
    statements = {"__aenter__": "`async with`", "__aiter__": "`async for`"}
    supported = " and ".join(statement for special, statement in statements.items() if special in members)
    text = f"See {link(name, BLOCKING_PAGE)}." + (f" It supports {supported}." if supported else "")
    usages: dict[str, list[str]] = {
        "Call with `await`": [],
        "Iterate with `async for`": [],
        "Call directly": [],
    }
    awaited, iterated, direct = usages.values()
    for method in methods:
        result = method.text(method.node.returns)
        if result.startswith(("AsyncIterator", "AsyncGenerator")):
            iterated.append(f"`{method.name}`")
        elif isinstance(method.node, ast.AsyncFunctionDef) or result.startswith("Awaitable"):
            awaited.append(f"`{method.name}`")
        else:
            direct.append(f"`{method.name}`")
        if "Awaitable" in ast.unparse(method.node.args):
            text += f" The callback of `{method.name}` is a coroutine function."
    lists = definitions((usage, ", ".join(names)) for usage, names in usages.items() if names)
    return blocks(f"## Async{name}", wrap(text), lists)


def _all_members(cls: Definition) -> dict[str, Definition]:
    """Return the members of a class, with the inherited ones first."""
    members: dict[str, Definition] = {}
    for base in reversed(cls.bases()):
        members |= _all_members(base)
    for name, member in cls.members().items():
        inherited = members.get(name, member)
        members[name] = member._replace(docstring=member.docstring or inherited.docstring)
    return members


def _is_method(member: Definition) -> bool:
    return isinstance(member.node, Function) and not decorators(member.node) & {"property", "cached_property"}


def _attribute(member: Definition) -> str:
    """Return the name of a variable or a property with its type, or with its value if it declares no type."""
    match member.node:
        case ast.FunctionDef(returns=annotation) | ast.AnnAssign(annotation=annotation):
            return f"{member.name}: {_expression(member, annotation)}"
        case ast.Assign(targets=[ast.Name()], value=value):
            return f"{member.name} = {_expression(member, value)}"
    return member.name


def _declaration(definition: Definition) -> str:
    """Return a code block with a variable, or with all signatures that callers of a function can use."""
    if not _is_method(definition):
        return code(_attribute(definition), "python")
    signatures = [_signature(definition, node) for node in definition.overloads or [definition.node]]
    return code("\n".join(signatures), "python")


def _signature(function: Definition, node: Function) -> str:
    def parameter(argument: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        annotation = f": {_expression(function, argument.annotation)}" if argument.annotation else ""
        return stars + argument.arg + annotation + (f" = {_expression(function, default)}" if default else "")

    arguments = node.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    parameters = list(map(parameter, positional, defaults, strict=True))
    if arguments.posonlyargs:
        parameters.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg or arguments.kwonlyargs:
        parameters.append(parameter(arguments.vararg, stars="*") if arguments.vararg else "*")
    parameters += map(parameter, arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    if arguments.kwarg:
        parameters.append(parameter(arguments.kwarg, stars="**"))
    parameters = [text for text in parameters if text not in ("self", "cls")]
    if node.name == "__init__":
        start, end = f"{function.name}(", ")"
    else:
        keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
        start, end = f"{keyword} {function.name}(", f") -> {_expression(function, node.returns)}"
    if len(line := start + ", ".join(parameters) + end) <= WIDTH:
        return line
    lines = [start]
    for text in parameters:
        if len(lines) == 1 or len(f"{lines[-1]} {text},") > WIDTH:
            lines.append("   ")
        lines[-1] += f" {text},"
    return "\n".join([*lines, end])


def _expression(owner: Definition, node: ast.expr) -> str:
    """Return a type or a default without the names of the SDK's modules and numeric constants."""
    if isinstance(node, ast.Name) and (constant := find(owner.module, node.id)):
        match constant.node:
            case ast.Assign(value=ast.Constant(int() | float()) as value):
                return constant.text(value)
    return re.sub(r"\b(types|requests)\.", "", owner.text(node))


def _docstring(text: str) -> str:
    description, *sections = _SECTION.split(text + "\n")
    parts = [paragraphs(description)]
    for title, indented, following in zip(sections[::3], sections[1::3], sections[2::3], strict=True):
        body = textwrap.dedent(indented)
        if title in ("Example", "Examples"):
            parts += [f"{title}:", code(body, "python")]
        elif title in ("Args", "Attributes", "Raises"):
            entries = re.findall(r"^(\S[^:]*):(.*\n(?: .*\n)*)", body, re.MULTILINE)
            parts += [f"{title}:", definitions((f"`{name}`", prose(meaning)) for name, meaning in entries)]
        else:
            parts.append(paragraphs(f"{title}: {body}"))
        parts.append(paragraphs(following))
    return blocks(*parts)
