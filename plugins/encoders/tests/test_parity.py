"""Every fixture of the originals is reproduced."""

from pathlib import Path

import pytest

from medvid.testing.parity import load_module, rows_of

golden = load_module(Path(__file__).with_name("golden.py"))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "fixture", [pytest.param(name, marks=[pytest.mark.slow] * ("full size" in name)) for name in golden.FIXTURES]
)
def test_fixture(fixture):
    assert [row for row in rows_of(golden.FIXTURES, fixture) if not row.holds] == []
