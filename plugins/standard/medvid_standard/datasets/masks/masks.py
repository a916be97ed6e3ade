"""The mask settings that all data layouts share, and checks for masks that would be misread.

`MaskConfig` holds the settings as the user gives them. `make_mask_plan` validates them and fills in the defaults:
``classes=("background", "cavity", "wall")`` gets the pixel values 0, 1 and 2, and a single class 0 and 255. The
resulting `MaskPlan` makes the `Source` from which each case's masks are read. `check_masks` rejects inverted masks and
inconsistent palettes.
"""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid.media import video
from medvid.media.frames import is_lossy, read_class_colours, read_palette
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.data.readers.masks import MIN_WHITE, get_white_value
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.mask_pairing import find_labelled_frames
from medvid_standard.formats import class_masks

ABSENT_IN_IMAGES = "absent_in_images"

_PIXELS_PER_CHUNK = 2**23
_NUM_SAMPLED_MASKS = 8
"""Number of masks in a data set inspected to decide whether objects are white or black."""


@dataclass(frozen=True, kw_only=True)
class MaskConfig:
    """How raw mask values are mapped to classes.

    Attributes:
        classes: the class names. One name is the foreground of a binary task. Of several names, the first is the
            background. Empty: ``foreground``, or numbered classes if ``mask_values`` has more than two values.
        mask_values: raw pixel value of each class in order, background first (two values for a binary task). Default: 0
            and the only other value of the masks for a binary task, else 0, 1, 2, ….
        mask_nonzero: treat every non-zero pixel as the one foreground class, except compression noise around objects.
        mask_ignore: raw value of unannotated pixels; -1 for none.
        mask_resize: resize masks (nearest neighbour) to the size of their frames if the two differ.
        mask_sparse: only some frames are annotated. A frame without a mask file is then unlabelled. If every frame has
            a mask, a frame with an empty mask is unlabelled instead.
        mask_empty: what an empty mask means; this overrides ``mask_sparse``. ``unlabelled``: the frame was not
            annotated. ``absent``: the frame shows no object, and neither do frames that a DICOM Segmentation leaves
            out. ``absent_in_images``: like ``absent``, but only for masks in image files.
        mask_first_frame: the number that a video's first frame has in the names of its mask files; -1: detect whether
            the numbers start at 0 or at 1.
        accept_guesses: read ambiguous labels by medvid's guess, with a note, instead of refusing them.
    """

    classes: tuple[str, ...] = ()
    mask_values: tuple[int, ...] = ()
    mask_nonzero: bool = False
    mask_ignore: int = -1
    mask_resize: bool = False
    mask_sparse: bool = False
    mask_empty: str = ""
    mask_first_frame: int = -1
    accept_guesses: bool = False

    # The settings that describe one particular folder, and which other data do not inherit from a training run.
    OF_FOLDER = frozenset(
        ("classes", "mask_values", "mask_nonzero", "mask_ignore", "mask_sparse", "mask_empty", "mask_first_frame")
    )


@dataclass(frozen=True)
class MaskPlan:
    """The resolved form of a `MaskConfig`: how to read the masks of a data set.

    Attributes:
        classes: the class names, with the default filled in.
        values: the raw pixel value of each class, background first; empty with ``nonzero``.
        nonzero: see ``mask_nonzero`` in `MaskConfig`.
        ignore: see ``mask_ignore``.
        resize: see ``mask_resize``.
        sparse: see ``mask_sparse``.
        empty_meaning: see ``mask_empty``.
        first_frame_number: see ``mask_first_frame``.
    """

    classes: tuple[str, ...]
    values: tuple[int, ...]
    nonzero: bool
    ignore: int
    resize: bool
    _: KW_ONLY
    sparse: bool = False
    empty_meaning: str = ""
    first_frame_number: int = -1

    def output(self) -> OutputSpec:
        """Return the segmentation output that a model learns from these masks."""
        return OutputSpec(name="mask", task="segmentation", classes=self.classes)

    def make_case(self, name: str, frames: Sequence[Path], masks: tuple[str, ...], split: str | None) -> Case:
        """Return a case stored frame by frame, with a mask path (or an empty one) for each. It is its own patient."""
        video = Source(reader="frames", paths=tuple(map(str, frames)))
        streams = {"video": video, "mask": self.source("frames", masks)}
        labelled = find_labelled_frames(masks)
        return Case(case_id=name, group_id=name, frames=len(frames), streams=streams, labelled=labelled, split=split)

    def source(self, reader: str, paths: tuple[str, ...]) -> Source:
        """Return the mask stream of one case.

        Raises:
            DataError: the masks are stored in a way that changes class numbers.
        """
        if _holds_class_indices(self):
            lossy_path = next((path for path in paths if _is_lossy(reader, path)), None)
            if lossy_path:
                raise DataError(
                    f"The mask {lossy_path} has lossy compression or is YUV, which changes class numbers. Export it "
                    "again as PNG, or as a video with the codec FFV1 and the pixel format gray."
                )
        return Source(
            reader=reader,
            paths=paths,
            values=self.values,
            nonzero=self.nonzero,
            ignore=self.ignore,
            configured=True,
            options="resize" if self.resize else None,
        )


