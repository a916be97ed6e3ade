"""Find near copies: pictures and videos that were recompressed, resized, brightened or trimmed.

The sketch of a case is a text that holds grey thumbnails of its frames. One case is a copy of another if three frames
from the middle of the one, its probes, are all among the frames of the other, and move in the same way there.
Stills are also compared by what sets them apart from the other stills, to find mirrored and slightly cropped copies.
Thumbnails hide small things, so ``subjects.py`` looks again at what is found here.
"""

import base64
import functools
import math
from collections.abc import Iterator, Sequence

import numpy as np
from PIL import Image

from medvid.cohort.contents import read_in_parallel
from medvid.cohort.known_files import recall
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_images
from medvid_core.errors import DataError

_SIDE = 16
_MOST_FRAMES = 50_000
_MOST_PIXELS = 2**24
"""All frames are sketched only up to so many frames in a data set, and pixels in a video. Otherwise the probes are."""

# Differences are in standard deviations of a thumbnail's grey values.
_STRONG_DETAIL = 0.1
"""Stronger details count no more than this, so that the border of a sector does not outweigh the tissue in it."""
_FEWEST_DETAILS = 25
"""Pictures with fewer strong details say too little about their origin, and their likeness is lowered."""
_LEAST_LIKENESS = 0.7
_MOST_DIFFERENCE = 0.7
_MOST_LOCAL_DIFFERENCE = 0.4
"""Calipers on a copy stay below this. A person before a fixed camera does not."""
_LOCAL = 5
"""A difference is local if its peak is so many times its root mean square."""
_NOISE = 0.2

# Stills are often cut from a screen by hand, and annotated, so their copies differ more.
_STRONG_STILL_DETAIL = 0.3
_MOST_STILL_DIFFERENCE = 1.25
_MOST_STILL_VARIANCE = 0.1
"""Of the difference between two stills. Different patients in the same sector exceed it."""
_LEAST_TEXTURE = 1 / 3
"""The share of a still that must have strong details. Plain shapes on a flat ground are alike without being copies."""
_MARGINS = (0.025, 0.05)
"""The shares of a still that a crop may have taken from each side."""

_FEWEST_IN_A_SCENE = 6
"""So many cases that look alike are more likely of a fixed camera than copies."""

_ROUNDS = 16
_BLOCK = 512
_BITS = 24


def sketch_cases(cases: Sequence[Case]) -> list[str]:
    """Return the sketch of each case; empty if it has no fingerprint, or its files cannot be read."""
    is_small = sum(case.frames for case in cases) <= _MOST_FRAMES

    def sketch(case: Case) -> str:
        paths = case.streams["video"].paths
        if case.sketch or not (case.recording and paths):
            return case.sketch
        file = FileVersion.of(paths[0])
        try:
            return recall(f"sketch {case.recording} {is_small}", file, str, functools.partial(_draw, case, is_small))
        except DataError:  # whoever uses the frames reports it
            return ""

    return list(read_in_parallel(sketch, cases))


def keep_probes(sketch: str) -> str:
    """Return a sketch without its other frames, for storing."""
    if not sketch:
        return ""
    frames = decode_sketch(sketch)
    return base64.b64encode(frames[choose_probes(len(frames))].tobytes()).decode()


def find_copies(sketches: Sequence[str]) -> list[tuple[int, int]]:
    """Return pairs of places, the lower first, that connect all copies of a recording. Empty sketches are in none."""
    clips = {place: decode_sketch(sketch) for place, sketch in enumerate(sketches) if sketch}
    if len(clips) < 2:
        return []
    owners = np.repeat(list(clips), [len(clip) for clip in clips.values()])
    pairs = {
        (one, other)
        for one, other in _find_candidates(np.concatenate(list(clips.values())), owners)
        if _holds_probes(clips[one], clips[other]) or _holds_probes(clips[other], clips[one])
    }
    places = [place for place, clip in clips.items() if len(clip) == 1 and _has_texture(clip)]
    if len(places) > 1:
        stills = np.concatenate([clips[place] for place in places])
        pairs.update((places[one], places[other]) for one, other in _find_copied_stills(stills))
    return sorted(pairs)


