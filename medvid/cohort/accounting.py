"""Count the files under a data set's folder that its layout does not read, so that none is lost in silence."""

import itertools
import os
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from medvid.cohort.concealing import may_name_files
from medvid.formatting import counted
from medvid.settings.media_files import find_media
from medvid_core.data.cases import Index
from medvid_core.errors import few
from medvid_core.remarks import Note, Remark

_END_OF_WORD = re.compile(r"[-_. ]|$")
_ENDING = re.compile(r"\.[a-zA-Z]\w{1,3}$")
_MASK_WORD = re.compile(r"(?<![a-z])(mask|label|gt|seg|segmentation|annotation)s?(?![a-z])", re.IGNORECASE)
_EXAMPLES = 3


def describe_unread_files(
    index: Index, root: Path, layout: str, given: Path | None = None, counts_masks: bool = True
) -> list[Note]:
    """Return a remark for each reason why videos, pictures or masks are not read.

    A file needs none if a case refers to it, or if it is named like a skipped case, whose reason the user sees anyway.

    Args:
        index: what the layout has read.
        root: the data set's folder. Of its tables, only one that is named like the layout stands for the folder.
        layout: the name of the layout.
        given: the path that the user gave, which may be a folder above ``root``.
        counts_masks: whether to count the files that are named like masks, which prediction does not need.
    """
    if not root.is_dir() and root.stem != layout:
        return []
    folder = root if root.is_dir() else root.parent
    videos = [video for case in (*index.cases, *index.unlabelled) for video in (case, *case.clips)]
    read = (path for video in videos for source in video.streams.values() for path in source.paths)
    found = find_media(folder, itertools.chain(read, index.paths.values()))
    files = [file for file in found.files if counts_masks or not _MASK_WORD.search(file)]
    unread = _group_by_reason(files, index, folder, f"the layout {layout} finds no case for them") if files else {}
    if given and given.resolve() in folder.resolve().parents:
        unread["they lie outside the data set's folder"] = find_media(given, apart_from=folder).files
    remarks: list[Note] = []
    for reason, own in unread.items():
        if reason and own:
            examples = few(_choose_examples(own) if may_name_files(videos, own) else _list_endings(own), _EXAMPLES)
            count = f"{'' if found.is_complete else 'at least '}{counted(len(own), 'file')}"
            text = f"{count} with videos, pictures or masks not read, as {reason}: {examples}"
            remarks.append(Remark("finding", text))
    return remarks


def _choose_examples(files: Sequence[str]) -> Sequence[str]:
    """Return a few files whole, and of more the first in each folder."""
    if len(files) <= _EXAMPLES:
        return files
    first: dict[str, str] = {}
    for file in files:
        first.setdefault(os.path.dirname(file), file)
    return sorted(first.values())


def _list_endings(files: Sequence[str]) -> list[str]:
    """Return patterns such as ``*.avi``, which name no patient."""
    endings = map(_ENDING.search, files)
    return sorted({f"*{ending[0]}" if ending else "*" for ending in endings})


def _group_by_reason(files: Sequence[str], index: Index, root: Path, default: str) -> dict[str, list[str]]:
    """Return the files under the reason of the name or pattern that fits each; an empty reason needs no remark."""
    stated = dict.fromkeys(index.skipped, "") | dict(index.left_out)
    prefix = os.path.join(root, "")
    reasons = {name.removeprefix(prefix).replace("\\", "/"): reason for name, reason in stated.items()}
    patterns = [name for name in reasons if "*" in name]
    beginnings = {beginning for name in reasons for beginning in itertools.accumulate(name.split("/"), "{}/{}".format)}
    groups: dict[str, list[str]] = {}
    for file in files:
        fitting = [name for name in _match_names(file, beginnings) if name in reasons]
        fitting = fitting or [pattern for pattern in patterns if fnmatchcase(file, pattern)]
        groups.setdefault(reasons[fitting[0]] if fitting else default, []).append(file)
    return groups


def _match_names(file: str, names: set[str]) -> list[str]:
    """Return the names that fit a file or its folder. With each name, ``names`` must hold those of its folders.

    A name may leave out folders, and the last words of each part: ``Test/a`` fits ``Test/a.mp4`` and
    ``data/Test_GT/a/1.png``. So names are built part by part, and only while they are among ``names``.
    """
    begun = [""]
    ending_in_part: list[list[str]] = []
    for part in file.split("/"):
        shortened = [part[: end.start()] for end in _END_OF_WORD.finditer(part)]
        longer = (f"{name}/{short}".lstrip("/") for name in begun for short in shortened)
        ending_in_part.append([name for name in longer if name in names])
        begun += ending_in_part[-1]
    return [name for of_part in ending_in_part[-2:] for name in of_part]
