"""Report the media files under a data set's folder that its layout does not read, so that none is silently ignored.

A *layout* is a kind of data set, such as ``manifest``. It may state why it leaves out some files, by their names or by
glob patterns (``Index.left_out``). The report has one finding for each reason, such as::

    2 files with videos, images or masks are not read, as the layout manifest finds no case for them: a.avi, b.avi.
"""

import itertools
import os
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from medvid.cohort.pseudonymisation.file_names import may_name_files
from medvid.formatting import counted
from medvid.settings.media_files import find_media
from medvid_core.data.cases import Case, Index
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note, Remark

_END_OF_WORD = re.compile(r"[-_. ]|$")
_EXTENSION = re.compile(r"\.[a-zA-Z]\w{1,3}$")
_MASK_WORD = re.compile(r"(?<![a-z])(mask|label|gt|seg|segmentation|annotation)s?(?![a-z])", re.IGNORECASE)
"""Occurs in ``masks/a.png`` and ``a_GT.png``, but not in ``length.png``."""
_MAX_EXAMPLES = 3

_NO_REASON = ""
"""Files with an empty reason get no finding. Those of skipped cases have it, since these are reported elsewhere."""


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
    return [
        _build_finding(unread_files, reason, videos, is_count_exact=media.is_complete)
        for reason, unread_files in unread.items()
        if reason and unread_files
    ]


def _build_finding(files: Sequence[str], reason: str, videos: Sequence[Case], is_count_exact: bool) -> Remark:
    """Return the finding on the files with one reason. The ``videos`` that were read tell if names may be shown."""
    example_names = _choose_examples(files) if may_name_files(videos, files) else _list_extension_patterns(files)
    examples = join_truncated(example_names, _MAX_EXAMPLES)
    qualifier = "" if is_count_exact else "At least "
    count = f"{qualifier}{counted(len(files), 'file')}"
    verb = "is" if len(files) == 1 else "are"
    return Remark("finding", f"{count} with videos, images or masks {verb} not read, as {reason}: {examples}.")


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
    """Group files by the reason that the index gives for a matching name, or else for a matching glob pattern."""
    stated_reasons = dict.fromkeys(index.skipped, _NO_REASON) | dict(index.left_out)
    root_prefix = os.path.join(root, "")
    reasons = {name.removeprefix(root_prefix).replace("\\", "/"): reason for name, reason in stated_reasons.items()}
    patterns = [name for name in reasons if "*" in name]
    names_and_parents = {path for name in reasons for path in _list_with_parents(name)}
    groups: dict[str, list[str]] = {}
    for file in files:
        matches = [name for name in _match_names(file, names_and_parents) if name in reasons]
        if not matches:
            matches = [pattern for pattern in patterns if fnmatchcase(file, pattern)]
        reason = reasons[matches[0]] if matches else default_reason
        groups.setdefault(reason, []).append(file)
    return groups


def _list_with_parents(name: str) -> list[str]:
    """Return ``a``, ``a/b`` and ``a/b/c`` for the name ``a/b/c``."""
    components = name.split("/")
    return ["/".join(components[: index + 1]) for index in range(len(components))]


def _match_names(file: str, names_and_parents: set[str]) -> list[str]:
    """Return the names that match a file's folder, and then those that match the file itself.

    A name may omit folders, and the last words of each path component. It is built component by component, and only
    while it is among ``names_and_parents``. For example, the name ``Test/a`` matches ``data/Test_GT/a/1.png``::

        component    shortened to     matches
        data         data
        Test_GT      Test, Test_GT    Test
        a            a                Test/a    (the file's folder)
        1.png        1, 1.png                   (the file)
    """
    earlier_matches = [""]  # the empty name lets a match begin at any component
    folder_matches: list[str] = []
    matches: list[str] = []
    for component in file.split("/"):
        folder_matches = matches
        shortened = [component[: end.start()] for end in _END_OF_WORD.finditer(component)]
        candidates = (f"{parent}/{short}".lstrip("/") for parent in earlier_matches for short in shortened)
        matches = [name for name in candidates if name in names_and_parents]
        earlier_matches += matches
    return folder_matches + matches
