"""Turn the signature and the docstring of a function or class into Markdown."""

from __future__ import annotations

import ast
import functools
import inspect
import pkgutil
import re
from pathlib import Path

from griffe import Docstring

Definition = ast.FunctionDef | ast.ClassDef


def describe_object(path: str) -> str:
    """Return a section about the object with this dotted path; for a class, also about its documented members."""
    thing = inspect.unwrap(pkgutil.resolve_name(path))
    node = _parse_file(inspect.getfile(thing))[thing.__name__]
    parts = [f"## {path.rpartition('.')[2]}", _describe(node, path)]
    for member in node.body if isinstance(node, ast.ClassDef) else ():
        if (
            isinstance(member, ast.FunctionDef)
            and re.match("[a-z]|__call__", member.name)
            and ast.get_docstring(member)
        ):
            parts.append(_describe(member, f"{node.name}.{member.name}"))
    return "\n\n".join(parts)


@functools.cache
def _parse_file(file: str) -> dict[str, Definition]:
    return {node.name: node for node in ast.parse(Path(file).read_text("utf-8")).body if isinstance(node, Definition)}


def _describe(node: Definition, name: str) -> str:
    """Return a signature and a docstring in Google's style. A field's type and default stand beside its meaning."""
    options = {"warnings": False, "returns_named_value": False, "returns_multiple_items": False}
    docstring = Docstring(re.sub("(?<!`)``(?!`)", "`", ast.get_docstring(node) or ""))
    fields, parts = _list_fields(node), []
    for section in docstring.parse("google", **options):
        kind = section.kind.value
        if kind not in ("parameters", "attributes", "raises", "returns", "yields"):
            parts.append(str(getattr(section.value, "contents", section.value)).replace("::\n", ":\n"))
            continue
        items = [
            (getattr(item, "name", "") or item.annotation, " ".join(item.description.split())) for item in section.value
        ]
        if kind in ("parameters", "attributes"):
            parts.append("\n".join(f"- `{fields.pop(label, label)}`: {text}" for label, text in items))
        else:
            said = " ".join(f"{label}: {text}" if label else text for label, text in items)
            parts.append(f"*{kind.capitalize()}* {said}")
    if fields:
        parts.append(f"It has {', '.join(f'`{field}`' for field in fields.values())}.")
    return f"**`{_format_signature(node, name)}`**\n\n" + "\n\n".join(parts)


def _list_fields(node: Definition) -> dict[str, str]:
    """Return the declaration of each public field of a class, by its name."""
    body = node.body if isinstance(node, ast.ClassDef) else ()
    fields = {ast.unparse(each.target): ast.unparse(each) for each in body if isinstance(each, ast.AnnAssign)}
    return {name: declaration for name, declaration in fields.items() if not name.startswith("_")}


def _format_signature(node: Definition, name: str) -> str:
    """Return a function with its arguments, a property with its type, or a class with its bases."""
    if isinstance(node, ast.ClassDef):
        return f"class {name}({', '.join(map(ast.unparse, node.bases))})".removesuffix("()")
    returns = ast.unparse(node.returns) if node.returns else "None"
    if any("property" in ast.unparse(each) for each in node.decorator_list):
        return f"{name}: {returns}"
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(node.args))
    return f"{name}({arguments}) -> {returns}".removesuffix(" -> None")
