"""What is balanced across parts of the cases, and how a part is drawn: whole patients, every class if possible."""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.cohort.contents import Content
from medvid.cohort.identity import name_cases_stably, name_groups_stably
from medvid.cohort.parts import Splits, find_classes
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Bools, Floats, Integers
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


@dataclass(frozen=True)
class PatientPool:
    """What matters when cases are divided, one row per case.

    Attributes:
        groups: number of the group that stays together, [N].
        labels: the stratum, N of them.
        holds: which classes occur in a case, [N,K].
        shares: what is balanced across parts, from 0 to 1, [N,J].
        weights: how much a case counts, [N].
        config: the seed of the draws, and their number.
    """

    groups: Integers
    labels: Sequence[str]
    holds: Bools
    shares: Floats
    weights: Floats
    config: SplitConfig

    @classmethod
    def of(
        cls, cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Sequence[Content], config: SplitConfig
    ) -> PatientPool:
        """Build the pool of some cases.

        Args:
            cases: any.
            outputs: what is predicted.
            contents: of each case, see `medvid.cohort.contents.Content.of`.
            config: what stays together, what is stratified by, and how parts are drawn.
        """
        words = strata(cases, outputs, contents, config.stratify)
        kinds, kind_of = _numbered([content.classes for content in contents], key=sorted)
        names = sorted(frozenset[str]().union(*kinds))
        if config.group == "none":
            groups = [case.recording or name for case, name in zip(cases, name_cases_stably(cases), strict=True)]
        else:
            groups = name_groups_stably(cases)
        return cls(
            groups=_numbered(groups)[1],
            labels=list(map("_".join, words)),
            holds=np.array([[name in classes for name in names] for classes in kinds], bool)[kind_of],
            shares=_even(words, contents),
            weights=np.array([content.annotated for content in contents], np.float64).clip(1),
            config=config,
        )

    @staticmethod
    def training_only(cases: Sequence[Case], config: SplitConfig) -> Bools:
        """Return the cases, [N], whose group has model-labelled masks and nothing else to be scored by."""
        if not any(case.model_labelled for case in cases):
            return np.zeros(len(cases), bool)
        groups = groups_of(cases, config)
        drawn = (case.drop_model_labels() for case in cases)
        known = [bool(case.mask_count or case.targets or case.frame_targets or case.points) for case in drawn]
        by_model = {group for group, case in zip(groups, cases, strict=True) if case.model_labelled}
        by_model.difference_update(itertools.compress(groups, known))
        return np.array([group in by_model for group in groups], bool)

    def draw_part(self, rest: Bools, fraction: float, number: int, staying: Bools | None = None) -> Bools:
        """Return which cases, [N], make a part: whole groups, drawn from the training cases.

        Of several draws, the one is kept that leaves the most classes for training, then holds the most, then is the
        most even (`imbalance_of`). A group stays in training if no other training group has any of its classes.

        Args:
            rest: the training cases, [N].
            fraction: of their groups; at least one is drawn if it is above 0, and one is left.
            number: of the part or the fold. Together with ``split.seed``, it seeds the draws.
            staying: training cases that are never drawn, and do not count in the fraction, [N].
        """
        staying = np.zeros(len(rest), bool) if staying is None else staying & rest
        rest = rest & ~staying
        groups, holds, shares, weights = self.groups[rest], self.holds[rest], self.shares[rest], self.weights[rest]
        names, of_name = np.unique(groups, return_inverse=True)
        held = np.zeros((len(names), holds.shape[1]), bool)
        cases, classes = np.nonzero(holds)
        held[of_name[cases], classes] = True
        count = min(max(round(fraction * len(names)), 1), len(names) - (not staying.any())) if fraction > 0 else 0
        best, least = np.zeros(len(names), bool), (np.inf, np.inf, np.inf)
        rng = np.random.default_rng([self.config.seed, number])
        for _ in range(max(1, self.config.attempts) if count > 0 else 0):
            drawn = np.zeros(len(names), bool)
            drawn[_classes_first(rng.permutation(len(names)), held)[:count]] = True
            uneven = imbalance_of(drawn[of_name].astype(np.int64), shares, weights)
            # rounded, so that differences in the last bit do not change the choice on another machine
            found = ((~(~drawn @ held)).sum(), (~(drawn @ held)).sum(), round(uneven, 9))
            if found < least:
                best, least = drawn, found
        learnt = held[~best].any(0) | self.holds[staying].any(0)
        best &= (held & learnt).any(1) | ~held.any(1)
        part = np.zeros(len(rest), bool)
        part[rest] = best[of_name]
        return part

    def imbalance(self, fold: Integers) -> float:
        """Return how uneven these folds are, given that of each case [N]; see `imbalance_of`."""
        return imbalance_of(fold, self.shares, self.weights)


