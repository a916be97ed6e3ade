"""Folds of a cross-validation, in a file that people can read and edit."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from medvid.cohort.concealing import conceal_id
from medvid.cohort.contents import Content
from medvid.cohort.drawn import scores_drawn_only
from medvid.cohort.pseudonyms import is_pseudonym
from medvid.cohort.strata import PatientPool, list_contents, order_cases, separate_patients
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, DataError, did_you_mean, few, raise_if_unavailable
from medvid_core.io.json import parse_json
from medvid_core.specs import OutputSpec


@dataclass(frozen=True)
class Folds:
    """Which cases each fold tests and validates on; it trains on all others that are not held out.

    Attributes:
        test: ids of the test cases of each fold; every case that is not set apart below is in one of them.
        val: ids of the cases each fold chooses its checkpoint by.
        held_out: ids of cases that no fold sees, the test part that the data set fixes.
        left_out: ids of cases that could not be used when the folds were made.
        made_with: the settings they were made with; empty if they were written by hand.
        imbalance: see `imbalance_of`; NaN where unknown.
        training_only: ids of cases that every fold trains on and none tests, as they have no drawn mask or the
            initial weights have learnt from their patients.
        lacks_validation: whether the file names no validation cases, so that `draw_validation` must choose them.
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
        """The ids in ``left_out`` that are still in no fold: another model could use them, but does not."""
        return frozenset(self.left_out).difference(*self.test, self.held_out, self.training_only)

    def to_dict(self) -> dict[str, Any]:
        """Return plain data, as the file holds it."""
        folds = [{"test": list(test), "val": list(val)} for test, val in zip(self.test, self.val, strict=True)]
        known = {} if np.isnan(self.imbalance) else {"imbalance": round(self.imbalance, 4)}
        apart = {"held_out": list(self.held_out), "left_out": list(self.left_out)}
        apart |= {"training_only": list(self.training_only)} if self.training_only else {}
        return {"made_with": dict(self.made_with), **known, **apart, "folds": folds}

    def ids(self, fold: int | None) -> dict[str, set[str]]:
        """Return the case ids of each part of a fold; for None, all that any fold trains on, and the held-out ones."""
        val, test = (set(), self.held_out) if fold is None else (set(self.val[fold]), self.test[fold])
        out = {*val, *test, *self.held_out}
        return {"train": set(self.training_only).union(*self.test) - out, "val": val, "test": set(test)}

    def parts(self, cases: Sequence[Case], fold: int | None) -> dict[str, list[Case]]:
        """Return the cases of `ids`, in the order of ``cases``."""
        ids = self.ids(fold)
        return {part: [case for case in cases if case.case_id in names] for part, names in ids.items()}

    @staticmethod
    def read(path: Path, cases: Sequence[Case] = ()) -> Folds:
        """Read a file of folds, as ``cv`` or nnU-Net writes it.

        It may name those of ``cases`` that have pseudonyms by the ids that the user gave them. Those of ``cases`` that
        nnU-Net's file does not name, such as its test set, are held out.

        Raises:
            DataError: it is absent, no JSON, or does not hold lists of case ids for every fold.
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
        is_of_nnunet = isinstance(data, list)
        if is_of_nnunet:
            data = _convert_nnunet_folds(data, path)
        folds = data.get("folds") if isinstance(data, dict) else None
        if not isinstance(folds, list) or len(folds) < 2:
            raise DataError(
                f"{path} holds no folds: it needs two or more, as in the folds.json of medvid-run cv or the "
                "splits_final.json of nnU-Net."
            )
        for number, fold in enumerate(folds):
            for part in ("test", "val"):
                if not isinstance(fold, dict) or not _is_ids(fold.get(part)):
                    raise DataError(
                        f"{path}: fold {number} needs a list {part!r} of case ids (of val it may be empty)."
                    )
        held_out, left_out, made = data.get("held_out", []), data.get("left_out", []), data.get("made_with", {})
        if not _is_ids(held_out) or not _is_ids(left_out) or not isinstance(made, dict):
            raise DataError(f"{path}: 'held_out' and 'left_out' must be lists of case ids and 'made_with' an object.")
        if not _is_ids(training_only := data.get("training_only", [])):
            raise DataError(f"{path}: 'training_only' must be a list of case ids.")
        concealed = {case.case_id for case in cases if is_pseudonym(case.case_id)}

        def rename(names: Sequence[str]) -> tuple[str, ...]:
            given = {name: conceal_id(name) for name in names if concealed and name not in concealed}
            return tuple(given[name] if given.get(name) in concealed else name for name in names)

        read = Folds(
            test=tuple(rename(fold["test"]) for fold in folds),
            val=tuple(rename(fold["val"]) for fold in folds),
            held_out=rename(held_out),
            left_out=rename(left_out),
            made_with=made,
            imbalance=float(data.get("imbalance", "nan")),
            training_only=rename(training_only),
        )
        if not is_of_nnunet:
            return read
        named = set(read.training_only).union(*read.test)
        unnamed = tuple(case.case_id for case in cases if case.case_id not in named)
        return replace(read, held_out=unnamed, lacks_validation=True)

    def draw_validation(
        self,
        cases: Sequence[Case],
        outputs: Sequence[OutputSpec],
        contents: Mapping[str, Content],
        config: SplitConfig,
        model_labelled: bool,
    ) -> Folds:
        """Return the folds with validation cases, drawn from each fold's training patients if the file names none.

        Args:
            cases: the cases that can be used.
            outputs: what is predicted.
            contents: by case id, what the cases hold; for any other case, this is taken from its targets.
            config: the fraction of the training patients, the seed, and what is balanced.
            model_labelled: whether such masks are scored. If not, a patient who has no others stays in training.
        """
        if not self.lacks_validation:
            return self
        if scores_drawn_only(cases, model_labelled):
            cases = list(compress(cases, ~PatientPool.training_only(cases, config)))
        ordered = [cases[index] for index in order_cases(cases)]
        pool = PatientPool.of(ordered, outputs, list_contents(ordered, outputs, contents), config)
        ids = np.array([case.case_id for case in ordered])
        scored = [np.isin(ids, [*test, *self.held_out]) for test in self.test]
        return replace(self, val=draw_validation_ids(pool, ordered, scored), lacks_validation=False)

    def check(self, cases: Sequence[Case], where: str) -> None:
        """Refuse folds that do not divide these cases; those of `unused` are ignored.

        Args:
            cases: all cases of the data.
            where: the file, for the error.

        Raises:
            DataError: a case that the data do not hold, or that is in no fold or in two.
        """
        unused = self.unused
        known = dict.fromkeys(case.case_id for case in cases if case.case_id not in unused)
        owner: dict[str, str] = {}
        places = [(f"the test part of fold {number}", names) for number, names in enumerate(self.test)]
        places += [("held_out", self.held_out), ("training_only", self.training_only)]
        for place, names in places:
            for name in names:
                _check_known(name, known, place, where)
                if name in owner:
                    raise DataError(
                        f"{where}: case {name!r} is in {owner[name]} and in {place}. Leave it in one of them."
                    )
                owner[name] = place
        if missing := [name for name in known if name not in owner]:
            raise DataError(
                f"{where}: case {missing[0]!r} of the data is in no fold ({len(missing)} such). Put it into the test "
                "part of one fold, or into held_out; or have new folds made (medvid-run cv with another --out)."
            )
        for number, (test, val) in enumerate(zip(self.test, self.val, strict=True)):
            if not test:
                raise DataError(f"{where}: fold {number} has no test case. Move some to it, or take the fold out.")
            _check_validation(number, set(test), set(val), set(self.held_out), known, where)


def draw_validation_ids(
    pool: PatientPool, cases: Sequence[Case], scored: Sequence[Bools]
) -> tuple[tuple[str, ...], ...]:
    """Return the ids of each fold's validation cases, drawn from the patients who have no scored case in that fold.

    Args:
        pool: that of the cases.
        cases: N of them.
        scored: for each fold, the cases that it tests or that are held out, [N].
    """
    ids = np.array([case.case_id for case in cases])
    validation = []
    for number, is_scored in enumerate(scored):
        is_eligible = ~np.isin(pool.groups, pool.groups[is_scored])
        is_drawn = pool.draw_part(is_eligible, pool.config.val, number)
        validation.append(tuple(ids[is_drawn].tolist()))
    return tuple(validation)


def _convert_nnunet_folds(folds: list[Any], path: Path) -> dict[str, Any]:
    """Return nnU-Net's folds in our form. It scores a fold on ``val``, so these are the fold's test cases.

    Raises:
        DataError: a fold does not train on exactly those cases of the file that it does not score.
    """
    for number, fold in enumerate(folds):
        if not isinstance(fold, dict) or not _is_ids(fold.get("train")) or not _is_ids(fold.get("val")):
            raise DataError(f"{path}: fold {number} needs the lists 'train' and 'val' of case ids, as in nnU-Net.")
    named = {name for fold in folds for name in (*fold["train"], *fold["val"])}
    for number, fold in enumerate(folds):
        if misplaced := sorted(named - (set(fold["train"]) ^ set(fold["val"]))):
            raise DataError(
                f"{path}: fold {number} has {few(misplaced)} in both or in neither of 'train' and 'val'. Put each case "
                "into one of the two."
            )
    never_scored = named.difference(*(fold["val"] for fold in folds))
    return {"folds": [{"test": fold["val"], "val": []} for fold in folds], "training_only": sorted(never_scored)}


def _is_ids(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(name, str) for name in value)


def _check_validation(
    number: int, test: set[str], val: set[str], held_out: set[str], known: Collection[str], where: str
) -> None:
    """Refuse a validation part whose cases are unknown, tested, held out, or all that could be trained on."""
    for name in sorted(val):
        _check_known(name, known, f"the validation part of fold {number}", where)
        if name in test or name in held_out:
            raise DataError(f"{where}: case {name!r} is in the validation part of fold {number} and is tested there.")
    if (val | test | held_out).issuperset(known):
        raise DataError(f"{where}: fold {number} has no case left to train on.")


def _check_known(name: str, known: Collection[str], place: str, where: str) -> None:
    if name not in known:
        raise DataError(f"{where}: {place} names case {name!r}, which the data do not hold.{did_you_mean(name, known)}")


def split_by_file(
    cases: Sequence[Case],
    config: SplitConfig,
    outputs: Sequence[OutputSpec],
    contents: Mapping[str, Content],
    model_labelled: bool,
) -> dict[str, list[Case]]:
    """Return the parts that ``split.file`` and ``split.fold`` name, with each patient in one of them.

    Raises:
        DataError: the file does not divide these cases. ConfigError: it has no such fold.
    """
    assert config.file is not None
    folds = Folds.read(Path(config.file), cases)
    folds.check(cases, config.file)
    if config.fold is not None and config.fold >= len(folds.test):
        raise ConfigError(f"split.fold={config.fold}: {config.file} holds the folds 0 to {len(folds.test) - 1}.")
    folds = folds.draw_validation(cases, outputs, contents, config, model_labelled)
    return separate_patients(folds.parts(cases, config.fold), config, folds.parts(cases, None)["test"])


def require_groups(groups: Iterable[object], folds: int, config: SplitConfig, how_to_draw: str = "") -> None:
    """Raise a `DataError` for fewer groups than folds. With ``how_to_draw``, only those with drawn masks are given."""
    if (found := len(set(groups))) < folds:
        what = "cases" if config.group == "none" else "patients"
        remedy = "Choose fewer with --folds." if found > 1 else "Add others."
        if how_to_draw:
            what += " with drawn masks"
            remedy += f" {how_to_draw}"
        raise DataError(f"{found} {what} cannot be divided into {folds} folds. {remedy}")
