"""The rule that pairs masks with pictures: the name of a mask is that of its picture, perhaps with a suffix.

Words that only tell pictures from masks do not count, so ``mask_01`` belongs to ``image_01``, and the folder
``Ground Truth`` to ``Original``.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from medvid.media.formats import stem
from medvid_core.errors import few
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.name_words import MASK_WORD, Words, has_mask_word, split_words

_ROLE_WORD = re.compile(rf"{MASK_WORD.pattern}|(image|img|picture|frame|video|original|input|jpegimage)s?")


def strip_roles(name: str) -> Words:
    """Return the words of a name without those that mean picture or mask."""
    return tuple(word for word in split_words(name) if not _ROLE_WORD.fullmatch(word))


def is_healthy(folder_name: str) -> bool:
    """Whether the name of a folder says that its clips show no lesion."""
    return strip_roles(folder_name) in (("healthy",), ("normal",))


def are_parallel(folders: Sequence[Path]) -> bool:
    """Whether two of these folders are named alike, but one for pictures and the other for masks."""
    of_masks = {strip_roles(folder.name) for folder in folders if has_mask_word(folder.name)}
    return any(strip_roles(folder.name) in of_masks for folder in folders if not has_mask_word(folder.name))


def find_owners(pictures: Sequence[Path], masks: Sequence[Path]) -> dict[Path, Path]:
    """Return the picture of each mask that has one. The longest name wins, and no file is its own mask."""
    by_stem = {stem(path): path for path in pictures}
    by_words = {strip_roles(name): by_stem[name] for name in sorted(by_stem, key=has_mask_word, reverse=True)}
    owners = {}
    for mask in masks:
        name = stem(mask)
        words = strip_roles(name)
        candidates = [by_stem.get(start) for start in _list_starts(name)]
        candidates += [by_words.get(words[:end]) for end in range(len(words) or 1, 0, -1)]
        if owner := next((path for path in candidates if path not in (None, mask)), None):
            owners[mask] = owner
    return owners


def describe_foreign_masks(pictures: Sequence[Path], masks: Mapping[Path, Iterable[Path]]) -> list[Note]:
    """Return a guess if the name of a mask extends that of its picture in the way that other pictures are named.

    Beside a picture ``b_2``, the mask ``a_2`` is that of a picture ``a_2``, and no second mask of ``a``.
    """
    patterns = {path: _to_pattern(stem(path)) for path in pictures}
    whole = set(patterns.values())
    endings = {patterns[path].removeprefix(patterns[owner]) for path, owner in find_owners(pictures, pictures).items()}
    foreign = []
    for picture, own in masks.items():
        length = len(strip_roles(stem(picture)))
        for mask in own:
            longer = {_to_pattern(start) for start in _list_starts(stem(mask)) if len(strip_roles(start)) > length}
            if longer & whole or {pattern.removeprefix(patterns[picture]) for pattern in longer} & endings:
                foreign.append(f"{mask.name} to {picture.name}")
    text = (
        f"masks that are named after another picture would be given to one with a shorter name: {few(foreign, 3)}. "
        "Remove them, or give them their own pictures. A further mask of NAME.png can be called NAME_mask_2.png"
    )
    return [Remark("guess", text)] if foreign else []


def describe_spare_masks(masks: Mapping[Path, Sequence[Path]]) -> list[Note]:
    """Return a guess for a mask such as ``a_2`` beside ``a``: it may show a second lesion, or a removed picture's."""
    spare = []
    for picture, own in masks.items():
        words = strip_roles(stem(picture))
        bare = [mask for mask in own if not has_mask_word(stem(mask)) and not find_suffix(picture, mask)]
        numbered = [mask for mask in bare if strip_roles(stem(mask)) != words]
        if len(numbered) < len(bare):
            spare += [mask.name for mask in numbered]
    text = (
        f"masks with a further number may be of a removed picture, and would be joined to another: {few(spare, 3)}. "
        "Remove them, or call a further mask of NAME.png NAME_mask_2.png"
    )
    return [Remark("guess", text)] if spare else []


def _list_starts(name: str) -> list[str]:
    """Return a name, and what precedes each of its separators, the longest first."""
    return [name[: gap.start()] for gap in re.finditer(r"[-_. ]|$", name)][::-1]


def _to_pattern(name: str) -> str:
    """Return a name with ``#`` for each number, and ``@`` for each inner word that means picture or mask."""
    marked = re.sub(r"[^\W\d_]+", lambda word: "@" if _ROLE_WORD.fullmatch(word[0]) else word[0], name.lower())
    return re.sub(r"\d+", "#", marked).strip("@-_. ")


def find_owners_by_number(pictures: Sequence[Path], masks: Sequence[Path]) -> dict[Path, Path]:
    """Pair ``bus_7`` with ``mask_7`` and so on, provided that the numbers in all names match one to one."""
    by_picture, by_mask = (
        {tuple(filter(str.isdecimal, split_words(stem(path)))): path for path in paths} for paths in (pictures, masks)
    )
    is_one_to_one = by_picture.keys() == by_mask.keys() and len(by_picture) == len(pictures) == len(masks) > 1
    return {mask: by_picture[numbers] for numbers, mask in by_mask.items()} if is_one_to_one else {}


def find_suffix(picture: Path, mask: Path) -> str:
    """Return what a mask's name adds to that of its picture, without numbers: ``cyst`` for ``a_cyst_2``."""
    added = strip_roles(stem(mask))[len(strip_roles(stem(picture))) :]
    return "_".join(word for word in added if not word.isdecimal())
