"""Read nnU-Net's raw data folder as the rows of a manifest.

The folder looks like this::

    dataset.json                      {"labels": {"background": 0, "ventricle": 1}}
    imagesTr/p01_2CH_ED_0000.nii.gz   0000 is the channel, of which there must be only one
    labelsTr/p01_2CH_ED.nii.gz
    imagesTs/, labelsTs/              optional: the test split
    splits_final.json                 optional: its first fold gives the validation split

This gives the training case ``p01_2CH_ED`` with the class ``ventricle``. The format does not record patients, so they
are read from a table cases.csv, or else guessed from the names: here ``p01``.
"""

import re
from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

from medvid.formatting import counted
from medvid.media.formats import strip_media_suffix
from medvid.system.file_names import natural_key
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, read_json
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.case_table import read_cases
from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig
from medvid_standard.datasets.manifest_parts.manifest_rows import ManifestRow, find_manifests
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.tables import ParsedTable

_SPLIT_BY_SUFFIX = {"Tr": "train", "Val": "val", "Ts": "test"}
_CHANNEL = re.compile(r"_\d{4}$")  # "_0000"
_BEFORE_FRAME = re.compile(r".+?(?=[-_. ]+(frame|slice)[-_ ]*\d)", re.IGNORECASE)  # "a_2CH" of "a_2CH_frame07"
_NAMED_PATIENT = re.compile(  # "patient01" of "patient01_ED", or "site_p7" of "site_p7_ED"
    r".*?(patient|subject|case|video|seq|(?<![a-z])p)[-_ ]*\d+(?=[-_. ]|$)", re.IGNORECASE
)
_UP_TO_NUMBER = r"\D*\d[^-_. ]*(?=[-_. ])"
"""A name up to the end of its first word with a digit, if another word follows: "site1" of "site1_07_ED"."""
_MAX_FEW = 4  # for `_find_numbered_patients`: at most this many groups are "few", and a larger group is "large"


def can_read(root: Path) -> bool:
    """Return whether there is ``imagesTr``, with ``dataset.json`` or numbered channels, and no manifest."""
    is_nnunet = (root / "dataset.json").is_file() or any(root.glob("imagesTr/*_0000.*"))
    return (root / "imagesTr").is_dir() and is_nnunet and not find_manifests(root)


def read_folder(root: Path, config: ManifestConfig) -> tuple[list[ManifestRow], ParsedTable, ManifestConfig]:
    """Return a row for each case, a table that holds the notes, and the settings with the class names.

    Raises:
        DataError: if the folder violates nnU-Net's format.
    """
    table = ParsedTable(root / "dataset.json", header=[], found={}, rows=[])
    description = read_json(table.path)
    folds_path = root / "splits_final.json"
    try:
        config = _name_classes(description.get("labels", {}), config, table.notes)
        val_cases = _read_val_cases(folds_path)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        raise DataError(f"{root}: correct the labels in {table.path.name}, or {folds_path.name} ({error}).") from None
    cases = _list_cases(root, description, val_cases)
    patients = _find_patients(cases)
    if case_rows := read_cases(root, list(cases), table.notes):
        patients |= {case: row["group_id"] for case, row in case_rows.items() if row["group_id"]}
    else:
        count = counted(len(set(patients.values())), "patient")
        text = f"Judging by their names, the cases come from {count}; if not, name the patients in cases.csv."
        table.notes.append(Remark("note", text))
    rows = [cells | {"case_id": case, "group_id": patients[case]} for case, cells in cases.items()]
    return [ManifestRow(number, cells) for number, cells in enumerate(rows, 1)], table, config


def _read_val_cases(folds_path: Path) -> set[str]:
    """Return the validation cases of the first fold in a file such as ``[{"train": […], "val": […]}, …]``."""
    if not folds_path.is_file():
        return set()
    first_fold = parse_json(folds_path.read_bytes())[0]
    return set(first_fold["val"])


