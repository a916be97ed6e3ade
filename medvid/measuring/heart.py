"""Left-heart measurements from predicted masks: ejection fraction, volumes, heart rate, strain and atrial volume.

`measure_ventricle` takes the masks of one video. `medvid.measuring.gate` finds the beats and checks the ejection
fraction; this module adds the other values, and returns them all as `Measurements` for reports and tables. A value that
cannot be measured is still listed, with the reason in its ``withheld``.

Values are averaged over all beats of a video. A study with a two- and a four-chamber view also gets biplane values,
from `Heartbeat.join_videos`.

ED is end diastole and ES end systole; ``edv`` and ``esv`` are the volumes there, and ``ef`` is the ejection fraction.
Volumes come from Simpson's method of discs. The *discs* of a beat are an array [2,DISCS+1]: one row for ED and one for
ES, each with the diameters of the discs followed by the length of the long axis.
"""

import functools
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np

from medvid.measuring import gate
from medvid.measuring.beat import Beat, MapFrames
from medvid.measuring.chambers import measure_atrium, measure_wall
from medvid.measuring.echo_views import get_view
from medvid.measuring.readings import VentricularFunction, validate_discs, validate_value
from medvid.measuring.surroundings import find_class
from medvid.measuring.ventricle import NUM_DISCS, average_discs, compute_ejection_fraction, compute_volume_ml
from medvid_core import Event, Measurements, PredictedMasks, Value
from medvid_core.arrays import Floats

_NOT_SPECKLE_TRACKING = "The strain is the shortening of the cavity's outline. It is not speckle tracking."

# Templates: values without their number, which is filled in with `replace`. A value whose title is then removed appears
# only in tables, and not on the pages of a report.
_STRAIN = Value(
    "longitudinal_strain", unit="%", title="Longitudinal strain", decimals=0, caveats=[_NOT_SPECKLE_TRACKING]
)
_HEART_RATE = Value("heart_rate", unit="bpm", title="Heart rate", decimals=0)
_ATRIAL_VOLUME = Value("la_volume", unit="ml", title="Volume of the left atrium", decimals=0)

# The warnings about a heart rate, each after its limit.
_SLOW_MOTION_BPM = 30
_SLOW_MOTION_WARNING = (
    "The heart beats less than 30 times a minute. If the clip is in slow motion, state its true frame rate."
)
_MAX_INTERVAL_RATIO = 1.7  # the longest interval between beats, over the shortest
_IRREGULAR_WARNING = (
    "One interval between beats is far longer than another: the rhythm is irregular, or a weak beat was not seen."
)
_MIN_EF_RATIO = 0.25  # the ejection fraction of the weakest beat, over that of the strongest
_WEAK_BEATS_WARNING = (
    "Some beats are far weaker than others. A wobbling outline can look the same: compare the rate with the ECG."
)
_LOW_RATE_BPM = 50
_LOW_RATE_WARNING = (
    "If the ECG shows twice this heart rate, every second beat is too weak to be seen, and is missing in the mean."
)

SUMMARY = "Left ventricle: ejection fraction"
"""The beginning of the sentence that summarises the values."""

BIPLANE_VIEWS = ("a2c", "a4c")

_MAX_LONG_AXIS_DIFFERENCE = 0.1
"""The long axes of two views should differ by at most this fraction of the longer one, according to the guideline."""


