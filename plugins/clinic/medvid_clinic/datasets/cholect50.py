"""CholecT50: 50 laparoscopic cholecystectomies as one image per second. Only the phase labels are read.

45 of them are Cholec80's, under the same numbers, so by default both data sets hold out the same operations.
``annotations[frame]`` of a file of labels has 15 numbers for each action; the last is the phase, -1 if unknown.
"""

from dataclasses import replace
from pathlib import Path

from medvid_clinic.datasets import operations
from medvid_clinic.datasets.cholec80 import PHASE, PHASES, get_public_name, open_frame_folder
from medvid_clinic.datasets.operations import VideoSplitConfig, attach_labels, index_operations
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.json import parse_json
from medvid_standard.datasets import require_folder
from medvid_standard.tables import read_label_file

LAYOUT = "videos/VID01/000000.png and labels/VID01.json, as CholecT50 is published"
_VALUES_PER_ACTION = 15


def can_read(root: Path) -> bool:
    """Whether there is a file of labels."""
    return any(root.glob("labels/VID*.json"))


def index(root: Path | None, config: VideoSplitConfig) -> Index:
    """List the operations without opening any image. Output: ``phase``, with Cholec80's class names.

    Raises:
        DataError: the folder is missing, or no video is usable.
    """
    folder = require_folder(root, LAYOUT)

    def make_case(name: str) -> Case:
        case = open_frame_folder(folder / "videos" / name, first_number=0)
        case = replace(case, split=config.get_split(name), public_name=get_public_name(name))
        return attach_labels(case, {PHASE.name: _read_phases(folder / "labels" / f"{name}.json")})

    names = {path.stem for pattern in ("labels/VID*.json", "videos/VID*") for path in folder.glob(pattern)}
    return index_operations(folder, LAYOUT, names, make_case, (PHASE,))


def unlabelled(root: Path | None, config: VideoSplitConfig) -> Index:
    """List the data set itself, or else new videos at one frame a second. DataError: there are none."""
    if root is None or not can_read(root):
        return operations.unlabelled(root, config)
    labelled_index = index(root, config)
    return replace(
        labelled_index, outputs=(), cases=tuple(replace(case, frame_targets={}) for case in labelled_index.cases)
    )


def _read_phases(path: Path) -> dict[int, int]:
    """Return the phase of each second whose actions agree on one."""
    phase_by_second = {}
    try:
        for second, actions in parse_json(read_label_file(path))["annotations"].items():
            if any(len(action) != _VALUES_PER_ACTION or action[-1] not in range(-1, len(PHASES)) for action in actions):
                raise ValueError(f"frame {second} needs {_VALUES_PER_ACTION} numbers per action, the last from -1 to 6")
            phases = {int(action[-1]) for action in actions} - {-1}
            if len(phases) == 1:
                phase_by_second[int(second)] = phases.pop()
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise_if_unavailable(error, str(path))
        raise DataError(f"{path} cannot be read as labels of CholecT50 ({error}). Download it again.") from error
    return phase_by_second
