"""Keep the import paths of earlier releases working. medvid's own code uses none of them.

A module that moved whole is the same object under both names. A module that was split forwards each name, and a
package forwards the names that it exported. A new home is imported only when one of its old names is asked for.
The tables of old paths and names are in ``_moved.toml``.
"""

from __future__ import annotations

import contextlib
import operator
import pkgutil
import sys
import tomllib
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)

_TABLES = tomllib.loads((pkgutil.get_data("medvid_core", "_moved.toml") or b"").decode("utf-8"))

MOVED: dict[str, dict[str, str]] = _TABLES["moved"]
"""Package → module → its homes, which are the modules that hold its former names now, and its changed names."""

EXPORTS: dict[str, dict[str, str]] = _TABLES["exports"]
"""Package → the module that holds some of its former exports now → their names, or ``old=new``."""

_OLD = {f"{package}.{old}": homes.split() for package, table in MOVED.items() for old, homes in table.items()}
_OLD_PACKAGES = {name.rsplit(".", up)[0] for name in _OLD for up in range(1, name.count("."))}
"""The folders above old modules. Top-level packages are not among them: one that is not installed must not be found."""


def _homes(old: str) -> list[str]:
    package = old.partition(".")[0]
    return [home if home.startswith("medvid") else f"{package}.{home}" for home in _OLD[old] if "=" not in home]


def _forward_names(module: ModuleType) -> None:
    """Make a module look for the names that it lacks in their new homes."""
    old, own = module.__name__, vars(module).get("__getattr__")
    homes = [old, *_homes(old)]
    renamed = dict(word.split("=") for home in reversed(homes) for word in _OLD.get(home, ()) if "=" in word)

    def find(name: str) -> Any:
        with contextlib.suppress(AttributeError):
            if own:
                return own(name)
        if name == "__all__":  # for `import *`
            names = [*renamed, *(name for home in homes for name in vars(import_module(home)))]
            return sorted({name for name in names if not name.startswith("_")})
        new = renamed.get(name, name)
        # `from package import module` asks here first, and must get the module whether or not it is imported yet
        is_module = "__path__" in vars(module) and PathFinder.find_spec(name, module.__path__)
        for home in () if is_module or name.startswith("__") else homes:
            if new.partition(".")[0] in vars(found := import_module(home)):
                return operator.attrgetter(new)(found)
        raise AttributeError(f"module {old!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find


def forward_exports(package: ModuleType) -> None:
    """Make a package offer its former modules, and those of its exports that have moved or were renamed."""
    exports = {
        word.partition("=")[0]: (home, word.rpartition("=")[2])
        for home, words in EXPORTS.get(package.__name__, {}).items()
        for word in words.split()
    }
    own, names = vars(package).get("__getattr__"), sorted([*vars(package).get("__all__", ()), *exports])

    def find(name: str) -> Any:
        if name in exports:
            home, new = exports[name]
            return getattr(import_module(home), new)
        if (module := f"{package.__name__}.{name}") in _OLD or module in _OLD_PACKAGES:
            return import_module(module)  # a program may rely on our own code to have imported it
        if own is None:
            raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")
        return own(name)

    vars(package).update(__getattr__=find, **({"__dir__": names.copy, "__all__": names} if exports else {}))


def released_names(**renamed: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that keeps the released names of members, given as ``old="new"``.

    A subclass may override a member under either name, and is then reached under both.
    """

    def link_overrides(subclass: type) -> None:
        for old, new in renamed.items():
            members = next(vars(base) for base in subclass.__mro__ if old in vars(base) or new in vars(base))
            if (old in members) != (new in members):
                setattr(subclass, new if old in members else old, members[old if old in members else new])

    def add_names(cls: _Class) -> _Class:
        for old, new in renamed.items():
            setattr(cls, old, vars(cls)[new])

        def init_subclass(subclass: Any, /, **options: Any) -> None:
            super(cls, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
            link_overrides(subclass)

        cls.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]
        return cls

    return add_names


class _Forwarding:
    """Wraps the loader of a module or package that still exists, but has lost names."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        if module.__name__ in _OLD_PACKAGES:
            forward_exports(module)
        if module.__name__ in _OLD:
            _forward_names(module)


class _Finder:
    """Finds old modules, and loads those that are gone."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _OLD and name not in _OLD_PACKAGES:
            return None
        others = [each for each in sys.meta_path if hasattr(each, "find_spec") and type(each).__module__ != __name__]
        spec = next(filter(None, (finder.find_spec(name, path) for finder in others)), None)
        if spec is None or spec.origin is None:  # without an origin, it is a folder that an update left behind
            return ModuleSpec(name, self, is_package=name in _OLD_PACKAGES)  # type: ignore[arg-type]
        spec.loader = _Forwarding(spec.loader)  # type: ignore[assignment]
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        if len(_OLD.get(old, ())) == 1 and old not in _OLD_PACKAGES:
            sys.modules[old] = import_module(_homes(old)[0])
            return
        if old in _OLD_PACKAGES:
            forward_exports(module)
        if old in _OLD:
            _forward_names(module)


_FINDER = _Finder()


def install() -> None:
    """Make the old paths importable."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
