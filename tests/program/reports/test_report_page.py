"""``report.html`` in Chromium: it can be read on a phone, and a metric stands once."""

import pytest

from medvid.reports.html import write_report
from medvid.reports.rundata.reading import read_run

pytestmark = pytest.mark.slow

PHONE = 375


def open_report(page, run_files, width=PHONE):
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(write_report(read_run(run_files.write())).as_uri())
    page.evaluate("document.querySelectorAll('details').forEach(details => details.open = true)")


def find_section(page, title):
    return page.locator("section", has=page.get_by_role("heading", name=title, exact=True))


def is_in_view(locator):
    """Whether all of an element lies within the width of the screen, and nothing covers or clips its ends."""
    return locator.evaluate("""element => {
        element.scrollIntoView({block: "center", inline: "nearest"});
        const {left, right, top, height} = element.getBoundingClientRect();
        return [left + 2, right - 2].every(x => element.contains(document.elementFromPoint(x, top + height / 2)));
    }""")


def add_results(run_files, metric, values):
    run_files.record["metrics"][metric] = False
    run_files.record["results"] |= values
    run_files.rows = [row | values for row in run_files.rows]


@pytest.mark.parametrize("width", [320, PHONE, 1280])
def test_a_class_is_in_view_with_its_result_interval_and_baseline(page, run_files, width):
    run_files.record["baselines"]["constant"] |= {"dice/lv": 0.6, "dice/wall": 0.4}
    open_report(page, run_files, width)
    row = find_section(page, "Result").locator("tr", has_text="Left ventricle")
    assert row.locator("td").last.inner_text() == "0.600"
    assert row.evaluate("row => row.closest('.scroll').scrollWidth <= row.closest('.scroll').clientWidth")
    assert [is_in_view(cell) for cell in row.locator("> *").all()] == [True] * 4
    assert page.evaluate("document.documentElement.scrollWidth") == width


@pytest.mark.parametrize("title", ["Metrics", "Cases"])
def test_the_name_of_a_row_stays_while_a_wide_table_scrolls(page, run_files, title):
    open_report(page, run_files)
    section = find_section(page, title)
    assert section.locator(".scroll").evaluate("box => (box.scrollLeft = 10000, box.scrollLeft)") > 0
    cells = section.locator("tbody tr").first.locator("> *")
    name, last = cells.first.bounding_box(), cells.last.bounding_box()
    assert 0 <= name["x"] < name["x"] + name["width"] <= last["x"] < PHONE


def test_the_ends_of_the_bars_for_other_scanners_are_in_view(page, run_files):
    values = {"darker": 0.8, "mirrored": 0.4}
    run_files.record["changed_cases"] = {
        **{"metric": "dice", "higher_is_better": True, "unchanged": 0.8, "cases": 8, "patients": 8},
        **{"quality_estimate": {}, "after_preparation": False},
        "changes": {name: {"changed": value, "unchanged": 0.8, "unanswered": 0} for name, value in values.items()},
    }
    open_report(page, run_files)
    section = find_section(page, "Under perturbations that imitate other scanners")
    assert section.locator(".value").all_inner_texts() == ["0.800", "0.800", "0.400"]
    assert all(map(is_in_view, section.locator(".value").all()))
    _, darker, mirrored = (bar.bounding_box()["width"] for bar in section.locator(".track span").all())
    assert mirrored == pytest.approx(darker / 2, abs=1)


def test_a_distance_stands_once_with_its_unit(page, run_files):
    add_results(run_files, "hd95", {"hd95": 4.5, "hd95/mm": 4.5, "hd95/undefined": 0.0})
    add_results(run_files, "assd", {"assd": 1.5, "assd/mm": 1.5, "assd/pixels": 7.0, "assd/undefined": 0.25})
    open_report(page, run_files, 1280)
    names = find_section(page, "Metrics").locator("tbody th").all_inner_texts()
    assert names[2:] == ["HD95 (mm) ↓", "ASSD (mm) ↓", "ASSD, pixels ↓", "ASSD, undefined ↓"]


def test_the_only_class_does_not_repeat_the_metric(page, run_files):
    run_files.record["dataset"]["classes"] = ["background", "lv"]
    run_files.record["results"] = {"dice": 0.8, "dice/lv": 0.8, "mae": 0.05}
    run_files.rows = [
        {k: v for k, v in row.items() if k != "dice/wall"} | {"dice/lv": row["dice"]} for row in run_files.rows
    ]
    open_report(page, run_files, 1280)
    assert find_section(page, "Result").locator("tbody th").all_inner_texts() == ["Left ventricle (lv): Dice"]
    assert find_section(page, "Metrics").locator("thead th").all_inner_texts()[:3] == [
        "metric",
        "model",
        "untrained network",
    ]
    assert "Dice, lv" not in find_section(page, "Cases").inner_text()


def test_a_measured_value_is_not_called_an_error(page, run_files):
    values = {"atrial-volume": 5.0, "atrial-volume/true": 50.0, "atrial-volume/predicted": 55.0}
    add_results(run_files, "atrial-volume", values)
    open_report(page, run_files, 1280)
    head = find_section(page, "Cases").locator("thead th").all_inner_texts()
    assert head[-2:] == ["Atrial volume, true (ml)", "Atrial volume, predicted (ml)"]
