"""The result card of one prediction, which ``templates/card.html`` renders in ``predictions.html`` and in ``serve``.

A `ResultCard` holds only what is displayed, mostly as titles and text. `medvid.reports.card.building` makes it. It is
stored in the case's folder, so that the page can be written again without predicting again.

A *value* is a measurement, such as the ejection fraction. A value or prediction is *withheld* if medvid does not report
it, because it would be unreliable. A *remark* is a sentence on the card, of one of four kinds:

    caution   a warning about the result
    caveat    a limitation
    finding   an observation in the video
    note      general information
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from medvid.reports.card.cells import describe_predictions
from medvid.reports.names import list_colours
from medvid_core import Value
from medvid_core.io.json import read_json, write_json
from medvid_core.remarks import Remark, make_remarks

CARD = "card.json"
DISPLAYED = "measured.json"
"""The file in a case's folder with the numbers and legend of a preprocessor's measurements; see `write_assessment`."""
_VALUES = "values.json"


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
    predictions = describe_predictions(row, units={})
    return ResultCard(answers=predictions, values=values, facts=facts, classes=classes, remarks=remarks)
