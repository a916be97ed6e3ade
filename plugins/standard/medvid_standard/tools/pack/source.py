"""Open the data set that ``data pack`` is to pack.

Its `Index` has the labelled ``cases``, the ``unlabelled`` ones, and the reason for each ``skipped`` case by id.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.identity import identify_patients
from medvid.cohort.index import find_loose_videos, index_dataset
from medvid.cohort.notes import reword
from medvid.cohort.pseudonymisation import pseudonymise_consistently
from medvid.cohort.recordings import video_fingerprint
from medvid.settings.composition import resolve_dataset_config
from medvid_core.data.cases import Case, Index
from medvid_core.plugins import registry
from medvid_core.remarks import Note, as_remark
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.layouts.unlabelled import has_no_layout


def open_dataset(data: str, settings: Sequence[str]) -> tuple[DatasetSpec, Index]:
    """Return the data set and its cases, with the data folder's path removed from the notes.

    A video whose annotation cannot be read is among ``skipped``, and may be among ``unlabelled`` too.
    """
    if has_no_layout(Path(data), settings):  # plain videos: all of them are unlabelled
        videos = identify_patients(find_loose_videos(Path(data), settings))
        return DatasetSpec(name="videos", tasks=(), index=""), replace(videos, cases=(), unlabelled=videos.cases)
    spec, root, config = resolve_dataset_config(registry(), data, settings)
    index = index_dataset(spec, root, config, unlabelled=True, user_path=Path(data))
    if index.unlabelled:
        # The index does not say why a video is unlabelled. List the data set again: a video whose annotation is damaged
        # is skipped, whereas one without annotation is packed.
        list_cases = resolve(spec.index)  # imports the function that the text "module:function" names
        listed = pseudonymise_consistently(list_cases(root, config), index, root)
        damaged = {case_id: reason for case_id, reason in listed.skipped.items() if case_id not in listed.unannotated}
        index = replace(index, skipped={**index.skipped, **damaged})
    dataset_notes = _list_dataset_notes(index, root)
    if spec.origin:  # the input is itself packed: describe the data set that it was made from
        read_original_spec = resolve(spec.origin)
        spec = read_original_spec(root)
    return spec, replace(index, notes=dataset_notes)


def _list_dataset_notes(index: Index, root: Path | str | None) -> tuple[Note, ...]:
    """Return the notes on the whole data set, with ``DATA`` in place of its path. Cases store their own notes."""
    notes = tuple(note for note in index.notes if not as_remark(note).cases)
    if not root:
        return notes
    folder = str(root.parent if isinstance(root, Path) and root.is_file() else root)
    return tuple(reword(note, str(note).replace(folder, "DATA")) for note in notes)


def list_cases_to_pack(index: Index) -> list[Case]:
    """Return the labelled and the unlabelled cases, except the skipped ones."""
    cases = [_embed_file_metadata(case) for case in (*index.cases, *index.unlabelled)]
    return [case for case in cases if case.case_id not in index.skipped]


def _embed_file_metadata(case: Case) -> Case:
    """Return the case with the fingerprint and header timing of its video file, which the packed copy lacks."""
    timing = case.stated_timing
    header_timing = None if timing == (case.fps, case.times_s) else timing
    return replace(case, recording=case.recording or video_fingerprint(case), header_timing=header_timing)
