"""Plots as inline SVG that takes its colours and fonts from the page, and figures as files for a paper.

A plot is a function that draws on Matplotlib axes, in the colours `INK`, `FAINT` and `ACCENT`. Pass it to `plot` to get
SVG for a page. Inside `collect_plots`, `plot` collects the functions instead, so that the same plots can be drawn into
one figure of `open_paper_figure`.
"""

import hashlib
import io
import re
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup, escape

from medvid.formatting import escape_control_characters
from medvid_core.io.files import atomic_write

Axes = Any

# The colours of figure files. In a page they are replaced by CSS variables, so that plots suit light and dark themes.
INK = "#1f2328"
FAINT = "#d0d7de"
ACCENT = "#3b5bdb"
_THEMED = {INK: "currentColor", FAINT: "var(--line)", ACCENT: "var(--accent)"}
_STYLE = {
    "svg.fonttype": "none",  # text stays text: small, searchable, in the page's font
    "svg.hashsalt": "medvid",  # reproducible ids
    "pdf.fonttype": 42,  # embedded TrueType: publishers refuse Type 3
    "text.parse_math": False,  # names are untrusted: a "$" is just a dollar sign
    "text.color": INK,
    "axes.labelcolor": INK,
    "axes.edgecolor": FAINT,
    "axes.titlesize": 12,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.titley": 1.0,  # a fixed title position: Matplotlib's automatic one is slow, and nothing is above the axes
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": FAINT,
    "grid.linewidth": 0.6,
    "xtick.color": INK,
    "ytick.color": INK,
    "xtick.labelsize": 10.5,
    "ytick.labelsize": 10.5,
    "axes.labelsize": 10.5,
    "legend.fontsize": 10.5,
    "legend.frameon": False,
    "lines.linewidth": 1.8,
}
_ELEMENT = re.compile(r"<[^>]*>")


@dataclass(frozen=True)
class Plot:
    """A plot that is still to be drawn. The attributes are arguments of `plot`."""

    draw: Callable[[Axes], None]
    width: float
    height: float


_collected: ContextVar[list[Plot] | None] = ContextVar("collected", default=None)


@contextmanager
def collect_plots() -> Iterator[list[Plot]]:
    """Yield a list to which `plot` adds its plots instead of drawing them, for a figure of several plots."""
    plots: list[Plot] = []
    with _collected.set(plots):
        yield plots


def plot(draw: Callable[[Axes], None], alt: str, width: float = 4.6, height: float = 2.9) -> Markup:
    """Return a figure with one axes, drawn by ``draw``, as inline SVG.

    Args:
        draw: draws on the axes it is given.
        alt: the alternative text, for screen readers.
        width: inches.
        height: inches.
    """
    if (plots := _collected.get()) is not None:
        plots.append(Plot(draw, width, height))
        return Markup()
    with _open_figure(width, height) as figure:
        draw(figure.add_subplot())
        return inline_svg(_to_svg(figure), alt)


def _to_svg(figure: Any) -> str:
    """Lay a figure out, and draw it without a background. ``savefig`` would draw it twice, and measure texts anew."""
    from matplotlib.backends.backend_svg import RendererSVG

    figure.dpi = 72
    for artist in (figure, *figure.axes):
        artist.set_facecolor("none")
    buffer = io.StringIO()
    renderer = RendererSVG(*figure.bbox.size, buffer)
    figure.canvas.get_renderer = lambda: renderer
    figure.draw(renderer)
    renderer.finalize()
    return buffer.getvalue()


@contextmanager
def _open_figure(width: float, height: float) -> Iterator[Any]:
    import matplotlib
    from matplotlib.figure import Figure  # not pyplot: no global state, no display

    with matplotlib.rc_context(_STYLE):
        yield Figure(figsize=(width, height), layout="constrained")


