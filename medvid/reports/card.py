"""The result card of one prediction, which ``templates/card.html`` renders in ``predictions.html`` and in ``serve``.

`make_card` turns a `Prediction` into a `ResultCard`, which holds only what is displayed, mostly as titles and text. It
is stored in the case's folder, so that the page can be written again without predicting again.

A *value* is a measurement, such as the ejection fraction. A value or prediction is *withheld* if medvid does not report
it, because it would be unreliable. A *remark* is a sentence on the card, of one of four kinds:

    caution   a warning about the result
    caveat    a limitation
    finding   an observation in the video
    note      general information
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from medvid.formatting import UNDEFINED, counted, number
from medvid.measuring.beat import get_annotated_ed_es_frames
from medvid.measuring.heart import SUMMARY, Heartbeat
from medvid.measuring.readings import validate_predicted_number
from medvid.prediction.outcome import Prediction
from medvid.reports.names import list_colours
from medvid_core import Value
from medvid_core.data.cases import Assessment, Case
from medvid_core.io.json import read_json, write_json
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import find_mask_output, list_column_suffixes, task_of

CARD = "card.json"
DISPLAYED = "measured.json"
"""The file in a case's folder with the numbers and legend of a preprocessor's measurements; see `write_assessment`."""
_VALUES = "values.json"
_MAX_PROBABILITY_BARS = 8
_BEAT_COLUMNS = (
    "end diastole, frame",
    "end systole, frame",
    "end systole, s",
    "EF, %",
    "EDV, ml",
    "ESV, ml",
    "strain, %",
)
_OVERCONFIDENT = Remark(
    "note", "Probabilities are the model's own. Unless it was calibrated, they may be overconfident."
)
_KEY_FRAME_NAMES = {"end_diastole_frame": "end diastole", "end_systole_frame": "end systole"}


@dataclass(frozen=True, kw_only=True)
class ResultCard:
    """The content of a result card. The names of its fields are the keys of ``card.json``.

    Attributes:
        answers: the predictions for the whole video, as text, by title.
        withheld_answers: the titles of the predictions that are withheld.
        values: the measurements that have a title, including the withheld ones.
        probabilities: the probabilities of the likeliest classes, by output and class.
        moments: the indices of key frames, such as end diastole, by name.
        facts: further numbers, as text, by title.
        beats: the table of heartbeats, beginning with its header; empty unless there are several.
        classes: the class names of the masks.
        has_annotation: whether the overlay also shows masks that came with the video.
        remarks: the warnings, findings and notes, each once.
        doubt: the reason, if any, for which all numbers of this video are withheld. One of the remarks states it too.
    """

    # The main results.
    answers: Mapping[str, str] = field(default_factory=dict)
    withheld_answers: Sequence[str] = ()
    values: Sequence[Value] = ()
    probabilities: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    # The details below them.
    moments: Mapping[str, int] = field(default_factory=dict)
    facts: Mapping[str, str] = field(default_factory=dict)
    beats: Sequence[Sequence[Any]] = ()
    # The legend of the overlay.
    classes: Sequence[str] = ()
    has_annotation: bool = False
    # The warnings.
    remarks: Sequence[Remark] = ()
    doubt: str = ""

    @property
    def cautions(self) -> list[Remark]:
        """The warnings about this video, without those that apply to every prediction of the model."""
        return [remark for remark in self.remarks if remark.kind == "caution" and not remark.of_model]

    @property
    def numbers(self) -> dict[str, str]:
        """The predictions and the values that are not withheld, as text without remarks, by title."""
        reported = (replace(value, remark="") for value in self.values if not value.withheld)
        return {**self.answers, **{value.title: value.describe() for value in reported}}

    @property
    def withheld(self) -> list[str]:
        """The titles of the predictions and the values that are withheld."""
        return [*self.withheld_answers, *(value.title for value in self.values if value.withheld)]

    @property
    def legend(self) -> dict[str, str]:
        """The colour of each class of the masks but the background, by its name."""
        return list_colours(self.classes)

    def write(self, folder: Path) -> None:
        """Store the card in a case's folder, for the page of this command and of later ones with the same folder."""
        fields = asdict(self)
        if values := fields.pop("values"):
            write_json(folder / _VALUES, {"values": values})
        else:
            (folder / _VALUES).unlink(missing_ok=True)
        write_json(folder / CARD, fields)

    @staticmethod
    def read(folder: Path, row: Mapping[str, str]) -> ResultCard:
        """Read the card in a case's folder. Releases up to 0.8.0 stored none, so it is then built from the CSV row."""
        values = [Value(**value) for value in read_json(folder / _VALUES).get("values", ())]
        if stored := read_json(folder / CARD):
            remarks = [replace(Remark(**remark), cases=()) for remark in stored["remarks"]]
            return replace(ResultCard(**stored), values=values, remarks=remarks)
        return _make_card_from_row(folder, row, values)


