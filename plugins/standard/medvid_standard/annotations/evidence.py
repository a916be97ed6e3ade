"""Find the video frames from which annotated images were saved, by comparing their pixels.

People often save some frames of a video as images, and annotate those. The number in a name such as ``scan_0003.png``
may then count frames from 0 or from 1, or count only the saved images, so that it is frame 30. A wrong guess would put
the outline on another frame without any error. So wherever the image file is available, its thumbnail is compared
with those of the frames, and the nearest frame is used.

An `AnnotationMatch` pairs an annotation with a video. If its ``is_frame_from_name`` is set, its ``frame`` is still the
*number* in the image's name. A *blank* annotation lists an image without annotating it.
"""

import base64
import io
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

import numpy as np
from PIL import Image

from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_images, split_into_chunks
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.json import parse_json
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.annotations.names import AnnotationMatch

THUMBNAIL_SIDE = 64
"""Images are compared at this size, where JPEG artefacts have faded and neighbouring frames still differ."""

# Distances are mean squared differences of standardised thumbnails. In an echocardiogram, a JPEG copy of a frame lies
# at 0.0002, and the other frames lie at 0.01 to 0.09.
COPY_DISTANCE = 0.004
"""Up to this distance, an image is a copy of a frame."""
MAX_DISTANCE = 0.1
"""Beyond this distance, an image does not show a frame."""

_MIN_RUNNER_UP_RATIO = 2  # between these two limits, every other frame must be this many times as far
_MAX_REPEAT_RATIO = 1.5  # a copy that is at most this many times as far as the nearest frame repeats that frame
_MIN_CONSISTENT_IMAGES = 3  # so many different images, all at their numbers, confirm the numbering

_MIN_STD = 4.0
"""The smallest standard deviation, in grey levels, by which an image is divided, so that noise is not magnified."""


def match_by_pixels(matches: Sequence[AnnotationMatch], case: Case, trusts_numbers: bool) -> list[AnnotationMatch]:
    """Assign each annotation of a video to the frame that its image shows, if the image file is available.

    If an image equals none of the frames, all shapes stay on their images, which then form a separate clip.

    Args:
        matches: the annotations that were matched to this video by name.
        case: the video.
        trusts_numbers: whether the user has set the number of the first frame in the names of images.

    Raises:
        DataError: the frame of a shape remains unknown.
    """
    with_pixels = [match for match in matches if match.image_file and not match.annotation.is_blank]
    if not with_pixels:
        return list(matches)
    with_number = [match for match in matches if match.is_frame_from_name]
    with_number_only = [match for match in with_number if match.annotation.is_blank or not match.image_file]
    already_assigned = [match for match in matches if not match.is_frame_from_name]

    numbers = [match.frame or 0 for match in with_pixels]
    frames = find_frames([match.image_file for match in with_pixels if match.image_file], numbers, case)
    found_frames = [frame for frame in frames if frame is not None]
    if len(found_frames) == len(frames):
        assigned = [_assign_frame(match, frame) for match, frame in zip(with_pixels, found_frames, strict=True)]
        offsets = {number - frame for number, frame in zip(numbers, found_frames, strict=True)}
        return [*already_assigned, *assigned, *_assign_frames_by_number(with_number_only, offsets, case)]

    # Some image is no frame of this video.
    can_form_image_clip = all(match.image_clip_match for match in with_number if not match.annotation.is_blank)
    if can_form_image_clip:
        return [*already_assigned, *_move_to_image_clip([*with_pixels, *with_number_only], case)]
    if trusts_numbers:
        return list(matches)
    failed_match = with_pixels[frames.index(None)]
    raise DataError(
        f"{failed_match.file}: the image {failed_match.annotation.image} is no frame of the video {case.case_id}. "
        "Unpack the images to train on them; or, if the numbers in their names are frames all the same, say from "
        "where they count with dataset.mask_first_frame=0 or 1."
    )


