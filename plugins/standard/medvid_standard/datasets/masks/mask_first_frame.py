"""Decide for a whole data set whether the numbers in the names of its masks count frames from 0 or from 1.

A case whose own masks leave this open has been read as counting from 0, and carries the warning `COUNTED_FROM_0`.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case
from medvid_core.remarks import as_remark, has_code
from medvid_standard.datasets.mask_pairing import find_labelled_frames
from medvid_standard.datasets.masks.mask_inspection import has_file_per_frame
from medvid_standard.datasets.masks.mask_numbers import COUNTED_FROM_0, infer_first_frame, infer_frame_numbers
from medvid_standard.formats import series
from medvid_standard.formats.placed_masks import DICOM_FILES


def unify_first_frame(cases: Sequence[Case]) -> list[Case]:
    """Resolve cases whose mask numbers may start at 0 or at 1 like the other cases, if those agree.

    Masks 3 and 7 of a clip are ambiguous. If another clip of 20 frames has a mask 20, both clips count from 1.
    """
    if not any(has_code(case.notes, COUNTED_FROM_0.code) for case in cases):
        return list(cases)
    first_numbers = {_infer_first_number(case) for case in cases} - {None}
    trained_model = NewData.get_current()
    if not first_numbers and trained_model and trained_model.run_settings.get("mask_first_frame") in (0, 1):
        first_numbers = set(trained_model.inherit("mask_first_frame").values())
    if len(first_numbers) != 1:
        return list(cases)
    counts_from_one = first_numbers == {1}
    return [
        _apply_first_frame(case, counts_from_one) if has_code(case.notes, COUNTED_FROM_0.code) else case
        for case in cases
    ]


def _infer_first_number(case: Case) -> int | None:
    """Return whether a case's mask names count from 0 or 1; None if unclear, or if they are not paired by number."""
    if not has_file_per_frame(case) or case.streams["mask"].reader == DICOM_FILES:
        return None
    video = case.streams["video"]
    if video.reader in ("frames", series.READER) or case.frames <= 1:
        return None
    mask_paths = [Path(path) for path in case.streams["mask"].paths if path]
    numbers = infer_frame_numbers(mask_paths, case.frames, strip_media_suffix(Path(video.paths[0])))
    return infer_first_frame(numbers, case.frames) if numbers else None


def _apply_first_frame(case: Case, counts_from_one: bool) -> Case:
    """Return the case without its warning `COUNTED_FROM_0`, and with its masks shifted if they count from 1."""
    source = case.streams["mask"]
    paths = (*source.paths[1:], "") if counts_from_one else source.paths
    return replace(
        case,
        streams={**case.streams, "mask": replace(source, paths=paths)},
        labelled=find_labelled_frames(paths),
        notes=tuple(note for note in case.notes if as_remark(note).code != COUNTED_FROM_0.code),
    )