def _make_card_from_row(folder: Path, row: Mapping[str, str], values: Sequence[Value]) -> ResultCard:
    """Return the card of a case that was stored without one, from its row of ``predictions.csv`` and its files."""
    remarks = [
        *make_remarks("caution", [row.get("cautions", ""), *(value.caution for value in values)]),
        *make_remarks("finding", [row.get("findings", "")]),
        *make_remarks("caveat", [row.get("caveats", "")]),
    ]
    classes = read_json(folder / "masks.json").get("classes", ())
    facts = dict(read_json(folder / DISPLAYED).get("numbers", ()))
    predictions = dict(_list_predictions(row, units={}))
    return ResultCard(answers=predictions, values=values, facts=facts, classes=classes, remarks=remarks)


def make_assessment_card(assessment: Assessment, model_remarks: Sequence[Remark] = ()) -> ResultCard:
    """Return the card of a video that only a preprocessor has analysed, without a network."""
    remarks = [
        *model_remarks,
        *make_remarks("caution", assessment.cautions),
        *make_remarks("finding", assessment.findings),
    ]
    values = [value for value in assessment.values if value.title]
    return ResultCard(
        values=values, facts=_read_displayed_numbers(assessment), remarks=_deduplicate_remarks(remarks, values)
    )


def make_card(prediction: Prediction) -> ResultCard:
    """Return the card of a prediction."""
    row = prediction.row
    mask_output = find_mask_output(prediction.outputs)
    values = [value for value in prediction.values if value.title]
    probabilities = {name: _select_top_classes(by_class) for name, by_class in prediction.probabilities.items()}
    key_frames = {name: int(row[column]) for column, name in _KEY_FRAME_NAMES.items() if column in row}
    beats = prediction.event_tables.get(Heartbeat.TABLE, [])
    beat_table = make_table(_BEAT_COLUMNS, map(_format_beat, beats)) if len(beats) > 1 else ()

    facts = dict(_describe_key_frames(prediction.case, key_frames, len(beats)))
    facts.update(_list_facts(prediction, row))
    facts.update(_list_areas(prediction))
    facts.update(_read_displayed_numbers(prediction.case.assessment))

    remarks = _deduplicate_remarks(prediction.remarks, values, common_reason=prediction.doubt)
    if any(probabilities.values()):
        remarks.append(_OVERCONFIDENT)
    return ResultCard(
        answers=dict(_list_predictions(row, find_units(prediction))),
        withheld_answers=list(map(_name_prediction, prediction.withheld)),
        values=values,
        probabilities=probabilities,
        moments=key_frames,
        facts=facts,
        beats=beat_table,
        classes=mask_output.classes if mask_output else (),
        has_annotation=bool(mask_output) and "mask" in prediction.case.streams,
        remarks=remarks,
        doubt=prediction.doubt,
    )


def find_units(prediction: Prediction) -> dict[str, str]:
    """Return the unit of each of `Prediction.numbers` by its name; empty if it is unknown."""
    numbers = prediction.numbers
    return {
        name: validate_predicted_number(output, index, numbers[name]).unit
        for output in prediction.outputs
        if task_of(output).numeric
        for index, name in enumerate(list_column_suffixes(output))
        if name in numbers
    }


def _read_displayed_numbers(assessment: Assessment | None) -> dict[str, str]:
    return dict(read_json(Path(assessment.display))["numbers"]) if assessment and assessment.display else {}


def make_table(header: Iterable[str], rows: Iterable[Iterable[Any]]) -> list[Sequence[Any]]:
    """Return the header and the rows without the columns that hold nothing, and with a dash in each empty cell."""
    filled_rows = ([UNDEFINED if _is_empty(cell) else cell for cell in row] for row in rows)
    # Transpose to columns, each beginning with its title, drop those with only dashes, and transpose back.
    columns = [column for column in zip(header, *filled_rows, strict=True) if set(column[1:]) - {UNDEFINED}]
    return list(zip(*columns, strict=True))


def _is_empty(cell: object) -> bool:
    return cell in (None, "") or (isinstance(cell, float) and math.isnan(cell))


def _format_cell(cell: object) -> str:
    return f"{cell:.4g}" if isinstance(cell, float) else str(cell)