def order_cases(cases: Sequence[Case]) -> list[int]:
    """Return the indices of the cases in an order that depends neither on the given one nor on the pseudonym key."""
    return sorted(range(len(cases)), key=name_cases_stably(cases).__getitem__)


def list_contents(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Mapping[str, Content]
) -> list[Content]:
    """Return what each case holds: its entry in ``contents``, which are by case id, or else its targets' classes."""
    return [contents.get(case.case_id) or Content(find_classes(case, outputs)) for case in cases]


def _numbered[T](values: Sequence[T], key: Callable[[T], Any] | None = None) -> tuple[list[T], Integers]:
    """Return the distinct values in rising order, and the number of each value among them."""
    distinct = sorted(dict.fromkeys(values), key=key)  # type: ignore[arg-type, type-var, unused-ignore]
    numbers = dict(zip(distinct, range(len(distinct)), strict=True))
    return distinct, np.fromiter(map(numbers.__getitem__, values), np.int64, len(values))


def _classes_first(order: Integers, held: Bools) -> Integers:
    """Return groups in the order in which they are drawn: first one for each class, last those that other parts need.

    Args:
        order: of the groups, [G].
        held: which classes occur in each, [G,K].
    """
    turn = np.ones(len(order), np.int8)
    holders = [np.flatnonzero(column) for column in held.take(order, 0).T if column.any()]
    for places in holders:
        turn[places[0]] = 0
    for places in holders:
        turn[places[1:][-2:]] = 2  # for another part
    for places in holders:
        turn[places[-1]] = 3  # for training
    return order[np.argsort(turn, kind="stable")]


def imbalance_of(fold: Integers, shares: Floats, weights: Floats) -> float:
    """Return how much each fold, and the rest without it, differ from the whole: 0 if all are alike.

    Σ_j |share of j in the fold - share of j in all| + the same for all other folds together, averaged over folds.

    Args:
        fold: of each case, [N].
        shares: what each case holds of each thing, [N,J], from 0 to 1.
        weights: how much each case counts, [N].
    """
    whole = weights @ shares / weights.sum()

    def distance(part: Bools) -> float:
        theirs = weights[part]
        return float(np.abs(theirs @ shares.compress(part, 0) / theirs.sum() - whole).sum())

    parts = [fold == number for number in np.unique(fold)]
    own = [distance(part) for part in parts]
    others = own[::-1] if len(parts) == 2 else [distance(~part) for part in parts if len(parts) > 1]
    found = [each for pair in zip(own, others, strict=True) for each in pair] if others else own
    return float(np.sum(found) / len(parts))


def strata(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], contents: Sequence[Content], stratify: str
) -> list[tuple[str, ...]]:
    """Return what parts are balanced by, one tuple of words per case.

    ``auto``: the first target of a whole case that the outputs have: its class, grade, labels, or the quarter its
    number lies in; if there is none, as for masks, the compound stratum. ``compound`` (Vivim's ovarian extension): the
    same target, `Case.stratum`, the quarter of the number of annotated frames, and, for each mask class, whether the
    case holds more or less of it than the median. ``none``: all cases are alike.
    """
    if stratify == "none":
        return [() for _ in cases]
    output = next((output for output in outputs if task_of(output).of_cases and _has_target(cases, output)), None)
    targets = [] if output is None else [_target_words(cases, output)]
    if output is not None and stratify == "auto":
        return list(zip(*targets, strict=True))
    columns = [*targets, [case.stratum for case in cases]]
    masks = bool(contents and contents[0].shares)
    columns.append(
        _quarters([content.annotated if masks else case.frames for case, content in zip(cases, contents, strict=True)])
    )
    for share in np.array([content.shares for content in contents]).T if masks else ():
        columns.append(["high" if above else "low" for above in (share > np.median(share)).tolist()])
    return list(zip(*columns, strict=True))


