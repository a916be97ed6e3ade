"""Times of visits as hospitals export them."""

import re

import pytest
from PIL import Image

from medvid_core import DataError
from medvid_standard.datasets.manifest import index, unlabelled
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.shards.index_rows import serialise_case


def read(folder, *times, header="visit_time", values=(50, 51, 52)):
    for number in range(len(times)):
        Image.new("L", (4, 4)).save(folder / f"{number}.png")
    rows = [f"{number}.png;c{number};p;{time};{values[number]}" for number, time in enumerate(times)]
    (folder / "manifest.csv").write_text("\n".join([f"file;case_id;group_id;{header};ef", *rows]))
    return index(folder, ManifestConfig(progression="ef"))


@pytest.mark.parametrize(
    "times",
    [
        ("20201231", "20210107"),
        ("20201231.0", "2021-01-07"),
        ("20201231093000.25", "202101070930"),
        ("20201231120000+0100", "20210107060000-0500"),
        ("31.12.2020", "07.01.2021"),
        ("12/31/2020", "1/7/2021"),
        ("31-Dec-20", "07-Jan-21"),
        ("44196", "44203"),
        ("0,5", "7,5"),
        ("0", "1 week"),
    ],
)
def test_visits_a_week_apart(tmp_path, times):
    found = read(tmp_path, *times)
    assert (found.cases[0].visit_time, found.notes) == (str(7 * 86400), ())


def test_the_unit_of_the_header_counts(tmp_path):
    assert float(read(tmp_path, "0", "12", header="Visit time (months)").cases[0].visit_time) == 365.25 * 86400


@pytest.mark.parametrize(
    ("times", "cause"),
    [
        (("03/04/2021", "05/06/2021"), "either order"),
        (("31122020", "07012021"), "a date without dashes"),
        (("201231", "210107"), "a date without dashes"),
        (("20201231", "20210230"), "invalid"),
        (("20-12-31", "21-01-07"), "first or last"),
        (("2019", "2021"), "calendar years"),
        (("1609372800", "1609977600"), "Unix time"),
        (("1900-01-01", "2021-01-07"), "rows 2, 3 are 121 years apart: if one is a placeholder"),
        (("2021-01-07", "9999-12-31"), "placeholder"),
        (("0", "44203"), "years apart"),
        (("2020-12-31", "44203"), "Use one form"),
        (("3", "6 months"), "has no unit"),
        (("2021-01-07", "20210107"), "differ in ef"),
    ],
)
def test_a_refusal_names_the_cause_but_no_date(tmp_path, times, cause):
    with pytest.raises(DataError, match=cause) as caught:
        read(tmp_path, *times)
    assert not re.search("2021|0107|01-07", str(caught.value).replace(str(tmp_path), ""))


def test_clips_of_one_examination_are_one_visit(tmp_path):
    """Else the second clip's number would be forecast from the first, where it was measured."""
    found = read(tmp_path, "20201231093000", "20201231093412", "20210107093000", values=(50, 50, 40))
    assert [(case.frames, case.targets["next_ef"]) for case in found.cases] == [(2, 40)]
    assert (found.cases[0].case_id, found.cases[0].history) == ("p/visit-3", {"next_ef": ((0, 50),)})
    assert "as one visit" in str(found.notes[0])


@pytest.mark.parametrize("values", [(50, 40, ""), (50, "", 40), (50, 40, 40)])
def test_no_number_is_forecast_from_its_own_examination(tmp_path, values):
    (case,) = read(tmp_path, "2020-12-31 09:30", "2021-01-07 09:30", "2021-01-07 09:34", values=values).cases
    assert (case.case_id, case.frames, case.targets["next_ef"]) == ("p/visit-2", 1, 40)


def test_a_date_without_a_time_stands_for_its_whole_day(tmp_path):
    (case,) = read(tmp_path, "2020-12-31", "2020-12-31 14:00", "2021-01-01", values=(50, 50, 40)).cases
    assert (case.frames, case.targets["next_ef"]) == (2, 40)


def test_numbers_that_change_within_hours_are_visits_of_their_own(tmp_path):
    found = read(tmp_path, "2020-12-31 08:00", "2020-12-31 10:00", "2020-12-31 12:00", values=(50, 50, 40))
    assert [case.visit_time for case in found.cases] == ["7200", "14400"]


def test_a_date_of_zeros_is_unknown(tmp_path):
    assert read(tmp_path, "00000000", "20201231", "20210107").skipped == {"c0": "it has no visit_time"}


def test_shards_keep_days_but_no_dates(tmp_path):
    (history,) = read(tmp_path, "20201231", "20210107").cases
    assert serialise_case(history)["visit_time"] == str(7 * 86400)
    assert not any("visit_time" in serialise_case(case) for case in unlabelled(tmp_path, ManifestConfig()).cases)
