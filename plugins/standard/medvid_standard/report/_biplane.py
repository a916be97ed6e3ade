"""Join the two- and the four-chamber view of each study that ``predict`` has measured: ``biplane.csv``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from medvid import Prediction
from medvid.prediction import warn_of_measurements
from medvid.system import hash_of
from medvid_core.io import read_json, write_json, write_rows
from medvid_standard.measuring import gate
from medvid_standard.measuring._heart import join_views, summarise_beats
from medvid_standard.measuring.ventricle import DISCS
from medvid_standard.render.tables import text_table
from medvid_standard.render.text import section

_VIEWS = ("a2c", "a4c")
_FILE = "ventricle.json"
_COLUMNS = ("ejection_fraction_percent", "edv_ml", "esv_ml")


def keep_view(prediction: Prediction, folder: Path) -> None:
    """Write what a biplane value needs of a video. The other view may be predicted later, or by another process."""
    case = prediction.case
    volume = next((value for value in prediction.values if value.name == "edv"), None)
    study = case.study_id or case.study_uid
    if volume and study and gate.view_of(case) in _VIEWS:
        kept = {
            "study": hash_of([case.group_id, study, case.metadata.get("stage", "")]),
            "view": gate.view_of(case),
            "discs": [] if volume.withheld else summarise_beats(prediction.events).tolist(),
            "withheld": volume.withheld,
            "caveats": warn_of_measurements(prediction.agreement, [f"biplane/{name}" for name in _COLUMNS]),
        }
        write_json(folder / _FILE, kept)


def write_biplane(folder: Path, rows: Sequence[Mapping[str, str]]) -> str:
    """Write the table, given the rows of ``predictions.csv``, and return its section of the page."""
    studies: dict[tuple[str, str], list[dict[str, Any]]] = defaultdict(list)
    for row in rows:
        if kept := read_json(folder / row["folder"] / _FILE):
            studies[kept["study"], row.get("model", "")].append(kept | {"case_id": row["case_id"]})
    lines = [_join(videos) for videos in studies.values() if len({each["view"] for each in videos}) == len(_VIEWS)]
    if not lines:
        return ""
    write_rows(folder / "biplane.csv", lines)
    head = ["two-chamber view", "four-chamber view", "ejection fraction, %", "EDV, ml", "ESV, ml", "remarks"]
    cells = [
        [
            *(line[view] for view in _VIEWS),
            *("withheld" if line[name] is None else f"{line[name]:.0f}" for name in _COLUMNS),
            " ".join(line[kind] for kind in ("findings", "caveats")),
        ]
        for line in lines
    ]
    lead = "By the method of discs in two planes, which the guideline prefers. The numbers are in biplane.csv."
    return section("Biplane values", text_table(head, cells), lead=lead)


def _join(videos: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the row of a study. Of several videos of a view, it takes the least foreshortened."""
    by_length = sorted(videos, key=lambda each: each["discs"][0][DISCS] if each["discs"] else 0)
    chosen = {each["view"]: each for each in by_length}
    row = {view: chosen[view]["case_id"] for view in _VIEWS} | dict.fromkeys(_COLUMNS)
    if reason := next(filter(None, (each["withheld"] for each in chosen.values())), ""):
        return row | {"findings": f"No biplane values: in one view, {reason}.", "caveats": ""}
    measured = join_views(*(np.array(chosen[view]["discs"]) for view in _VIEWS))
    findings = measured.sentences
    if len(videos) > len(_VIEWS):
        findings.append("A view has several videos: check that these two are of the same stage of the examination.")
    return row | measured.columns | {"findings": " ".join(findings), "caveats": " ".join(by_length[0]["caveats"])}
