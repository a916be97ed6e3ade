"""Cross-validation folds, stored in a JSON file that people can read and edit.

The file lists case ids, and no training cases::

    {"held_out": ["g"],
     "folds": [{"test": ["a", "b", "c"], "val": ["d"]},
               {"test": ["d", "e", "f"], "val": ["a"]}]}

Here, fold 0 trains on e and f, fold 1 on b and c, and neither uses g. nnU-Net's ``splits_final.json``, a list of
``{"train": […], "val": […]}``, is read too. Its ``val`` cases are the ones that are scored, so they become test cases.

A *case* is a video with its labels. Cases of one *group*, usually a patient, always stay in the same split.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from medvid.cohort.contents import CaseContent
from medvid.cohort.folds_file import read_folds_file
from medvid.cohort.model_labels import scores_manual_masks_only
from medvid.cohort.patient_groups import separate_patients
from medvid.cohort.patient_pool import PatientPool, list_contents, order_cases
from medvid.cohort.pseudonymisation import pseudonymise_id
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, did_you_mean
from medvid_core.specs import OutputSpec


@dataclass(frozen=True)
class Folds:
    """The test and validation cases of each fold. A fold trains on all other cases that are not held out.

    Attributes:
        test: the test case ids of each fold. Every case is in exactly one of them, or else in ``held_out``,
            ``left_out`` or ``training_only``.
        val: the validation case ids of each fold, by which it selects its checkpoint.
        held_out: ids of the cases that no fold uses: the data set's predefined test split.
        left_out: ids of the cases that could not be used when the folds were made.
        made_with: the settings that produced the folds; empty if they were written by hand.
        imbalance: how much the folds differ in their labels, 0 if not at all (`compute_imbalance`); NaN if unknown.
        training_only: ids of the cases that every fold trains on and none tests, because they have no manual mask or
            the initial weights were trained on their patients.
        lacks_validation: whether the file lists no validation cases, so that `sample_validation` must choose them.
    """

    test: tuple[tuple[str, ...], ...]
    val: tuple[tuple[str, ...], ...]
    held_out: tuple[str, ...] = ()
    left_out: tuple[str, ...] = ()
    made_with: Mapping[str, Any] = field(default_factory=dict)
    imbalance: float = float("nan")
    training_only: tuple[str, ...] = ()
    lacks_validation: bool = False

    @property
    def unused(self) -> frozenset[str]:
        """The ids in ``left_out`` that no other list has. They are ignored, even by a model that could use them."""
        return frozenset(self.left_out).difference(*self.test, self.held_out, self.training_only)

    def to_dict(self) -> dict[str, Any]:
        """Return the content of the JSON file."""
        folds = [{"test": list(test), "val": list(val)} for test, val in zip(self.test, self.val, strict=True)]
        data: dict[str, Any] = {"made_with": dict(self.made_with)}
        if not np.isnan(self.imbalance):
            data["imbalance"] = round(self.imbalance, 4)
        data["held_out"] = list(self.held_out)
        data["left_out"] = list(self.left_out)
        if self.training_only:
            data["training_only"] = list(self.training_only)
        data["folds"] = folds
        return data

    def get_split_ids(self, fold: int | None) -> dict[str, set[str]]:
        """Return the case ids of each split of a fold.

        For ``fold=None``, the training split has the cases of all folds, and the test split has the held-out cases.
        """
        all_ids = set(self.training_only).union(*self.test) - set(self.held_out)
        if fold is None:
            return {"train": all_ids, "val": set(), "test": set(self.held_out)}
        val = set(self.val[fold])
        test = set(self.test[fold])
        return {"train": all_ids - val - test, "val": val, "test": test}

    def get_splits(self, cases: Sequence[Case], fold: int | None) -> dict[str, list[Case]]:
        """Return the cases of each split of a fold (see `get_split_ids`), in the order of ``cases``."""
        ids = self.get_split_ids(fold)
        return {split: [case for case in cases if case.case_id in split_ids] for split, split_ids in ids.items()}

    @staticmethod
    def read(path: Path, cases: Sequence[Case] = ()) -> Folds:
        """Read a file of folds, as ``cv`` or nnU-Net writes it.

        The file may refer to pseudonymised ``cases`` by their original ids. Cases that nnU-Net's file does not list,
        such as its test set, are held out.

        Raises:
            DataError: the file is missing, is not JSON, or lacks the lists of case ids of a fold.
        """
        data, is_from_nnunet = read_folds_file(path)
        folds = data["folds"]
        pseudonymised_ids = {case.case_id for case in cases if is_pseudonym(case.case_id)}
        resolve_ids = partial(_match_pseudonyms, pseudonymised_ids=pseudonymised_ids)
        parsed = Folds(
            test=tuple(resolve_ids(fold["test"]) for fold in folds),
            val=tuple(resolve_ids(fold["val"]) for fold in folds),
            held_out=resolve_ids(data.get("held_out", [])),
            left_out=resolve_ids(data.get("left_out", [])),
            made_with=data.get("made_with", {}),
            imbalance=float(data.get("imbalance", "nan")),
            training_only=resolve_ids(data.get("training_only", [])),
        )
        if not is_from_nnunet:
            return parsed
        listed_ids = set(parsed.training_only).union(*parsed.test)
        unlisted_ids = tuple(case.case_id for case in cases if case.case_id not in listed_ids)
        return replace(parsed, held_out=unlisted_ids, lacks_validation=True)

    def sample_validation(
        self,
        cases: Sequence[Case],
        outputs: Sequence[OutputSpec],
        contents: Mapping[str, CaseContent],
        config: SplitConfig,
        model_labelled: bool,
    ) -> Folds:
        """Return the folds with validation cases, sampled from each fold's training patients if the file lists none.

        Args:
            cases: the cases that can be used.
            outputs: what is predicted.
            contents: the classes of each case, by case id. For a missing case they are taken from its targets.
            config: the fraction of the training patients, the seed, and what is balanced.
            model_labelled: whether masks that a model made are scored. If not, a patient with only these is trained on.
        """
        if not self.lacks_validation:
            return self
        if scores_manual_masks_only(cases, model_labelled):
            has_only_model_masks = PatientPool.find_training_only(cases, config)
            cases = list(compress(cases, ~has_only_model_masks))
        ordered = [cases[index] for index in order_cases(cases)]  # so that the given order does not change the sample
        pool = PatientPool.from_cases(ordered, outputs, list_contents(ordered, outputs, contents), config)
        ids = np.array([case.case_id for case in ordered])
        scored_by_fold = [np.isin(ids, [*test, *self.held_out]) for test in self.test]
        return replace(self, val=sample_validation_ids(pool, ordered, scored_by_fold), lacks_validation=False)

    def check(self, cases: Sequence[Case], file_name: str) -> None:
        """Check that the folds partition these cases. Those in `unused` are ignored.

        Args:
            cases: all cases of the data.
            file_name: the file, for the error.

        Raises:
            DataError: a listed case is not in the data, or a case is in no fold or in two.
        """
        unused = self.unused
        known_ids = dict.fromkeys(case.case_id for case in cases if case.case_id not in unused)
        self._check_listed_once(known_ids, file_name)
        for fold_index, (test, val) in enumerate(zip(self.test, self.val, strict=True)):
            if not test:
                raise DataError(
                    f"{file_name}: fold {fold_index} has no test case. Move some to it, or take the fold out."
                )
            _check_validation(fold_index, set(test), set(val), set(self.held_out), known_ids, file_name)

    def _check_listed_once(self, known_ids: Collection[str], file_name: str) -> None:
        """Check that the test splits, ``held_out`` and ``training_only`` together list each known id exactly once."""
        location_by_id: dict[str, str] = {}
        id_lists = [(f"the test split of fold {fold_index}", test) for fold_index, test in enumerate(self.test)]
        id_lists += [("held_out", self.held_out), ("training_only", self.training_only)]
        for location, case_ids in id_lists:
            for case_id in case_ids:
                _check_known(case_id, known_ids, location, file_name)
                if case_id in location_by_id:
                    raise DataError(
                        f"{file_name}: case {case_id!r} is in {location_by_id[case_id]} and in {location}. "
                        "Leave it in one of them."
                    )
                location_by_id[case_id] = location
        missing = [case_id for case_id in known_ids if case_id not in location_by_id]
        if missing:
            raise DataError(
                f"{file_name}: case {missing[0]!r} of the data is in no fold ({len(missing)} such). Put it into the "
                "test split of one fold, or into held_out; or have new folds made (medvid-run cv with another --out)."
            )


def _match_pseudonyms(listed_ids: Sequence[str], pseudonymised_ids: Collection[str]) -> tuple[str, ...]:
    """Replace each original id of a file by its pseudonym, if that is how the case is called in the data."""
    if not pseudonymised_ids:
        return tuple(listed_ids)

    def match(listed_id: str) -> str:
        if listed_id in pseudonymised_ids:
            return listed_id
        pseudonym = pseudonymise_id(listed_id)
        return pseudonym if pseudonym in pseudonymised_ids else listed_id

    return tuple(map(match, listed_ids))


def sample_validation_ids(
    pool: PatientPool, cases: Sequence[Case], scored_by_fold: Sequence[Bools]
) -> tuple[tuple[str, ...], ...]:
    """Return the ids of each fold's validation cases, sampled from the patients who have no scored case in that fold.

    Args:
        pool: the group and the labels of each case, from which balanced splits are sampled.
        cases: the N cases.
        scored_by_fold: for each fold, the cases that it tests or that are held out, [N].
    """
    ids = np.array([case.case_id for case in cases])
    validation = []
    for fold_index, is_scored in enumerate(scored_by_fold):
        scored_groups = pool.groups[is_scored]
        is_eligible = ~np.isin(pool.groups, scored_groups)
        is_sampled = pool.sample_split(is_eligible, fraction=pool.config.val, seed_offset=fold_index)
        validation.append(tuple(ids[is_sampled].tolist()))
    return tuple(validation)


def _check_validation(
    fold_index: int, test: set[str], val: set[str], held_out: set[str], known_ids: Collection[str], file_name: str
) -> None:
    """Check that a fold's validation cases exist, are neither tested nor held out, and leave a case for training."""
    for name in sorted(val):
        _check_known(name, known_ids, f"the validation split of fold {fold_index}", file_name)
        if name in test or name in held_out:
            raise DataError(
                f"{file_name}: case {name!r} is in the validation split of fold {fold_index} and is tested there."
            )
    if (val | test | held_out).issuperset(known_ids):
        raise DataError(f"{file_name}: fold {fold_index} has no case left to train on.")