def _holds_class_indices(masks: MaskPlan | Source) -> bool:
    """Return whether raw values are class numbers, not black and white."""
    return not masks.nonzero and get_white_value(masks.values) < MIN_WHITE


def _is_lossy(reader: str, path: str) -> bool:
    """Return whether a file has lossy compression."""
    if reader == "video":
        return not video.probe(path).exact
    return reader == "frames" and is_lossy(path)


def make_mask_plan(config: MaskConfig) -> MaskPlan:
    """Validate the mask settings, and fill in the default class names and pixel values.

    Raises:
        ConfigError: if names and values do not match.
    """
    values = tuple(config.mask_values)
    classes = tuple(config.classes) or make_default_classes(len(values) - 1, "foreground")
    _validate_config(config, classes)
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    if trained_model and trained_model.outputs and not config.mask_sparse:
        was_empty_absent = trained_model.run_settings.get("mask_empty") == "absent"
        if was_empty_absent:
            config = replace(config, **trained_model.inherit("mask_empty"))
    if not values and not config.mask_nonzero:
        binary_values = (0, 1) if config.mask_ignore == 255 else (0, 255)
        values = binary_values if len(classes) == 1 else tuple(range(len(classes)))
    return MaskPlan(
        classes=classes,
        values=values,
        nonzero=config.mask_nonzero,
        ignore=config.mask_ignore,
        resize=config.mask_resize,
        sparse=config.mask_sparse or trained_model is not None,  # when a model is applied, any frame may lack a mask
        empty_meaning=config.mask_empty.replace("unlabeled", "unlabelled"),
        first_frame_number=config.mask_first_frame,
    )


def _validate_config(config: MaskConfig, classes: tuple[str, ...]) -> None:
    """Raise `ConfigError` if the settings are out of range, or contradict each other or these class names."""
    values = tuple(config.mask_values)
    num_classes = max(2, len(classes))
    if config.mask_nonzero and (len(classes) > 1 or values):
        raise ConfigError(
            "dataset.mask_nonzero=true makes one class of every non-zero value: it goes with one name in "
            f"dataset.classes and no dataset.mask_values, not with classes {list(classes)} and values "
            f"{list(values)}. Set dataset.mask_nonzero=false to distinguish values."
        )
    if values and len(values) != num_classes:
        raise ConfigError(
            f"dataset.mask_values={list(values)} must hold {num_classes} values, one for each class in order, "
            f"background first, to fit dataset.classes={list(classes)}."
        )
    if len(classes) > 255 or len(set(classes)) < len(classes) or len(set(values)) < len(values):
        raise ConfigError(
            f"dataset.classes={list(classes)} and dataset.mask_values={list(values)} must not contain "
            "duplicates, and at most 255 are possible."
        )
    if any(not 0 <= value <= 65535 for value in values) or not -1 <= config.mask_ignore <= 65535:
        raise ConfigError("dataset.mask_values and dataset.mask_ignore must lie in 0 to 65535 (mask_ignore=-1: none).")
    if config.mask_ignore in values:
        raise ConfigError(
            f"dataset.mask_ignore={config.mask_ignore} is one of dataset.mask_values={list(values)}: a pixel "
            "cannot both belong to a class and be unlabelled. Remove the value, or set dataset.mask_ignore=-1."
        )
    if config.mask_empty not in ("", "absent", ABSENT_IN_IMAGES, "unlabelled", "unlabeled"):
        raise ConfigError(f"dataset.mask_empty={config.mask_empty} must be absent or unlabelled.")


