"""Draw a prediction with Matplotlib."""

import io
import textwrap
from collections.abc import Mapping, Sequence

import matplotlib
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from PIL import Image

from medvid.prediction.plotting.charts import MOST_NAMES, SPAN_COLOUR, Chart


class PredictionFigure(Figure):
    """A figure that a notebook shows, even if pyplot was never imported."""

    def _repr_png_(self) -> bytes:
        self.savefig(buffer := io.BytesIO(), format="png")
        return buffer.getvalue()


@matplotlib.rc_context({"text.parse_math": False, "axes.spines.top": False, "axes.spines.right": False})
def plot_prediction(
    lines: Sequence[str],
    stills: Mapping[int, bytes],
    charts: Sequence[Chart],
    answers: Mapping[str, Mapping[str, float]],
) -> Figure:
    """Return a figure with some lines of text, a row of stills, charts, and bars of probabilities."""
    count = max(1, bool(stills) + len(charts) + len(answers))
    figure = PredictionFigure(
        figsize=(8, 0.8 + 2.3 * count) if lines or stills or answers else (6, 2.2 * count), layout="constrained"
    )
    grid = figure.add_gridspec(count, 1)
    rows = (grid[number] for number in range(count))
    if stills:
        cells = next(rows).subgridspec(1, len(stills))
        for place, (frame, still) in enumerate(stills.items()):
            axes = figure.add_subplot(cells[place], title=f"frame {frame}")
            axes.imshow(Image.open(io.BytesIO(still)))
            axes.set_axis_off()
    for chart in charts:
        _draw_chart(figure.add_subplot(next(rows), xlabel=chart.x_label, ylabel=chart.y_label), chart)
    for name, probabilities in answers.items():
        likeliest = dict(sorted(probabilities.items(), key=lambda item: item[1])[-MOST_NAMES:])
        axes = figure.add_subplot(next(rows), xlabel=f"probability of {name}", xlim=(0, 1))
        axes.barh(list(likeliest), list(likeliest.values()))
    title = "\n".join(textwrap.fill(line, 105) for line in lines)
    figure.suptitle(title, x=0.01, horizontalalignment="left", fontsize=10)
    return figure


def _draw_chart(axes: Axes, chart: Chart) -> None:
    legend: list[tuple[Artist, str]] = []
    for line in chart.lines:
        drawn: Artist
        if line.y is None:
            drawn = axes.vlines(line.x, 0, 1, transform=axes.get_xaxis_transform())
        else:
            (drawn,) = axes.plot(line.x, line.y, marker="." if line.has_points else "", solid_capstyle="butt")
        drawn.set(color=line.colour, linestyle=line.dashes, linewidth=line.width)
        if line.name:
            legend.append((drawn, line.name))
    for name, spans in chart.spans.items():
        tinted = [axes.axvspan(start, end, color=SPAN_COLOUR, linewidth=0) for start, end in spans]
        legend.append((tinted[0], name))
    axes.locator_params(axis="x", integer=True, nbins=6)
    axes.legend(*zip(*legend, strict=True), loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
