"""The mask settings that all data layouts share, and checks for masks that would be misread.

`MaskConfig` holds the settings as the user gives them. `make_mask_plan` validates them and fills in the defaults:
``classes=("background", "cavity", "wall")`` gets the pixel values 0, 1 and 2, and a single class 0 and 255. The
resulting `MaskPlan` makes the `Source` from which each case's masks are read. `check_masks` rejects inverted masks and
inconsistent palettes.

A *raw value* is a pixel value in a mask file, and a *class index* is what the model learns; 0 is the background. Raw
values are either black and white, or *class numbers* such as 0, 1, 2, which lossy compression would corrupt. A frame or
pixel is *unlabelled* if nobody annotated it: it is left out of losses and metrics, and is not taken for background.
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
"""A value of ``mask_empty``; see `MaskConfig`."""

_MAX_CLASSES = 255
_MAX_RAW_VALUE = 65535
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

    # These settings describe the training folder. They are not copied when the trained model is applied to other data.
    OF_FOLDER = frozenset(
        ("classes", "mask_values", "mask_nonzero", "mask_ignore", "mask_sparse", "mask_empty", "mask_first_frame")
    )


@dataclass(frozen=True)
class MaskPlan:
    """The resolved form of a `MaskConfig`: how to read the masks of a data set.

    Attributes:
        classes: the class names, with the default filled in.
        values: the raw pixel value of each class, background first; empty with ``nonzero``.
        nonzero: whether every non-zero pixel is the one foreground class.
        ignore: the raw value of unlabelled pixels; -1 for none.
        resize: whether masks are resized to their frames.
        sparse: whether only some frames are annotated.
        empty_meaning: what an empty mask means (``mask_empty`` in `MaskConfig`); empty if it is not specified.
        first_frame_number: the number of the first frame in the names of mask files; -1 to detect it.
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
        """Return a case of image files, with a mask path (or ``""``) for each. ``name`` is also the patient id."""
        video = Source(reader="frames", paths=tuple(map(str, frames)))
        streams = {"video": video, "mask": self.source("frames", masks)}
        labelled = find_labelled_frames(masks)
        return Case(case_id=name, group_id=name, frames=len(frames), streams=streams, labelled=labelled, split=split)

    def source(self, reader: str, paths: tuple[str, ...]) -> Source:
        """Return the mask stream of one case.

        Raises:
            DataError: the masks are stored in a way that changes class numbers.
        """
        if _holds_class_numbers(self):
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


def _holds_class_numbers(masks: MaskPlan | Source) -> bool:
    """Return whether raw values are class numbers, not black and white."""
    if masks.nonzero:
        return False
    is_black_and_white = get_white_value(masks.values) >= MIN_WHITE  # true for (0, 255), not for (0, 1) or (0, 1, 2)
    return not is_black_and_white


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
    new_data = NewData.get_current()  # None in training; else it describes the trained model that is applied
    if new_data:
        config = _inherit_empty_meaning(config, new_data)
    if not values and not config.mask_nonzero:
        values = _make_default_values(len(classes), config.mask_ignore)
    return MaskPlan(
        classes=classes,
        values=values,
        nonzero=config.mask_nonzero,
        ignore=config.mask_ignore,
        resize=config.mask_resize,
        sparse=config.mask_sparse or new_data is not None,  # when a model is applied, any frame may lack a mask
        empty_meaning=config.mask_empty.replace("unlabeled", "unlabelled"),
        first_frame_number=config.mask_first_frame,
    )


def _inherit_empty_meaning(config: MaskConfig, new_data: NewData) -> MaskConfig:
    """Score a model that was trained with ``mask_empty=absent`` with that setting too, unless the masks are sparse."""
    is_scoring = bool(new_data.outputs)  # prediction has no outputs to score
    if is_scoring and not config.mask_sparse and new_data.run_settings.get("mask_empty") == "absent":
        return replace(config, **new_data.inherit("mask_empty"))
    return config