def read_mask_chunks(case: Case, masks: Source) -> Iterator[tuple[Sequence[int], Array]]:
    """Yield the labelled frames of a case with their masks [T,H,W], a few million pixels at a time."""
    frames = range(case.frames) if case.labelled is None else case.labelled
    size = image_size(case.streams["video"])
    for chunk in itertools.batched(frames, max(1, _PIXELS_PER_CHUNK // (size[0] * size[1])), strict=False):
        yield chunk, read_masks(masks, chunk, size)


def make_default_classes(num_foreground: int, single_name: str = "class1") -> tuple[str, ...]:
    """Default names for classes: one foreground (binary), or background and ``class1``, ``class2``, …."""
    if num_foreground < 2:
        return (single_name,)
    return ("background", *(f"class{number}" for number in range(1, num_foreground + 1)))


def check_masks(cases: Sequence[Case], config: MaskConfig) -> None:
    """Reject masks that would be misread, unless ``mask_values`` specifies their values.

    Raises:
        DataError: objects are black on white, or nothing is black; or palettes assign different numbers to a colour.
    """
    annotated = [case for case in cases if "mask" in case.streams and case.labelled != ()]
    if not config.mask_values:
        _require_one_palette([case.streams["mask"] for case in annotated])
        _require_black_background(annotated, config)


def _require_one_palette(sources: Sequence[Source]) -> None:
    """Reject class indices from inconsistent palettes, as written by programs that number the colours per image.

    Pixels are read only if there are several palettes.
    """
    numbered = [source for source in sources if source.reader == "frames" and _holds_class_indices(source)]
    paths = [path for source in numbered for path in source.paths if path]
    if len({read_palette(path) for path in paths} - {b""}) < 2:
        return
    # Indices and colours must map one to one, so both directions are recorded, each with the first file that has it.
    first_use_by_index: dict[int, tuple[bytes, str]] = {}
    first_use_by_colour: dict[bytes, tuple[int, str]] = {}
    for path in paths:
        for index, colour in read_class_colours(path).items():
            first_colour, first_path = first_use_by_index.setdefault(index, (colour, path))
            if first_colour != colour:
                raise _make_palette_error(first_path, path)
            first_index, first_path = first_use_by_colour.setdefault(colour, (index, path))
            if first_index != index:
                raise _make_palette_error(first_path, path)


def _make_palette_error(first_path: str, path: str) -> DataError:
    return DataError(
        f"The masks {first_path} and {path} have palettes that number the same colours differently. "
        "Save all masks with one palette, or set dataset.mask_values=[…] if the numbers are right "
        "whatever their colours, or dataset.mask_nonzero=true if every colour is the one class."
    )


class _InvertedMask(NamedTuple):
    """A mask that is white at all four corners; ``location`` names its case and frame."""

    is_all_white: bool
    location: str


def _require_black_background(annotated: Sequence[Case], config: MaskConfig) -> None:
    """Reject inverted masks: black objects on white (as from ImageJ), detected by white corners, or no black at all.

    A class counts as inverted only if all of its sampled masks are.
    """
    valid_classes: set[int] = set()
    suspects_by_class: dict[int, list[_InvertedMask]] = {}
    for class_index, location, foreground in _sample_masks(annotated):
        corners = foreground[[0, 0, -1, -1], [0, -1, 0, -1]]
        if corners.all():
            suspects_by_class.setdefault(class_index, []).append(_InvertedMask(bool(foreground.all()), location))
        else:
            valid_classes.add(class_index)
    # min prefers an example that is not all white, for which the advice below is more specific.
    inverted = [min(masks) for class_index, masks in suspects_by_class.items() if class_index not in valid_classes]
    if not inverted:
        return
    is_all_white, location = inverted[0]
    stream = annotated[0].streams["mask"]
    if is_all_white or stream.reader == class_masks.READER:
        raise DataError(
            f"The masks are {'nowhere black' if is_all_white else 'white at all corners'} ({location}), as if objects "
            "were black or in colour on white. Save the object white on black."
        )
    raw_source = getattr(stream.options, "stored", stream)  # a `MaskStack` keeps the raw values in a nested source
    value = max(raw_source.values, default=255)
    further_setting = " and dataset.mask_nonzero=false" if config.mask_nonzero else ""
    raise DataError(
        f"The masks are white at all corners ({location}), as if objects were black. "
        f'Set "dataset.mask_values=[{value},0]"{further_setting} if they are, '
        f'"dataset.mask_values=[0,{value}]"{further_setting} if white is the object.'
    )


def _sample_masks(annotated: Sequence[Case]) -> Iterator[tuple[int, str, Array]]:
    """Yield a few binary masks of each class, as (class index, case and frame, foreground bool [H,W]).

    Unreadable masks are skipped here, and reported when they are loaded.
    """
    sampled_cases = annotated[:: 1 + len(annotated) // _NUM_SAMPLED_MASKS]
    for case in sampled_cases:
        labelled = case.labelled or range(case.frames)
        step = 1 + len(labelled) * len(sampled_cases) // _NUM_SAMPLED_MASKS
        middle_of_first_step = min(step, len(labelled)) // 2
        for frame in labelled[middle_of_first_step::step]:
            for class_index, source in enumerate(_list_binary_sources(case.streams["mask"])):
                with contextlib.suppress(DataError):
                    mask = read_masks(source, [frame])[0]
                    if (mask != UNLABELLED).any():
                        yield class_index, f"case {case.case_id!r}, frame {frame}", mask == 1


def _list_binary_sources(source: Source) -> list[Source]:
    """Return the binary masks in a source: itself if it is binary, or one source per class with files of its own."""
    if source.reader == class_masks.READER:
        num_classes = len(source.values)  # the paths run frame by frame, and within a frame class by class
        return [
            Source(reader="frames", paths=source.paths[class_index::num_classes], nonzero=True)
            for class_index in range(1, num_classes)
        ]
    return [source] if source.nonzero or len(source.values) == 2 else []
