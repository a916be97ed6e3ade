"""Find pictures and videos that were saved again, resized or trimmed, and lie in different parts of the split."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from medvid.cohort import split_cases
from medvid_core.arrays import Array
from medvid_core.config import SplitConfig
from medvid_core.errors import counted, few
from medvid_core.specs import OutputSpec
from medvid_standard.tools.check.reading import Seen

_LEAST_CORRELATION = 0.9
_NAMED = 10


def describe_near_copies(seen: Sequence[Seen], outputs: Sequence[OutputSpec]) -> list[str]:
    """Return a note on the near copies that the default split separates. DataError: the cases cannot be split."""
    contents = {each.case.case_id: each.content for each in seen}
    splits = split_cases([each.case for each in seen], SplitConfig(), outputs=outputs, contents=contents)
    parts = {case.case_id: part for part, cases in splits.items() for case in cases}
    names = [each.case.case_id for each in seen]
    pairs = [
        f"{names[one]} ({parts[names[one]]}) and {names[other]} ({parts[names[other]]})"
        for one, other in _find_copies([np.stack(each.thumbnails) for each in seen])
        if parts[names[one]] != parts[names[other]]
    ]
    if not pairs:
        return []
    return [
        f"{counted(len(pairs), 'pair')} of near copies across the split, which would flatter the scores: "
        f"{few(pairs, _NAMED)}. Give both the same group_id and split, or remove one"
    ]


def _find_copies(clips: Sequence[Array]) -> list[tuple[int, int]]:
    """Return the pairs of clips, uint8 [T,32,32] each, of which one holds the middle frame of the other."""
    usual = np.median([clip[len(clip) // 2] for clip in clips], axis=0)  # such as a scanner's sector and captions
    middles = np.concatenate([_describe(clip[len(clip) // 2][None] - usual) for clip in clips])
    pairs = set()
    for one, clip in enumerate(clips):
        best = (middles @ _describe(clip - usual).T).max(1)
        for other in np.flatnonzero(best >= _LEAST_CORRELATION).tolist():
            if other != one and _move_alike(clip, clips[other]):
                pairs.add((min(one, other), max(one, other)))
    return sorted(pairs)


def _move_alike(one: Array, other: Array) -> bool:
    """Whether two clips share more than the background of a fixed camera."""
    if min(len(one), len(other)) == 1:
        return True
    background = np.median(one, axis=0)
    best = (_describe(other - background) @ _describe(one - background).T).max(1)
    return bool(np.median(best) >= _LEAST_CORRELATION)


def _describe(frames: Array) -> Array:
    """Return the edges of each frame as a unit vector, on which brightness and contrast have little effect."""
    coarse = frames.reshape(-1, 16, 2, 16, 2).mean((2, 4), dtype=np.float32)
    edges = np.hstack([np.diff(coarse, axis=axis).reshape(len(frames), -1) for axis in (1, 2)])
    return np.asarray(edges / np.linalg.norm(edges, axis=1, keepdims=True).clip(min=1))