def _make_default_values(num_class_names: int, ignore_value: int) -> tuple[int, ...]:
    """Return 0, 1, 2, … for several class names. For one, return 0 and 255, or 0 and 1 if 255 means unlabelled."""
    if num_class_names != 1:
        return tuple(range(num_class_names))
    return (0, 1) if ignore_value == 255 else (0, 255)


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
    has_duplicates = len(set(classes)) < len(classes) or len(set(values)) < len(values)
    if len(classes) > _MAX_CLASSES or has_duplicates:
        raise ConfigError(
            f"dataset.classes={list(classes)} and dataset.mask_values={list(values)} must not contain "
            "duplicates, and at most 255 are possible."
        )
    if any(not 0 <= value <= _MAX_RAW_VALUE for value in values) or not -1 <= config.mask_ignore <= _MAX_RAW_VALUE:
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
    numbered = [source for source in sources if source.reader == "frames" and _holds_class_numbers(source)]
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


class _SampledMask(NamedTuple):
    """One class on one frame: ``foreground`` is bool [H,W], and ``location`` names the case and frame for errors."""

    class_index: int
    location: str
    foreground: Array


class _InvertedMask(NamedTuple):
    """A mask that is white at all four corners; ``location`` names its case and frame."""

    is_all_white: bool
    location: str


def _find_inverted_mask(annotated: Sequence[Case]) -> _InvertedMask | None:
    """Return an example from the first class whose sampled masks all have white corners; None without such a class."""
    valid_classes: set[int] = set()
    suspects_by_class: dict[int, list[_InvertedMask]] = {}
    for class_index, location, foreground in _sample_masks(annotated):
        corners = (foreground[0, 0], foreground[0, -1], foreground[-1, 0], foreground[-1, -1])
        if all(corners):
            suspects_by_class.setdefault(class_index, []).append(_InvertedMask(bool(foreground.all()), location))
        else:
            valid_classes.add(class_index)
    for class_index, suspects in suspects_by_class.items():
        if class_index not in valid_classes:
            # Prefer an example that is not all white, for which the error has more specific advice.
            return min(suspects, key=lambda mask: (mask.is_all_white, mask.location))
    return None


def _require_black_background(annotated: Sequence[Case], config: MaskConfig) -> None:
    """Reject inverted masks: black objects on white (as from ImageJ), or no black at all."""
    inverted = _find_inverted_mask(annotated)
    if inverted is None:
        return
    is_all_white, location = inverted
    stream = annotated[0].streams["mask"]
    has_files_per_class = stream.reader == class_masks.READER
    if is_all_white or has_files_per_class:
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


def _sample_masks(annotated: Sequence[Case]) -> Iterator[_SampledMask]:
    """Yield about `_NUM_SAMPLED_MASKS` binary masks of each class, spread evenly over the cases and their frames.

    Unreadable masks are skipped here, and reported when they are loaded.
    """
    case_step = 1 + len(annotated) // _NUM_SAMPLED_MASKS
    sampled_cases = annotated[::case_step]
    for case in sampled_cases:
        labelled = case.labelled or range(case.frames)
        # The sampled cases share the samples: with 2 cases of 100 frames, each gives the frames 13, 39, 65 and 91.
        step = 1 + len(labelled) * len(sampled_cases) // _NUM_SAMPLED_MASKS
        middle_of_first_step = min(step, len(labelled)) // 2
        for frame in labelled[middle_of_first_step::step]:
            for class_index, source in enumerate(_list_binary_sources(case.streams["mask"])):
                with contextlib.suppress(DataError):
                    mask = read_masks(source, [frame])[0]
                    if (mask != UNLABELLED).any():
                        yield _SampledMask(class_index, f"case {case.case_id!r}, frame {frame}", foreground=mask == 1)


def _list_binary_sources(source: Source) -> list[Source]:
    """Return the binary masks in a source: itself if it is binary, or one source per class with files of its own."""
    if source.reader == class_masks.READER:
        num_classes = len(source.values)  # the paths run frame by frame, and within a frame class by class
        return [
            Source(reader="frames", paths=source.paths[class_index::num_classes], nonzero=True)
            for class_index in range(1, num_classes)
        ]
    return [source] if source.nonzero or len(source.values) == 2 else []
