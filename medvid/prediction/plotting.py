"""Draw a prediction with Matplotlib, which every model's package brings through medvid-standard."""

from __future__ import annotations

import io
import textwrap
from typing import TYPE_CHECKING

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from PIL import Image

from medvid.prediction.colours import palette, to_hex

if TYPE_CHECKING:
    from collections.abc import Mapping

    from medvid.prediction.outcome import Prediction
    from medvid_core.arrays import Floats

MOST_NAMES = 12
"""A legend or a bar chart names at most this many classes."""


class PredictionFigure(Figure):
    """A figure that a notebook shows, even if pyplot was never imported."""

    def _repr_png_(self) -> bytes:
        self.savefig(buffer := io.BytesIO(), format="png")
        return buffer.getvalue()


@matplotlib.rc_context({"text.parse_math": False, "axes.spines.top": False, "axes.spines.right": False})
def plot_prediction(prediction: Prediction) -> Figure:
    """Return a figure with a row for the pictures, and one for each curve or set of probabilities."""
    curves, stills = _collect_curves(prediction), prediction.stills or {}
    count = max(1, bool(stills) + len(curves) + len(prediction.probabilities))
    figure = PredictionFigure(figsize=(8, 0.8 + 2.3 * count), layout="constrained")
    grid = figure.add_gridspec(count, 1)
    rows = (grid[number] for number in range(count))
    if stills:
        cells = next(rows).subgridspec(1, len(stills))
        for place, (frame, still) in enumerate(stills.items()):
            axes = figure.add_subplot(cells[place], title=f"frame {prediction.frame_index[frame]}")
            axes.imshow(Image.open(io.BytesIO(still)))
            axes.set_axis_off()
    for label, values in curves.items():
        _draw_curves(figure.add_subplot(next(rows), ylabel=label), prediction, values)
    for name, probabilities in prediction.probabilities.items():
        likeliest = dict(sorted(probabilities.items(), key=lambda item: item[1])[-MOST_NAMES:])
        axes = figure.add_subplot(next(rows), xlabel=f"probability of {name}", xlim=(0, 1))
        axes.barh(list(likeliest), list(likeliest.values()))
    lines = [*(f"{name}: {value:.4g}" for name, value in prediction.numbers.items()), *prediction.findings]
    title = "\n".join(textwrap.fill(line, 105) for line in (*lines, *prediction.cautions))
    figure.suptitle(title, x=0.01, horizontalalignment="left", fontsize=10)
    return figure


def _collect_curves(prediction: Prediction) -> dict[str, Mapping[str, Floats]]:
    """Return the label of each axis over time, with its curves by name."""
    curves: dict[str, Mapping[str, Floats]] = {}
    if prediction.areas:
        curves[f"area ({prediction.area_unit})"] = prediction.areas
    for name, values in prediction.per_frame.items():
        curves[name] = dict(zip(prediction.classes[name] or (name,), values.reshape(len(values), -1).T, strict=False))
    for name, points in prediction.points.items():
        for axis, values in zip("xy", points.T, strict=True):
            curves[f"{axis} of {name} (pixels)"] = dict(zip(prediction.classes[name], values, strict=True))
    return curves


def _draw_curves(axes: Axes, prediction: Prediction, curves: Mapping[str, Floats]) -> None:
    frames, colours = np.array(prediction.frame_index), palette(len(curves) + 1)[1:]
    marker = "." if len(frames) <= 60 else ""
    lines = [
        axes.plot(frames, values, color=to_hex(colours[place % len(colours)]), marker=marker)[0]
        for place, values in enumerate(curves.values())
    ]
    axes.set_xlabel("frame")
    axes.locator_params(axis="x", integer=True)
    axes.legend(lines[:MOST_NAMES], list(curves)[:MOST_NAMES], loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