def _check_known(name: str, known_ids: Collection[str], location: str, file_name: str) -> None:
    if name not in known_ids:
        raise DataError(
            f"{file_name}: {location} names case {name!r}, which is not in the data.{did_you_mean(name, known_ids)}"
        )


def split_by_file(
    cases: Sequence[Case],
    config: SplitConfig,
    outputs: Sequence[OutputSpec],
    contents: Mapping[str, CaseContent],
    model_labelled: bool,
) -> dict[str, list[Case]]:
    """Return the splits that ``split.file`` and ``split.fold`` select, with each patient in only one of them.

    Raises:
        DataError: the file does not partition these cases. ConfigError: it has no such fold.
    """
    assert config.file is not None
    folds = Folds.read(Path(config.file), cases)
    folds.check(cases, config.file)
    if config.fold is not None and config.fold >= len(folds.test):
        raise ConfigError(f"split.fold={config.fold}: {config.file} holds the folds 0 to {len(folds.test) - 1}.")
    folds = folds.sample_validation(cases, outputs, contents, config, model_labelled)
    held_out_cases = folds.get_splits(cases, fold=None)["test"]
    return separate_patients(folds.get_splits(cases, config.fold), config, held_out_cases)


def require_groups(groups: Iterable[object], num_folds: int, config: SplitConfig, annotation_advice: str = "") -> None:
    """Raise a `DataError` if there are fewer groups than folds.

    ``annotation_advice`` is given if ``groups`` has only the patients with manual masks. It is added to the message.
    """
    num_groups = len(set(groups))
    if num_groups < num_folds:
        unit = "cases" if config.group == "none" else "patients"
        remedy = f"Choose fewer with {spell_option('folds')}." if num_groups > 1 else "Add others."
        if annotation_advice:
            unit += " with manual masks"
            remedy += f" {annotation_advice}"
        raise DataError(f"{num_groups} {unit} cannot be divided into {num_folds} folds. {remedy}")
