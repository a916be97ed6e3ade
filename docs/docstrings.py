"""Turn the signature and the docstring of a function or class into Markdown."""

import ast
import copy
import functools
import inspect
import pkgutil
import re
from collections.abc import Collection, Sequence
from pathlib import Path

from griffe import Docstring, DocstringSection

Definition = ast.FunctionDef | ast.ClassDef


def describe_object(path: str, left_out: Collection[str], only_named: Sequence[str], *, is_brief: bool) -> str:
    """Return a section about the object with this dotted path.

    For a class, the section also describes the documented members, except those in `left_out` and `only_named`.
    If `is_brief`, only the first paragraph of the object's description is shown.
    """
    node = _find_definition(path)
    methods = _list_methods(node)
    if unknown := set(only_named) - {*methods, *_list_fields(node), *_split_docstring(node)[1]}:
        raise ValueError(f"{path} has no member {', '.join(sorted(unknown))}. Remove it from NAMED_MEMBERS.")
    unexplained = {*left_out, *only_named}
    parts = [f"## {path.rpartition('.')[2]}", _describe(node, path, unexplained, is_brief=is_brief)]
    parts += [_describe(method, f"{node.name}.{name}") for name, method in methods.items() if name not in unexplained]
    if only_named:
        parts.append(f"Also: {', '.join(f'`{name}`' for name in only_named)}.")
    return "\n\n".join(parts)


def summarise_object(path: str, explained: Sequence[str], left_out: Collection[str]) -> str:
    """Return a short section about an object, with the meaning of the members in `explained`, and without types.

    Other members are only named, unless `left_out` has them. If none is explained, one paragraph describes a class.
    """
    node = _find_definition(path)
    paragraphs, meanings = _split_docstring(node)
    labels = {name: name for name in meanings} | _label_fields(node)
    for name, method in _list_methods(node).items():
        labels[name] = _format_call(method, name)
        meanings[name] = " ".join(" ".join(_split_docstring(method)[0]).split())
    is_class = isinstance(node, ast.ClassDef)
    parts = [f"### {node.name}", f"**`{path if is_class else _format_call(node, path)}`**"]
    parts += paragraphs[:1] if is_class and not explained else paragraphs
    parts.append("\n".join(f"- `{labels[name]}`: {meanings[name]}" for name in explained))
    others = [f"`{name}`" for name in labels if name not in (*explained, *left_out)]
    if is_class and others:
        parts.append(f"{'Also' if explained else 'Members'}: {', '.join(others)}.")
    return "\n\n".join(filter(None, parts))


def _find_definition(path: str) -> Definition:
    thing = inspect.unwrap(pkgutil.resolve_name(path))
    return _parse_file(inspect.getfile(thing))[thing.__name__]


def _list_methods(node: Definition) -> dict[str, ast.FunctionDef]:
    """Return the public methods and properties of a class that have a docstring."""
    body = node.body if isinstance(node, ast.ClassDef) else ()
    methods = [each for each in body if isinstance(each, ast.FunctionDef) and ast.get_docstring(each)]
    return {method.name: method for method in methods if re.match("[a-z]|__call__", method.name)}


def _parse_docstring(node: Definition) -> list[DocstringSection]:
    docstring = Docstring(re.sub("(?<!`)``(?!`)", "`", ast.get_docstring(node) or ""))
    return docstring.parse("google", warnings=False, returns_named_value=False, returns_multiple_items=False)


def _split_docstring(node: Definition) -> tuple[list[str], dict[str, str]]:
    """Return the paragraphs of a docstring, and the meaning of each attribute or argument."""
    paragraphs = []
    meanings = {}
    for section in _parse_docstring(node):
        if section.kind.value == "text":
            paragraphs += section.value.replace("::\n", ":\n").split("\n\n")
        elif section.kind.value == "returns":
            paragraphs += [f"It returns {item.description}" for item in section.value]
        elif section.kind.value in ("parameters", "attributes"):
            meanings |= {item.name: " ".join(item.description.split()) for item in section.value}
    return paragraphs, meanings