def _has_target(cases: Sequence[Case], output: OutputSpec) -> bool:
    return any(output.name in case.targets or output.name in case.frame_targets for case in cases)


def _target_words(cases: Sequence[Case], output: OutputSpec) -> list[str]:
    """Return one word per case for its target; ``unknown`` if it has none."""
    if task_of(output).numeric:
        targets = (case.targets.get(output.name, np.nan) for case in cases)
        values = [each if type(each) is float else float(np.asarray(each, np.float64).flat[0]) for each in targets]
        words = iter(_quarters([value for value in values if not math.isnan(value)]))
        return ["unknown" if math.isnan(value) else next(words) for value in values]
    stratum = task_of(output).stratum
    return [stratum(case, output) for case in cases]


def _quarters(values: Sequence[float]) -> list[str]:
    """Return the quarter each value lies in; equal values lie in the same."""
    if not len(values):
        return []
    numbers, words = np.asarray(values, np.float64), [f"quarter {number}" for number in (1, 2, 3, 4)]
    passed = (numbers > np.quantile(numbers, (0.25, 0.5, 0.75))[:, None]).sum(0)
    return list(map(words.__getitem__, passed.tolist()))


def _even(words: Sequence[tuple[str, ...]], contents: Sequence[Content]) -> Floats:
    """Return what evenness is measured by, [N,J]: the words of the strata, and the share of frames with each class."""
    columns = []
    for place in range(len(words[0])):
        distinct, numbers = _numbered([each[place] for each in words])
        columns += [numbers == number for number in range(len(distinct))]
    presence = np.array([content.presence for content in contents], np.float64).T
    return np.array([*columns, *presence], np.float64).reshape(-1, len(words)).T


def separate_patients(splits: Splits, config: SplitConfig, held_out: Sequence[Case] = ()) -> Splits:
    """Return given parts with each patient in one: test patients leave the others, validation patients leave training.

    Patients who are ``held_out`` for a later test count as test patients. With ``split.keep_shared``, all stay.

    Raises:
        DataError: no training case is left.
    """
    if config.keep_shared:
        return splits
    separated = dict(splits)
    taken = set(groups_of([*splits["test"], *held_out], config))
    for part in ("val", "train"):
        groups = groups_of(splits[part], config)
        separated[part] = [case for case, group in zip(splits[part], groups, strict=True) if group not in taken]
        taken.update(groups)
    if splits["train"] and not separated["train"]:
        _refuse_shared_recording(splits["train"], {"test": [*splits["test"], *held_out], "validation": splits["val"]})
        raise DataError(
            f"The patients of all {len(splits['train'])} training cases are also validated or tested on. Give each "
            "patient one part, or keep the split as it is (split.keep_shared=true), which makes the result optimistic."
        )
    return separated


def _refuse_shared_recording(training: Sequence[Case], other_splits: Mapping[str, Sequence[Case]]) -> None:
    """Raise a `DataError` that names a training case whose recording is also in another split, if there is one."""
    by_recording = {case.recording: case for case in training if case.recording}
    for split, cases in other_splits.items():
        for case in cases:
            if twin := by_recording.get(case.recording):
                raise DataError(
                    f"The training case {twin.case_id!r} and the {split} case {case.case_id!r} are the same recording, "
                    "and no training case has a patient of its own. List each recording in only one split."
                )


def groups_of(cases: Sequence[Case], config: SplitConfig) -> list[str]:
    """Return what stays together: the patient of each case, or with ``group=none`` the recording alone."""
    return [(case.recording or case.case_id) if config.group == "none" else case.group_id for case in cases]
