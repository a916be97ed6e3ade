"""AutoLaparo, task 1: phases of 21 laparoscopic hysterectomies. Tables have a row a second; all numbers start at 1."""

from dataclasses import dataclass
from pathlib import Path

from medvid_clinic.datasets.operations import VideoSplitConfig, attach_labels, index_operations, open_video, read_labels
from medvid_clinic.datasets.reading import find_videos
from medvid_core.data.cases import Case, Index
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import find_manifests, require_folder

LAYOUT = "videos/01.mp4 and labels/label_01.txt, as task 1 of AutoLaparo is published"
PHASES = (
    *("Preparation", "Dividing Ligament and Peritoneum", "Dividing Uterine Vessels and Ligament"),
    *("Transecting the Vagina", "Specimen Removal", "Suturing", "Washing"),
)
PHASE = OutputSpec(name="phase", task="frame_classification", classes=PHASES)


@dataclass(frozen=True, kw_only=True)
class AutoLaparoConfig(VideoSplitConfig):
    """See `VideoSplitConfig`."""

    val: tuple[str, ...] = ("11-14",)
    test: tuple[str, ...] = ("15-21",)


def _list_annotated_videos(root: Path) -> set[str]:
    return {path.stem.removeprefix("label_") for path in root.glob("labels/label_[0-9][0-9].txt")}


def can_read(root: Path) -> bool:
    """Whether there are videos and a table of phases, and no manifest, which would be more precise."""
    return (root / "videos").is_dir() and bool(_list_annotated_videos(root)) and not find_manifests(root)


def index(root: Path | None, config: AutoLaparoConfig) -> Index:
    """List the operations, at one frame a second. Output: ``phase``.

    Raises:
        DataError: the folder is missing, or no video is usable.
    """
    folder = require_folder(root, LAYOUT)
    paths = find_videos(folder / "videos")
    class_tokens = [str(number + 1) for number in range(len(PHASES))]

    def make_case(name: str) -> Case:
        table = folder / "labels" / f"label_{name}.txt"
        return attach_labels(open_video(paths, name, config), read_labels(table, ["phase"], class_tokens, 1, 1))

    return index_operations(folder, LAYOUT, {*paths, *_list_annotated_videos(folder)}, make_case, (PHASE,))
