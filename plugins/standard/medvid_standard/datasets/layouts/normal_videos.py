"""A folder of videos that are all normal: the training data for anomaly detection."""

import re
from dataclasses import replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Index
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec, OutputSpec
from medvid_standard.datasets.folders import fits_another_layout, require_folder
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing

LAYOUT = "<clip> or <patient>/<clip>; a clip is a file or a folder of frames"
_NAME = re.compile(r"(normal|healthy)([-_ ]?(videos|clips))?", re.IGNORECASE)
_OUTPUT = OutputSpec(name="anomaly", task="anomaly", classes=("anomaly",))


def can_read(root: Path) -> bool:
    """Return whether the folder is called ``normal`` or ``healthy``, and no other layout fits."""
    if NewData.get_current() or not root.is_dir() or not _NAME.fullmatch(root.resolve().name):
        return False
    return not fits_another_layout(root, can_read, (spec for spec in registry().specs(DatasetSpec) if spec.generic))


def index(root: Path | None, config: object) -> Index:
    """List the clips. Those in one subfolder belong to one patient, unless their headers identify the patient.

    Raises:
        DataError: the folder is missing, or holds no clip that can be read.
    """
    root = require_folder(root, LAYOUT)
    clip_index = list_videos_at(root, nested=True)
    cases = [
        replace(case, targets={_OUTPUT.name: 0}, group_id=case.group_id.split("/")[0]) for case in clip_index.cases
    ]
    return Listing(root, LAYOUT, dict(clip_index.skipped), real_paths=dict(clip_index.paths)).make_index(
        cases, [_OUTPUT]
    )
