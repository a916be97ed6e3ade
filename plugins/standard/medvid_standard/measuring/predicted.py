"""What ``predict`` measures in a video's masks: their scale, their lesions, and the function of the left ventricle."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from medvid_core import Measurements, PredictedMasks, Value
from medvid_core.arrays import Array
from medvid_core.data import Case
from medvid_core.inference import Quality
from medvid_core.specs import OutputSpec
from medvid_standard.measuring import gate
from medvid_standard.measuring._heart import measure_ventricle
from medvid_standard.measuring._lesions import measure_lesions
from medvid_standard.measuring.reasons import Reason


def _measure_scale(masks: PredictedMasks, known: Measurements) -> Measurements:
    spacing, unscaled = gate.scale_of(masks.case, (masks.read(frame) > 0 for frame in range(masks.case.frames)))
    if spacing is None:
        return Measurements([Value("pixel", unit="mm²", withheld=unscaled)])
    return Measurements([Value("pixel", spacing[0] * spacing[1], "mm²")])


def _warn_of_scale(masks: PredictedMasks, known: Measurements) -> Measurements:
    unscaled = known.values[0].withheld
    if unscaled == Reason.REGIONS:
        return Measurements(findings=[f"Areas are in pixels: {unscaled}."])
    if not unscaled and masks.quality and any(map(gate.list_changes, masks.quality.classes)):
        return Measurements(findings=["The picture changes, so the pixel spacing may not hold for the later areas."])
    return Measurements()


_STEPS = (_measure_scale, measure_lesions, _warn_of_scale, measure_ventricle)
"""Each gets the masks, and what the steps before it have measured."""


def measure_all(masks: PredictedMasks) -> Measurements:
    """Return the answer to the hook ``medvid_measure``."""
    known = Measurements()
    for measure in _STEPS:
        new = measure(masks, known)
        known = Measurements(
            [*known.values, *new.values], [*known.events, *new.events], [*known.findings, *new.findings]
        )
    return known


def measure_masks(
    case: Case,
    output: OutputSpec,
    read_mask: Callable[[int], Array],
    unlike: bool | str,
    quality: Quality | None = None,
) -> dict[str, Any]:
    """Return the scale and the ventricle of `measure_all` as the columns of a table."""
    doubt = Reason.UNLIKE if unlike is True else unlike or ""
    found = measure_all(PredictedMasks(case=case, output=output, read=read_mask, doubt=doubt, quality=quality))
    return found.columns | ({"findings": " ".join(found.findings)} if found.findings else {})
