"""Join the two- and the four-chamber view of each study that ``predict`` has measured: ``biplane.csv``."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from medvid.measuring import gate
from medvid.measuring.heart import BIPLANE_VIEWS, Heartbeat, join_views, pair_views, summarise_beats
from medvid.measuring.ventricle import DISCS
from medvid.media.recorded import read_stress_stage
from medvid.prediction.agreement import find_biases, warn_of_measurements
from medvid.prediction.gate import Withheld
from medvid.prediction.outcome import Prediction
from medvid.remarks import merge_remarks
from medvid.reports.card import make_table
from medvid.system.hashes import hash_of
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import write_rows
from medvid_core.remarks import Remark, make_remarks

_FILE = "ventricle.json"
_COLUMNS = {"ejection_fraction_percent": "ejection fraction, %", "edv_ml": "EDV, ml", "esv_ml": "ESV, ml"}


class Biplane(NamedTuple):
    """What the page shows of the studies: a table that begins with its header, and remarks."""

    table: Sequence[Sequence[str]]
    remarks: Sequence[Remark]


class _View(msgspec.Struct):
    """What a biplane value needs of one video.

    Attributes:
        study: a hash of its patient, study and stage.
        view: ``a2c`` or ``a4c``.
        discs: see `list_discs`.
        withheld: why there are none.
        biases: by column, why a biplane value is withheld for this model.
    """

    study: str
    view: str
    discs: list[list[float]]
    withheld: str
    cautions: list[str]
    caveats: list[str]
    biases: dict[str, str] = {}


def list_discs(prediction: Prediction) -> list[list[float]]:
    """Return the ventricle's mean discs [2,DISCS+1] in mm, from which a biplane value is computed; or else nothing."""
    is_measured = any(isinstance(event, Heartbeat) and event.in_mm for event in prediction.events)
    return summarise_beats(prediction.events).tolist() if is_measured else []


def keep_view(prediction: Prediction, folder: Path) -> None:
    """Write what a biplane value needs of a video. The other view may be predicted later, or by another process."""
    case = prediction.case
    volume = next((value for value in prediction.values if value.name == "edv"), None)
    study = case.study_id or case.study_uid
    if volume and study and gate.view_of(case) in BIPLANE_VIEWS:
        discs = list_discs(prediction)
        biases = Withheld(find_biases(prediction.agreement, biplane=True))
        given = [f"biplane/{name}" for name in _COLUMNS if name not in biases]
        stage = case.metadata.get("stage") or read_stress_stage(case)  # views of different stages make no pair
        view = _View(
            study=hash_of([case.group_id, study, stage]),
            view=gate.view_of(case),
            discs=discs,
            withheld="" if discs else volume.withheld,
            biases=biases,
            cautions=[*filter(None, [volume.caution]), *prediction.unused],
            caveats=warn_of_measurements(prediction.agreement, given),
        )
        write_json(folder / _FILE, msgspec.structs.asdict(view))


def write_biplane(folder: Path, rows: Sequence[Mapping[str, str]]) -> Biplane:
    """Write the table, given the rows of ``predictions.csv``, unless no study has both views."""
    studies: dict[tuple[str, str], list[tuple[str, _View]]] = defaultdict(list)
    for row in rows:
        if stored := read_json(folder / row["folder"] / _FILE):
            view = _View(**stored)
            studies[view.study, row.get("model", "")].append((row["case_id"], view))
    lines = list(filter(None, map(_join, studies.values())))
    if lines:
        write_rows(folder / "biplane.csv", lines)
    cells = [[line["a2c"], line["a4c"], *(line[name] and f"{line[name]:.0f}" for name in _COLUMNS)] for line in lines]
    table = make_table(["two-chamber view", "four-chamber view", *_COLUMNS.values()], cells)
    remarks = merge_remarks(
        (line["a4c"], make_remarks("caveat", [line["findings"], line["cautions"], line["caveats"]])) for line in lines
    )
    return Biplane(table, remarks)


def _join(videos: Sequence[tuple[str, _View]]) -> dict[str, Any]:
    """Return the row of a study, given the id and the view of each video; nothing if it lacks a view."""
    lengths = [view.discs[0][DISCS] if view.discs else 0 for _, view in videos]
    places = pair_views([view.view for _, view in videos], lengths)
    if not places:
        return {}
    (a2c_id, a2c), (a4c_id, a4c) = (videos[place] for place in places)
    row = {"a2c": a2c_id, "a4c": a4c_id} | dict.fromkeys(_COLUMNS)
    if reason := a2c.withheld or a4c.withheld:
        return row | {"findings": f"No biplane values: in one view, {reason}.", "cautions": "", "caveats": ""}
    measured = Withheld(a2c.biases).erase_values(join_views(np.array(a2c.discs), np.array(a4c.discs)))
    findings = measured.sentences
    if len(videos) > len(places):
        findings.append("A view has several videos: check that these two are of the same stage of the examination.")
    remarks = {"findings": findings, "cautions": dict.fromkeys(a2c.cautions + a4c.cautions), "caveats": a2c.caveats}
    return row | measured.columns | {kind: " ".join(texts) for kind, texts in remarks.items()}