@functools.cache
def _parse_file(file: str) -> dict[str, Definition]:
    return {node.name: node for node in ast.parse(Path(file).read_text("utf-8")).body if isinstance(node, Definition)}


def _describe(node: Definition, name: str, left_out: Collection[str] = (), *, is_brief: bool = False) -> str:
    """Return a signature and a docstring in Google's style. A field's type and default stand beside its meaning."""
    fields = {label: _format_field(field) for label, field in _list_fields(node).items() if label not in left_out}
    parts = []
    for section in _parse_docstring(node):
        kind = section.kind.value
        if kind not in ("parameters", "attributes", "raises", "returns", "yields"):
            text = str(getattr(section.value, "contents", section.value)).replace("::\n", ":\n")
            parts.append(text.partition("\n\n")[0] if is_brief else text)
            continue
        items = [
            (getattr(item, "name", "") or item.annotation, " ".join(item.description.split())) for item in section.value
        ]
        if kind in ("parameters", "attributes"):
            lines = [f"- `{fields.pop(label, label)}`: {text}" for label, text in items if label not in left_out]
            parts.append("\n".join(lines))
        elif kind != "raises":
            said = " ".join(f"{label}: {text}" if label else text for label, text in items)
            parts.append(f"*{kind.capitalize()}* {said}")
    if fields:
        parts.append(f"It has {', '.join(f'`{field}`' for field in fields.values())}.")
    return f"**`{_format_signature(node, name)}`**\n\n" + "\n\n".join(filter(None, parts))


def _list_fields(node: Definition) -> dict[str, ast.AnnAssign]:
    """Return the declaration of each public field of a class, by its name."""
    body = node.body if isinstance(node, ast.ClassDef) else ()
    fields = {ast.unparse(each.target): each for each in body if isinstance(each, ast.AnnAssign)}
    return {name: field for name, field in fields.items() if not name.startswith("_")}


def _label_fields(node: Definition) -> dict[str, str]:
    """Return the name of each field, followed by its default if it has one."""
    fields = _list_fields(node).items()
    return {name: f"{name}={_format_default(field.value)}" if field.value else name for name, field in fields}


def _format_field(field: ast.AnnAssign) -> str:
    """Return the name, type and default of a field."""
    declaration = f"{ast.unparse(field.target)}: {ast.unparse(field.annotation)}"
    return f"{declaration} = {_format_default(field.value)}" if field.value else declaration


def _format_default(value: ast.expr) -> str:
    """Return the default of a field, without a call of `dataclasses.field` around it."""
    default = ast.unparse(value)
    if not (isinstance(value, ast.Call) and default.startswith("field(")):
        return default
    options = {keyword.arg: ast.unparse(keyword.value) for keyword in value.keywords}
    if "default_factory" in options:
        return f"{options['default_factory']}()".replace("dict()", "{}")
    return options.get("default", default)


def _format_signature(node: Definition, name: str) -> str:
    """Return a function with its arguments and result, a property with its type, or a class with its bases."""
    if isinstance(node, ast.ClassDef):
        return f"class {name}({', '.join(map(ast.unparse, node.bases))})".removesuffix("()")
    returns = ast.unparse(node.returns) if node.returns else "None"
    if _is_property(node):
        return f"{name}: {returns}"
    return f"{_format_call(node, name)} -> {returns}".removesuffix(" -> None")


def _format_call(node: ast.FunctionDef, name: str) -> str:
    """Return a name with the arguments of its function, without their types."""
    arguments = re.sub(r"^(self|cls)(, |$)", "", ast.unparse(_drop_types(node.args)))
    return name if _is_property(node) else f"{name}({arguments})"


def _is_property(node: ast.FunctionDef) -> bool:
    return any("property" in ast.unparse(each) for each in node.decorator_list)


def _drop_types(arguments: ast.arguments) -> ast.arguments:
    """Return a copy without annotations."""
    plain = copy.deepcopy(arguments)
    for node in ast.walk(plain):
        if isinstance(node, ast.arg):
            node.annotation = None
    return plain
