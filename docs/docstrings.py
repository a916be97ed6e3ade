"""Turn the signature and the docstring of a function or class into Markdown."""

from __future__ import annotations

import ast
import copy
import functools
import inspect
import pkgutil
import re
from collections.abc import Collection
from pathlib import Path

from griffe import Docstring

Definition = ast.FunctionDef | ast.ClassDef


def describe_object(path: str, left_out: Collection[str] = (), is_brief: bool = False) -> str:
    """Return a section about the object with this dotted path.

    For a class, the section also describes the documented members, except those that `left_out` names. A brief
    section has neither the types of arguments nor the errors that are raised.
    """
    thing = inspect.unwrap(pkgutil.resolve_name(path))
    node = _parse_file(inspect.getfile(thing))[thing.__name__]
    parts = [f"## {path.rpartition('.')[2]}", _describe(node, path, is_brief, left_out)]
    for member in node.body if isinstance(node, ast.ClassDef) else ():
        if (
            isinstance(member, ast.FunctionDef)
            and re.match("[a-z]|__call__", member.name)
            and ast.get_docstring(member)
            and member.name not in left_out
        ):
            parts.append(_describe(member, f"{node.name}.{member.name}", is_brief))
    return "\n\n".join(parts)


@functools.cache
def _parse_file(file: str) -> dict[str, Definition]:
    return {node.name: node for node in ast.parse(Path(file).read_text("utf-8")).body if isinstance(node, Definition)}


def _describe(node: Definition, name: str, is_brief: bool, left_out: Collection[str] = ()) -> str:
    """Return a signature and a docstring in Google's style. A field's type and default stand beside its meaning."""
    options = {"warnings": False, "returns_named_value": False, "returns_multiple_items": False}
    docstring = Docstring(re.sub("(?<!`)``(?!`)", "`", ast.get_docstring(node) or ""))
    fields = {label: field for label, field in _list_fields(node).items() if label not in left_out}
    parts = []
    for section in docstring.parse("google", **options):
        kind = section.kind.value
        if kind not in ("parameters", "attributes", "raises", "returns", "yields"):
            parts.append(str(getattr(section.value, "contents", section.value)).replace("::\n", ":\n"))
            continue
        items = [
            (getattr(item, "name", "") or item.annotation, " ".join(item.description.split())) for item in section.value
        ]
        if kind in ("parameters", "attributes"):
            lines = [f"- `{fields.pop(label, label)}`: {text}" for label, text in items if label not in left_out]
            parts.append("\n".join(lines))
        elif not (is_brief and kind == "raises"):
            said = " ".join(f"{label}: {text}" if label else text for label, text in items)
            parts.append(f"*{kind.capitalize()}* {said}")
    if fields:
        parts.append(f"It has {', '.join(f'`{field}`' for field in fields.values())}.")
    return f"**`{_format_signature(node, name, is_brief)}`**\n\n" + "\n\n".join(parts)


def _list_fields(node: Definition) -> dict[str, str]:
    """Return the declaration of each public field of a class, by its name."""
    body = node.body if isinstance(node, ast.ClassDef) else ()
    fields = {ast.unparse(each.target): _format_field(each) for each in body if isinstance(each, ast.AnnAssign)}
    return {name: declaration for name, declaration in fields.items() if not name.startswith("_")}


def _format_field(field: ast.AnnAssign) -> str:
    """Return the name, type and default of a field, without a call of `dataclasses.field` around the default."""
    declaration = f"{ast.unparse(field.target)}: {ast.unparse(field.annotation)}"
    if field.value is None:
        return declaration
    default = ast.unparse(field.value)
    if isinstance(field.value, ast.Call) and default.startswith("field("):
        options = {keyword.arg: ast.unparse(keyword.value) for keyword in field.value.keywords}
        default = "{}" if options.get("default_factory") == "dict" else options.get("default", default)
    return f"{declaration} = {default}"


def _format_signature(node: Definition, name: str, is_brief: bool) -> str:
    """Return a function with its arguments, a property with its type, or a class with its bases."""
    if isinstance(node, ast.ClassDef):
        return f"class {name}({', '.join(map(ast.unparse, node.bases))})".removesuffix("()")
    returns = ast.unparse(node.returns) if node.returns else "None"
    if any("property" in ast.unparse(each) for each in node.decorator_list):
        return f"{name}: {returns}"
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(_drop_types(node.args) if is_brief else node.args))
    return f"{name}({arguments}) -> {returns}".removesuffix(" -> None")


def _drop_types(arguments: ast.arguments) -> ast.arguments:
    """Return a copy without annotations."""
    plain = copy.deepcopy(arguments)
    for node in ast.walk(plain):
        if isinstance(node, ast.arg):
            node.annotation = None
    return plain