@dataclass(frozen=True, kw_only=True)
class Heartbeat(Event):
    """A contraction, from the frame of end diastole to that of end systole. What is unknown is None.

    Attributes:
        discs: the disc diameters and long axis in both frames, [2,DISCS+1]; see
            `medvid.measuring.ventricle.measure_discs`.
        in_mm: whether they are in mm.
        view: such as ``a4c``; empty if unknown.
        end_s: the time of end systole.
        strain: the change in the length of the outline, in percent.
        withheld: the columns of its row that stay empty.
    """

    TABLE: ClassVar[str] = "beats.csv"

    discs: Floats = field(repr=False, compare=False)
    in_mm: bool
    view: str
    end_s: float | None
    strain: float
    withheld: tuple[str, ...] = ()

    @property
    def row(self) -> dict[str, Any]:
        """Its row of the table."""
        # A single view serves as both planes of the biplane formula.
        edv, esv = (compute_volume_ml(discs, discs) for discs in self.discs)
        row = {
            "end_diastole_frame": self.start_frame,
            "end_systole_frame": self.end_frame,
            "end_systole_s": self.end_s,
            "ejection_fraction_percent": round(compute_ejection_fraction(edv, esv), 1),
            "edv_ml": round(edv, 1) if self.in_mm else None,
            "esv_ml": round(esv, 1) if self.in_mm else None,
            "longitudinal_strain_percent": round(self.strain, 1),
        }
        return row | dict.fromkeys(self.withheld)

    def withhold(self, columns: Collection[str]) -> Heartbeat:
        """Return a copy without the values of some columns."""
        strain = np.nan if _STRAIN.column in columns else self.strain
        return replace(self, strain=strain, withheld=tuple(name for name in self.row if name in columns))

    @staticmethod
    def join_videos(videos: Sequence[Sequence[Heartbeat]]) -> Measurements:
        """Return the biplane values of a study, given the beats of each video; nothing unless it has both views."""
        calibrated_videos = [beats for beats in videos if beats[0].in_mm]
        discs_by_video = [summarise_beats(beats) for beats in calibrated_videos]
        views = [beats[0].view for beats in calibrated_videos]
        pair = pair_views(views, lengths=[_get_long_axis_at_ed(discs) for discs in discs_by_video])
        if not pair:
            return Measurements()
        two_chamber, four_chamber = pair
        return join_views(discs_by_video[two_chamber], discs_by_video[four_chamber])


def measure_ventricle(masks: PredictedMasks, map_frames: MapFrames = map) -> Measurements:
    """Measure the left heart in a video's masks. The result is empty unless exactly one class is the left ventricle."""
    cavity_label = find_class(masks.output, "lv")
    if cavity_label is None:
        return Measurements()
    masks = replace(masks, read=functools.lru_cache(maxsize=2)(masks.read))
    ventricle = gate.measure_cavity(
        masks.case, masks.read, cavity_label, masks.doubt, masks.quality, masks.output, map_frames
    )
    if ventricle.function.ef.reason:
        return _withhold_all(ventricle.function)
    return _collect_measurements(masks, cavity_label, ventricle)


def _withhold_all(function: VentricularFunction) -> Measurements:
    """Return the result without an ejection fraction. The other values need the same beats, and share its reason."""
    ef, edv, esv = _make_function_values(function)
    others = [replace(template, title="", withheld=ef.withheld) for template in (_HEART_RATE, _STRAIN, _ATRIAL_VOLUME)]
    return Measurements([ef, edv, esv, *others], findings=[f"No ejection fraction: {ef.withheld}."])


def _collect_measurements(
    masks: PredictedMasks, cavity_label: int, ventricle: gate.VentricleMeasurement
) -> Measurements:
    """Return all values, beats and findings of a video whose ejection fraction could be measured."""
    ef, edv, esv = _make_function_values(ventricle.function)
    beats = _list_beats(masks, cavity_label, ventricle)
    detection = ventricle.beat  # all beats of the video; its frames are those of the most typical one
    ed_frame, es_frame = map(int, detection.frames)

    caveats = ventricle.list_caveats(masks.case)
    caution = ventricle.function.caution
    ef = replace(ef, frames=[ed_frame, es_frame], caution=caution, caveats=caveats)
    edv = replace(edv, frames=[ed_frame], caution=caution, caveats=caveats)
    esv = replace(esv, frames=[es_frame], caution=caution, caveats=caveats)
    summary = _write_summary(ef, edv, esv)

    ef, variability = _add_beat_variability(ef, detection.ejection_fractions)
    strain = round(float(np.mean([beat.strain for beat in beats])), 1)
    values = [
        ef,
        edv,
        esv,
        Value("end_diastole_frame", ed_frame),
        Value("end_systole_frame", es_frame),
        *variability,
        _measure_rate(beats, detection),
        replace(_STRAIN, value=strain),
        *_measure_atrium(masks, ventricle),
    ]
    return Measurements(values, beats, findings=[summary, *caveats])