def _list_cases(root: Path, description: dict[str, Any], val_cases: Collection[str]) -> dict[str, dict[str, str]]:
    """Return the file, mask and split of each case. Raises `DataError` if there is none, or it has several channels."""
    # The Medical Segmentation Decathlon names an image like its mask, and keeps all channels in one file.
    is_decathlon = any((root / "labelsTr" / path.name).exists() for path in _list_files(root / "imagesTr"))
    has_stacked_channels = is_decathlon and len(description.get("modality", ())) > 1
    cases: dict[str, dict[str, str]] = {}
    for suffix, split in _SPLIT_BY_SUFFIX.items():
        masks = {
            strip_media_suffix(path): f"labels{suffix}/{path.name}" for path in _list_files(root / f"labels{suffix}")
        }
        names = set()
        for image in _list_files(root / f"images{suffix}"):
            name = strip_media_suffix(image) if is_decathlon else _CHANNEL.sub("", strip_media_suffix(image))
            if name in names or has_stacked_channels:
                raise DataError(f"{image}: the case has several channels. Keep one, also in dataset.json.")
            names.add(name)
            case = f"images{suffix}/{name}" if name in cases else name  # each split may restart the numbering
            cases[case] = {
                "file": f"images{suffix}/{image.name}",
                "mask": masks.get(name, ""),
                "split": "val" if split == "train" and name in val_cases else split,
            }
    if not cases:
        raise DataError(f"{root / 'imagesTr'} holds no NIfTI, NRRD or 2D image files. Convert the images to these.")
    return cases


def _list_files(folder: Path) -> list[Path]:
    files = [path for path in folder.glob("[!.]*") if reader_by_name(path.name)]
    return sorted(files, key=lambda path: natural_key(path.name))


def _name_classes(labels: dict[str, Any], config: ManifestConfig, notes: list[Note]) -> ManifestConfig:
    """Return the settings with the classes of ``dataset.json``, unless the user has set them."""
    values_by_name = _read_label_values(labels)
    has_ignore_setting = config.mask_ignore >= 0
    if "ignore" in values_by_name and not has_ignore_setting:
        config = replace(config, mask_ignore=values_by_name["ignore"][0])
    mask_values = sorted({0}.union(*values_by_name.values()) - {config.mask_ignore})
    has_class_settings = config.classes or config.mask_values or config.mask_nonzero
    if has_class_settings or len(mask_values) < 2:
        return config

    if any(len(values) > 1 for values in values_by_name.values()):
        text = "Each value of the masks is a class, and regions of several values are not scored."
        notes.append(Remark("note", text))
    name_by_value = {0: "background"} | {values[0]: name for name, values in values_by_name.items() if len(values) == 1}
    classes = tuple(name_by_value.get(value, f"class{value}") for value in mask_values)
    if len(classes) == 2:
        classes = classes[1:]  # for binary masks, only the foreground is named
    return replace(config, classes=classes, mask_values=tuple(mask_values))


def _read_label_values(labels: dict[str, Any]) -> dict[str, list[int]]:
    """Return the mask values of each label. A *region* has several: ``{"wall": 1, "heart": [1, 2]}``."""
    if all(map(str.isdecimal, labels)):  # version 1 and the Decathlon give the name of each number: {"1": "wall"}
        labels = {name: number for number, name in labels.items()}
    return {name: list(map(int, value)) if isinstance(value, list) else [int(value)] for name, value in labels.items()}


def _find_patients(cases: Collection[str]) -> dict[str, str]:
    """Guess the patient of each case from the beginning of its name, as ``p01`` from ``p01_2CH_frame07``.

    The number of a frame or slice is cut off first, which leaves the name of a video. Its patient is then:

    1. the name up to a word such as "patient" with a number;
    2. or else the name up to another number, see `_find_numbered_patients`;
    3. or else the video itself.
    """
    video_by_case = {case: case for case in cases} | _match_prefixes(_BEFORE_FRAME, cases)
    videos = set(video_by_case.values())
    patient_by_video = _match_prefixes(_NAMED_PATIENT, videos)
    patient_by_video |= _find_numbered_patients(videos - patient_by_video.keys())
    return {case: patient_by_video.get(video, video) for case, video in video_by_case.items()}


def _find_numbered_patients(names: Collection[str]) -> dict[str, str]:
    """Return the names up to the first number that may be a patient's: ``site1_07`` for ``site1_07_ED``.

    A number that makes only a few large groups is that of a hospital, a year or a view.
    """
    for num_numbers in (1, 2, 3):
        prefix_by_name = _match_prefixes(re.compile(_UP_TO_NUMBER * num_numbers), names)
        if not prefix_by_name:
            continue
        group_sizes = Counter(prefix_by_name.values()).values()
        has_few_large_groups = len(group_sizes) <= _MAX_FEW and max(group_sizes) > _MAX_FEW
        if not has_few_large_groups:
            return prefix_by_name
    return {}


def _match_prefixes(pattern: re.Pattern[str], names: Collection[str]) -> dict[str, str]:
    """Return the prefix of each name that matches a pattern; empty if all are the same, and so distinguish nothing."""
    prefixes = {name: match[0] for name in names if (match := pattern.match(name))}
    return prefixes if len(set(prefixes.values())) > 1 else {}
