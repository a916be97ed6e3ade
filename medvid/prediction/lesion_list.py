"""A detected lesion, as ``predict``, ``stream`` and ``serve`` report it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from medvid_core.measurements import Event
from medvid_core.specs import OutputSpec

_PLAIN_COLUMNS = ("start_s", "end_s", "start_frame", "end_frame", "confidence", "best_frame")
_BOX_COLUMNS = ("left", "top", "width", "height")
_SIZE_COLUMNS = {
    "mm": ("diameter_mm", "diameter_across_mm", "area_mm2"),
    "pixels": ("diameter_pixels", "diameter_across_pixels", "area_pixels"),
}


@dataclass(frozen=True, kw_only=True)
class Lesion(Event):
    """A tumour, a polyp or the like, tracked through a recording. Its times are None if the frame rate is unknown.

    Attributes:
        number: counted from 1, in the order in which the lesions appear.
        label: the class that covers most of its area.
        start_frame: the first frame that shows it, counted from 0.
        end_frame: the last such frame. It may be hidden in between.
        start_s: when it appears, in seconds.
        end_s: when its last frame ends.
        confidence: the mean probability of its pixels. It ranks lesions, but is not calibrated.
        peak: the highest probability that it has reached twice in a row, to which the model's threshold applies.
        best_frame: the frame with the largest area at or above the threshold. All that follows is measured there.
        box: left, top, width and height, in pixels.
        diameter: the longest distance between two points of its outline.
        diameter_across: the longest such distance at a right angle to that one.
        area: in the square of the unit.
        unit: ``mm`` if the scale is known, and otherwise ``pixels``.
        shares: the fraction of its area in each lesion class.
        cut_off: whether it reaches the edge of the image, so that its sizes are lower bounds.
        doubt: why its sizes are unreliable; empty if there is no known reason.
        calipers: x and y of both ends of both diameters, [2,2,2], in pixels from the centre of the top left one.
    """

    TABLE: ClassVar[str] = "lesions.csv"

    number: int
    label: str
    start_frame: int
    end_frame: int
    start_s: float | None = None
    end_s: float | None = None
    confidence: float
    peak: float | None = None
    best_frame: int
    box: Sequence[int]
    diameter: float
    diameter_across: float
    area: float
    unit: str
    shares: Mapping[str, float]
    cut_off: bool
    doubt: str = ""
    calipers: Sequence[Sequence[Sequence[float]]] = field(repr=False)

    @staticmethod
    def list_columns(output: OutputSpec) -> list[str]:
        """Return the header of ``lesions.csv``."""
        sizes = (*_SIZE_COLUMNS["mm"], *_SIZE_COLUMNS["pixels"], *(f"share/{name}" for name in output.lesions))
        return ["lesion", "class", *_PLAIN_COLUMNS, *_BOX_COLUMNS, *sizes, "cut_off", "doubt", "peak"]

    @property
    def name(self) -> str:
        """Its display name, such as ``polyp 2``, or ``lesion 2`` if its class has no name."""
        return f"{'lesion' if self.label == 'foreground' else self.label} {self.number}"

    @property
    def row(self) -> dict[str, Any]:
        """Its row of ``lesions.csv``."""
        row = {"lesion": self.number, "class": self.label} | {name: getattr(self, name) for name in _PLAIN_COLUMNS}
        row |= zip(_BOX_COLUMNS, self.box, strict=True)
        row |= zip(_SIZE_COLUMNS[self.unit], (self.diameter, self.diameter_across, self.area), strict=True)
        row |= {f"share/{name}": fraction for name, fraction in self.shares.items()}
        return row | {"cut_off": "yes" if self.cut_off else "no", "doubt": self.doubt, "peak": self.peak}

    def describe_size(self) -> str:
        """Return both diameters as text, such as ``at least 12.0 × 8.5 mm``."""
        digits = 1 if self.unit == "mm" else 0
        size = f"{self.diameter:.{digits}f} × {self.diameter_across:.{digits}f} {self.unit}"
        return f"at least {size}" if self.cut_off else size
