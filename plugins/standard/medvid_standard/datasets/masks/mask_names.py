"""Pair masks with images by name: a mask has the name of its image, perhaps with a suffix.

*Role words*, which only distinguish images from masks, are ignored. So ``mask_01`` belongs to ``image_01``, and the
folder ``Ground Truth`` to ``Original``. The image that a mask belongs to is called its *owner*.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from medvid.media.formats import strip_media_suffix
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.name_words import MASK_WORD, Words, has_mask_word, split_words

_ROLE_WORD = re.compile(rf"{MASK_WORD.pattern}|(image|img|picture|frame|video|original|input|jpegimage)s?")


def strip_roles(name: str) -> Words:
    """Return the words of a name without those that mean image or mask."""
    return tuple(word for word in split_words(name) if not _ROLE_WORD.fullmatch(word))


def is_healthy(folder_name: str) -> bool:
    """Return whether a folder is called healthy or normal, which means that its clips show no lesion."""
    return strip_roles(folder_name) in (("healthy",), ("normal",))


def are_parallel(folders: Sequence[Path]) -> bool:
    """Return whether two of these folders have the same name, except that one is for images and the other for masks."""
    mask_names = {strip_roles(folder.name) for folder in folders if has_mask_word(folder.name)}
    return any(strip_roles(folder.name) in mask_names for folder in folders if not has_mask_word(folder.name))


def find_owners(images: Sequence[Path], masks: Sequence[Path]) -> dict[Path, Path]:
    """Return the image of each mask that has one. The longest matching name wins, and no file is its own mask."""
    by_stem = {strip_media_suffix(path): path for path in images}
    by_words = {strip_roles(name): by_stem[name] for name in sorted(by_stem, key=has_mask_word, reverse=True)}
    owners = {}
    for mask in masks:
        name = strip_media_suffix(mask)
        words = strip_roles(name)
        candidates = [by_stem.get(prefix) for prefix in _list_prefixes(name)]
        candidates += [by_words.get(words[:end]) for end in range(len(words) or 1, 0, -1)]
        if owner := next((path for path in candidates if path not in (None, mask)), None):
            owners[mask] = owner
    return owners


def describe_foreign_masks(images: Sequence[Path], masks: Mapping[Path, Iterable[Path]]) -> list[Note]:
    """Return a warning if a mask was paired by a prefix of its name, but probably belongs to a missing image.

    If there is an image ``b_2``, the mask ``a_2`` is likely that of an image ``a_2``, and not a second mask of ``a``.
    """
    patterns = {path: _to_pattern(strip_media_suffix(path)) for path in images}
    image_patterns = set(patterns.values())
    # What the names of some images add to those of others, such as "_#" if there are both b and b_2.
    image_endings = {
        patterns[path].removeprefix(patterns[owner]) for path, owner in find_owners(images, images).items()
    }
    foreign = []
    for image, image_masks in masks.items():
        num_image_words = len(strip_roles(strip_media_suffix(image)))
        for mask in image_masks:
            prefixes = _list_prefixes(strip_media_suffix(mask))
            longer_patterns = {_to_pattern(prefix) for prefix in prefixes if len(strip_roles(prefix)) > num_image_words}
            mask_endings = {pattern.removeprefix(patterns[image]) for pattern in longer_patterns}
            is_named_like_an_image = longer_patterns & image_patterns or mask_endings & image_endings
            if is_named_like_an_image:
                foreign.append(f"{mask.name} to {image.name}")
    text = (
        "Masks that are named after another image would be given to one with a shorter name: "
        f"{join_truncated(foreign, 3)}. Remove them, or give them their own images. A further mask of NAME.png can be "
        "called NAME_mask_2.png."
    )
    return [Remark("guess", text)] if foreign else []


def describe_spare_masks(masks: Mapping[Path, Sequence[Path]]) -> list[Note]:
    """Return a warning for a mask ``a_2`` next to a mask ``a``: it may be a second lesion, or of a deleted image."""
    spare = []
    for image, image_masks in masks.items():
        words = strip_roles(strip_media_suffix(image))
        unmarked = [
            mask for mask in image_masks if not has_mask_word(strip_media_suffix(mask)) and not find_suffix(image, mask)
        ]
        numbered = [mask for mask in unmarked if strip_roles(strip_media_suffix(mask)) != words]
        has_unnumbered_mask = len(numbered) < len(unmarked)
        if has_unnumbered_mask:
            spare += [mask.name for mask in numbered]
    text = (
        "Masks with a further number may belong to a removed image, and would be joined to another: "
        f"{join_truncated(spare, 3)}. Remove them, or call a further mask of NAME.png NAME_mask_2.png."
    )
    return [Remark("guess", text)] if spare else []


def _list_prefixes(name: str) -> list[str]:
    """Return a name, and what precedes each of its separators, the longest first."""
    return [name[: separator.start()] for separator in re.finditer(r"[-_. ]|$", name)][::-1]


def _to_pattern(name: str) -> str:
    """Return a name with ``#`` for each number, and ``@`` for each inner word that means image or mask."""
    marked = re.sub(r"[^\W\d_]+", lambda word: "@" if _ROLE_WORD.fullmatch(word[0]) else word[0], name.lower())
    return re.sub(r"\d+", "#", marked).strip("@-_. ")


def find_owners_by_number(images: Sequence[Path], masks: Sequence[Path]) -> dict[Path, Path]:
    """Pair ``bus_7`` with ``mask_7`` and so on, provided that the numbers in all names match one to one."""
    image_by_numbers = {_list_numbers(path): path for path in images}
    mask_by_numbers = {_list_numbers(path): path for path in masks}
    are_unique = len(image_by_numbers) == len(images) == len(masks)
    if len(images) < 2 or not are_unique or image_by_numbers.keys() != mask_by_numbers.keys():
        return {}
    return {mask: image_by_numbers[numbers] for numbers, mask in mask_by_numbers.items()}


def _list_numbers(path: Path) -> Words:
    return tuple(word for word in split_words(strip_media_suffix(path)) if word.isdecimal())


def find_suffix(image: Path, mask: Path) -> str:
    """Return what a mask's name adds to that of its image, without numbers: ``cyst`` for ``a_cyst_2``."""
    added = strip_roles(strip_media_suffix(mask))[len(strip_roles(strip_media_suffix(image))) :]
    return "_".join(word for word in added if not word.isdecimal())
