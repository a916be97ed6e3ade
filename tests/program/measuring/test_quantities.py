"""The table of clinical quantities."""

import pytest

from medvid.measuring.quantities import QUANTITIES, find_quantity


@pytest.mark.parametrize(
    ("column", "name"),
    [("LVEF", "ejection_fraction"), ("EF (%)", "ejection_fraction"), ("EDV [mL]", "edv"), ("LA volume", "la_volume")],
)
def test_a_column_names_its_quantity(column, name):
    assert find_quantity(column) is QUANTITIES[name]


@pytest.mark.parametrize("column", ["age", "ef_ms", "lv"])
def test_other_columns_name_none(column):
    assert find_quantity(column) is None


def test_codes_for_unknown_are_impossible():
    assert [QUANTITIES["ejection_fraction"].is_possible(each) for each in (-1, 0, 2, 999)] == [
        False,
        False,
        True,
        False,
    ]
    assert QUANTITIES["lvidd"].is_plausible(48, "mm")
    assert not QUANTITIES["lvidd"].is_possible(48)


def test_what_is_plausible_is_possible():
    assert all(each.is_possible(end) for each in QUANTITIES.values() for end in each.plausible)
