"""Report the media files under a data set's folder that its layout does not read, so that none is silently ignored."""

import itertools
import os
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from medvid.cohort.pseudonymisation import may_name_files
from medvid.formatting import counted
from medvid.settings.media_files import find_media
from medvid_core.data.cases import Index
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note, Remark

_END_OF_WORD = re.compile(r"[-_. ]|$")
_EXTENSION = re.compile(r"\.[a-zA-Z]\w{1,3}$")
_MASK_WORD = re.compile(r"(?<![a-z])(mask|label|gt|seg|segmentation|annotation)s?(?![a-z])", re.IGNORECASE)
_MAX_EXAMPLES = 3


def describe_unread_files(
    index: Index, root: Path, layout: str, user_path: Path | None = None, counts_masks: bool = True
) -> list[Note]:
    """Return one finding per reason for which videos, images or masks are not read.

    A file is not reported if a case refers to it, or if it is named like a skipped case, which is reported elsewhere.

    Args:
        index: the cases that the layout has read.
        root: the data set's folder, or a table in it. A table represents the folder only if it is named after the
            layout.
        layout: the name of the layout.
        user_path: the path that the user gave, which may be a folder above ``root``.
        counts_masks: whether to count the files that are named like masks, which prediction does not need.
    """
    if not root.is_dir() and root.stem != layout:
        return []
    folder = root if root.is_dir() else root.parent
    videos = [video for case in (*index.cases, *index.unlabelled) for video in (case, *case.clips)]
    read_paths = (path for video in videos for source in video.streams.values() for path in source.paths)
    media = find_media(folder, itertools.chain(read_paths, index.paths.values()))
    files = [file for file in media.files if counts_masks or not _MASK_WORD.search(file)]
    unread = _group_by_reason(files, index, folder, f"the layout {layout} finds no case for them") if files else {}
    if user_path and user_path.resolve() in folder.resolve().parents:
        unread["they lie outside the data set's folder"] = find_media(user_path, excluded_folder=folder).files
    remarks: list[Note] = []
    for reason, unread_files in unread.items():
        if reason and unread_files:
            can_show_names = may_name_files(videos, unread_files)
            example_names = _choose_examples(unread_files) if can_show_names else _list_extension_patterns(unread_files)
            examples = join_truncated(example_names, _MAX_EXAMPLES)
            qualifier = "" if media.is_complete else "At least "
            count = f"{qualifier}{counted(len(unread_files), 'file')}"
            verb = "is" if len(unread_files) == 1 else "are"
            text = f"{count} with videos, images or masks {verb} not read, as {reason}: {examples}."
            remarks.append(Remark("finding", text))
    return remarks


def _choose_examples(files: Sequence[str]) -> Sequence[str]:
    """Return all files if there are only a few, and otherwise the first file of each folder."""
    if len(files) <= _MAX_EXAMPLES:
        return files
    first_by_folder: dict[str, str] = {}
    for file in files:
        first_by_folder.setdefault(os.path.dirname(file), file)
    return sorted(first_by_folder.values())


def _list_extension_patterns(files: Sequence[str]) -> list[str]:
    """Return patterns such as ``*.avi``, which cannot reveal a patient's name."""
    extensions = map(_EXTENSION.search, files)
    return sorted({f"*{extension[0]}" if extension else "*" for extension in extensions})


def _group_by_reason(files: Sequence[str], index: Index, root: Path, default_reason: str) -> dict[str, list[str]]:
    """Group files by the reason that the index gives for a matching name or glob pattern.

    Files of skipped cases get an empty reason, which is not reported.
    """
    stated_reasons = dict.fromkeys(index.skipped, "") | dict(index.left_out)
    prefix = os.path.join(root, "")
    reasons = {name.removeprefix(prefix).replace("\\", "/"): reason for name, reason in stated_reasons.items()}
    patterns = [name for name in reasons if "*" in name]
    name_prefixes = {path for name in reasons for path in itertools.accumulate(name.split("/"), "{}/{}".format)}
    groups: dict[str, list[str]] = {}
    for file in files:
        matches = [name for name in _match_names(file, name_prefixes) if name in reasons]
        matches = matches or [pattern for pattern in patterns if fnmatchcase(file, pattern)]
        groups.setdefault(reasons[matches[0]] if matches else default_reason, []).append(file)
    return groups


def _match_names(file: str, names: set[str]) -> list[str]:
    """Return the names that match a file or its folder. ``names`` must also contain the parent folders of each name.

    A name may omit folders, and the last words of each path component: ``Test/a`` matches ``Test/a.mp4`` and
    ``data/Test_GT/a/1.png``. Candidates are therefore built component by component, and dropped as soon as they are not
    in ``names``.
    """
    prefixes = [""]
    matches_by_component: list[list[str]] = []
    for component in file.split("/"):
        shortened = [component[: end.start()] for end in _END_OF_WORD.finditer(component)]
        candidates = (f"{name}/{short}".lstrip("/") for name in prefixes for short in shortened)
        matches_by_component.append([name for name in candidates if name in names])
        prefixes += matches_by_component[-1]
    return [name for matches in matches_by_component[-2:] for name in matches]