def _write_summary(ef: Value, edv: Value, esv: Value) -> str:
    volumes = "" if edv.withheld else f", from {edv.describe()} at end diastole and {esv.describe()} at end systole"
    return f"{SUMMARY} {ef.describe()}{volumes}."


def _add_beat_variability(ef: Value, ef_per_beat: Sequence[float]) -> tuple[Value, list[Value]]:
    """Return the ejection fraction with a remark on its spread between beats, and the values that state this spread."""
    num_beats = len(ef_per_beat)
    if num_beats < 2:
        return ef, []
    deviation = round(float(np.std(ef_per_beat, ddof=1)), 1)
    variability = [
        Value("beats", num_beats),
        Value("ejection_fraction_spread", round(float(np.ptp(ef_per_beat)), 1)),
        Value("ejection_fraction_sd", deviation, "%"),
    ]
    return replace(ef, remark=f"(SD {deviation:.0f}, {num_beats} beats)"), variability


def _make_function_values(function: VentricularFunction) -> list[Value]:
    """Return the ejection fraction and both volumes as values for reports."""
    templates = (
        Value("ejection_fraction", unit="%", title="Ejection fraction", decimals=0),
        Value("edv", unit="ml", title="End-diastolic volume", decimals=0),
        Value("esv", unit="ml", title="End-systolic volume", decimals=0),
    )
    pairs = zip(templates, function, strict=True)
    return [replace(template, value=round(reading.value, 1), withheld=reading.reason) for template, reading in pairs]


def _list_beats(masks: PredictedMasks, cavity_label: int, ventricle: gate.VentricleMeasurement) -> list[Heartbeat]:
    """Return an event for each measured beat, with its strain."""
    beats = []
    times_s = masks.case.times_of(np.arange(masks.case.frames))
    for (ed_frame, es_frame), discs in ventricle.beat.per_beat:
        ed_length, es_length = (
            measure_wall(masks.read(frame) == cavity_label, ventricle.pixel, ventricle.get_surroundings(frame))
            for frame in (ed_frame, es_frame)
        )
        end_s = round(float(times_s[es_frame] - times_s[0]), 3)
        beat = Heartbeat(
            label="beat",
            start_frame=int(ed_frame),
            end_frame=int(es_frame),
            discs=discs,
            in_mm=not ventricle.function.edv.reason,
            view=get_view(masks.case),
            end_s=end_s if masks.case.is_timed else None,
            strain=100 * (es_length / ed_length - 1),
        )
        beats.append(beat)
    return beats


def _measure_rate(beats: Sequence[Heartbeat], detection: Beat) -> Value:
    """Return the heart rate, from the intervals between consecutive beats that span no excluded or hidden beat."""
    if len(beats) < 2:
        return replace(_HEART_RATE, title="", withheld="it needs two beats")
    intervals_s = np.diff([beat.end_s for beat in beats if beat.end_s is not None])
    if not len(intervals_s):
        return replace(_HEART_RATE, withheld="the frame rate of the recording is unknown")
    # Two beats are truly consecutive if equally many interruptions come before each.
    interruptions_before = np.searchsorted(detection.interruptions, [beat.end_frame for beat in beats])
    intervals_s = intervals_s[np.diff(interruptions_before) == 0]
    if not len(intervals_s):
        return replace(_HEART_RATE, withheld="it needs two beats in a row")
    rate = 60 / float(intervals_s.mean())
    caution = _choose_rate_caution(rate, intervals_s, detection.ejection_fractions)
    return replace(_HEART_RATE, value=round(rate, 1), caution=caution)


