"""What pages say about one prediction. ``templates/card.html`` shows it, in ``predictions.html`` and in ``serve``."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from medvid.formatting import UNDEFINED, counted, number
from medvid.measuring import gate
from medvid.measuring.beat import named_frames
from medvid.measuring.heart import SUMMARY, Heartbeat
from medvid.prediction.outcome import Prediction
from medvid.reports.names import list_colours
from medvid_core import Value
from medvid_core.data.cases import Assessment, Case
from medvid_core.io.json import read_json, write_json
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import ends, masks_of, task_of

CARD = "card.json"
DISPLAYED = "measured.json"
"""In the folder of a case: what the page needs to show the display of a preprocessor."""
_VALUES = "values.json"
_MOST_BARS = 8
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
_MOMENTS = {"end_diastole_frame": "end diastole", "end_systole_frame": "end systole"}


@dataclass(frozen=True, kw_only=True)
class Card:
    """What a reader looks for in a prediction. It gives each reason once, in its `remarks`.

    Attributes:
        answers: what the model says about the whole video, by title.
        withheld_answers: the titles of those that it does not give.
        values: the measurements that have a title, also the withheld ones.
        probabilities: those of the likeliest classes, by output and class.
        moments: frames worth a look, by name.
        facts: further numbers, by title.
        beats: the table of beats, beginning with its header; empty unless there are several.
        classes: those of the masks.
        has_annotation: whether the overlay also shows masks that came with the video.
        remarks: all that is said in sentences.
        doubt: the reason that a caution gives for withholding all numbers; empty if there is none.
    """

    answers: Mapping[str, str] = field(default_factory=dict)
    withheld_answers: Sequence[str] = ()
    values: Sequence[Value] = ()
    probabilities: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    moments: Mapping[str, int] = field(default_factory=dict)
    facts: Mapping[str, str] = field(default_factory=dict)
    beats: Sequence[Sequence[Any]] = ()
    classes: Sequence[str] = ()
    has_annotation: bool = False
    remarks: Sequence[Remark] = ()
    doubt: str = ""

    @property
    def cautions(self) -> list[Remark]:
        """What speaks against this video's answers, and not against all of the model's."""
        return [remark for remark in self.remarks if remark.kind == "caution" and not remark.of_model]

    @property
    def numbers(self) -> dict[str, str]:
        """The answers and the values that are not withheld, without any remark, by title."""
        given = (replace(value, remark="") for value in self.values if not value.withheld)
        return {**self.answers, **{value.title: value.describe() for value in given}}

    @property
    def withheld(self) -> list[str]:
        """The titles of the answers and the values that are withheld."""
        return [*self.withheld_answers, *(value.title for value in self.values if value.withheld)]

    @property
    def legend(self) -> dict[str, str]:
        """The colour of each class of the masks but the background, by its name."""
        return list_colours(self.classes)

    def write(self, folder: Path) -> None:
        """Keep it for the page of this command, and of later ones with the same folder."""
        fields = asdict(self)
        if values := fields.pop("values"):
            write_json(folder / _VALUES, {"values": values})
        else:
            (folder / _VALUES).unlink(missing_ok=True)
        write_json(folder / CARD, fields)

    @staticmethod
    def read(folder: Path, row: Mapping[str, str]) -> Card:
        """Return the card in the folder of a case. Up to release 0.8.0 there is none, and its row stands in."""
        values = [Value(**value) for value in read_json(folder / _VALUES).get("values", ())]
        if stored := read_json(folder / CARD):
            remarks = [replace(Remark(**remark), cases=()) for remark in stored["remarks"]]
            return replace(Card(**stored), values=values, remarks=remarks)
        remarks = [
            *make_remarks("caution", [row.get("cautions", ""), *(value.caution for value in values)]),
            *make_remarks("finding", [row.get("findings", "")]),
            *make_remarks("caveat", [row.get("caveats", "")]),
        ]
        classes = read_json(folder / "masks.json").get("classes", ())
        facts = dict(read_json(folder / DISPLAYED).get("numbers", ()))
        return Card(answers=dict(_list_answers(row, {})), values=values, facts=facts, classes=classes, remarks=remarks)


def make_assessment_card(assessment: Assessment, of_model: Sequence[Remark] = ()) -> Card:
    """Return what pages say about a video that only a preprocessor has looked at."""
    remarks = [*of_model, *make_remarks("caution", assessment.cautions), *make_remarks("finding", assessment.findings)]
    values = [value for value in assessment.values if value.title]
    return Card(values=values, facts=_read_displayed_numbers(assessment), remarks=_sort_remarks(remarks, values))


def make_card(prediction: Prediction) -> Card:
    """Return what pages say about a prediction."""
    row = prediction.row
    masks = masks_of(prediction.outputs)
    beats = prediction.event_tables.get(Heartbeat.TABLE, [])
    values = [value for value in prediction.values if value.title]
    probabilities = {name: _choose_likeliest(own) for name, own in prediction.probabilities.items()}
    moments = {name: int(row[column]) for column, name in _MOMENTS.items() if column in row}
    facts = dict(
        [*_list_moments(prediction.case, moments, len(beats)), *_list_facts(prediction, row), *_list_areas(prediction)]
    )
    remarks = _sort_remarks(prediction.remarks, values, prediction.doubt)
    return Card(
        answers=dict(_list_answers(row, find_units(prediction))),
        withheld_answers=list(map(_name_answer, prediction.withheld)),
        values=values,
        probabilities=probabilities,
        moments=moments,
        facts=facts | _read_displayed_numbers(prediction.case.assessment),
        beats=make_table(_BEAT_COLUMNS, map(_format_beat, beats)) if len(beats) > 1 else (),
        classes=masks.classes if masks else (),
        has_annotation=bool(masks) and "mask" in prediction.case.streams,
        remarks=[*remarks, _OVERCONFIDENT] if any(probabilities.values()) else remarks,
        doubt=prediction.doubt,
    )


def find_units(prediction: Prediction) -> dict[str, str]:
    """Return the unit of each of `Prediction.numbers` by its name; empty if it is unknown."""
    numbers = prediction.numbers
    return {
        name: gate.learnt(output, place, numbers[name]).unit
        for output in prediction.outputs
        if task_of(output).numeric
        for place, name in enumerate(ends(output))
        if name in numbers
    }


def _read_displayed_numbers(assessment: Assessment | None) -> dict[str, str]:
    return dict(read_json(Path(assessment.display))["numbers"]) if assessment and assessment.display else {}


def make_table(header: Iterable[str], rows: Iterable[Iterable[Any]]) -> list[Sequence[Any]]:
    """Return the header and the rows without the columns that hold nothing, and with a dash in each empty cell."""
    dashed = ([UNDEFINED if _is_empty(cell) else cell for cell in row] for row in rows)
    columns = [column for column in zip(header, *dashed, strict=True) if set(column[1:]) - {UNDEFINED}]
    return list(zip(*columns, strict=True))


def _is_empty(cell: object) -> bool:
    return cell in (None, "") or (isinstance(cell, float) and math.isnan(cell))


def _format(cell: object) -> str:
    return f"{cell:.4g}" if isinstance(cell, float) else str(cell)


def _list_answers(row: Mapping[str, Any], units: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the title and the text of each answer that is not withheld; any task names them in its columns."""
    for column, cell in row.items():
        kind, _, name = column.partition("/")
        if kind == "predicted" and not _is_empty(cell) and not row.get(f"withheld/{name}"):
            yield _name_answer(name), f"{_format(cell)} {units.get(name, '')}".rstrip()
    if not _is_empty(row.get("lesion_count")):
        yield "Lesions found", str(row["lesion_count"])


