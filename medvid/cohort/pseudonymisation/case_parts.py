"""List the parts of cases in which a patient identifier may occur: ids, paths and the names of images."""

from pathlib import Path

from medvid_core.data.cases import Case, Index

ID_FIELDS = ("case_id", "group_id", "listed_group", "study_id")
"""The fields of a `Case` that identify it, its patient and its study in outputs."""


def list_videos(index: Index) -> list[Case]:
    """Return all cases, labelled or not. A case that stands for a study is followed by the cases of its videos."""
    return [video for case in (*index.cases, *index.unlabelled) for video in (case, *case.clips)]


def collect_ids(index: Index) -> set[str]:
    """Return all case, patient and study ids of an index, with those of the skipped cases."""
    return {*index.skipped, *(name for video in list_videos(index) for name in list_ids(video))}


def list_ids(case: Case) -> list[str]:
    """Return the values of a case's `ID_FIELDS`, without the empty ones."""
    return [name for id_field in ID_FIELDS if (name := getattr(case, id_field))]


def list_first_paths(case: Case) -> list[str]:
    """Return the first file of each stream that has any."""
    return [path for source in case.streams.values() if (path := next(filter(None, source.paths), ""))]


def list_image_names(case: Case) -> list[str]:
    """Return the file names of a case's images without extensions; empty if the video is not a series of images."""
    source = case.streams["video"]
    return [Path(path).stem for path in source.paths] if source.reader == "frames" else []
