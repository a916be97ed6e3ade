"""The appearance statistics of a model's training videos, which are the target of test-time normalisation.

`summarise_appearances` reduces the `Appearance` of each training video to one `AppearanceStatistics`, which the model
file stores. `get_appearance_statistics` returns it at inference. Most of these statistics are *spans*: the low, usual
and high value of a measurement, such as the left edge of the image area.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from medvid.measuring.vocabulary import has_laterality
from medvid.prediction.adapting.appearance import Appearance
from medvid_core.cases import Case
from medvid_core.models.training_videos import AppearanceStatistics, ValueRange
from medvid_core.tasks import list_non_mask_outputs

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo
    from medvid_core.specs import OutputSpec

# Keys of `AppearanceStatistics.spans`.
EDGE_KEYS = ("left", "top", "right", "bottom")
"""The edges of the image area, as fractions of the frame."""

BRIGHTNESS_KEYS = ("median", "bright")
"""The median and the 99th percentile of the grey values."""

FIELD_OF_VIEW_KEYS = ("width_mm", "height_mm")
"""The field of view."""


def get_appearance_statistics(info: ModelInfo) -> AppearanceStatistics:
    """Return a model's appearance statistics. If its file has none, they are approximated from its other fields."""
    if info.form.scanner:
        return info.form.scanner
    colour = info.pictures.statistics.get("colour")
    # The last colour statistic is the mean distance of the pixels from grey.
    is_grey = colour is not None and colour.mean[-1] < 0.01
    rates = {}
    if info.fps:
        low = info.fps[0]
        high = info.fps[-1]
        rates["fps"] = ValueRange(low, math.sqrt(low * high), high)
    return AppearanceStatistics(is_grey=is_grey, is_sided=has_laterality(info.outputs), spans=rates)


def assume_sectors(statistics: AppearanceStatistics) -> AppearanceStatistics:
    """Return statistics that assume upright sectors which fill their frames, as those of public data sets do."""
    spans = {
        name: ValueRange(value, value, value)
        for name, value in zip((*EDGE_KEYS, "lettering"), (0, 0, 1, 1, 0), strict=True)
    }
    return replace(statistics, sector_deg=0.0, spans={**spans, "aspect": ValueRange(1.0, 1.2, 1.5), **statistics.spans})


def summarise_appearances(
    videos: Sequence[tuple[Case, Appearance]], outputs: Sequence[OutputSpec]
) -> AppearanceStatistics:
    """Return the appearance statistics of at least one video, except those that depend on the network."""
    appearances = [appearance for _, appearance in videos]
    max_exceptions = len(videos) // 20  # 5 %
    sector_deg = find_sector_direction(appearances)
    rows = [_list_measurements(video, appearance, sector_deg) for video, appearance in videos]
    columns = {name: [row[name] for row in rows if name in row] for name in sorted(set().union(*rows))}
    num_coloured = sum(not appearance.is_grey for appearance in appearances)
    max_coloured = 0 if list_non_mask_outputs(outputs) else max_exceptions  # a label may depend on even a rare colour
    num_frozen = sum(not appearance.moves for video, appearance in videos if video.frames > 2)
    return AppearanceStatistics(
        sector_deg=sector_deg,
        is_grey=num_coloured <= max_coloured,
        moves=num_frozen <= max_exceptions,
        is_sided=has_laterality(outputs),
        # A measurement gets a span if over half of the videos have it. The tilt gets one if any video has it.
        spans={
            name: compute_value_range(values)
            for name, values in columns.items()
            if 2 * len(values) > len(rows) or name == "tilt"
        },
    )


def compute_value_range(values: Sequence[float]) -> ValueRange:
    """Return the 1st, 50th and 99th percentile, to two digits: a published exact value could identify a recording."""
    return ValueRange(*(float(f"{quantile:.2g}") for quantile in np.quantile(values, (0.01, 0.5, 0.99)).round(4)))


def find_sector_direction(appearances: Sequence[Appearance]) -> float | None:
    """Return the direction in which the videos' sectors open, or None if they show none.

    A third of the videos suffice, because dark or cropped sectors hide their flanks.
    """
    image_areas = [appearance.picture for appearance in appearances]
    directions = [area.direction_deg for area in image_areas if area.direction_deg is not None]
    counts = {
        axis_deg: sum(abs(wrap_angle(direction - axis_deg)) < 12 for direction in directions)
        for axis_deg in (0.0, 180.0, 90.0, -90.0)
    }
    return max(counts, key=counts.__getitem__) if 3 * max(counts.values()) > len(appearances) else None


def wrap_angle(degrees: float) -> float:
    """Return the same angle between -180 and 180 degrees."""
    return (degrees + 180) % 360 - 180


def _list_measurements(video: Case, appearance: Appearance, sector_deg: float | None) -> dict[str, float]:
    """Return one video's value for each key of `AppearanceStatistics.spans` that applies to it."""
    image_area = appearance.picture
    frame = appearance.frame
    row = dict(zip((*EDGE_KEYS, *BRIGHTNESS_KEYS), (*appearance.edges, *appearance.tone), strict=True))
    row |= {"lettering": image_area.lettering, "aspect": frame.width * video.shown_aspect / frame.height}
    if sector_deg is not None and image_area.direction_deg is not None and image_area.has_sharp_flanks:
        row["tilt"] = wrap_angle(image_area.direction_deg - sector_deg)
    if video.spacing:
        row |= zip(FIELD_OF_VIEW_KEYS, (frame.width * video.spacing[1], frame.height * video.spacing[0]), strict=True)
    if video.fps:
        row["fps"] = video.fps
    return row