def _name_answer(name: str) -> str:
    return f"Predicted {name.replace('/', ', ')}"


def _list_moments(case: Case, moments: Mapping[str, int], beats: int) -> Iterator[tuple[str, str]]:
    """Yield the frames of end diastole and end systole with their origin, if the ventricle was measured."""
    if not moments:
        return
    if named_frames(case):
        origin = "named by the data (ed_frame and es_frame), and not found by the model"
    else:
        origin = "found where the model's outline of the ventricle is largest and smallest, and not in an ECG"
    of_beat = "; they are those of the beat nearest to the mean" if beats > 1 else ""
    frames = " and ".join(map(str, moments.values()))
    yield "End diastole, end systole", f"frames {frames}, counted from 0; {origin}{of_beat}"


def _format_beat(beat: Mapping[str, Any]) -> list[Any]:
    """Return the cells of a beat, with the same number of decimals in each column."""
    decimals = {column: 2 if column.endswith("_s") else 1 for column in beat}
    return [number(cell, decimals[column]) if isinstance(cell, float) else cell for column, cell in beat.items()]


def _choose_likeliest(probabilities: Mapping[str, float]) -> dict[str, float]:
    known = [label for label, probability in probabilities.items() if not math.isnan(probability)]
    return {
        label: probabilities[label] for label in sorted(known, key=lambda label: -probabilities[label])[:_MOST_BARS]
    }


