"""Build the `ResultCard` of a video, from a model's `Prediction` or from a preprocessor's `Assessment`.

A *value* is a measurement, such as the ejection fraction. It is *withheld* if medvid does not report it, because it
would be unreliable. A *remark* is a sentence on the card: a warning (``caution``), a limitation (``caveat``), an
observation (``finding``) or a ``note``.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from medvid.formatting import number
from medvid.measuring.heart import SUMMARY, Heartbeat
from medvid.measuring.readings import validate_predicted_number
from medvid.prediction.outcome import Prediction
from medvid.reports.card import ResultCard
from medvid.reports.card.cells import describe_predictions, make_table, name_prediction
from medvid.reports.card.facts import collect_facts, read_preprocessor_facts
from medvid_core import Value
from medvid_core.data.cases import Assessment
from medvid_core.remarks import Remark, make_remarks
from medvid_core.tasks import find_mask_output, list_column_suffixes, task_of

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


def make_card(prediction: Prediction) -> ResultCard:
    """Return the card of a prediction."""
    row = prediction.row  # of ``predictions.csv``
    mask_output = find_mask_output(prediction.outputs)
    values = [value for value in prediction.values if value.title]
    probabilities = {name: _select_top_classes(by_class) for name, by_class in prediction.probabilities.items()}
    key_frames = {name: int(row[column]) for column, name in _KEY_FRAME_NAMES.items() if column in row}
    beats = prediction.event_tables.get(Heartbeat.TABLE, [])
    beat_table = make_table(_BEAT_COLUMNS, map(_format_beat, beats)) if len(beats) > 1 else ()

    facts = collect_facts(prediction, row, key_frames, num_beats=len(beats))

    remarks = _deduplicate_remarks(prediction.remarks, values, why_unreliable=prediction.doubt)
    if any(probabilities.values()):
        remarks.append(_OVERCONFIDENT)
    return ResultCard(
        answers=describe_predictions(row, find_units(prediction)),
        withheld_answers=list(map(name_prediction, prediction.withheld)),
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


def _format_beat(beat: Mapping[str, Any]) -> list[Any]:
    """Return the cells of a heartbeat for `_BEAT_COLUMNS`: seconds with two decimals, and other floats with one."""
    cells = []
    for column, cell in beat.items():
        decimals = 2 if column.endswith("_s") else 1
        cells.append(number(cell, decimals) if isinstance(cell, float) else cell)
    return cells


def _select_top_classes(probabilities: Mapping[str, float]) -> dict[str, float]:
    """Return the classes with the highest probabilities, in descending order."""
    labels = [label for label, probability in probabilities.items() if not math.isnan(probability)]
    labels.sort(key=lambda label: -probabilities[label])
    return {label: probabilities[label] for label in labels[:_MAX_PROBABILITY_BARS]}


def make_assessment_card(assessment: Assessment, model_remarks: Sequence[Remark] = ()) -> ResultCard:
    """Return the card of a video that only a preprocessor has analysed, without a network."""
    remarks = [
        *model_remarks,
        *make_remarks("caution", assessment.cautions),
        *make_remarks("finding", assessment.findings),
    ]
    values = [value for value in assessment.values if value.title]
    return ResultCard(
        values=values, facts=read_preprocessor_facts(assessment), remarks=_deduplicate_remarks(remarks, values)
    )


def _deduplicate_remarks(remarks: Sequence[Remark], values: Sequence[Value], why_unreliable: str = "") -> list[Remark]:
    """Return the remarks on a video, followed by the cautions and caveats of its values, with each message once.

    ``why_unreliable`` is the reason, if any, for which all numbers of the video are withheld.
    """
    value_remarks = make_remarks("caution", (value.caution for value in values))
    value_remarks += make_remarks("caveat", (caveat for value in values for caveat in value.caveats))
    value_remark_texts = {remark.text for remark in value_remarks}
    withholding_reasons = [value.withheld for value in values if value.withheld]

    kept = []
    for remark in remarks:
        quotes_why_unreliable = bool(why_unreliable) and why_unreliable in remark.text
        is_original_warning = remark.withholds
        if quotes_why_unreliable and not is_original_warning:
            continue
        summarises_heart_values = remark.text.startswith(SUMMARY)  # the card shows these as numbers
        if summarises_heart_values:
            continue
        explains_withheld_value = any(reason in remark.text for reason in withholding_reasons)
        if remark.kind == "finding" and explains_withheld_value:
            kept.append(replace(remark, kind="caveat"))
        elif remark.text not in value_remark_texts:
            kept.append(remark)
    return list(dict.fromkeys([*kept, *value_remarks]))
