"""Read the JSON of a file of cross-validation folds, and check its structure. There are two formats of case ids::

    medvid:  {"folds": [{"test": ["a"], "val": ["b"]}, …], "held_out": ["g"], …}
    nnU-Net: [{"train": ["b", "c"], "val": ["a"]}, …]

`medvid.cohort.folds.Folds` explains the entries.
"""

from pathlib import Path
from typing import Any, NamedTuple

from medvid_core.errors import DataError, join_truncated, raise_if_unavailable
from medvid_core.io.json import parse_json


class FoldsFile(NamedTuple):
    """The content of a file in medvid's format, and whether it was converted from nnU-Net's."""

    data: dict[str, Any]
    is_from_nnunet: bool


def read_folds_file(path: Path) -> FoldsFile:
    """Read a file in either format.

    Raises:
        DataError: the file is missing, is not JSON, or lacks the lists of case ids of a fold.
    """
    try:
        data = parse_json(path.read_bytes())
    except FileNotFoundError as error:
        raise DataError(f"There is no file of folds {path}.") from error
    except (OSError, ValueError) as error:
        raise_if_unavailable(error, str(path))
        raise DataError(
            f"{path} cannot be read as JSON: {error}. Correct it, or have new folds made (medvid-run cv)."
        ) from error
    is_from_nnunet = isinstance(data, list)
    if is_from_nnunet:
        data = _convert_nnunet_folds(data, path)
    _check_file_structure(data, path)
    return FoldsFile(data, is_from_nnunet)


def _convert_nnunet_folds(folds: list[Any], path: Path) -> dict[str, Any]:
    """Convert nnU-Net's folds to our format. It scores a fold on ``val``, so these become the fold's test cases.

    Raises:
        DataError: a fold does not train on exactly those cases of the file that it does not score.
    """
    for fold_index, fold in enumerate(folds):
        if not isinstance(fold, dict) or not _is_id_list(fold.get("train")) or not _is_id_list(fold.get("val")):
            raise DataError(f"{path}: fold {fold_index} needs the lists 'train' and 'val' of case ids, as in nnU-Net.")
    listed_ids = {name for fold in folds for name in (*fold["train"], *fold["val"])}
    for fold_index, fold in enumerate(folds):
        in_exactly_one_list = set(fold["train"]) ^ set(fold["val"])
        if misplaced := sorted(listed_ids - in_exactly_one_list):
            raise DataError(
                f"{path}: fold {fold_index} has {join_truncated(misplaced)} in both or in neither of 'train' and "
                "'val'. Put each case into one of the two."
            )
    never_scored = listed_ids.difference(*(fold["val"] for fold in folds))
    return {"folds": [{"test": fold["val"], "val": []} for fold in folds], "training_only": sorted(never_scored)}


def _check_file_structure(data: Any, path: Path) -> None:
    """Raise a `DataError` unless the parsed JSON has two or more folds, and each of its entries has the right type."""
    folds = data.get("folds") if isinstance(data, dict) else None
    if not isinstance(folds, list) or len(folds) < 2:
        raise DataError(
            f"{path} holds no folds: it needs two or more, as in the folds.json of medvid-run cv or the "
            "splits_final.json of nnU-Net."
        )
    for fold_index, fold in enumerate(folds):
        for split in ("test", "val"):
            if not isinstance(fold, dict) or not _is_id_list(fold.get(split)):
                raise DataError(
                    f"{path}: fold {fold_index} needs a list {split!r} of case ids (the list 'val' may be empty)."
                )
    held_out = data.get("held_out", [])
    left_out = data.get("left_out", [])
    made_with = data.get("made_with", {})
    if not _is_id_list(held_out) or not _is_id_list(left_out) or not isinstance(made_with, dict):
        raise DataError(f"{path}: 'held_out' and 'left_out' must be lists of case ids and 'made_with' an object.")
    if not _is_id_list(data.get("training_only", [])):
        raise DataError(f"{path}: 'training_only' must be a list of case ids.")


def _is_id_list(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(name, str) for name in value)
