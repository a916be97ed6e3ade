"""`Prediction`: a model's results for one video, as arrays and objects in memory and as rows of CSV tables.

A prediction is immutable. `Predictor.conclude` builds it in steps, each of which returns a copy: `add_remarks`,
`withhold_answers`, `add_measurements`. Most other members are views of the same data:

- for Python users: `probabilities`, `numbers`, `labels`, `per_frame`, `points`, `areas`, `segments`;
- for CSV files: `row` (one per video), `frame_rows` (one per frame), `event_tables` (one per beat or lesion); see
  the module ``tables``;
- for plots and notebooks: `curves`, `frame_charts`, `plot`; see the module ``display``.

A prediction has four kinds of message, each of which is a `Remark`:

- *finding*: a measurement in words, or the reason why it is missing;
- *caution*: a warning that the results may be wrong;
- *caveat*: a warning that a measurement is biased, or was validated on too few patients;
- *note*: other information, such as how the video was normalised.

A value that is known to be wrong is *withheld*: it is not reported, and the reason is given instead. A *doubt* is the
reason why masks or numbers are unreliable, and an empty string if they are not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from medvid.measuring.mask_quality import Quality
from medvid.measuring.reasons import Reason
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.agreement import Agreement, find_biases, warn_of_measurements
from medvid.prediction.calibration import Decision
from medvid.prediction.forecasts import Forecast, read_forecasts
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.lesions.following import LesionTrack
from medvid.prediction.measures import measure_builtin, measure_with_plugins
from medvid.prediction.outcome import display, tables
from medvid.prediction.plotting.charts import Chart, make_forecast_chart
from medvid.prediction.segments import Segment, Timeline
from medvid.prediction.timelines import make_lesion_timeline
from medvid.prediction.withholding import Withheld
from medvid_core.data.cases import Array, Case
from medvid_core.inference.predicted_masks import PredictedMasks
from medvid_core.inference.running import CONFIDENCE_SUFFIX
from medvid_core.inference.scored_cases import make_case_columns
from medvid_core.measurements import Event, Measurements, Value
from medvid_core.metrics.base import Floats, Integers
from medvid_core.remarks import Kind, Remark, make_remarks
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Prediction:
    """A model's results for one video of T frames. Mappings are keyed by the name of an output.

    If a preprocessor cuts the video, frames and pixels are those of the prepared video: see `frame_index`.

    Attributes:
        case: the video, as the model saw it.
        outputs: what the model predicts.
        adaptation: the test-time normalisation that made the video resemble the training videos; None for a study.
        masks: uint8 [T,H,W], the class of each pixel, at the frames' own size; None if the model predicts none.
        mask_probabilities: float32 [T,K,H,W], if they were requested.
        pixels: the number of pixels of each frame and class, [T,K]; None without masks.
        stills: a few small frames with their masks, as JPEG, by frame.
        quality: the estimated ``dice`` of the masks, and as ``doubt`` why they are unreliable, if they are; None if
            there is no estimate.
        scored: all other predictions, as arrays; None if there are none.
        decisions: at the thresholds that ``calibrate`` chose.
        timelines: the `segments`, as reports plot them.
        withheld: why a predicted value is NaN, by its name in `numbers`, or by that of its output or label.
        measurements: what was measured in the masks, such as ``ejection_fraction_percent``, ``edv_ml`` and ``esv_ml``;
            or by the preprocessor, such as ``cadence_steps_min``.
        values: each `Value` behind `measurements`, with its unit; also those that are withheld, with their reasons.
        events: each `Event` that was measured, such as a beat or a lesion.
        lesions: each `Lesion` in the masks, the most confident first; none for a model of organs.
        agreement: the bias of the model's measurements against manual masks; see `ModelInfo.agreement`.
        remarks: each `Remark` (a message with its kind) behind `findings`, `caveats`, `cautions` and `notes`.
        findings: the measurements in sentences, with the reason for each withheld value. Show `caveats` beside them.
        cautions: warnings that the results may be wrong. Show them with every result.
        notes: what else a reader should know.
        input_warnings: the warnings about input that the model did not see or could not use. They withhold no value.
    """

    # The input.
    case: Case
    outputs: Sequence[OutputSpec]
    adaptation: Adaptation | None = None

    # The segmentation.
    masks: Array | None = None
    mask_probabilities: Array | None = None
    pixels: Integers | None = None
    stills: Mapping[int, bytes] | None = None
    quality: Quality | None = None

    # The other outputs: classes, numbers and points.
    scored: ScoredCase | None = None
    decisions: tuple[Decision, ...] = ()
    timelines: Sequence[Timeline] = ()
    withheld: Withheld = field(default_factory=Withheld)

    # The measurements.
    measurements: Mapping[str, Any] = field(default_factory=dict)
    values: tuple[Value, ...] = ()
    events: tuple[Event, ...] = ()
    lesions: tuple[Lesion, ...] = ()
    agreement: Agreement = field(default_factory=dict)

    # The messages. The tuples of strings hold the texts of `remarks`, and `add_remarks` keeps them in step.
    remarks: tuple[Remark, ...] = ()
    findings: tuple[str, ...] = ()
    cautions: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    input_warnings: tuple[str, ...] = ()

    # The results, for Python users.

    @property
    def classes(self) -> dict[str, tuple[str, ...]]:
        """The names of classes, numbers or points, in the order of the arrays; for masks, of the pixel values."""
        mask_output = find_mask_output(self.outputs)
        return {
            output.name: output.mask_classes if output is mask_output else task_of(output).labels(output)
            for output in self.outputs
        }

    @property
    def probabilities(self) -> dict[str, dict[str, float]]:
        """The probability of each class, label or ``>grade`` of the whole video; calibrated if the model is."""
        return {
            output.name: _label_values(output, values)
            for output, values in self._get_arrays("clip")
            if not task_of(output).numeric
        }

    @property
    def numbers(self) -> dict[str, float]:
        """The numbers for the whole video; an output with several has ``<output>/<number>`` for each.

        One that is `withheld` is NaN.
        """
        numbers = {}
        for output, values in self._get_arrays("clip"):
            if not task_of(output).numeric:
                continue
            values_by_label = _label_values(output, values)
            for label, value in values_by_label.items():
                name = output.name if len(values_by_label) == 1 else f"{output.name}/{label}"
                numbers[name] = value
        return numbers

    @property
    def labels(self) -> dict[str, str]:
        """The predicted class or grade of the whole video."""
        row = self.row
        return {name: row[f"predicted/{name}"] for name in self.probabilities if row.get(f"predicted/{name}")}

    @property
    def forecasts(self) -> dict[str, Forecast]:
        """For each number with earlier values: its ``value``, ``interval``, ``days_ahead`` and the ``earlier`` ones."""
        return read_forecasts(self.case, self.scored) if self.scored else {}

    @property
    def per_frame(self) -> dict[str, Floats]:
        """The values of every frame: probabilities [T,K], numbers or scores."""
        return {output.name: values for output, values in self._get_arrays("frame") if not _holds_points(output)}

    @property
    def points(self) -> dict[str, Floats]:
        """The points of every frame, [T,K,2]: x and y in pixels."""
        return {output.name: values for output, values in self._get_arrays("frame") if _holds_points(output)}

    @property
    def confidence(self) -> dict[str, Floats]:
        """The confidence in each of `points`, [T,K], from 0 to 1. A network that gives no maps has none."""
        predicted = self.scored.predicted if self.scored else {}
        return {
            name: predicted[name + CONFIDENCE_SUFFIX][..., 0]
            for name in self.points
            if name + CONFIDENCE_SUFFIX in predicted
        }

    @property
    def segments(self) -> dict[str, list[Segment]]:
        """The temporal segments of frame classes and of alarms, in the frames and seconds of the original video."""
        return {timeline.name: list(timeline.segments) for timeline in self.timelines}

    @property
    def frame_index(self) -> Sequence[int]:
        """The index of each frame in the original video; a preprocessor may drop some frames."""
        return self.case.source_frames or range(self.case.frames)

    @property
    def areas(self) -> dict[str, Floats]:
        """The area of each class but the background in every frame, [T], in `area_unit`."""
        pixel_area = self.measurements.get("pixel_mm2", 1.0)
        return {name: counts * pixel_area for name, counts in self._get_pixel_counts().items()}

    @property
    def area_unit(self) -> str:
        """``mm²`` if the scale is known, and otherwise ``pixels``."""
        return "mm²" if "pixel_mm2" in self.measurements else "pixels"

    @property
    def organ_areas(self) -> dict[str, Floats]:
        """The `areas` of the classes that are not lesions."""
        mask_output = find_mask_output(self.outputs)
        return {name: area for name, area in self.areas.items() if mask_output and name not in mask_output.lesions}

    def _get_pixel_counts(self) -> dict[str, Integers]:
        """Return the pixels of every frame [T] for each class but the background."""
        mask_output = find_mask_output(self.outputs)
        if mask_output is None or self.pixels is None:
            return {}
        return dict(zip(mask_output.mask_classes[1:], self.pixels.T[1:], strict=True))

    def _get_arrays(self, level: str) -> list[tuple[OutputSpec, Floats]]:
        """Return the outputs with one value per ``frame`` or per video (``clip``), each with its predicted array."""
        predicted = self.scored.predicted if self.scored else {}
        return [(output, predicted[output.name]) for output in self.outputs if task_of(output).belongs_to == level]

    # How far they can be trusted.

    @property
    def caveats(self) -> list[str]:
        """Warnings on `measurements` and `areas` that are clearly biased, or validated on too few held-out patients."""
        areas = (f"area/{name}" for name, pixels in self._get_pixel_counts().items() if pixels.any())
        return warn_of_measurements(self.agreement, [*self.measurements, *areas])

    @property
    def doubt(self) -> str:
        """Why all numbers and measurements are unreliable; empty if there is no such reason."""
        if mode := self.case.unexpected_mode:
            return f"the file shows {mode}"
        if self.quality and self.quality.doubt:
            return self.quality.doubt
        if self.has_withholding_warning:  # the only other such warning is that the video is out of distribution
            return Reason.UNLIKE.value
        return ""

    @property
    def has_withholding_warning(self) -> bool:
        """Whether a warning withholds measurements: the masks are unreliable, or the video is out of distribution."""
        return any(remark.withholds for remark in self.remarks)

    @property
    def doubtful_frames(self) -> list[int]:
        """The frames in which the mask of some class should not be trusted."""
        estimates = self.quality.classes if self.quality else ()
        return sorted({frame for estimate in estimates for frame, warning in enumerate(estimate.doubts) if warning})

    # The steps by which `Predictor.conclude` builds a prediction.

    def add_remarks(self, remarks: Iterable[Remark]) -> Prediction:
        """Return a copy with more remarks. Their texts are also appended to `findings`, `cautions` or `notes`."""
        added = tuple(remarks)

        def list_texts(kind: Kind) -> tuple[str, ...]:
            return tuple(remark.text for remark in added if remark.kind == kind)

        # A warning concerns the input if it neither applies to every video of the model nor withholds a value.
        input_warnings = (
            remark.text for remark in added if remark.kind == "caution" and not remark.of_model and not remark.withholds
        )
        return replace(
            self,
            remarks=(*self.remarks, *added),
            findings=(*self.findings, *list_texts("finding")),
            cautions=(*self.cautions, *list_texts("caution")),
            notes=(*self.notes, *list_texts("note")),
            input_warnings=(*self.input_warnings, *input_warnings),
        )

    def withhold_answers(self, constants: Withheld) -> Prediction:
        """Return a copy with NaN for each value that is known to be wrong, and with warnings that say why.

        ``constants`` names the outputs for which the model predicts the same in every video.
        """
        if self.scored is None:
            return self
        video_reasons = Withheld.for_video(self.scored, self.outputs, self.doubt)
        # The constant outputs have their reason and their warning already.
        additional_reasons = Withheld({name: reason for name, reason in video_reasons.items() if name not in constants})
        withheld = Withheld(constants | additional_reasons)
        scored = withheld.erase_predictions(self.scored, self.outputs)
        columns = make_case_columns(scored, list_non_mask_outputs(self.outputs))
        cautions = make_remarks("caution", [*additional_reasons.describe(), *_describe_implausible_values(columns)])
        return replace(self, scored=scored, withheld=withheld).add_remarks(cautions)

    def add_measurements(
        self, read_mask: Callable[[int], Array], tracks: Sequence[LesionTrack] | None = None
    ) -> Prediction:
        """Return a copy with what medvid and the plugins measure in the masks."""
        output = find_mask_output(self.outputs)
        assert output is not None
        masks = PredictedMasks(
            case=self.case,
            output=output,
            read=read_mask,
            doubt=self.doubt,
            quality=self.quality,
            adaptation=self.adaptation,
            tracks=tracks,
        )
        # A measurement that was clearly biased on held-out patients is withheld, whether medvid or a plugin made it.
        biases = Withheld(find_biases(self.agreement))
        raw_results = (measure_builtin(masks), *measure_with_plugins(masks))
        results = [biases.erase_values(result) for result in raw_results]
        values = [value for result in results for value in result.values]
        events = tuple(event for result in results for event in result.events)
        findings = make_remarks("finding", (text for result in results for text in result.sentences))
        return replace(
            self,
            values=(*self.values, *values),
            events=events,
            measurements={**self.measurements, **Measurements(values).columns},
            lesions=tuple(event for event in events if isinstance(event, Lesion)),
        ).add_remarks(findings)

    # The rows of CSV files.

    @property
    def row(self) -> dict[str, Any]:
        """The video's row of ``prediction.csv``."""
        return tables.make_video_row(self)

    @property
    def frame_rows(self) -> list[dict[str, Any]]:
        """The rows of ``frames.csv``; empty if frames have no values."""
        return tables.make_frame_rows(self)

    @property
    def event_tables(self) -> dict[str, list[dict[str, Any]]]:
        """The rows of each table of `events` and of a preprocessor, by the name of its file."""
        preprocessor_tables = self.case.assessment.tables if self.case.assessment else {}
        return {**preprocessor_tables, **Measurements(events=self.events).tables}

    # Plots and notebooks.

    def plot(self) -> Figure:
        """Plot some frames with their masks, the curves over time, and the results. Save it with ``savefig``."""
        numbers = (f"{name}: {value:.4g}" for name, value in self.numbers.items() if name not in self.withheld)
        lines = [*numbers, *self.findings, *self.caveats, *self.cautions]
        return self._plot(lines, self.stills or {}, self.probabilities)

    def plot_curves(self) -> Figure:
        """Plot only the curves over time, marking the unreliable frames and both ends of every beat."""
        return self._plot(lines=(), stills={}, probabilities={})

    def _plot(
        self, lines: Sequence[str], stills: Mapping[int, bytes], probabilities: Mapping[str, Mapping[str, float]]
    ) -> Figure:
        from medvid.prediction.plotting.figure import plot_prediction  # Matplotlib is slow to import

        return plot_prediction(lines, stills, [*self.frame_charts, *self.forecast_charts], probabilities)

    @property
    def curves(self) -> dict[str, Mapping[str, Floats]]:
        """What `plot_curves` draws: the label of each axis over time, with its curves by name."""
        return display.collect_curves(self)

    @property
    def frame_charts(self) -> list[Chart]:
        """A chart for each axis of `curves`."""
        return display.make_frame_charts(self)

    @property
    def forecast_charts(self) -> list[Chart]:
        """A chart for each of `forecasts`."""
        return [make_forecast_chart(name, forecast) for name, forecast in self.forecasts.items()]

    @property
    def plotted_timelines(self) -> list[Timeline]:
        """The timeline of the lesions, if there are any, and those of the segments."""
        mask_output = find_mask_output(self.outputs)
        if mask_output and self.lesions:
            return [make_lesion_timeline(self.case, mask_output, self.lesions), *self.timelines]
        return list(self.timelines)

    def __repr__(self) -> str:
        return display.format_repr(self)

    def _repr_html_(self) -> str:
        return display.render_html(self)


def _holds_points(output: OutputSpec) -> bool:
    return task_of(output).located


def _label_values(output: OutputSpec, values: Floats) -> dict[str, float]:
    """Return the values [K] of a whole video by their labels. A value without a label has the output's name."""
    labels = task_of(output).labels(output) or (output.name,)
    return dict(zip(labels, values.tolist(), strict=True))


def _describe_implausible_values(columns: Mapping[str, Any]) -> list[str]:
    """Return a warning for each column ``implausible/<name>`` of a video's CSV row."""
    prefix = "implausible/"
    return [
        f"Check {column.removeprefix(prefix)}: {cell}." for column, cell in columns.items() if column.startswith(prefix)
    ]
