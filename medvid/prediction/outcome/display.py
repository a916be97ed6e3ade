"""Show a `Prediction`: as curves over time, as its ``repr``, and as HTML in a notebook.

Shapes use T frames and K classes or points. The ``repr`` and the HTML table share one short text per output::

    Prediction(masks=[60, 480, 640], estimated_dice=0.91, view=a4c (a4c 0.97, a2c 0.02, plax 0.01), cautions=1)
"""

import base64
from collections.abc import Mapping
from importlib.resources import files
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from medvid.prediction.colours import palette, to_hex
from medvid.prediction.plotting.charts import Chart, make_frame_chart
from medvid_core.metrics.base import Floats
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from medvid.prediction.outcome import Prediction


_NUM_LISTED_CLASSES = 3


class _TableRow(NamedTuple):
    """A row of the notebook's table. Only that of a mask class has a colour, such as ``#e69f00``."""

    title: str
    text: str
    colour: str = ""


def collect_curves(prediction: Prediction) -> dict[str, Mapping[str, Floats]]:
    """Return the label of each axis over time, with its curves [T] by name: ``{"area (mm²)": {"lv": …}}``."""
    curves: dict[str, Mapping[str, Floats]] = {}
    if prediction.areas:
        curves[f"area ({prediction.area_unit})"] = prediction.areas
    for name, values in prediction.per_frame.items():
        curve_names = prediction.classes[name] or (name,)
        values_by_class = values.reshape(len(values), -1).T  # [T] or [T,K] becomes [K,T]
        curves[name] = dict(zip(curve_names, values_by_class, strict=False))
    for output, points in prediction._get_arrays("frame"):
        holds_points = task_of(output).located
        if holds_points:
            # Points [T,K,2] get two axes, one for x and one for y, each with a curve per point.
            for axis, values in zip("xy", points.T, strict=True):
                curves[f"{axis} of {output.name} (pixels)"] = dict(zip(output.classes, values, strict=True))
    return curves


def make_frame_charts(prediction: Prediction) -> list[Chart]:
    """Return a chart for each axis over time, which marks the heartbeats, the unreliable frames and the cuts."""
    beats = [(event.start_frame, event.end_frame) for event in prediction.events if event.label == "beat"]
    class_estimates = prediction.quality.classes if prediction.quality else ()
    # The frames at which a new temporal segment begins. They are the same for all classes.
    cuts = class_estimates[0].cuts if class_estimates else ()
    return [
        make_frame_chart(label, curves, beats, prediction.doubtful_frames, cuts)
        for label, curves in prediction.curves.items()
    ]


def format_repr(prediction: Prediction) -> str:
    """Return one line with a short text for each output, and the numbers of decisions and warnings."""
    texts = _summarise_outputs(prediction)
    if prediction.decisions:
        texts["decisions"] = str(len(prediction.decisions))
    if prediction.cautions:
        texts["cautions"] = str(len(prediction.cautions))
    fields = ", ".join(f"{name}={text}" for name, text in texts.items())
    return f"Prediction({fields})"


def render_html(prediction: Prediction) -> str:
    """Return a few preview frames (stills), and a table of the results and messages."""
    from jinja2 import Template

    rows = [_TableRow(name, text) for name, text in _summarise_outputs(prediction).items()]
    areas = prediction.areas
    foreground_colours = palette(len(areas) + 1)[1:]
    for colour, (name, area) in zip(foreground_colours, areas.items(), strict=False):
        rows.append(_TableRow(name, f"in {np.count_nonzero(area)} of {len(area)} frames", to_hex(colour)))
    rows += [_TableRow("measurement", text) for text in (*prediction.findings, *prediction.caveats)]
    rows += [_TableRow("decision", str(decision)) for decision in prediction.decisions]
    rows += [_TableRow("caution", str(caution)) for caution in prediction.cautions]
    rows += [_TableRow("note", str(note)) for note in prediction.notes]

    stills = {frame: base64.b64encode(jpeg).decode() for frame, jpeg in (prediction.stills or {}).items()}
    source = files("medvid.prediction").joinpath("templates/outcome.html").read_text("utf-8")
    template: Template = Template(source, autoescape=True)
    return template.render(rows=rows, stills=stills)


def _summarise_outputs(prediction: Prediction) -> dict[str, str]:
    """Return a short text for each output: its value, its likeliest classes, or the shape of its array."""
    texts = {}
    if prediction.masks is not None:
        texts["masks"] = str(list(prediction.masks.shape))
    if "lesion_count" in prediction.measurements:
        texts["lesions"] = str(len(prediction.lesions))
    if prediction.quality:
        texts["estimated_dice"] = f"{prediction.quality.dice:.2f}"
    for name, probabilities in prediction.probabilities.items():
        likeliest = _list_likeliest(probabilities)
        predicted_label = prediction.labels.get(name)
        texts[name] = f"{predicted_label} ({likeliest})" if predicted_label else likeliest
    for name, value in prediction.numbers.items():
        texts[name] = f"{value:.4g}"
    for name in prediction.withheld:
        texts[name] = "withheld"
    for output, values in prediction._get_arrays("frame"):
        texts[output.name] = str(list(values.shape))
    return texts


def _list_likeliest(probabilities: Mapping[str, float]) -> str:
    """Return text such as ``a4c 0.97, a2c 0.02, plax 0.01``."""
    labels = sorted(probabilities, key=lambda label: -probabilities[label])
    return ", ".join(f"{label} {probabilities[label]:.2f}" for label in labels[:_NUM_LISTED_CLASSES])