def _list_facts(prediction: Prediction, row: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    doubt = prediction.doubt
    in_doubt = [name for name, reason in prediction.withheld.items() if reason == doubt]
    in_doubt += [value.title for value in prediction.values if doubt and value.title and value.withheld == doubt]
    if in_doubt:
        yield "Withheld for the caution", ", ".join(in_doubt)
    for column, cell in row.items():
        kind, _, name = column.partition("/")
        if _is_empty(cell):
            continue
        if kind in ("score", "highest_score", "alarm"):
            yield f"{kind.capitalize().replace('_', ' ')} {name.replace('/', ', ')}", _format(cell)
        elif kind == "lower":
            yield f"90 % interval of {name}", f"{_format(cell)} to {_format(row[f'upper/{name}'])}"
        elif kind == "days_ahead":
            yield "Days after the last measurement", _format(cell)
    for output in dict.fromkeys(decision.output for decision in prediction.decisions):
        yield f"Decision on {output}", "\n".join(str(each) for each in prediction.decisions if each.output == output)
    if prediction.quality and row.get("lesion_count") != 0:  # the estimate cannot tell whether a lesion was missed
        yield (
            "Estimated Dice",
            f"{prediction.quality.dice:.2f}, where 1 is a perfect outline; judged from the masks alone",
        )
    if frames := prediction.doubtful_frames:
        yield "Doubtful frames", f"{len(frames)} of {prediction.case.frames}"


def _list_areas(prediction: Prediction) -> Iterator[tuple[str, str]]:
    """Yield the smallest and the largest area of each organ, in the frames that show it."""
    for name, areas in prediction.organ_areas.items():
        found = areas[areas > 0]
        if not len(found):
            yield f"Area of {name}", "not found"
            continue
        where = f", in {len(found)} of {counted(len(areas), 'frame')}" if len(found) < len(areas) else ""
        extent = f"{found.min():,.0f} to {found.max():,.0f}" if len(found) > 1 else f"{found[0]:,.0f}"
        yield f"Area of {name}", f"{extent} {prediction.area_unit}{where}"


def _sort_remarks(remarks: Sequence[Remark], values: Sequence[Value], doubt: str = "") -> list[Remark]:
    """Return each remark once, but not those that repeat the values, or the ``doubt`` of a caution.

    Findings also hold the cautions, the caveats and the reasons of single values. These get their own kinds here.
    """
    of_values = make_remarks("caution", (value.caution for value in values))
    of_values += make_remarks("caveat", (caveat for value in values for caveat in value.caveats))
    reasons = [value.withheld for value in values if value.withheld]
    kept = []
    for remark in remarks:
        if doubt and doubt in remark.text and not remark.withholds:
            continue
        if remark.text.startswith(SUMMARY):  # the values stand above it
            continue
        if remark.kind == "finding" and any(reason in remark.text for reason in reasons):
            kept.append(replace(remark, kind="caveat"))
        elif all(remark.text != other.text for other in of_values):
            kept.append(remark)
    return list(dict.fromkeys([*kept, *of_values]))
