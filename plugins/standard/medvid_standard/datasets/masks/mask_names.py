"""Pair masks with images by name: a mask has the name of its image, perhaps with a suffix.

*Role words*, which only distinguish images from masks, are ignored. So ``mask_01`` belongs to ``image_01``, and the
folder ``Ground Truth`` to ``Original``. The image that a mask belongs to is called its *owner*.

The *words* of a name are its runs of letters and of digits. Its *prefixes* end before a separator: ``a_cyst_2`` has the
prefixes ``a_cyst_2``, ``a_cyst`` and ``a``. Its *pattern* hides its numbers: ``a_cyst_#``.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from medvid.media.formats import strip_media_suffix
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.name_words import MASK_WORD, Words, has_mask_word, split_words

_ROLE_WORD = re.compile(rf"{MASK_WORD.pattern}|(image|img|picture|frame|video|original|input|jpegimage)s?")
_LETTERS = re.compile(r"[^\W\d_]+")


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
    image_by_name = {strip_media_suffix(path): path for path in images}
    # If "a" and "a_mask" are both among the images, they have the same words. The later one, "a", stays in the dict.
    mask_like_names_first = sorted(image_by_name, key=has_mask_word, reverse=True)
    image_by_words = {strip_roles(name): image_by_name[name] for name in mask_like_names_first}
    owners = {}
    for mask in masks:
        for image in _iter_candidates(strip_media_suffix(mask), image_by_name, image_by_words):
            if image != mask:
                owners[mask] = image
                break
    return owners


def _iter_candidates(
    mask_name: str, image_by_name: Mapping[str, Path], image_by_words: Mapping[Words, Path]
) -> Iterator[Path]:
    """Yield the images named like a prefix of a mask's name, then those named like its first words; longest first."""
    for prefix in _list_prefixes(mask_name):
        if prefix in image_by_name:
            yield image_by_name[prefix]
    words = strip_roles(mask_name)
    if not words and () in image_by_words:  # both have only role words, as mask.png and image.png do
        yield image_by_words[()]
    for num_words in range(len(words), 0, -1):
        if words[:num_words] in image_by_words:
            yield image_by_words[words[:num_words]]


def describe_foreign_masks(images: Sequence[Path], masks: Mapping[Path, Iterable[Path]]) -> list[Note]:
    """Return a warning if a mask was paired by a prefix of its name, but probably belongs to a missing image.

    ``masks`` holds the masks of each image. The mask ``a_2`` of the image ``a`` is suspect in two cases:

    - An image has the same pattern, as ``a_3`` does.
    - An image's name extends that of another image by the same *ending*, as ``b_2`` extends ``b`` by ``_#``.
    """
    pattern_by_image = {image: _to_pattern(strip_media_suffix(image)) for image in images}
    image_patterns = set(pattern_by_image.values())
    image_endings = {
        pattern_by_image[longer].removeprefix(pattern_by_image[shorter])
        for longer, shorter in find_owners(images, images).items()
    }
    foreign = []
    for image, image_masks in masks.items():
        for mask in image_masks:
            mask_patterns = _list_longer_patterns(mask, image)
            mask_endings = {pattern.removeprefix(pattern_by_image[image]) for pattern in mask_patterns}
            if mask_patterns & image_patterns or mask_endings & image_endings:
                foreign.append(f"{mask.name} to {image.name}")
    text = (
        "Masks that are named after another image would be given to one with a shorter name: "
        f"{join_truncated(foreign, 3)}. Remove them, or give them their own images. A further mask of NAME.png can be "
        "called NAME_mask_2.png."
    )
    return [Remark("guess", text)] if foreign else []


def _list_longer_patterns(mask: Path, image: Path) -> set[str]:
    """Return the patterns of those prefixes of a mask's name that have more words than its image's name."""
    num_image_words = len(_list_words(image))
    prefixes = _list_prefixes(strip_media_suffix(mask))
    return {_to_pattern(prefix) for prefix in prefixes if len(strip_roles(prefix)) > num_image_words}


def describe_spare_masks(masks: Mapping[Path, Sequence[Path]]) -> list[Note]:
    """Return a warning for a mask ``a_2`` next to a mask ``a``: it may be a second lesion, or of a deleted image."""
    spare = []
    for image, image_masks in masks.items():
        # Plain masks add at most numbers to the name of their image: a and a_2, but not a_mask_2 or a_cyst.
        plain_masks = [
            mask for mask in image_masks if not has_mask_word(strip_media_suffix(mask)) and not find_suffix(image, mask)
        ]
        numbered = [mask for mask in plain_masks if _list_words(mask) != _list_words(image)]
        has_unnumbered_mask = len(numbered) < len(plain_masks)
        if has_unnumbered_mask:
            spare += [mask.name for mask in numbered]
    text = (
        "Masks with a further number may belong to a removed image, and would be joined to another: "
        f"{join_truncated(spare, 3)}. Remove them, or call a further mask of NAME.png NAME_mask_2.png."
    )
    return [Remark("guess", text)] if spare else []


def _list_words(path: Path) -> Words:
    """Return the words of a file's name, without role words."""
    return strip_roles(strip_media_suffix(path))


def _list_prefixes(name: str) -> list[str]:
    """Return a name, and what precedes each of its separators, the longest first."""
    return [name[: separator.start()] for separator in re.finditer(r"[-_. ]|$", name)][::-1]


def _to_pattern(name: str) -> str:
    """Replace numbers by ``#`` and inner role words by ``@``: ``Img_A_mask_12`` becomes ``a_@_#``."""
    marked = _LETTERS.sub(lambda word: "@" if _ROLE_WORD.fullmatch(word[0]) else word[0], name.lower())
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
    num_image_words = len(_list_words(image))
    added_words = _list_words(mask)[num_image_words:]
    return "_".join(word for word in added_words if not word.isdecimal())
