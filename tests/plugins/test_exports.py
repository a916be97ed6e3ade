"""Our packages use one another as a stranger's would: through the names that each of them exports."""

import ast
import functools
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = {path.parent.name: path.parent for path in sorted(ROOT.glob("plugins/*/medvid_*/__init__.py"))}
PLUGINS = tuple(FOLDERS)
FOLDERS |= {"medvid": ROOT / "medvid", "medvid_core": ROOT / "medvid_core"}
MOST_NAMES = {"medvid_standard": 166, "medvid_core": 253, "medvid": 142}
"""How many names the other packages import. Before you raise a number, see whether a method would do."""


def file_of(module):
    """Return the stub or else the source of a module; None if there is no such module."""
    package, *parts = module.split(".")
    stem = FOLDERS[package].joinpath(*parts)
    if parts and not parts[-1].islower():  # some file systems take the class Box for box.py
        return None
    return next(filter(Path.is_file, (stem / "__init__.pyi", stem / "__init__.py", stem.with_suffix(".py"))), None)


@functools.cache
def exports(module):
    """Return the names that the stub or the ``__all__`` of a module declares."""
    path = file_of(module)
    body = ast.parse(path.read_text("utf-8")).body if path else []
    if path and path.suffix == ".pyi":
        return {alias.name for node in body if isinstance(node, ast.ImportFrom) for alias in node.names}
    lists = [node.value for node in body if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"]
    return {name for each in lists for name in ast.literal_eval(each)}


def names_in(text, package):
    """Yield module and name of all that a source takes from a package, also as an attribute of one of its modules."""
    nodes, modules = list(ast.walk(ast.parse(text))), {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == package:
            for alias in node.names:
                if alias.name not in exports(node.module) and file_of(f"{node.module}.{alias.name}"):
                    modules[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                elif not alias.name.startswith("__"):
                    yield node.module, alias.name
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
            yield modules[node.value.id], node.attr


@functools.cache
def imported(package):
    """Return file, module and name of all that the other packages and the template of a plugin take from a package."""
    folders = [ROOT / "medvid" / "template", *(FOLDERS[name] for name in PLUGINS if name != package)]
    texts = {
        path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for each in folders for path in each.rglob("*.py")
    }
    return sorted(
        {(path, *each) for path, text in texts.items() if package in text for each in names_in(text, package)}
    )


def test_names_are_found_wherever_they_are_imported():
    text = (
        "from medvid_core import limits\ndef f():\n    from medvid_core.data.box import Box\n    return limits.FRAMES"
    )
    assert set(names_in(text, "medvid_core")) == {("medvid_core.data.box", "Box"), ("medvid_core.limits", "FRAMES")}
    assert "Heads" in exports("medvid_standard.layers") - exports("medvid_standard.layers.heads")


@pytest.mark.parametrize("package", MOST_NAMES)
def test_other_packages_import_only_what_is_exported(package):
    assert [(path, module, name) for path, module, name in imported(package) if name not in exports(module)] == []


@pytest.mark.parametrize("package", MOST_NAMES)
def test_other_packages_need_few_names(package):
    assert 0 < len({name for _, _, name in imported(package)}) <= MOST_NAMES[package]


@pytest.mark.parametrize("package", MOST_NAMES)
def test_no_export_is_hidden_by_a_module_of_its_name(package):
    stubs = [path.parent.relative_to(FOLDERS[package].parent) for path in FOLDERS[package].rglob("__init__.pyi")]
    modules = [".".join(stub.parts) for stub in stubs]
    assert [f"{module}.{name}" for module in modules for name in exports(module) if file_of(f"{module}.{name}")] == []
