"""Fixtures for the tests of the core and of the program."""

import re
from collections.abc import Callable

import pytest


@pytest.fixture(scope="session")
def assert_mentions() -> Callable[..., None]:
    """Check that a message names these facts (settings, paths, numbers, key words) in order, whatever joins them.

    A fact is matched as whole words: ``"at least 1"`` is found neither in ``at least 10`` nor in ``at least 1.5``.
    """

    def check(message: object, *facts: object) -> None:
        __tracebackhide__ = True
        assert facts
        text = str(message)
        position = 0
        for fact in map(str, facts):
            start = r"(?<!\w)" if re.match(r"\w", fact) else ""
            end = r"(?!\w|\.\d)" if re.search(r"\w$", fact) else ""
            match = re.compile(start + re.escape(fact) + end).search(text, position)
            assert match, f"{fact!r} is missing or out of order in {text!r}"
            position = match.end()

    return check
