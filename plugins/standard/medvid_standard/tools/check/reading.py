"""Read the frames and masks of one case, and note what is odd about them."""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, replace

from medvid.cohort.contents import Content
from medvid.media.video import list_keyframes
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import image_size, read_case_masks, read_images
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.lookalikes import looks_like_mask
from medvid_standard.formats.dicom_notes import marks_of
from medvid_standard.formats.marks import Marks

AT_ONCE = 100_000_000
"""Bytes of decoded frames that one thread holds."""

_BLACK = 4
"""No pixel of a black frame is brighter: lossy codecs leave a little noise."""
_FEWEST_COPIES = 3
"""Two equal masks may be chance."""


@dataclass(frozen=True)
class Seen:
    """What was seen of one case.

    Attributes:
        case: the case.
        size: height and width in pixels; zeros if it cannot be read.
        content: its classes and masks.
        problem: why it cannot be used; empty if it can.
        marks: what is burned into it; None unless it is ultrasound DICOM.
        like_masks: whether its frames look like masks.
        black_frames: those of the frames read that are black.
        has_one_mask: whether all its masks show the very same objects, although their frames differ.
        shown: the frame to show; None for a middle one.
    """

    case: Case
    size: tuple[int, int]
    content: Content
    problem: str = ""
    marks: Marks | None = None
    like_masks: bool = False
    black_frames: tuple[int, ...] = ()
    has_one_mask: bool = False
    shown: int | None = None


def read_case(case: Case, outputs: Sequence[OutputSpec], quick: bool) -> Seen:
    """Read the frames of a case and their masks; if ``quick``, at most three of each."""
    seen = Seen(case, (0, 0), _sample_content(case, outputs) if quick else Content.of(case, outputs))
    black, masks, frames_with_masks = list[int](), set[int](), set[int]()
    try:
        seen = seen if quick else replace(seen, size=image_size(case.streams["video"]))
        for frames in [_choose_cheap_frames(case)] if quick else _divide_frames(case.frames, seen.size):
            images = read_images(case.streams["video"], frames)
            seen = replace(seen, size=(images.shape[1], images.shape[2]))
            black += [frame for frame, image in zip(frames, images, strict=True) if image.max() <= _BLACK]
            if frames[0] == 0:
                some = (image for image in images[:: 1 + len(images) // 3] if image.any())
                seen = replace(seen, like_masks={looks_like_mask(image) for image in some} == {True})
            if quick:
                seen = replace(seen, shown=min(case.annotated or [frames[len(frames) // 2]]))
            elif "mask" in case.streams:
                for image, mask in zip(images, read_case_masks(case, frames, seen.size)[0], strict=True):
                    if len(masks) < 2 and (mask != UNLABELLED).any():
                        masks.add(zlib.crc32(mask.tobytes()))
                        frames_with_masks.add(zlib.crc32(image.tobytes()))
        marks = marks_of(case)
    except DataError as error:
        return replace(seen, problem=str(error))
    is_copied = len(masks) == 1 and len(frames_with_masks) >= _FEWEST_COPIES and any(seen.content.presence)
    return replace(seen, problem=seen.content.problem, marks=marks, black_frames=tuple(black), has_one_mask=is_copied)


def _spread_three(frames: Sequence[int]) -> list[int]:
    return sorted({frames[0], frames[len(frames) // 2], frames[-1]}) if frames else []


def _sample_content(case: Case, outputs: Sequence[OutputSpec]) -> Content:
    """Return what a case holds, as far as its first, middle and last mask show."""
    if "mask" not in case.streams or case.streams["mask"].url:  # shards have stored it
        return Content.of(case, outputs)
    sampled = _spread_three(range(case.frames) if case.labelled is None else case.labelled)
    content = Content.of(replace(case, labelled=tuple(sampled), model_labelled=()), outputs)
    return replace(content, annotated=case.mask_count if content.annotated else 0)


def _choose_cheap_frames(case: Case) -> list[int]:
    """Return the first, middle and last frame; of a video file keyframes, as the others need all before them."""
    source = case.streams["video"]
    is_coded = source.reader == "video" and len(source.paths) == 1
    return _spread_three(
        [f for f in list_keyframes(source.paths[0]) if f < case.frames] if is_coded else range(case.frames)
    )


def _divide_frames(frames: int, size: tuple[int, int]) -> list[range]:
    """Return all frames, as many at once as fit into memory."""
    at_once = max(1, AT_ONCE // (3 * size[0] * size[1]))
    return [range(first, min(first + at_once, frames)) for first in range(0, frames, at_once)]
