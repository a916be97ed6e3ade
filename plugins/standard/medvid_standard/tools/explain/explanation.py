"""The result of explaining one video, and its presentation: as a line of text, as captions, and as warnings.

`medvid_standard.tools.explain.video_maps` computes an `Explanation`. The *target* is the class or number that is
explained. A prediction is *withheld* if medvid knows it to be unreliable and does not report it.

*Completeness* is a property of integrated gradients: the maps of a window sum to its score minus that of the baseline.
The deviation from it shows how reliable the maps are.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from torch import Tensor

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.cautions import describe_adaptation
from medvid_core.data.cases import Case
from medvid_core.errors import shell_quote
from medvid_standard.tools.explain.attribution import COMPLETENESS_TOLERANCE, MIN_MAP_SIDE, AttributionMethod
from medvid_standard.tools.explain.targets import AttributionTarget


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
    unit = get_score_unit(target)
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


def get_score_unit(target: AttributionTarget) -> str:
    """Return the unit of the explained score: log odds, or the name of a regressed output."""
    return target.output.name if target.output.task == "regression" else "log odds"


def list_notes(case: Case, explanation: Explanation) -> list[str]:
    """Return how the video was normalised, if it was, and the warnings about its maps."""
    notes = [describe_adaptation(case, explanation.adaptation.summary), *list_map_warnings(explanation)]
    return [note for note in notes if note]


def list_map_warnings(explanation: Explanation) -> list[str]:
    """Return warnings to read before trusting the maps."""
    lines = []
    error = explanation.completeness_error
    is_incomplete = error is not None and error > COMPLETENESS_TOLERANCE * explanation.largest_expected_sum
    are_maps_empty = not any(bool(maps.any()) for maps in explanation.maps.values())
    if explanation.coarse_sizes:
        lines.append(
            f"Maps of {' and '.join(explanation.coarse_sizes)} cells (height x width) are too coarse to say where. "
            "Train with a larger clip.size, or use --method integrated-gradients."
        )
    if are_maps_empty:
        opposite = replace(explanation.target, negated=not explanation.target.negated)
        opposite_option = shell_quote(f"--class={opposite.label}")  # a class such as -ve must not become an option
        lines.append(
            f"Nothing speaks for {explanation.target.label}; ask what speaks against it with {opposite_option}."
        )
    elif is_incomplete:
        lines.append(
            f"The maps of a window add up to {explanation.completeness_error:.3g} more or less than they should (the "
            f"mean is {explanation.expected_sum:.3g}): gradients vary too much between baseline and clip to be "
            "reliable."
        )
    return lines