def _move_to_image_clip(matches: Sequence[AnnotationMatch], case: Case) -> list[AnnotationMatch]:
    """Match annotations to the folder of frames that holds their images, instead of to the video ``case``."""
    note = f"The annotated images differ from the frames of the video {case.case_id}, so they are a clip of their own."
    return [replace(match.image_clip_match, notes=(note,)) for match in matches if match.image_clip_match]


def _assign_frame(match: AnnotationMatch, frame: int) -> AnnotationMatch:
    return replace(match, frame=frame, is_frame_from_name=False, is_frame_from_pixels=True)


def _assign_frames_by_number(
    matches: Sequence[AnnotationMatch], offsets: set[int], case: Case
) -> list[AnnotationMatch]:
    """Assign frames by number to the images whose pixels were not compared.

    ``offsets`` are the differences between number and frame of the compared images. Numbers are frame numbers only if
    all offsets are 0, or all are 1. Otherwise, blank annotations are dropped.

    Raises:
        DataError: if the numbers are no frame numbers, and one of these images is annotated.
    """
    if offsets in ({0}, {1}):
        (offset,) = offsets
        return [_assign_frame(match, (match.frame or 0) - offset) for match in matches]
    if annotated_matches := [match for match in matches if not match.annotation.is_blank]:
        raise DataError(
            f"{annotated_matches[0].file}: the image {annotated_matches[0].annotation.image} is missing, and the "
            f"numbers of the others are not those of their frames in {case.case_id}. Add the image."
        )
    return []


def find_frames(images: Sequence[AnnotationFile], numbers: Sequence[int], case: Case) -> list[int | None]:
    """Return the frame that each image shows, or None; among equal frames, the one nearest to the image's number.

    The whole video is decoded only if the numbers, counted from 0 or from 1, turn out not to be the frames.

    Raises:
        DataError: an image or the video cannot be read.
    """
    thumbnails = np.stack(list(_read_thumbnails(images, image_size(case.streams["video"]))))
    # The frames that a number means, counted from 0 or from 1, and one more on either side.
    neighbours = {frame for number in numbers for frame in range(number - 2, number + 2)}
    nearby_frames = sorted(frame for frame in neighbours if 0 <= frame < case.frames)
    nearest = _NearestFrames.search(thumbnails, np.array(numbers), case, nearby_frames)
    first_number = nearest.find_first_number()

    is_numbering_confirmed = first_number is not None and len(set(numbers)) >= _MIN_CONSISTENT_IMAGES
    if not is_numbering_confirmed:
        nearest = _NearestFrames.search(thumbnails, np.array(numbers), case, range(case.frames))
        first_number = nearest.find_first_number()
    if first_number is not None:
        return [number - first_number for number in numbers]
    return [
        int(frame) if is_match else None for frame, is_match in zip(nearest.frames, nearest.are_matches, strict=True)
    ]


