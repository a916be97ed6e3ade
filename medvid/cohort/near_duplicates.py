"""Near-duplicate detection: images and videos that were recompressed, resized, brightened or trimmed.

Terms:
    sketch: the 16x16 grey thumbnails of a case's frames, as a base64 string.
    probes: the three frames at the quartiles of a video.
    details: a - b - c + d for each square [[a, b], [c, d]] of four pixels. This keeps texture, and removes shading.
    descriptor: the details as a vector. The dot product of two descriptors is their similarity.
    still: a case with a single frame.
    block: a few hundred frames with similar descriptors. Frames are compared only within blocks, to save time.

`find_copies` takes three steps:

1. `_find_candidates` pairs the cases that have a similar frame.
2. `_contains_probes` keeps a pair if one case contains the probes of the other, with the same motion between them.
3. `_find_copied_stills` adds the stills that are mirrored or slightly cropped copies.

Thumbnails are standardised before they are compared, so all differences are in standard deviations of the grey values.
Thumbnails lose small structures, so `medvid.cohort.duplicate_verification` verifies the resulting pairs.
"""

import base64
import functools
import math
from collections.abc import Iterator, Sequence

import numpy as np
from PIL import Image

from medvid.cohort.contents import read_in_parallel
from medvid.cohort.file_cache import compute_cached
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_images
from medvid_core.errors import DataError

_THUMBNAIL_SIZE = 16

# Above either limit, a sketch contains only the probes.
_MAX_DATASET_FRAMES = 50_000
_MAX_VIDEO_PIXELS = 2**24

# Two frames match if their descriptors are similar, and no pixel differs much.
_DETAIL_SATURATION = 0.1
"""Larger details are *strong*. They saturate, so that an ultrasound sector's edge does not outweigh tissue."""
_MIN_STRONG_DETAILS = 25
"""Images with fewer strong details are weak evidence of a copy, so their similarity is scaled down."""
_MIN_SIMILARITY = 0.7
"""The lowest dot product of the descriptors of two matching frames."""
_MAX_DIFFERENCE = 0.7
"""The most by which a pixel may differ, if the difference is spread over the frame."""
_MAX_LOCAL_DIFFERENCE = 0.4
"""The same for a local difference. Calipers drawn on a copy stay below it; a person before a fixed camera does not."""
_LOCAL_PEAK_RATIO = 5
"""A difference is local if its peak exceeds its root mean square by this factor."""
_MOTION_NOISE = 0.2
"""The motion of two copies may differ by this much, or by a third of the largest motion if that is more."""

# Stills are often cut from a screen by hand, and annotated, so their copies differ more.
_STILL_DETAIL_SATURATION = 0.3
_MAX_STILL_DIFFERENCE = 1.25
_MAX_STILL_VARIANCE = 0.1
"""The limit on the variance of the difference between two stills. Different patients in the same sector exceed it."""
_MIN_TEXTURE_FRACTION = 1 / 3
"""The fraction of a still that must have strong details. Plain shapes on a flat background look alike by chance."""
_CROP_MARGINS = (0.025, 0.05)
"""The fractions of a still that a crop may have removed from each side."""

_MIN_CASES_IN_SCENE = 6
"""This many similar cases more likely come from a fixed camera than from copying."""

# Locality-sensitive hashing; see `_list_blocks`.
_HASH_ROUNDS = 16
_BLOCK_SIZE = 512
_HASH_BITS = 24


def sketch_cases(cases: Sequence[Case]) -> list[str]:
    """Return the sketch of each case; empty if it has no fingerprint, or its files cannot be read."""
    is_small_dataset = sum(case.frames for case in cases) <= _MAX_DATASET_FRAMES

    def sketch(case: Case) -> str:
        paths = case.streams["video"].paths
        if case.sketch:
            return case.sketch
        fingerprint = case.recording
        if not fingerprint or not paths:
            return ""
        file = FileVersion.of(paths[0])
        cache_key = f"sketch {fingerprint} {is_small_dataset}"
        try:
            return compute_cached(cache_key, file, str, functools.partial(_compute_sketch, case, is_small_dataset))
        except DataError:  # reported later, when the frames are read
            return ""

    return list(read_in_parallel(sketch, cases))


