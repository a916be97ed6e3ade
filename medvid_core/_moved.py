"""Keep the earlier names of renamed methods."""

from collections.abc import Callable
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)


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
