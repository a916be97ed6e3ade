"""Biplane volumes and ejection fraction (Simpson's method of discs) for ``predict``: ``biplane.csv``.

The biplane method needs two videos of the heart: an apical two-chamber (A2C) and a four-chamber (A4C) view. It models
the left ventricle as a stack of discs, and takes one diameter of each disc from each view.

The two videos may be predicted at different times, so there are two steps. `write_view_measurements` stores the discs
of one video in its folder. When the page is written, `write_biplane` reads them all and pairs the views of each study.

A value is *withheld* if medvid does not report it, because it would be unreliable.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from medvid.measuring.echo_views import get_view
from medvid.measuring.heart import BIPLANE_VIEWS, Heartbeat, join_views, pair_views, summarise_beats
from medvid.measuring.ventricle import NUM_DISCS
from medvid.media.recorded import read_stress_stage
from medvid.prediction.agreement import find_biases, warn_of_measurements
from medvid.prediction.outcome import Prediction
from medvid.prediction.withholding import Withheld
from medvid.remarks import merge_remarks
from medvid.reports.card.cells import make_table
from medvid.system.hashes import hash_value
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
    """The measurements of one video from which a biplane value is computed. It is stored as ``ventricle.json``.

    Attributes:
        study: a hash of its patient, its study and its stage of a stress echo.
        view: ``a2c`` or ``a4c``.
        discs: see `list_discs`.
        withheld: the reason why there are no discs.
        cautions: warnings about this video.
        caveats: warnings about the model's accuracy for these measurements.
        biases: by column, why a biplane value is withheld for this model.
    """

    study: str
    view: str
    discs: list[list[float]]
    withheld: str
    cautions: list[str]
    caveats: list[str]
    biases: dict[str, str] = {}


class _Video(NamedTuple):
    """One video of a study."""

    case_id: str
    measurements: _View


def list_discs(prediction: Prediction) -> list[list[float]]:
    """Return the ventricle's discs in mm, averaged over the beats; empty if no beat was measured in mm.

    The shape is [2, NUM_DISCS + 1]: for end diastole and end systole, the diameters and then the ventricle's length.
    """
    is_measured = any(isinstance(event, Heartbeat) and event.in_mm for event in prediction.events)
    return summarise_beats(prediction.events).tolist() if is_measured else []


def write_view_measurements(prediction: Prediction, folder: Path) -> None:
    """Store a video's discs for `write_biplane`. The other view may be predicted later, or by another process."""
    case = prediction.case
    volume = next((value for value in prediction.values if value.name == "edv"), None)
    study = case.study_id or case.study_uid
    if not volume or not study or get_view(case) not in BIPLANE_VIEWS:
        return
    discs = list_discs(prediction)
    # `agreement` says how well the model's measurements matched the annotated ones on held-out patients.
    biases = Withheld(find_biases(prediction.agreement, biplane=True))
    reported_columns = [f"biplane/{name}" for name in _COLUMNS if name not in biases]
    stress_stage = case.metadata.get("stage") or read_stress_stage(case)  # views of different stages make no pair
    volume_cautions = [volume.caution] if volume.caution else []
    view = _View(
        study=hash_value([case.group_id, study, stress_stage]),
        view=get_view(case),
        discs=discs,
        withheld="" if discs else volume.withheld,
        biases=biases,
        cautions=[*volume_cautions, *prediction.input_warnings],
        caveats=warn_of_measurements(prediction.agreement, reported_columns),
    )
    write_json(folder / _FILE, msgspec.structs.asdict(view))


def write_biplane(folder: Path, rows: Sequence[Mapping[str, str]]) -> Biplane:
    """Pair the views of the cases in ``rows`` (of ``predictions.csv``), and write ``biplane.csv`` if there are any."""
    combined = [_combine_views(videos) for videos in _read_studies(folder, rows)]
    study_rows = [row for row in combined if row is not None]
    if study_rows:
        write_rows(folder / "biplane.csv", study_rows)
    header = ["two-chamber view", "four-chamber view", *_COLUMNS.values()]
    table = make_table(header, [_format_cells(row) for row in study_rows])
    remarks = merge_remarks(
        (row["a4c"], make_remarks("caveat", [row["findings"], row["cautions"], row["caveats"]])) for row in study_rows
    )
    return Biplane(table, remarks)


def _read_studies(folder: Path, rows: Sequence[Mapping[str, str]]) -> list[list[_Video]]:
    """Return the videos with stored discs, grouped by study and by the model that predicted them."""
    videos_by_study: dict[tuple[str, str], list[_Video]] = defaultdict(list)
    for row in rows:
        if stored := read_json(folder / row["folder"] / _FILE):
            view = _View(**stored)
            videos_by_study[view.study, row.get("model", "")].append(_Video(row["case_id"], view))
    return list(videos_by_study.values())


def _combine_views(videos: Sequence[_Video]) -> dict[str, Any] | None:
    """Return a study's row of ``biplane.csv``; None if the study lacks one of the two views.

    The row has the case ids ``a2c`` and ``a4c``, the `_COLUMNS`, and the sentences ``findings``, ``cautions`` and
    ``caveats``.
    """
    views = [video.measurements for video in videos]
    pair_indices = pair_views([view.view for view in views], [_get_diastolic_length(view) for view in views])
    if not pair_indices:
        return None
    a2c_index, a4c_index = pair_indices
    a2c_id, a2c = videos[a2c_index]
    a4c_id, a4c = videos[a4c_index]
    row = {"a2c": a2c_id, "a4c": a4c_id} | dict.fromkeys(_COLUMNS)
    if reason := a2c.withheld or a4c.withheld:
        return row | {"findings": f"No biplane values: in one view, {reason}.", "cautions": "", "caveats": ""}

    measured = join_views(np.array(a2c.discs), np.array(a4c.discs))
    reported = Withheld(a2c.biases).erase_values(measured)  # biases and caveats concern the model, so one view suffices
    findings = reported.sentences
    if len(videos) > len(pair_indices):
        findings.append("A view has several videos: check that these two are of the same stage of the examination.")
    unique_cautions = dict.fromkeys(a2c.cautions + a4c.cautions)
    remarks = {"findings": " ".join(findings), "cautions": " ".join(unique_cautions), "caveats": " ".join(a2c.caveats)}
    return row | reported.columns | remarks


def _get_diastolic_length(view: _View) -> float:
    """Return the length of the ventricle at end diastole, in mm; 0 if it was not measured."""
    if not view.discs:
        return 0
    end_diastole = view.discs[0]
    return end_diastole[NUM_DISCS]  # the length follows the diameters


def _format_cells(row: Mapping[str, Any]) -> list[Any]:
    """Return a study's cells for the page, with its values rounded. A missing value stays empty."""
    values = [f"{row[column]:.0f}" if row[column] else row[column] for column in _COLUMNS]
    return [row["a2c"], row["a4c"], *values]
