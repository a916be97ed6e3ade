"""Cholec80: phases and tools of 80 laparoscopic cholecystectomies.

Frames count from 0, at 25 per second. Every frame has a phase label, and every 25th has tool labels. The download of
extracted frames has one image per second, numbered from 1.
"""

from dataclasses import dataclass, replace
from pathlib import Path

from medvid.media.frames import SUFFIXES
from medvid_clinic.datasets import operations
from medvid_clinic.datasets.operations import (
    VideoSplitConfig,
    attach_labels,
    index_operations,
    open_video,
    parse_video_number,
    read_labels,
)
from medvid_clinic.datasets.reading import find_videos
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_standard.datasets import Media, list_files, require_folder

LAYOUT = "videos/video01.mp4 or frames/video01/video01_000001.png, and phase_annotations/video01-phase.txt"
PHASES = (
    *("Preparation", "CalotTriangleDissection", "ClippingCutting", "GallbladderDissection"),
    *("GallbladderPackaging", "CleaningCoagulation", "GallbladderRetraction"),
)
PHASE = OutputSpec(name="phase", task="frame_classification", classes=PHASES)
TOOLS = ("grasper", "bipolar", "hook", "scissors", "clipper", "irrigator", "specimenbag")
FPS = 25


@dataclass(frozen=True, kw_only=True)
class Cholec80Config(VideoSplitConfig):
    """What is read, and which videos are held out.

    Attributes:
        tools: whether each of the seven tools is an output too, ``absent`` or ``present`` in every frame.
    """

    tools: bool = False


def get_public_name(name: str) -> str:
    """Return the name that an operation has in both Cholec80 and CholecT50, which share their numbers."""
    return "" if parse_video_number(name) is None else f"cholec/{parse_video_number(name)}"


def _list_annotated_videos(root: Path) -> set[str]:
    return {path.name.removesuffix("-phase.txt") for path in root.glob("phase_annotations/video*-phase.txt")}


def can_read(root: Path) -> bool:
    """Whether there is a table of phases."""
    return bool(_list_annotated_videos(root))


def index(root: Path | None, config: Cholec80Config) -> Index:
    """List the operations, at one frame a second. Outputs: ``phase``, and the tools if ``config.tools`` is set.

    Raises:
        DataError: the folder is missing, or no video is usable.
    """
    folder = require_folder(root, LAYOUT)
    paths = find_videos(folder / "videos")

    def make_case(name: str) -> Case:
        is_unpacked = not paths and (folder / "frames").is_dir()
        case = (
            open_frame_folder(folder / "frames" / name, first_number=1)
            if is_unpacked
            else open_video(paths, name, config)
        )
        case = replace(case, split=config.get_split(name), public_name=get_public_name(name))
        phase_table = folder / "phase_annotations" / f"{name}-phase.txt"
        labels = dict(read_labels(phase_table, ["phase"], PHASES, first_frame=0, fps=FPS))
        if config.tools:
            tool_table = folder / "tool_annotations" / f"{name}-tool.txt"
            labels |= read_labels(tool_table, TOOLS, class_tokens=("0", "1"), first_frame=0, fps=FPS)
        return attach_labels(case, labels)

    tools = [replace(PHASE, name=tool, classes=("absent", "present")) for tool in TOOLS if config.tools]
    return index_operations(folder, LAYOUT, {*paths, *_list_annotated_videos(folder)}, make_case, (PHASE, *tools))


def unlabelled(root: Path | None, config: Cholec80Config) -> Index:
    """List the extracted frames, or else videos at one frame a second, without labels. DataError: there are none."""
    if root is None or not can_read(root) or find_videos(root / "videos"):
        return operations.unlabelled(root, config)
    labelled_index = index(root, config)
    return replace(
        labelled_index, outputs=(), cases=tuple(replace(case, frame_targets={}) for case in labelled_index.cases)
    )


def open_frame_folder(folder: Path, first_number: int) -> Case:
    """Return a folder of consecutively numbered images as a case. DataError: a gap would shift all later labels."""
    paths = list_files(folder, SUFFIXES) if folder.is_dir() else []
    gap = next(
        (number for number, path in enumerate(paths, first_number) if parse_video_number(path.stem) != number), None
    )
    if not paths or gap is not None:
        raise DataError(
            f"{folder} must hold one image a second, but {gap or first_number:06d} is not next. Unpack it again."
        )
    return replace(Media("frames", tuple(paths)).case(folder.name), fps=1.0)
