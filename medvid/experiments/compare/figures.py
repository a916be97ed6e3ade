"""Write a comparison's figures as PDF and PNG: each patient's difference, and the predictions side by side."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch

from medvid.experiments.compare.difference_figure import draw_differences
from medvid.experiments.compare.examples import draw_examples
from medvid.experiments.compare.external_test import ExternalTestData
from medvid.experiments.compare.prediction_figure import draw_predictions
from medvid.experiments.compare.results import ComparisonResults
from medvid.reports.render.draw import data_uri
from medvid.system.file_names import make_safe_names
from medvid_core.tasks import find_mask_output, list_non_mask_outputs


@dataclass(frozen=True)
class PaperFigure:
    """A figure in the folder of a comparison.

    Attributes:
        heading: the heading of its section in the page.
        pdf: the path of the PDF. A PNG of the same name is in the same folder.
        problem: the reason why it could not be drawn; empty if it was written.
    """

    heading: str
    pdf: Path
    problem: str = ""

    @property
    def picture(self) -> str:
        """The PNG as a ``data:`` URL."""
        return data_uri(self.pdf.with_suffix(".png").read_bytes(), "image/png")


def write_figures(
    comparison: ComparisonResults,
    out: Path,
    device: torch.device,
    log: Callable[[str], None],
    external_data: ExternalTestData | None = None,
) -> list[PaperFigure]:
    """Write the figures to a folder, replacing older ones. Pass ``external_data`` if the runs were scored on them."""

    def write(name: str, heading: str, draw: Callable[[Path], None]) -> PaperFigure:
        pdf = out / f"comparison-{name}.pdf"
        for old_file in (pdf, pdf.with_suffix(".png")):
            old_file.unlink(missing_ok=True)
        try:
            draw(pdf)
        except Exception as error:  # plugin code may draw it, and a failed figure must not prevent the tables
            log(f"note     The figure {pdf.name} could not be drawn. {error}")
            return PaperFigure(heading, pdf, str(error))
        return PaperFigure(heading, pdf)

    out.mkdir(parents=True, exist_ok=True)
    figures = [write("differences", "Each patient's difference", partial(draw_differences, comparison))]
    if find_mask_output(comparison.outputs):
        figures.append(write("cases", "Cases side by side", partial(draw_examples, comparison, device, external_data)))
    outputs = list_non_mask_outputs(comparison.outputs)
    for name, output in zip(make_safe_names([output.name for output in outputs]), outputs, strict=True):
        draw = partial(draw_predictions, comparison, output)
        figures.append(write(f"predictions-{name}", f"Predictions of {output.name}", draw))
    return figures
