"""The result of explaining one video, and its presentation: as a line of text, as captions, and as files.

`medvid_standard.tools.explain.explain` computes an `Explanation`. The *target* is the class or number that is
explained. A prediction is *withheld* if medvid knows it to be unreliable and does not report it.

*Completeness* is a property of integrated gradients: the maps of a window sum to its score minus that of the baseline.
The deviation from it shows how reliable the maps are.
"""

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.torch import save_file
from torch import Tensor

from medvid.prediction.adaptation import Adaptation
from medvid_core.data.cases import Case
from medvid_standard.tools.explain.attribution import (
    MIN_MAP_SIDE,
    AttributionMethod,
    AttributionTarget,
)


@dataclass(frozen=True)
class Explanation:
    """The attribution maps of one video for one target.

    Attributes:
        target: the value that is explained.
        prediction: its probability, or the regressed number; NaN if it is withheld.
        is_predicted_target: whether the target is the model's prediction, rather than a class that the user named.
        maps: by stream, float [T,h,w] in model pixels, or fewer for a long recording.
        affine: [3,3], from the pixels of the source to those of the maps.
        source_size: height and width of the video in pixels.
        num_windows: how many windows the video was cut into.
        attribution_sum: the sum of a window's maps, averaged over the windows; None for Grad-CAM.
        expected_sum: what that sum should be: the window's score minus the baseline's; None for Grad-CAM.
        completeness_error: the largest difference between those two sums in any window.
        largest_expected_sum: the largest absolute expected sum of any window. In the mean, signs may cancel.
        map_sizes: by stream, frames, height and width of a window's maps before they were enlarged to the size of the
            clip; empty if they were not.
        adaptation: the video's test-time normalisation; ``affine`` includes it.
        withheld: why the prediction is not reported; empty if it is.
    """

    target: AttributionTarget
    prediction: float
    is_predicted_target: bool
    maps: Mapping[str, Tensor]
    affine: Tensor
    source_size: tuple[int, int]
    num_windows: int
    attribution_sum: float | None = None
    expected_sum: float | None = None
    completeness_error: float | None = None
    map_sizes: Mapping[str, tuple[int, int, int]] = field(default_factory=dict)
    largest_expected_sum: float = field(default=0.0, kw_only=True)
    adaptation: Adaptation = field(default_factory=Adaptation, kw_only=True)
    withheld: str = field(default="", kw_only=True)

    @property
    def coarse_sizes(self) -> list[str]:
        """Height and width of maps that are too coarse to localise, each once."""
        sizes = dict.fromkeys((height, width) for _, height, width in self.map_sizes.values())
        return [f"{height}x{width}" for height, width in sizes if min(height, width) < MIN_MAP_SIDE]


def describe_prediction(explanation: Explanation) -> str:
    """Return what is explained, in words."""
    target = explanation.target
    if explanation.withheld:
        return f"{target.output.name}: {target.label} is withheld, because {explanation.withheld}"
    suffix = " (predicted)" if explanation.is_predicted_target else ""
    if target.output.task == "regression":
        needs_label = len(target.output.classes) > 1 or target.negated
        name = f"{target.output.name}: {target.label}" if needs_label else target.output.name
        return f"{name} {explanation.prediction:.3g}{suffix}"
    return f"{target.output.name}: {target.label}, probability {explanation.prediction:.2f}{suffix}"


def format_map_sizes(explanation: Explanation) -> str:
    """Return the size of a window's maps, as the end of a line; empty if they were not enlarged."""
    sizes = {stream: "x".join(map(str, size)) for stream, size in explanation.map_sizes.items()}
    if not sizes:
        return ""
    if len(set(sizes.values())) > 1:
        listed_sizes = ", ".join(f"{stream} {size}" for stream, size in sizes.items())
    else:
        listed_sizes = next(iter(sizes.values()))
    return f", maps {listed_sizes} (frames x height x width)"


def make_captions(explanation: Explanation, attributor: AttributionMethod, stream: str) -> tuple[list[str], str]:
    """Return the caption of a video, and what its curve shows."""
    stream_suffix = f" ({stream})" if len(explanation.maps) > 1 else ""
    maps = explanation.maps[stream]
    target = explanation.target
    unit = _get_unit(target)
    if target.output.task == "regression":
        positive_effect = "lowers it" if target.negated else "raises it"
        negative_effect = "raises it" if target.negated else "lowers it"
    else:
        positive_effect = "speaks for it"
        negative_effect = "speaks against it"
    colours = f"orange {positive_effect}, blue {negative_effect}" if attributor.signed else f"orange {positive_effect}"
    notes = [] if bool(maps.any()) else [f"nothing in this video {positive_effect}"]
    if explanation.coarse_sizes:
        notes.append(f"{' and '.join(explanation.coarse_sizes)} cells: too coarse to say where")
    curve_label = f"what a frame adds, {unit}" if attributor.signed else "maximum of each frame"
    return [describe_prediction(explanation), f"{attributor.title}{stream_suffix}: {colours}", *notes], curve_label


def _get_unit(target: AttributionTarget) -> str:
    return target.output.name if target.output.task == "regression" else "log odds"


def make_record(
    case: Case,
    explanation: Explanation,
    attributor: AttributionMethod,
    method: str,
    streams: Mapping[str, Any],
    extra_record: Mapping[str, Any],
    notes: list[str],
) -> dict[str, Any]:
    """Return the contents of ``explanation.json``. ``streams`` describes the files and maps of each stream."""
    target = explanation.target
    times = case.times_of(np.arange(case.frames))
    kind = "number" if target.output.task == "regression" else "probability"
    value = {kind: None, "withheld": explanation.withheld} if explanation.withheld else {kind: explanation.prediction}
    record = {
        "case_id": case.case_id,
        "frames": case.frames,
        "frame_index": list(case.source_frames) or list(range(case.frames)),
        "time_s": [None if math.isnan(time) else round(time, 6) for time in times.tolist()],
        **extra_record,
        "output": target.output.name,
        "task": target.output.task,
        "class": target.label,
        "is_predicted": explanation.is_predicted_target,
        **value,
        "explains": _get_unit(target),
        "method": method,
        "settings": attributor.settings(),
        "windows": explanation.num_windows,
        "streams": streams,
        "affine": explanation.affine.tolist(),
        "notes": notes,
    }
    if explanation.completeness_error is not None:
        record["completeness"] = {
            "sum": explanation.attribution_sum,
            "expected": explanation.expected_sum,
            "largest_gap": explanation.completeness_error,
        }
    return record


def write_maps(path: Path, explanation: Explanation) -> None:
    """Write the maps as float16 [T,h,w], divided by their maximum: the raw values are too small for float16.

    The file's metadata hold each maximum as ``STREAM/unit``.
    """
    maps = {name: (value / (value.abs().max() or 1.0)).half().contiguous() for name, value in explanation.maps.items()}
    units = {f"{name}/unit": str(float(value.abs().max())) for name, value in explanation.maps.items()}
    save_file(maps, os.fspath(path), metadata={**units, "class": explanation.target.label})
