"""The function of the left ventricle in predicted masks, as values, beats and findings."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from medvid_core import Event, Measurements, PredictedMasks, Value
from medvid_core.arrays import Floats
from medvid_standard.measuring import gate
from medvid_standard.vocabulary import term


@dataclass(frozen=True, kw_only=True)
class Heartbeat(Event):
    """A contraction, from the frame of end diastole to that of end systole.

    Attributes:
        discs: those of both frames, [2,DISCS+1]; see `medvid_standard.measuring.ventricle.discs`.
        in_mm: whether they are in mm.
    """

    TABLE: ClassVar[str] = "beats.csv"

    discs: Floats = field(repr=False, compare=False)
    in_mm: bool

    @property
    def row(self) -> dict[str, Any]:
        """Its row of the table."""
        return {"end_diastole_frame": self.start_frame, "end_systole_frame": self.end_frame}


def measure_ventricle(masks: PredictedMasks) -> Measurements:
    """Measure the ejection fraction and the volumes, if exactly one class is the left ventricle."""
    cavities = [value for value, name in enumerate(masks.output.mask_classes) if value and term(name) == term("lv")]
    if len(cavities) != 1:
        return Measurements()
    measured = gate.measure_cavity(masks.case, masks.read, cavities[0], masks.doubt or False, masks.quality)
    ef, edv, esv = measured.function
    frames = [int(frame) for frame in measured.beat.frames]
    caveats = [] if ef.reason else measured.list_caveats(masks.case)
    caution = gate.PART_OF_A_BEAT if gate.PART_OF_A_BEAT in caveats else ""
    values = [
        Value(name, round(reading.value, 1), unit, title, 0, reading.reason, "", shown, caution, caveats)
        for name, reading, unit, title, shown in (
            ("ejection_fraction", ef, "%", "Ejection fraction", frames),
            ("edv", edv, "ml", "End-diastolic volume", frames[:1]),
            ("esv", esv, "ml", "End-systolic volume", frames[1:]),
        )
    ]
    if ef.reason:
        return Measurements(values, findings=[f"No ejection fraction: {ef.reason}."])
    values += [Value("end_diastole_frame", frames[0]), Value("end_systole_frame", frames[1])]
    if len(fractions := measured.beat.fractions) > 1:
        spread = round(max(fractions) - min(fractions), 1)
        values += [Value("beats", len(fractions)), Value("ejection_fraction_spread", spread)]
    beat = Heartbeat(
        label="beat", start_frame=frames[0], end_frame=frames[1], discs=measured.beat.discs, in_mm=measured.in_mm
    )
    volumes = "" if edv.reason else f", from {edv.value:.0f} ml at end diastole and {esv.value:.0f} ml at end systole"
    return Measurements(values, [beat], [f"Left ventricle: ejection fraction {ef.value:.0f} %{volumes}.", *caveats])