def keep_probes(sketch: str) -> str:
    """Return a sketch reduced to its probes, which is the form that is stored."""
    if not sketch:
        return ""
    frames = decode_sketch(sketch)
    return base64.b64encode(frames[choose_probes(len(frames))].tobytes()).decode()


def find_copies(sketches: Sequence[str]) -> list[tuple[int, int]]:
    """Return index pairs, the lower first, that connect all copies of a recording. Empty sketches are ignored."""
    clips = {index: decode_sketch(sketch) for index, sketch in enumerate(sketches) if sketch}
    if len(clips) < 2:
        return []
    all_frames = np.concatenate(list(clips.values()))
    case_of_frame = np.repeat(list(clips), [len(clip) for clip in clips.values()])
    pairs = {
        (first, second)
        for first, second in _find_candidates(all_frames, case_of_frame)
        if _contains_probes(clips[first], clips[second]) or _contains_probes(clips[second], clips[first])
    }

    still_indices = [index for index, clip in clips.items() if len(clip) == 1 and _has_texture(clip)]
    if len(still_indices) > 1:
        stills = np.concatenate([clips[index] for index in still_indices])
        pairs.update((still_indices[first], still_indices[second]) for first, second in _find_copied_stills(stills))
    return sorted(pairs)


def find_common_scenes(sketches: Sequence[str]) -> dict[int, float]:
    """Find the sketches whose middle frame resembles many others, as with a fixed camera.

    Returns:
        By the index of each such sketch, the largest fraction of a block that it resembles.
    """
    sketch_indices = np.flatnonzero([bool(sketch) for sketch in sketches])
    clips = (decode_sketch(sketch) for sketch in sketches if sketch)
    middle_frames = np.stack([clip[len(clip) // 2] for clip in clips])
    descriptors = _compute_descriptors(_standardise(middle_frames))
    similar_fractions: dict[int, float] = {}
    for block in _list_blocks(descriptors):
        num_similar = (descriptors[block] @ descriptors[block].T >= _MIN_SIMILARITY).sum(1)
        is_common = num_similar >= _MIN_CASES_IN_SCENE
        common_indices = sketch_indices[block[is_common]].tolist()
        for index, count in zip(common_indices, num_similar[is_common].tolist(), strict=True):
            similar_fractions[index] = max(count / len(block), similar_fractions.get(index, 0))
    return similar_fractions


def choose_probes(num_frames: int) -> list[int]:
    """Return the frames at the quarters of a video, since its ends may be black or show a title."""
    return sorted({num_frames // 4, num_frames // 2, 3 * num_frames // 4})


def _compute_sketch(case: Case, is_small_dataset: bool) -> str:
    source = case.streams["video"]
    uses_all_frames = (
        is_small_dataset and case.frames > 1 and case.frames * math.prod(image_size(source)) <= _MAX_VIDEO_PIXELS
    )
    images = read_images(source, range(case.frames) if uses_all_frames else choose_probes(case.frames))
    return base64.b64encode(b"".join(map(_make_thumbnail, images))).decode()


def _make_thumbnail(image: Array) -> bytes:
    """Return the thumbnail of an image.

    It is resized to four times the size first: averaging whole pixels directly would shift the cell boundaries
    differently for each image size.
    """
    grey = Image.fromarray(image).convert("L")
    return grey.resize((4 * _THUMBNAIL_SIZE, 4 * _THUMBNAIL_SIZE), Image.Resampling.BILINEAR).reduce(4).tobytes()


def decode_sketch(sketch: str) -> Array:
    """Return the thumbnails of a sketch, uint8 [T,16,16]."""
    return np.frombuffer(base64.b64decode(sketch), np.uint8).reshape(-1, _THUMBNAIL_SIZE, _THUMBNAIL_SIZE)


def _standardise(frames: Array) -> Array:
    """Return thumbnails [T,H,W] with mean 0 and standard deviation 1, whatever their brightness and contrast."""
    centred = frames - frames.mean((1, 2), np.float32, keepdims=True)
    return np.asarray(centred / centred.std((1, 2), keepdims=True).clip(min=1))


def _compute_details(frames: Array) -> Array:
    """Return the details [T,15,15] of standardised thumbnails [T,16,16]."""
    return np.diff(np.diff(frames, axis=1), axis=2)


def _compute_descriptors(frames: Array, saturation: float = _DETAIL_SATURATION) -> Array:
    """Return descriptors [T,D] of standardised thumbnails' details. Their dot product measures similarity."""
    details = np.tanh(_compute_details(frames) / saturation).reshape(-1, (_THUMBNAIL_SIZE - 1) ** 2)
    norms = np.linalg.norm(details, axis=1, keepdims=True)
    # n saturated details have the norm √n. With fewer than the minimum, the descriptor stays shorter than 1.
    return np.asarray(details / norms.clip(min=math.sqrt(_MIN_STRONG_DETAILS)))


def _are_close(thumbnails: Array, other_thumbnails: Array) -> Array:
    """Return, for pairs of standardised thumbnails, whether they differ nowhere by more than copies do."""
    difference = np.abs(thumbnails - other_thumbnails)
    root_mean_square = np.sqrt(np.square(difference).mean((1, 2)))
    # A local difference has a small root mean square, and so gets the lower limit. A widespread one gets the upper.
    tolerance = (_LOCAL_PEAK_RATIO * root_mean_square).clip(_MAX_LOCAL_DIFFERENCE, _MAX_DIFFERENCE)
    return np.asarray(difference.max((1, 2)) <= tolerance)


def _list_blocks(descriptors: Array) -> Iterator[Array]:
    """Yield blocks of frame indices. Comparing only within blocks takes nearly linear time in the number of frames.

    Each round sorts the frames by a random locality-sensitive hash of their descriptors, and cuts that order into
    blocks.
    """
    num_blocks = math.ceil(len(descriptors) / _BLOCK_SIZE)
    mean_descriptor = descriptors.mean(0)  # shared content, such as a sector, would give all frames the same hash
    rng = np.random.default_rng(0)
    for _ in range(_HASH_ROUNDS if num_blocks > 1 else 1):
        planes = rng.standard_normal((len(mean_descriptor), _HASH_BITS), np.float32)
        hash_bits = descriptors @ planes > mean_descriptor @ planes  # on which side of each random plane, [T,bits]
        hashes = hash_bits @ 2 ** np.arange(_HASH_BITS)
        yield from np.array_split(np.argsort(hashes, kind="stable"), num_blocks)


def _find_candidates(frames: Array, case_of_frame: Array) -> set[tuple[int, int]]:
    """Return the pairs of cases that have a frame in common, given all thumbnails [T,16,16] and their cases [T]."""
    chunks = np.array_split(frames, math.ceil(len(frames) / _BLOCK_SIZE))
    descriptors = np.concatenate([_compute_descriptors(_standardise(chunk)) for chunk in chunks])
    pairs: set[tuple[int, int]] = set()
    for block in _list_blocks(descriptors):
        # Match each frame (row) with the most similar frame (column) of a case that has a lower index.
        column_is_earlier = case_of_frame[block] < case_of_frame[block, None]
        similarity = (descriptors[block] @ descriptors[block].T) * column_is_earlier
        has_match = similarity.max(1) >= _MIN_SIMILARITY
        later_frames = block[has_match]
        earlier_frames = block[similarity[has_match].argmax(1)]

        is_close = _are_close(_standardise(frames[earlier_frames]), _standardise(frames[later_frames]))
        earlier_cases = case_of_frame[earlier_frames[is_close]].tolist()
        later_cases = case_of_frame[later_frames[is_close]].tolist()
        pairs.update(zip(earlier_cases, later_cases, strict=True))
    return pairs


def _has_texture(thumbnails: Array) -> bool:
    details = _compute_details(_standardise(thumbnails))
    return bool((np.abs(details) > _DETAIL_SATURATION).mean() >= _MIN_TEXTURE_FRACTION)


def _find_copied_stills(thumbnails: Array) -> Iterator[tuple[int, int]]:
    """Yield index pairs, the lower first, in which one still matches the other, its mirror image or its centre crop."""
    stills = _standardise(thumbnails)
    background = np.median(stills, axis=0)  # a sector, captions, or the background of a fixed camera
    descriptors = _compute_descriptors(stills - background, _STILL_DETAIL_SATURATION)
    centre_crops = [_standardise(_crop(thumbnails, margin)) for margin in _CROP_MARGINS]
    mirror_images = [stills[:, :, ::-1], stills[:, ::-1]]
    for variants in (stills, *mirror_images, *centre_crops):
        variant_descriptors = _compute_descriptors(variants - background, _STILL_DETAIL_SATURATION)
        for first, second in _match_variants(descriptors, variant_descriptors):
            difference = stills[first] - variants[second]
            if np.abs(difference).max() <= _MAX_STILL_DIFFERENCE and difference.var() <= _MAX_STILL_VARIANCE:
                yield min(first, second), max(first, second)


def _match_variants(descriptors: Array, variant_descriptors: Array) -> Iterator[tuple[int, int]]:
    """Yield pairs (i, j) in which still i is similar to the variant, such as the mirror image, of still j."""
    num_stills = len(descriptors)
    for block in _list_blocks(np.concatenate([descriptors, variant_descriptors])):
        is_variant = block >= num_stills  # the variants follow the originals in the concatenation
        original_indices = block[~is_variant]
        variant_indices = block[is_variant] - num_stills
        similarity = descriptors[original_indices] @ variant_descriptors[variant_indices].T
        yield from _find_best_matches(similarity, original_indices, variant_indices)


def _find_best_matches(similarity: Array, row_indices: Array, column_indices: Array) -> Iterator[tuple[int, int]]:
    """Pair each still with the most similar later one, and with the most similar earlier one, if similar enough.

    Args:
        similarity: the similarity of R stills to C stills, [R,C].
        row_indices: the index of the still in each row, [R].
        column_indices: the index of the still in each column, [C].
    """
    is_later = row_indices[:, None] < column_indices
    is_earlier = row_indices[:, None] > column_indices
    for is_compared in (is_later, is_earlier):
        masked_similarity = similarity * is_compared
        has_match = masked_similarity.max(1, initial=0) >= _MIN_SIMILARITY
        for index, row in zip(row_indices[has_match].tolist(), masked_similarity[has_match], strict=True):
            yield index, int(column_indices[row.argmax()])


def _crop(thumbnails: Array, margin: float) -> Array:
    """Return thumbnails with the fraction ``margin`` cropped from each side, resized to the original size."""
    start = margin * _THUMBNAIL_SIZE
    crop_box = (start, start, _THUMBNAIL_SIZE - start, _THUMBNAIL_SIZE - start)
    images = map(Image.fromarray, thumbnails)
    return np.stack(
        [
            np.asarray(image.resize((_THUMBNAIL_SIZE, _THUMBNAIL_SIZE), Image.Resampling.LANCZOS, crop_box))
            for image in images
        ]
    )


def _contains_probes(clip: Array, other: Array) -> bool:
    """Whether a clip contains another's probes with the same motion, which a shared fixed background cannot explain."""
    probes = _standardise(other[choose_probes(len(other))])
    frames = _standardise(clip)
    nearest_indices = [np.square(frames - probe).sum((1, 2)).argmin() for probe in probes]
    nearest = frames[nearest_indices]  # for each probe, the clip's frame with the least squared difference
    is_similar = (_compute_descriptors(probes) * _compute_descriptors(nearest)).sum(1) >= _MIN_SIMILARITY

    # The motion is what remains of the frames without their mean, which holds the fixed background.
    probe_motion = probes - probes.mean(0)
    clip_motion = nearest - nearest.mean(0)
    motion_tolerance = max(_MOTION_NOISE, np.abs(probe_motion).max() / 3)
    has_same_motion = np.abs(probe_motion - clip_motion).max() <= motion_tolerance
    return bool(has_same_motion and (is_similar & _are_close(probes, nearest)).any())
