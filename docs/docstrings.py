"""Turn the signature and the docstring of a function or class into Markdown."""

from __future__ import annotations

import ast
import functools
import inspect
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

from griffe import Docstring

Definition = ast.FunctionDef | ast.ClassDef
_TITLES = {
    "parameters": "Arguments",
    "attributes": "Attributes",
    "raises": "Raises",
    "returns": "Returns",
    "yields": "Yields",
}
_WIDTH = 100


def describe_object(path: str) -> str:
    """Return a section about the object with this dotted path; for a class, also about its documented members."""
    thing = inspect.unwrap(pkgutil.resolve_name(path))
    node = _parse_file(inspect.getfile(thing))[thing.__name__]
    parts = [
        f"## {path.rpartition('.')[2]}",
        f"```text\n{_format_signature(node, path)}\n```",
        *_format_docstring(node),
    ]
    for member in node.body if isinstance(node, ast.ClassDef) else ():
        if (
            isinstance(member, ast.FunctionDef)
            and re.match("[a-z]|__call__", member.name)
            and ast.get_docstring(member)
        ):
            name = f"{node.name}.{member.name}"
            parts += [f"### {name}".replace("__", r"\_\_"), f"```text\n{_format_signature(member, name)}\n```"]
            parts += _format_docstring(member)
    return "\n\n".join(parts)


@functools.cache
def _parse_file(file: str) -> dict[str, Definition]:
    return {node.name: node for node in ast.parse(Path(file).read_text("utf-8")).body if isinstance(node, Definition)}


def _format_signature(node: Definition, name: str) -> str:
    """Return a function with its arguments, a property with its type, or a class with its fields."""
    if isinstance(node, ast.ClassDef):
        fields = [ast.unparse(each) for each in node.body if isinstance(each, ast.AnnAssign)]
        bases = f"({', '.join(map(ast.unparse, node.bases))})" if node.bases else ""
        return "\n    ".join([f"class {name}{bases}", *(each for each in fields if not each.startswith("_"))])
    returns = ast.unparse(node.returns) if node.returns else "None"
    if any("property" in ast.unparse(each) for each in node.decorator_list):
        return f"{name}: {returns}"
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(node.args)).replace("=", " = ")
    if len(line := f"{name}({arguments}) -> {returns}") <= _WIDTH:
        return line
    return "\n    ".join([f"{name}(", *re.split(r"(?<=,) (?=\*|\w+: )", arguments)]) + f"\n) -> {returns}"


def _format_docstring(node: Definition) -> Iterator[str]:
    """Yield the paragraphs of a docstring in Google's style, with a list for each of its sections."""
    options = {"warnings": False, "returns_named_value": False, "returns_multiple_items": False}
    for section in Docstring(re.sub("(?<!`)``(?!`)", "`", ast.get_docstring(node) or "")).parse("google", **options):
        if (title := _TITLES.get(section.kind.value)) is None:
            yield str(getattr(section.value, "contents", section.value)).replace("::\n", ":\n")
            continue
        items = [
            (getattr(item, "name", "") or item.annotation, " ".join(item.description.split())) for item in section.value
        ]
        if title in ("Returns", "Yields"):
            yield f"**{title}:** " + " ".join(f"{label}: {text}" if label else text for label, text in items)
        else:
            yield f"**{title}**\n\n" + "\n".join(f"- `{label}`: {text}" for label, text in items)
