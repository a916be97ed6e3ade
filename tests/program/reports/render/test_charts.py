import re
from xml.etree import ElementTree

import numpy as np
import pytest

from medvid.prediction.forecasts import Forecast
from medvid.prediction.plotting.charts import Chart, ChartLine, make_forecast_chart, make_frame_chart
from medvid.reports.render.charts import render_charts


def parse(*charts):
    return ElementTree.fromstring(render_charts(charts, "alt"))


def find_texts(svg):
    return {text.text: text for text in svg.findall(".//{*}text")}


def find_strokes(svg, colour):
    """Return the points of each unbroken part of the first path in a colour."""
    path = svg.find(f".//{{*}}path[@stroke='{colour}']").get("d")
    return [np.array(re.findall(r"([\d.]+) ([\d.]+)", part), float) for part in path.split("M")[1:]]


def test_points_lie_at_the_ticks_of_their_values_and_a_gap_breaks_the_line():
    svg = parse(Chart("frame", "area", [ChartLine("lv", "red", [0, 1, 2, 3, 4], [1000, 3000, np.nan, 2000, 1500])]))
    texts = find_texts(svg)
    expected = [
        [[float(texts[x].get("x")), float(texts[y].get("y"))] for x, y in part]
        for part in ([("0", "1,000"), ("1", "3,000")], [("3", "2,000"), ("4", "1,500")])
    ]
    assert [part.tolist() for part in find_strokes(svg, "red")] == expected
    assert expected[0][0][1] > expected[0][1][1]  # larger values lie higher
    assert "0.5" not in texts


def test_a_long_curve_stays_small_and_keeps_the_extreme_of_one_frame():
    values = np.random.default_rng(0).uniform(0, 0.1, 100_000)
    values[54_321] = 1
    svg = parse(Chart("time", "score", [ChartLine("", "red", np.arange(len(values)), values)]))
    (points,) = find_strokes(svg, "red")
    assert len(points) < 800
    assert points[:, 1].min() == float(find_texts(svg)["1"].get("y"))


@pytest.mark.parametrize("values", [[0.0], [5.0, 5.0], [np.nan, np.nan], [-np.inf, 1e-9, 2e-9], [1e12, 3e12]])
def test_any_values_give_a_chart(values):
    svg = render_charts([make_frame_chart("y", {"a": np.array(values)}, (), (), ())], "alt")
    assert not re.search("nan|inf", svg)
    assert len(ElementTree.fromstring(svg).findall(".//{*}text[@text-anchor='end']")) >= 2


def test_the_legend_names_all_marks_and_names_stay_text():
    name = "</text><script>$x$ & \x00"
    frames = make_frame_chart("area", {name: np.arange(9.0)}, beats=[(1, 4)], unreliable_frames=[2, 3, 7], cuts=[6])
    forecast = make_forecast_chart("next_size", Forecast(((-30, 2), (0, 3)), 30, 4, (3.5, 4.5)))
    assert frames.spans == {"unreliable": [(1.5, 3.5), (6.5, 7.5)]}
    texts = find_texts(parse(frames, forecast))
    assert {"end diastole (1)", "end systole (4)", "unreliable", "the image changes"} < set(texts)
    assert {"size", "measured", "forecast", "90 % interval"} < set(texts)
    assert any(text.startswith("</text><script>$x$ & ") for text in texts)


def test_a_chart_without_lines_keeps_its_axes():
    assert ">knee angle</text>" in render_charts([Chart("frame", "knee angle", [])], "The measurements over time")
