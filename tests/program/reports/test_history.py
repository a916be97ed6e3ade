"""The report's facts on where a model comes from."""

from pathlib import Path

import pytest

from medvid.reports.history import list_origin
from medvid.reports.rundata import RunData


@pytest.mark.parametrize(
    ("best", "expected"),
    [
        ({"step": 30, "value": 0.9}, "step 30"),
        ({"step": 0, "value": 0.9}, "step 0"),
        ({"step": 0, "value": None}, "the last step"),
        ({}, ""),
    ],
)
def test_a_run_without_validation_keeps_its_last_step(best, expected):
    assert dict(list_origin(RunData(Path(), {"best": best})))["weights kept from"] == expected