@dataclass(frozen=True)
class _NearestFrames:
    """The distances of N images from the frames of a video.

    Attributes:
        frames: the nearest frame [N].
        best_distances: the distance from it [N].
        second_distances: the distance from the next best frame [N].
        numbered_distances: the distance from the frame with the image's number, counted from 0 and from 1 [2,N].
    """

    frames: Array
    best_distances: Array
    second_distances: Array
    numbered_distances: Array

    @classmethod
    def search(cls, thumbnails: Array, numbers: Array, case: Case, frames: Sequence[int]) -> _NearestFrames:
        """Compare flattened thumbnails [N,P], whose names hold ``numbers`` [N], with some frames of a video."""
        source = replace(case.streams["video"], as_recorded=True)  # saved images show the burned-in text too
        count = len(thumbnails)
        squared_norms = np.square(thumbnails).sum(1)
        nearest = np.zeros(count, int)
        best_distances = np.full(count, np.inf)
        second_distances = np.full(count, np.inf)
        numbered_distances = np.full((2, count), np.inf)
        for chunk in split_into_chunks(source, frames):
            for frame, pixels in zip(chunk, read_images(source, chunk), strict=True):
                thumbnail = _make_thumbnail(Image.fromarray(pixels))
                # |a - b|² = |a|² - 2 a·b + |b|², for all images at once. A tie goes to the frame nearer to the number.
                squared_errors = np.maximum(0, squared_norms - 2 * thumbnails @ thumbnail + thumbnail @ thumbnail)
                distances = squared_errors / THUMBNAIL_SIDE**2
                wins_tie = (distances == best_distances) & (abs(frame - numbers) < abs(nearest - numbers))
                is_nearer = (distances < best_distances) | wins_tie
                second_distances = np.where(is_nearer, best_distances, np.fmin(second_distances, distances))
                best_distances[is_nearer] = distances[is_nearer]
                nearest[is_nearer] = frame
                for first_number in (0, 1):
                    has_this_number = numbers == frame + first_number
                    numbered_distances[first_number, has_this_number] = distances[has_this_number]
        return cls(nearest, best_distances, second_distances, numbered_distances)

    @property
    def are_matches(self) -> Array:
        """Whether each image is a copy of its nearest frame, or a poorer copy that fits no other frame as well."""
        is_copy = self.best_distances <= COPY_DISTANCE
        is_similar = self.best_distances <= MAX_DISTANCE
        is_unrivalled = _MIN_RUNNER_UP_RATIO * self.best_distances <= self.second_distances
        return is_copy | (is_similar & is_unrivalled)

    def find_first_number(self) -> int | None:
        """Return 0 or 1 if every image shows the frame with its number, counted from there; else None."""
        shows_enough_frames = len(set(self.frames.tolist())) >= _MIN_CONSISTENT_IMAGES
        if not self.are_matches.all() and not shows_enough_frames:
            return None
        first_number = int(self.numbered_distances.sum(axis=1).argmin())
        distances = self.numbered_distances[first_number]
        # The frame with an image's number must be the nearest frame, or a repeat of it.
        is_nearest = (distances == self.best_distances) & (distances <= MAX_DISTANCE)
        is_repeat = (distances <= _MAX_REPEAT_RATIO * self.best_distances) & (distances <= COPY_DISTANCE)
        return first_number if (is_nearest | is_repeat).all() else None


def _read_thumbnails(image_files: Sequence[AnnotationFile], size: tuple[int, int]) -> Iterator[Array]:
    """Yield a thumbnail of each image; all NaN if its size differs, since its shapes would not fit the video."""
    with ExitStack() as stack:
        archives: dict[Path, zipfile.ZipFile] = {}  # opening one takes longer than reading an image
        for image_file in image_files:
            try:
                if image_file.member and image_file.path not in archives:
                    archives[image_file.path] = stack.enter_context(zipfile.ZipFile(image_file.path))
                opened = archives[image_file.path].open(image_file.member) if image_file.member else image_file.open()
                with opened as stream:
                    image = _open_image(image_file, stream)
                    if image.size == size[::-1]:
                        yield _make_thumbnail(image)
                    else:
                        yield np.full(THUMBNAIL_SIDE**2, np.nan, np.float32)
            except (OSError, ValueError, SyntaxError, zipfile.BadZipFile, Image.DecompressionBombError) as error:
                raise_if_unavailable(error, f"The image {image_file}")
                raise DataError(f"The image {image_file} cannot be read ({error}). Export or copy it again.") from error


def _open_image(image_file: AnnotationFile, stream: IO[bytes]) -> Image.Image:
    """Open an image file, or the copy of the image that labelme embeds in its JSON file."""
    if image_file.name.lower().endswith(".json"):
        return Image.open(io.BytesIO(base64.b64decode(parse_json(stream.read())["imageData"])))
    return Image.open(stream)


def _make_thumbnail(image: Image.Image) -> Array:
    """Return a flattened grey thumbnail, standardised because programs change brightness and contrast in saving."""
    grey = image.convert("RGB").convert("F") if image.mode == "P" else image.convert("F")
    values = np.asarray(grey.resize((THUMBNAIL_SIDE, THUMBNAIL_SIDE), Image.Resampling.BOX)).ravel()
    standardised: Array = (values - values.mean()) / max(float(values.std()), _MIN_STD)
    return standardised
