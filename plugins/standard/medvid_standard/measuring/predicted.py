"""What ``predict`` measures in a video's masks: their scale, their lesions, and the function of the left ventricle."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from medvid.prediction import Lesion
from medvid_core.arrays import Array
from medvid_core.data import Adaptation, Case
from medvid_core.errors import counted
from medvid_core.inference import Quality
from medvid_core.specs import OutputSpec
from medvid_standard.measuring import gate
from medvid_standard.measuring._lesions import list_lesions
from medvid_standard.measuring.reasons import Reason
from medvid_standard.vocabulary import term


def measure_masks(
    case: Case,
    output: OutputSpec,
    read_mask: Callable[[int], Array],
    unlike: bool | str,
    quality: Quality | None = None,
) -> dict[str, Any]:
    """Return the columns of the hook ``medvid_measure``."""
    spacing, unscaled = gate.scale_of(case, (read_mask(frame) > 0 for frame in range(case.frames)))
    columns: dict[str, Any] = {"pixel_mm2": spacing[0] * spacing[1]} if spacing else {}
    findings = [f"Areas are in pixels: {unscaled}."] if unscaled == Reason.REGIONS else []
    if spacing and quality and any(map(gate.list_changes, quality.classes)):
        findings.append("The picture changes, so the pixel spacing may not hold for the later areas.")
    if output.lesions and (blocks := getattr(read_mask, "blocks", None)):
        lesions = list_lesions(case, output, read_mask, blocks.tracks, quality, blocks.adaptation or Adaptation())
        columns |= {Lesion.TABLE: lesions, "lesion_count": len(lesions)}
        if lesions:
            surest = lesions[0]
            columns |= {"lesion_confidence": surest.confidence, f"lesion_diameter_{surest.unit}": surest.diameter}
        findings = [_describe_lesions(lesions), *findings]
    cavities = [value for value, name in enumerate(output.mask_classes) if value and term(name) == term("lv")]
    if len(cavities) == 1:
        measured = gate.measure_cavity(case, read_mask, cavities[0], unlike, quality)
        readings = zip(("ejection_fraction_percent", "edv_ml", "esv_ml"), measured.function, strict=True)
        columns |= {name: round(reading.value, 1) for name, reading in readings if not reading.reason}
        columns |= zip(("end_diastole_frame", "end_systole_frame"), map(int, measured.beat.frames), strict=False)
        if len(fractions := measured.beat.fractions) > 1:
            columns |= {"beats": len(fractions), "ejection_fraction_spread": round(max(fractions) - min(fractions), 1)}
        findings += _describe_ventricle(case, measured)
    return columns | ({"findings": " ".join(findings)} if findings else {})


def _describe_lesions(lesions: Sequence[Lesion]) -> str:
    if not lesions:
        return "No lesion was found. That does not rule one out."
    subject = "It" if len(lesions) == 1 else "The surest"
    said = f"The model found {counted(len(lesions), 'lesion')}. {subject} measures {lesions[0].describe_size()}."
    if any(lesion.unit == "pixels" for lesion in lesions):
        said += " Pixels do not tell the true size: a closer camera or a higher zoom makes a lesion look larger."
    return said


def _describe_ventricle(case: Case, measured: gate.Ventricle) -> list[str]:
    ef, edv, esv = measured.function
    if ef.reason:
        return [f"No ejection fraction: {ef.reason}."]
    volumes = "" if edv.reason else f", from {edv.value:.0f} ml at end diastole and {esv.value:.0f} ml at end systole"
    return [f"Left ventricle: ejection fraction {ef.value:.0f} %{volumes}.", *measured.list_caveats(case)]