@contextmanager
def open_paper_figure(pdf: Path, title: str, note: str, width: float, height: float) -> Iterator[Any]:
    """Yield an empty Matplotlib figure, and then write it as PDF and PNG.

    Args:
        pdf: the path of the PDF. The PNG gets the same name.
        title: the text above the figure.
        note: the text below the figure.
        width: inches.
        height: inches, without title and note.
    """
    title = wrap(title, width, 13)
    note = wrap(note, width, 9)
    with _open_figure(width, height + 0.22 * len(f"{title}\n{note}".splitlines())) as figure:
        figure.suptitle(title, x=0.005, ha="left", size=12, weight="bold")
        figure.supxlabel(note, x=0.005, ha="left", size=10)
        yield figure
        with atomic_write(pdf) as file:
            figure.savefig(file, format="pdf", dpi=300, bbox_inches="tight", metadata={"CreationDate": None})
        figure.set_layout_engine("none")  # keep the layout that was computed for the PDF, since computing it is slow
        with atomic_write(pdf.with_suffix(".png")) as file:
            figure.savefig(file, format="png", dpi=200, bbox_inches="tight")


def wrap(text: str, inches: float, points: float = 10.5) -> str:
    """Break a text into lines of about this width, in a font of this size."""
    return textwrap.fill(escape_control_characters(text), int(inches * 110 / points))


def escape_legend_label(name: str) -> str:
    """Return a name as a legend label. Matplotlib would omit a label that begins with an underscore."""
    return f"\N{ZERO WIDTH SPACE}{name}" if name.startswith("_") else name


def inline_svg(text: str, alt: str) -> Markup:
    """Return an SVG file as an element of a page, without prolog, metadata, fixed size, name spaces or shared ids."""
    text = re.sub(r"<metadata>.*?</metadata>", "", text, flags=re.DOTALL)
    text = text[text.index("<svg") :]
    opening, rest = text.split(">", 1)
    opening = re.sub(r'\s(xmlns(:\w+)?|width|height|version)="[^"]*"', "", opening)
    # All plots of a page share one namespace of ids, so each gets a prefix that is derived from its alternative text.
    prefix = re.sub(r"[^A-Za-z0-9]", "", alt)[:24] + hashlib.sha256(alt.encode("utf-8", "replace")).hexdigest()[:6]
    rest = re.sub(r"<style.*?</style>", "", rest, flags=re.DOTALL)  # it would apply to the whole page
    rest = _ELEMENT.sub(lambda match: _adapt_tag_to_page(match[0], prefix), rest)
    return Markup(f'{opening} role="img" aria-label="{escape(escape_control_characters(alt))}">{rest}')


def _adapt_tag_to_page(element: str, prefix: str) -> str:
    """Return an SVG tag with its ids prefixed to be unique in the page, and with the page's font and colours."""
    element = re.sub(r'\bid="([^"]+)"', rf'id="{prefix}-\1"', element)
    element = re.sub(r'(xlink:href="#|url\(#)', rf"\1{prefix}-", element).replace("xlink:href", "href")
    element = re.sub(r"font-family: [^;\"]*;? ?", "", element)
    for colour, themed in _THEMED.items():
        element = element.replace(colour, themed)
    return element


def make_standalone_svg(svg: str) -> str:
    """Return inline SVG as a standalone SVG file, dark on white."""
    for colour, themed in _THEMED.items():
        svg = svg.replace(themed, colour)
    style = 'xmlns="http://www.w3.org/2000/svg" style="background: #fff; font-family: sans-serif"'
    return f'<?xml version="1.0" encoding="utf-8"?>\n<svg {style}{svg[len("<svg") :]}\n'


def draw_points(axes: Axes, row: int, values: Sequence[float], colour: str, jitter: np.random.Generator) -> None:
    """Draw a box (quartiles, median, whiskers to the extremes) and every value as a point."""
    if len(values) >= 5:
        line = {"color": INK, "linewidth": 1}
        axes.boxplot(
            [values],
            positions=[row],
            orientation="horizontal",
            widths=0.5,
            whis=(0, 100),
            showcaps=False,
            boxprops=line,
            whiskerprops=line,
            medianprops={"color": INK, "linewidth": 2},
        )
    heights = row + jitter.uniform(-0.16, 0.16, len(values))
    axes.plot(values, heights, "o", ms=5.5, color=colour, alpha=0.75, mec="none")