def find_common_scenes(sketches: Sequence[str]) -> dict[int, float]:
    """Return the places of the sketches whose middle frame looks like many others, with the fraction of these."""
    places = np.flatnonzero([bool(sketch) for sketch in sketches])
    clips = (decode_sketch(sketch) for sketch in sketches if sketch)
    details = _describe(_standardise(np.stack([clip[len(clip) // 2] for clip in clips])))
    common: dict[int, float] = {}
    for block in _list_blocks(details):
        alike = (details[block] @ details[block].T >= _LEAST_LIKENESS).sum(1)
        is_common = alike >= _FEWEST_IN_A_SCENE
        for place, count in zip(places[block[is_common]].tolist(), alike[is_common].tolist(), strict=True):
            common[place] = max(count / len(block), common.get(place, 0))
    return common


def choose_probes(frames: int) -> list[int]:
    """Return the frames at the quarters of a video, since its ends may be black or show a title."""
    return sorted({frames // 4, frames // 2, 3 * frames // 4})


def _draw(case: Case, is_small: bool) -> str:
    source = case.streams["video"]
    is_short = is_small and case.frames > 1 and case.frames * math.prod(image_size(source)) <= _MOST_PIXELS
    images = read_images(source, range(case.frames) if is_short else choose_probes(case.frames))
    return base64.b64encode(b"".join(map(_shrink, images))).decode()


def _shrink(image: Array) -> bytes:
    """Return a thumbnail. Averaging whole pixels at once would shift its cells differently for each size of picture."""
    grey = Image.fromarray(image).convert("L")
    return grey.resize((4 * _SIDE, 4 * _SIDE), Image.Resampling.BILINEAR).reduce(4).tobytes()


def decode_sketch(sketch: str) -> Array:
    """Return the thumbnails of a sketch, uint8 [T,16,16]."""
    return np.frombuffer(base64.b64decode(sketch), np.uint8).reshape(-1, _SIDE, _SIDE)


def _standardise(frames: Array) -> Array:
    """Return thumbnails [T,H,W] with mean 0 and standard deviation 1, whatever their brightness and contrast."""
    centred = frames - frames.mean((1, 2), np.float32, keepdims=True)
    return np.asarray(centred / centred.std((1, 2), keepdims=True).clip(min=1))


def _describe(frames: Array, strong: float = _STRONG_DETAIL) -> Array:
    """Return the details of standardised thumbnails as vectors [T,D], whose scalar product is their likeness."""
    details = np.tanh(np.diff(np.diff(frames, axis=1), axis=2) / strong).reshape(-1, (_SIDE - 1) ** 2)
    return np.asarray(details / np.linalg.norm(details, axis=1, keepdims=True).clip(min=math.sqrt(_FEWEST_DETAILS)))


def _are_close(ones: Array, others: Array) -> Array:
    """Return, for pairs of standardised thumbnails, whether they differ nowhere by more than copies do."""
    difference = np.abs(ones - others)
    allowed = _LOCAL * np.sqrt(np.square(difference).mean((1, 2)))
    return np.asarray(difference.max((1, 2)) <= allowed.clip(_MOST_LOCAL_DIFFERENCE, _MOST_DIFFERENCE))


def _list_blocks(details: Array) -> Iterator[Array]:
    """Yield blocks of places among which to compare, so that the time is nearly linear in the number of frames.

    Each round sorts the frames by a random locality-sensitive hash of their details, and cuts that order into blocks.
    """
    blocks = math.ceil(len(details) / _BLOCK)
    usual = details.mean(0)  # such as a scanner's sector, which would give all frames the same hash
    rng = np.random.default_rng(0)
    for _ in range(_ROUNDS if blocks > 1 else 1):
        planes = rng.standard_normal((len(usual), _BITS), np.float32)
        hashes = (details @ planes > usual @ planes) @ 2 ** np.arange(_BITS)
        yield from np.array_split(np.argsort(hashes, kind="stable"), blocks)


def _find_candidates(frames: Array, owners: Array) -> set[tuple[int, int]]:
    """Return pairs of owners that have a frame in common."""
    chunks = np.array_split(frames, math.ceil(len(frames) / _BLOCK))
    details = np.concatenate([_describe(_standardise(chunk)) for chunk in chunks])
    pairs: set[tuple[int, int]] = set()
    for block in _list_blocks(details):
        is_earlier = owners[block] < owners[block, None]
        likeness = details[block] @ details[block].T * is_earlier
        is_alike = likeness.max(1) >= _LEAST_LIKENESS
        later = block[is_alike]
        earlier = block[likeness[is_alike].argmax(1)]
        is_close = _are_close(_standardise(frames[earlier]), _standardise(frames[later]))
        pairs.update(zip(owners[earlier[is_close]].tolist(), owners[later[is_close]].tolist(), strict=True))
    return pairs


def _has_texture(thumbnails: Array) -> bool:
    details = np.diff(np.diff(_standardise(thumbnails), axis=1), axis=2)
    return bool((np.abs(details) > _STRONG_DETAIL).mean() >= _LEAST_TEXTURE)


def _find_copied_stills(thumbnails: Array) -> Iterator[tuple[int, int]]:
    """Yield pairs of places, the lower first, of which one still is like the other, its mirror image or its middle."""
    stills = _standardise(thumbnails)
    usual = np.median(stills, axis=0)  # a sector, captions, or the background of a fixed camera
    details = _describe(stills - usual, _STRONG_STILL_DETAIL)
    middles = [_standardise(_crop(thumbnails, margin)) for margin in _MARGINS]
    for variants in (stills, stills[:, :, ::-1], stills[:, ::-1], *middles):
        varied_details = _describe(variants - usual, _STRONG_STILL_DETAIL)
        for block in _list_blocks(np.concatenate([details, varied_details])):
            plain = block[block < len(stills)]
            varied = block[block >= len(stills)] - len(stills)
            likeness = details[plain] @ varied_details[varied].T
            for is_compared in (plain[:, None] < varied, plain[:, None] > varied):
                compared = likeness * is_compared
                is_alike = compared.max(1, initial=0) >= _LEAST_LIKENESS
                for one, row in zip(plain[is_alike].tolist(), compared[is_alike], strict=True):
                    other = int(varied[row.argmax()])
                    difference = stills[one] - variants[other]
                    if np.abs(difference).max() <= _MOST_STILL_DIFFERENCE and difference.var() <= _MOST_STILL_VARIANCE:
                        yield min(one, other), max(one, other)


def _crop(thumbnails: Array, margin: float) -> Array:
    """Return thumbnails of the pictures without a share of each side."""
    start = margin * _SIDE
    middle = (start, start, _SIDE - start, _SIDE - start)
    images = map(Image.fromarray, thumbnails)
    return np.stack([np.asarray(image.resize((_SIDE, _SIDE), Image.Resampling.LANCZOS, middle)) for image in images])


def _holds_probes(clip: Array, other: Array) -> bool:
    """Whether a clip holds the probes of another, and shares more with them than the background of a fixed camera."""
    probes = _standardise(other[choose_probes(len(other))])
    frames = _standardise(clip)
    nearest = frames[[np.square(frames - probe).sum((1, 2)).argmin() for probe in probes]]
    is_alike = (_describe(probes) * _describe(nearest)).sum(1) >= _LEAST_LIKENESS
    motion = probes - probes.mean(0)
    other_motion = nearest - nearest.mean(0)
    move_alike = np.abs(motion - other_motion).max() <= max(_NOISE, np.abs(motion).max() / 3)
    return bool(move_alike and (is_alike & _are_close(probes, nearest)).any())
