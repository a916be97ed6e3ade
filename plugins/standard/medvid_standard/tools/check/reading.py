"""Inspect one case for ``medvid-run data check``: decode its frames and masks, and record what is wrong or unusual."""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from medvid.cohort.contents import CaseContent
from medvid.media.video import list_keyframes
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import image_size, read_case_masks, read_images
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.mask_detection import looks_like_mask
from medvid_standard.formats.dicom_notes import find_marks
from medvid_standard.formats.marks import BurnedInMarks

MAX_DECODED_BYTES = 100_000_000
"""Bytes of decoded frames that one thread holds."""

_MAX_BLACK_LEVEL = 4
"""No pixel of a black frame is brighter: lossy codecs leave a little noise."""
_MIN_MASK_COPIES = 3
"""The number of identical masks from which they count as copies: two may be equal by chance."""


@dataclass(frozen=True)
class CaseInspection:
    """The result of reading the frames and masks of one case.

    Attributes:
        case: the case.
        size: height and width in pixels; zeros if it cannot be read.
        content: its classes and masks.
        problem: why it cannot be used; empty if it can.
        marks: its burned-in text and symbols; None unless it is ultrasound DICOM.
        has_mask_like_frames: whether its frames look like masks.
        black_frames: those of the frames read that are black.
        has_identical_masks: whether all its masks show the very same objects, although their frames differ.
        preview_frame: the frame to show; None for a middle one.
    """

    case: Case
    size: tuple[int, int]
    content: CaseContent
    problem: str = ""
    marks: BurnedInMarks | None = None
    has_mask_like_frames: bool = False
    black_frames: tuple[int, ...] = ()
    has_identical_masks: bool = False
    preview_frame: int | None = None


@dataclass
class _MaskCopyDetector:
    """Detects one mask that was copied onto different frames, by the hashes of both."""

    mask_hashes: set[int] = field(default_factory=set)
    image_hashes: set[int] = field(default_factory=set)

    def add(self, images: Array, masks: Array) -> None:
        """Hash the annotated frames of a chunk. Hashing stops once two masks differ."""
        for image, mask in zip(images, masks, strict=True):
            if len(self.mask_hashes) < 2 and (mask != UNLABELLED).any():
                self.mask_hashes.add(zlib.crc32(mask.tobytes()))
                self.image_hashes.add(zlib.crc32(image.tobytes()))

    @property
    def has_copies(self) -> bool:
        """Whether all masks are identical, although their frames differ."""
        return len(self.mask_hashes) == 1 and len(self.image_hashes) >= _MIN_MASK_COPIES


def read_case(case: Case, outputs: Sequence[OutputSpec], quick: bool) -> CaseInspection:
    """Read the frames of a case and their masks; if ``quick``, at most three of each."""
    content = _sample_content(case, outputs) if quick else CaseContent.from_case(case, outputs)
    scanner = _FrameScanner(case)
    try:
        if quick:
            scanner.scan_sample()
        else:
            scanner.scan_all()
        marks = find_marks(case)
    except DataError as error:
        return replace(scanner.summarise(content), problem=str(error))
    masks_show_object = any(content.presence)
    return replace(
        scanner.summarise(content),
        problem=content.problem,
        marks=marks,
        black_frames=tuple(scanner.black_frames),
        has_identical_masks=scanner.copy_detector.has_copies and masks_show_object,
    )


class _FrameScanner:
    """Decodes the frames of one case. It keeps what it has found so far if a frame cannot be read."""

    def __init__(self, case: Case) -> None:
        self._case = case
        self._size = (0, 0)
        self._has_mask_like_frames = False
        self._preview_frame: int | None = None
        self.black_frames: list[int] = []
        self.copy_detector = _MaskCopyDetector()

    def scan_sample(self) -> None:
        """Read up to three frames. The preview is the first annotated frame, or else the middle one of these."""
        frames = _choose_cheap_frames(self._case)
        self._scan_chunk(frames)
        annotated_frames = self._case.annotated
        self._preview_frame = min(annotated_frames) if annotated_frames else frames[len(frames) // 2]

    def scan_all(self) -> None:
        """Read all frames and masks, chunk by chunk."""
        self._size = image_size(self._case.streams["video"])
        for frames in _divide_frames(self._case.frames, self._size):
            images = self._scan_chunk(frames)
            if "mask" in self._case.streams:
                masks, _is_labelled = read_case_masks(self._case, frames, self._size)
                self.copy_detector.add(images, masks)

    def summarise(self, content: CaseContent) -> CaseInspection:
        """Return the findings that are reported even for a case that could be read only in part."""
        return CaseInspection(
            self._case,
            size=self._size,
            content=content,
            has_mask_like_frames=self._has_mask_like_frames,
            preview_frame=self._preview_frame,
        )

    def _scan_chunk(self, frames: Sequence[int]) -> Array:
        """Decode and examine some frames, and return them, [T,H,W,3]."""
        images = read_images(self._case.streams["video"], frames)
        self._size = (images.shape[1], images.shape[2])
        self.black_frames += _find_black_frames(frames, images)
        is_first_chunk = frames[0] == 0
        if is_first_chunk:
            self._has_mask_like_frames = _look_like_masks(images)
        return images


def _find_black_frames(frames: Sequence[int], images: Array) -> list[int]:
    return [frame for frame, image in zip(frames, images, strict=True) if image.max() <= _MAX_BLACK_LEVEL]


def _look_like_masks(images: Array) -> bool:
    """Whether images look like masks, judged by up to three of them. Empty ones are ignored."""
    step = 1 + len(images) // 3
    sampled_images = [image for image in images[::step] if image.any()]
    return bool(sampled_images) and all(looks_like_mask(image) for image in sampled_images)


def _pick_first_middle_last(frames: Sequence[int]) -> list[int]:
    return sorted({frames[0], frames[len(frames) // 2], frames[-1]}) if frames else []


def _sample_content(case: Case, outputs: Sequence[OutputSpec]) -> CaseContent:
    """Return what a case holds, as far as its first, middle and last mask show."""
    if "mask" not in case.streams:
        return CaseContent.from_case(case, outputs)
    is_in_shard = bool(case.streams["mask"].url)
    if is_in_shard:  # shards store the full content, so no mask is read
        return CaseContent.from_case(case, outputs)
    labelled_frames = range(case.frames) if case.labelled is None else case.labelled
    sampled_case = replace(case, labelled=tuple(_pick_first_middle_last(labelled_frames)), model_labelled=())
    content = CaseContent.from_case(sampled_case, outputs)
    # Report the number of all masks, not that of the sampled ones.
    return replace(content, annotated=case.mask_count if content.annotated else 0)


def _choose_cheap_frames(case: Case) -> list[int]:
    """Return the first, middle and last frame.

    In a video file they are chosen among the keyframes, since any other frame requires decoding those before it.
    """
    source = case.streams["video"]
    if source.reader == "video" and len(source.paths) == 1:
        return _pick_first_middle_last([frame for frame in list_keyframes(source.paths[0]) if frame < case.frames])
    return _pick_first_middle_last(range(case.frames))


def _divide_frames(num_frames: int, size: tuple[int, int]) -> list[range]:
    """Divide the frame indices into chunks that fit into memory."""
    height, width = size
    rgb_frame_bytes = 3 * height * width
    chunk_size = max(1, MAX_DECODED_BYTES // rgb_frame_bytes)
    return [range(first, min(first + chunk_size, num_frames)) for first in range(0, num_frames, chunk_size)]
