"""Draw a prediction with Matplotlib."""

import io
import textwrap
from collections.abc import Mapping, Sequence

import matplotlib
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from PIL import Image

from medvid.prediction.plotting.charts import MAX_NAMED_CLASSES, SPAN_COLOUR, Chart


class PredictionFigure(Figure):
    """A figure that a notebook shows, even if pyplot was never imported."""

    def _repr_png_(self) -> bytes:
        buffer = io.BytesIO()
        self.savefig(buffer, format="png")
        return buffer.getvalue()


@matplotlib.rc_context({"text.parse_math": False, "axes.spines.top": False, "axes.spines.right": False})
def plot_prediction(
    lines: Sequence[str],
    stills: Mapping[int, bytes],
    charts: Sequence[Chart],
    class_probabilities: Mapping[str, Mapping[str, float]],
) -> Figure:
    """Return a figure with some lines of text, a row of stills, charts, and bars of probabilities."""
    num_still_rows = 1 if stills else 0
    num_rows = max(1, num_still_rows + len(charts) + len(class_probabilities))
    has_only_charts = not (lines or stills or class_probabilities)
    size_inches = (6, 2.2 * num_rows) if has_only_charts else (8, 0.8 + 2.3 * num_rows)
    figure = PredictionFigure(figsize=size_inches, layout="constrained")
    grid = figure.add_gridspec(num_rows, 1)
    rows = (grid[index] for index in range(num_rows))
    if stills:
        cells = next(rows).subgridspec(1, len(stills))
        for column, (frame, still) in enumerate(stills.items()):
            axes = figure.add_subplot(cells[column], title=f"frame {frame}")
            axes.imshow(Image.open(io.BytesIO(still)))
            axes.set_axis_off()
    for chart in charts:
        _draw_chart(figure.add_subplot(next(rows), xlabel=chart.x_label, ylabel=chart.y_label), chart)
    for name, probabilities in class_probabilities.items():
        likeliest = dict(sorted(probabilities.items(), key=lambda item: item[1])[-MAX_NAMED_CLASSES:])
        axes = figure.add_subplot(next(rows), xlabel=f"probability of {name}", xlim=(0, 1))
        axes.barh(list(likeliest), list(likeliest.values()))
    title = "\n".join(textwrap.fill(line, 105) for line in lines)
    figure.suptitle(title, x=0.01, horizontalalignment="left", fontsize=10)
    return figure


def _draw_chart(axes: Axes, chart: Chart) -> None:
    legend: list[tuple[Artist, str]] = []
    for line in chart.lines:
        artist: Artist
        if line.y is None:
            artist = axes.vlines(line.x, 0, 1, transform=axes.get_xaxis_transform())
        else:
            (artist,) = axes.plot(line.x, line.y, marker="." if line.has_points else "", solid_capstyle="butt")
        artist.set(color=line.colour, linestyle=line.dashes, linewidth=line.width)
        if line.name:
            legend.append((artist, line.name))
    for name, spans in chart.spans.items():
        patches = [axes.axvspan(start, end, color=SPAN_COLOUR, linewidth=0) for start, end in spans]
        legend.append((patches[0], name))
    axes.locator_params(axis="x", integer=True, nbins=6)
    axes.legend(*zip(*legend, strict=True), loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