def _choose_rate_caution(rate_bpm: float, intervals_s: Floats, ef_per_beat: Sequence[float]) -> str:
    """Return the first warning that applies to a heart rate; empty if none does."""
    if rate_bpm < _SLOW_MOTION_BPM:
        return _SLOW_MOTION_WARNING
    if intervals_s.max() > _MAX_INTERVAL_RATIO * intervals_s.min():
        return _IRREGULAR_WARNING
    if min(ef_per_beat) < _MIN_EF_RATIO * max(ef_per_beat):
        return _WEAK_BEATS_WARNING
    return _LOW_RATE_WARNING if rate_bpm < _LOW_RATE_BPM else ""


def _measure_atrium(masks: PredictedMasks, ventricle: gate.VentricleMeasurement) -> list[Value]:
    """Return the atrium's mean volume at the ventricle's end systole, when it is largest; nothing without its class."""
    atrium_label = find_class(masks.output, "la")
    if atrium_label is None:
        return []
    frames = [int(es_frame) for (_, es_frame), _ in ventricle.beat.per_beat]
    template = replace(_ATRIAL_VOLUME, frames=frames)
    reason_by_frame = _get_mask_doubts(masks, atrium_label)
    measurements = [
        measure_atrium(masks.read(frame), masks.output, ventricle.pixel, ventricle.get_surroundings(frame))
        for frame in frames
    ]
    reading = validate_value("la_volume", float(np.mean([volume for volume, _ in measurements])))
    reasons = [
        ventricle.function.edv.reason,  # volumes lack a valid scale
        *(reason_by_frame[frame] for frame in frames if reason_by_frame),  # a mask is unreliable
        *(fault for _, fault in measurements),  # an outline cannot be measured
        reading.reason,  # the volume is implausible
    ]
    for reason in reasons:
        if reason:
            return [replace(template, withheld=reason)]
    return [replace(template, value=round(reading.value, 1))]


def _get_mask_doubts(masks: PredictedMasks, label: int) -> Sequence[str]:
    """Return for each frame why the mask of a class is unreliable, if it is; nothing without an estimate of quality."""
    if not masks.quality or not masks.quality.classes:
        return ()
    doubts: Sequence[str] = masks.quality.classes[label - 1].doubts  # the background, label 0, has no entry
    return doubts


def _get_long_axis_at_ed(discs: Floats) -> float:
    length: float = discs[0, NUM_DISCS]
    return length


def summarise_beats(events: Sequence[Event]) -> Floats:
    """Return the mean discs [2,DISCS+1] of the beats among some events."""
    return average_discs(np.array([event.discs for event in events if isinstance(event, Heartbeat)]))


def pair_views(views: Sequence[str], lengths: Sequence[float]) -> list[int]:
    """Return the indices of a study's two- and four-chamber videos; empty if it lacks one of these views.

    Of several videos of a view, the one with the longest axis is the least foreshortened.
    """
    shortest_first = np.argsort(lengths, kind="stable")
    longest_by_view = {views[index]: int(index) for index in shortest_first}  # a longer one overwrites a shorter one
    if not all(view in longest_by_view for view in BIPLANE_VIEWS):
        return []
    return [longest_by_view[view] for view in BIPLANE_VIEWS]


def join_views(first_view: Floats, second_view: Floats) -> Measurements:
    """Return the biplane values from the discs [2,DISCS+1], in mm, of a two- and a four-chamber view."""
    short, long = sorted((_get_long_axis_at_ed(first_view), _get_long_axis_at_ed(second_view)))
    function = validate_discs(first_view, second_view, in_mm=True)
    caution = function.caution
    if short < (1 - _MAX_LONG_AXIS_DIFFERENCE) * long:
        axes_warning = (
            f"The long axes of the two views disagree ({short:.0f} and {long:.0f} mm): one may be foreshortened."
        )
        caution = f"{axes_warning} {caution}".strip()
    return Measurements([replace(value, caution=caution) for value in _make_function_values(function)])