def _list_predictions(row: Mapping[str, Any], units: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the title and text of each prediction that is not withheld, from the ``predicted/…`` columns of a row."""
    for column, cell in row.items():
        kind, _, name = column.partition("/")
        if kind == "predicted" and not _is_empty(cell) and not row.get(f"withheld/{name}"):
            yield _name_prediction(name), f"{_format_cell(cell)} {units.get(name, '')}".rstrip()
    if not _is_empty(row.get("lesion_count")):
        yield "Lesions found", str(row["lesion_count"])


def _name_prediction(name: str) -> str:
    return f"Predicted {name.replace('/', ', ')}"


def _describe_key_frames(case: Case, key_frames: Mapping[str, int], num_beats: int) -> Iterator[tuple[str, str]]:
    """Yield the frames of end diastole and end systole with their origin, if the ventricle was measured."""
    if not key_frames:
        return
    if get_annotated_ed_es_frames(case):
        origin = "named by the data (ed_frame and es_frame), and not found by the model"
    else:
        origin = "found where the model's outline of the ventricle is largest and smallest, and not in an ECG"
    beat_note = "; they are those of the beat nearest to the mean" if num_beats > 1 else ""
    frames = " and ".join(map(str, key_frames.values()))
    yield "End diastole, end systole", f"frames {frames}, counted from 0; {origin}{beat_note}"


def _format_beat(beat: Mapping[str, Any]) -> list[Any]:
    """Return the cells of a beat, with the same number of decimals in each column."""
    decimals = {column: 2 if column.endswith("_s") else 1 for column in beat}
    return [number(cell, decimals[column]) if isinstance(cell, float) else cell for column, cell in beat.items()]


def _select_top_classes(probabilities: Mapping[str, float]) -> dict[str, float]:
    """Return the classes with the highest probabilities, in descending order."""
    labels = [label for label, probability in probabilities.items() if not math.isnan(probability)]
    labels.sort(key=lambda label: -probabilities[label])
    return {label: probabilities[label] for label in labels[:_MAX_PROBABILITY_BARS]}


def _list_facts(prediction: Prediction, row: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the title and text of the further details: withheld values, scores, intervals, decisions and quality."""
    if withheld_titles := _list_withheld_together(prediction):
        yield "Withheld because of the caution", ", ".join(withheld_titles)
    yield from _list_scores_and_intervals(row)
    for output in dict.fromkeys(decision.output for decision in prediction.decisions):
        lines = [str(decision) for decision in prediction.decisions if decision.output == output]
        yield f"Decision on {output}", "\n".join(lines)
    if prediction.quality and row.get("lesion_count") != 0:  # the estimate cannot detect a missed lesion
        dice = prediction.quality.dice
        yield "Estimated Dice", f"{dice:.2f}, where 1 is a perfect outline; judged from the masks alone"
    if unreliable_frames := prediction.doubtful_frames:
        yield "Unreliable frames", f"{len(unreliable_frames)} of {prediction.case.frames}"


def _list_withheld_together(prediction: Prediction) -> list[str]:
    """Return the predictions and values that are withheld because the video as a whole is unreliable."""
    common_reason = prediction.doubt
    titles = [name for name, reason in prediction.withheld.items() if reason == common_reason]
    if common_reason:
        titles += [value.title for value in prediction.values if value.title and value.withheld == common_reason]
    return titles


def _list_scores_and_intervals(row: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the title and text of the anomaly scores, prediction intervals and forecast horizons in a CSV row."""
    for column, cell in row.items():
        kind, _, name = column.partition("/")
        if _is_empty(cell):
            continue
        if kind in ("score", "highest_score", "alarm"):
            yield f"{kind.capitalize().replace('_', ' ')} {name.replace('/', ', ')}", _format_cell(cell)
        elif kind == "lower":
            yield f"90 % interval of {name}", f"{_format_cell(cell)} to {_format_cell(row[f'upper/{name}'])}"
        elif kind == "days_ahead":
            yield "Days after the last measurement", _format_cell(cell)


def _list_areas(prediction: Prediction) -> Iterator[tuple[str, str]]:
    """Yield the smallest and the largest area of each organ, in the frames that show it."""
    for name, areas in prediction.organ_areas.items():
        visible_areas = areas[areas > 0]
        if not len(visible_areas):
            yield f"Area of {name}", "not found"
            continue
        text = f"{visible_areas.min():,.0f}"
        if len(visible_areas) > 1:
            text += f" to {visible_areas.max():,.0f}"
        text += f" {prediction.area_unit}"
        if len(visible_areas) < len(areas):
            text += f", in {len(visible_areas)} of {counted(len(areas), 'frame')}"
        yield f"Area of {name}", text


def _deduplicate_remarks(remarks: Sequence[Remark], values: Sequence[Value], common_reason: str = "") -> list[Remark]:
    """Return the remarks for a card, so that each message appears once.

    A prediction's remarks partly repeat what its values already show. The result is the values' own cautions and
    caveats, preceded by the prediction's remarks, which are treated as follows:

        a remark that                                                  is
        quotes ``common_reason``, why the whole video is unreliable    dropped, unless it is the original warning
        summarises the heart's measurements                            dropped
        is a finding, and quotes why a value is withheld               kept as a caveat
        has the text of a value's own caution or caveat                dropped
        does none of these                                             kept
    """
    value_remarks = make_remarks("caution", (value.caution for value in values))
    value_remarks += make_remarks("caveat", (caveat for value in values for caveat in value.caveats))
    value_remark_texts = {remark.text for remark in value_remarks}
    withholding_reasons = [value.withheld for value in values if value.withheld]
    selected = []
    for remark in remarks:
        repeats_common_reason = common_reason and common_reason in remark.text and not remark.withholds
        repeats_heart_values = remark.text.startswith(SUMMARY)
        if repeats_common_reason or repeats_heart_values:
            continue
        if remark.kind == "finding" and any(reason in remark.text for reason in withholding_reasons):
            selected.append(replace(remark, kind="caveat"))
        elif remark.text not in value_remark_texts:
            selected.append(remark)
    return list(dict.fromkeys([*selected, *value_remarks]))
