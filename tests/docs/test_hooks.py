"""The plugin reference says of every hook what it is called with, what it answers, and when it is called."""

import importlib
import inspect
import re

import pytest

from medvid_core import hookspecs

HOOKS = [name for name in vars(hookspecs) if name.startswith("medvid_")]
COMMON_TYPES = {"AbstractContextManager", "Accelerator", "Any", "Array", "Callable", "Iterable", "Literal", "Mapping"}
COMMON_TYPES |= {"Module", "Namespace", "None", "Path", "Sequence", "Spec"}


@pytest.fixture(scope="module")
def page(docs):
    return docs.source("reference/plugin-api.md")


@pytest.fixture(scope="module")
def listed_types(page):
    """The module of each type that the page leaves to its docstring."""
    rows = re.findall(r"^\| `(medvid[\w.]+)` \| (.+) \|$", page, re.MULTILINE)
    return {name: module for module, names in rows for name in re.findall(r"\w+", names)}


@pytest.mark.parametrize("name", HOOKS)
def test_a_hook_has_an_entry_of_its_own(page, name):
    (entry,) = re.findall(rf"^### {name}\n\n(.*?)\n\n(?:#|<!--)", page, re.MULTILINE | re.DOTALL)
    signature = inspect.signature(getattr(hookspecs, name))
    arguments = ", ".join(f"{each.name}: {each.annotation}" for each in signature.parameters.values())
    call = f"{name}({arguments}) -> {signature.return_annotation}".removesuffix(" -> None")
    purpose, _, occasion = entry.removeprefix(f"**`{call}`**").partition("It is called ")
    assert entry.startswith(f"**`{call}`**")
    assert purpose.strip(), "its docstring does not say what it does"
    assert occasion, "its docstring needs a sentence that begins with 'It is called'"


def test_the_reader_finds_every_type_of_a_hook(docs, listed_types):
    annotations = " ".join(text for name in HOOKS for text in getattr(hookspecs, name).__annotations__.values())
    described = set(docs.text("docs/reference/plugin-api.md").headings())
    assert set(re.findall(r"\b[A-Z]\w+", annotations)) - COMMON_TYPES - described - listed_types.keys() == set()


def test_the_listed_types_can_be_imported_and_have_docstrings(listed_types):
    for name, module in listed_types.items():
        assert getattr(importlib.import_module(module), name).__doc__, name
