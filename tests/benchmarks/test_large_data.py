"""The benchmark of large data runs, and notices a wrong order. Nothing here looks at times."""

import importlib
from dataclasses import replace
from pathlib import Path

import pytest

pytestmark = pytest.mark.posix


@pytest.fixture
def large_data(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "benchmarks"))
    return importlib.import_module("large_data")


@pytest.mark.exhaustive
@pytest.mark.slow
def test_it_runs(large_data, capsys):
    assert large_data.main(["--rows", "2000", "--resume", "2000", "--files", "20", "--sides", "48"]) == 0
    text = capsys.readouterr().out
    assert "| 2,000, resumed |" in text
    assert text.count("**yes**") == 4


def test_ranks_with_orders_of_their_own_are_noticed(large_data, monkeypatch):
    right = large_data.RankBatches
    monkeypatch.setattr(large_data, "RankBatches", lambda *given: replace(right(*given), seed=given[4] + given[6]))
    assert "".join(large_data.order(1100)).count("**NO**") == 4
