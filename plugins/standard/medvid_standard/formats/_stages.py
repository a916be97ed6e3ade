"""The stages of a stress protocol, as a DICOM header states them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from medvid_standard.formats.dicom_elements import numbers
from medvid_standard.formats.ultrasound import code_of

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

# resting state, before procedure (CID 12002); baseline state; retired codes for images at baseline and before stress
_REST_CODES = ("128975004", "307153007", "128974000", "P5-01201", "P5-01202")
_REST_NAMES = re.compile(r"rest(ing)?|base(line)?|pre.?(exercise|stress)", re.IGNORECASE)


def is_rest(code: str) -> bool:
    """Whether the code of a stage means rest."""
    return code in _REST_CODES


def stage_of(dataset: Dataset) -> tuple[str, bool]:
    """Return what tells the stage of a protocol from the others (empty without stages), and whether it is rest."""
    code, name = code_of(dataset, "StageCodeSequence"), str(dataset.get("StageName") or "").strip()
    number = numbers(dataset.get("StageNumber"))
    stage = f"{code}{name}{number or ''}"
    if code:
        return stage, is_rest(code)
    if _REST_NAMES.fullmatch(name):
        return stage, True
    return stage, number[0] <= 1 if number else not name
