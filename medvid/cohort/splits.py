"""Split cases into training, validation and test, so that all cases of a patient are in the same part.

- `split_cases` is the rule: it keeps what the data set or a file of folds fixes, and chooses the rest at random.
- `split_usable_cases` applies that rule to a run in which some cases may be unusable.
- `describe_missing_classes` tells the user which classes a part lacks.
"""

import itertools
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import numpy as np

from medvid.cohort.contents import MOST_MASKS, Content
from medvid.cohort.drawn import scores_drawn_only
from medvid.cohort.folds import Folds, split_by_file
from medvid.cohort.lineage import Lineage, find_earlier_test
from medvid.cohort.parts import Splits, list_classes
from medvid.cohort.strata import PatientPool, groups_of, list_contents, order_cases, separate_patients
from medvid.faults import summarise_failures
from medvid.runs.flaws import Flaw
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR
from medvid.settings.split import SplitConfig
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, few
from medvid_core.remarks import Note
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

PARTS = ("train", "val", "test")


def split_cases(
    cases: Sequence[Case],
    config: SplitConfig,
    training: bool = True,
    outputs: Sequence[OutputSpec] = (),
    contents: Mapping[str, Content] | None = None,
    model_labelled: bool = False,
    learnt: Collection[str] = (),
    tested: Collection[str] = (),
) -> Splits:
    """Return the cases of each part: a pure function of the cases, whatever their order, and of the configuration.

    If the data set fixes the parts, these are used, without the cases that `separate_patients` takes out; if it fixes
    no validation part, one is taken from the training patients at random.

    Otherwise, `PatientPool` chooses first the test part and then the validation part: if possible, every
    class is in the training part, then in the test part, then in the validation part. With ``config.file`` the parts
    are those of a fold (`medvid.cohort.folds`), whatever the data set says.

    Args:
        cases: the cases to divide.
        config: how to divide them.
        training: whether there must be a training case; a folder with only test cases can still be scored.
        outputs: all outputs of the data, so that models that predict different things share their parts.
        contents: by case id, what the cases hold; None: taken from their targets.
        model_labelled: whether such masks are scored. If not, a group that has nothing else stays in training.
        learnt: ids of the cases whose patients the initial weights have learnt from. They stay out of a random test
            part, unless nobody else can be tested.
        tested: ids of an earlier run's test cases. Those that can still be tested replace a random test part.

    Raises:
        DataError: an unknown part, some cases with a part and some without, no training case, or
            no group that can be held out for the test.
    """
    if config.file:
        return split_by_file(cases, config, outputs, contents or {}, model_labelled)
    if fixed := fixes_parts(cases):
        given = separate_patients({part: [case for case in cases if case.split == part] for part in PARTS}, config)
        staying_ids = {case.case_id for members in given.values() for case in members}
        cases = [case for case in cases if case.case_id in staying_ids]
    order = order_cases(cases)
    ordered = [cases[number] for number in order]
    known = list_contents(ordered, outputs, contents or {})
    parts = np.array([PARTS.index(case.split or "train") for case in ordered] if fixed else [0] * len(ordered), np.int8)
    fractions = {"test": config.test, "val": config.val / (1 - config.test)}
    if fixed:
        fractions = {} if PARTS.index("val") in parts else {"val": config.val}
    pool = PatientPool.of(ordered, outputs, known, config) if any(fractions.values()) else None
    staying = PatientPool.training_only(ordered, config) & scores_drawn_only(cases, model_labelled)
    unfit = staying | np.array([case.case_id in learnt for case in ordered], bool) if learnt else staying
    kept = np.array([case.case_id in tested for case in ordered], bool) & ~unfit
    for number, (part, fraction) in enumerate(fractions.items()):
        if pool is not None and part == "test" and kept.any():
            parts[np.isin(pool.groups, pool.groups[kept])] = PARTS.index(part)
        elif pool is not None:
            chosen = pool.draw_part(parts == 0, fraction, number, staying)
            if part == "test" and unfit[chosen].any() and not unfit.all():  # draw as many from the others
                share = len(set(pool.groups[chosen])) / len(set(pool.groups[~unfit]))
                unseen = pool.draw_part(parts == 0, share, number, unfit)
                chosen = unseen if unseen.any() else chosen
            parts[chosen] = PARTS.index(part)
    if training and config.test and not fixed and len(cases) > 1 and PARTS.index("test") not in parts:
        raise _explain_missing_test(ordered, known, config)
    parts[order] = parts.copy()
    splits = {part: list(itertools.compress(cases, (parts == number).tolist())) for number, part in enumerate(PARTS)}
    if training and not splits["train"]:
        raise DataError("There is no training case: every case is in val or test.")
    return splits


def split_usable_cases(
    composed: ResolvedConfig,
    index: Index,
    prepared: Mapping[str, Case] | None,
    recorded: Mapping[str, Sequence[str]],
    outputs: Sequence[OutputSpec],
    contents: Mapping[str, Content],
) -> tuple[Splits, tuple[str, ...]]:
    """Return the parts of a run, and the ids of cases that a file of folds names but that cannot be used.

    Args:
        composed: the configuration, of which ``split`` says how to divide.
        index: the data set; cases in its ``skipped`` cannot be used.
        prepared: the cases that could be prepared, by id; None: they are not prepared, or not yet.
        recorded: part → case ids of a resumed run, which keeps its parts; empty for a new run.
        outputs: what is predicted.
        contents: by case id, what the cases hold.

    Raises:
        DataError: as in `split_cases`; or without the unusable cases, a part is empty or a class has no training case.
    """
    config, cases, by_model = composed.config.split, index.cases, composed.config.evaluate.model_labelled
    if recorded:  # a resumed run keeps its parts
        left = cases if prepared is None else [prepared[c.case_id] for c in cases if c.case_id in prepared]
        return restore_splits(left, recorded), ()
    lineage = Lineage.of_start(composed.weights_file, composed.config.data_root)
    if config.test and not config.file and not fixes_parts(cases):  # anybody may be drawn for the test
        lineage.refuse_namesakes(cases, cases, composed.config)
    learnt = lineage.find_untestable(cases, composed.config)
    tested = find_earlier_test(composed, cases)
    if prepared is None and not config.file and not (index.skipped and any(c.case_id in index.skipped for c in cases)):
        return split_cases(cases, config, True, index.outputs, contents, by_model, learnt, tested), ()
    preprocessed_later = prepared is None and composed.config.preprocess.name != NO_PREPROCESSOR
    available = {case.case_id: case for case in cases} if prepared is None else prepared
    usable = {name: case for name, case in available.items() if name not in index.skipped}
    gone = [case for case in cases if case.case_id not in usable]
    named: set[str] = set()  # in parts that already exist
    if config.file:
        folds = Folds.read(Path(config.file), cases)
        named = {name for names in (*folds.test, *folds.val, folds.held_out, folds.training_only) for name in names}
        # the file does not name cases that could not be used when it was made
        known = named if preprocessed_later else {*named, *usable}
        known_cases = [case for case in cases if case.case_id in known]
        planned = split_cases(known_cases, config, True, index.outputs, contents, by_model)
    else:
        planned = split_cases(cases, config, True, index.outputs, contents, by_model, learnt, tested)
    parts = planned
    if gone and not named:
        left = [case for case in cases if case.case_id in usable]
        parts = split_cases(left, config, False, index.outputs, contents, by_model, learnt, tested)
    splits = {part: [usable[c.case_id] for c in members if c.case_id in usable] for part, members in parts.items()}
    for part in PARTS:
        kinds = {case.split for case in planned[part]}  # a part that the data set fixes cannot consist of other cases
        if planned[part] and not any(case.split in kinds for case in splits[part]):
            raise DataError(
                f"No {part} case is left, as {len(gone)} of {len(cases)} case(s) cannot be used: "
                f"{summarise_reasons(index.skipped, [case.case_id for case in gone])} Repair or replace some, or "
                "divide the cases differently."
            )
    trained = {case.case_id for case in planned["train"]}
    lost = [
        case
        for case in gone
        if case.case_id in trained or (case.case_id not in named and case.split in (None, "train"))
    ]
    check_classes_left(lost, splits["train"], outputs, index.skipped)
    unusable = named & {case.case_id for members in planned.values() for case in members} - set(usable)
    return splits, tuple(sorted(unusable))


def _explain_missing_test(cases: Sequence[Case], contents: Sequence[Content], config: SplitConfig) -> DataError:
    """Say why no group can be held out."""
    if len(groups := set(groups_of(cases, config))) == 1:
        first = cases[0]
        last = cases[-1]
        shared = "of the same study" if first.study_uid and first.study_uid == last.study_uid else "of one patient"
        if first.recording and first.recording == last.recording:
            shared = "the same recording"
        return DataError(
            f"All {len(cases)} cases are {shared} (group {first.group_id!r}), so that none can "
            "be held out for the test. Add other patients, hold none out (split.test=0), or divide the clips of this "
            "one (split.group=none), knowing that the result says nothing about other patients."
        )
    names = sorted(set[str]().union(*(content.classes for content in contents)))
    return DataError(
        f"No patient can be held out for the test: each of the {len(groups)} has a class that no other patient has, "
        f"and training would lack it ({few(names)}). Add patients, or hold none out (split.test=0)."
    )


def fixes_parts(cases: Sequence[Case]) -> bool:
    """Whether the data set assigns every case to a part.

    Raises:
        DataError: it assigns only some of them, or names an unknown part.
    """
    named = {case.split for case in cases}
    if None in named and len(named) > 1:
        example = next(case.case_id for case in cases if case.split is None)
        raise DataError(f"Some cases name a split and some do not (e.g. {example!r}). Give every case one, or none.")
    if unknown := named - {None, *PARTS}:
        case = next(case for case in cases if case.split in unknown)
        raise DataError(f"Case {case.case_id!r} has split {case.split!r}; it must be one of train, val, test.")
    return bool(named - {None})


def restore_splits(cases: Sequence[Case], recorded: Mapping[str, Sequence[str]]) -> Splits:
    """Return the cases of each part as a run recorded them (``splits.json``), by case id.

    Cases added after the run are in no part: dividing again could turn a training case of the run into a test case.
    """
    by_id = {case.case_id: case for case in cases}
    return {part: [by_id[name] for name in recorded.get(part, ()) if name in by_id] for part in PARTS}


def straddles(splits: Splits) -> bool:
    """Whether a patient is in two parts, as ``split.group=none`` and ``split.keep_shared`` allow."""
    groups = [{case.group_id for case in cases} for cases in splits.values()]
    return len(set().union(*groups)) < sum(map(len, groups))


def drop_learnt_tests(splits: Splits, composed: ResolvedConfig, cases: Sequence[Case]) -> Splits:
    """Return the parts without the test patients whom the initial weights, or the model behind the masks, have learnt.

    Raises:
        DataError: no test case is left, or only the ids of some say that they were learnt.
    """
    if not splits["test"] or composed.config.split.allows_shared:
        return splits
    lineage = Lineage.of_start(composed.weights_file, composed.config.data_root)
    Lineage(lineage.ancestors).refuse_namesakes(cases, splits["test"], composed.config)
    learnt = lineage.find_patients(cases, composed.config)
    if tested := [case for case in splits["test"] if case.case_id not in learnt]:
        return {**splits, "test": tested}
    raise DataError(
        f"Nobody can be tested: --weights, or the model that made the masks, has learnt from the patients of all "
        f"{len(splits['test'])} test case(s). Add new patients, hold none out "
        "(split.test=0), or test on these anyway (split.keep_shared=true), which makes the result optimistic."
    )


def find_shared(cases: Sequence[Case], splits: Splits, config: SplitConfig) -> tuple[str, ...]:
    """Return the ids of those of the usable cases that have lost their place in a part."""
    placed = {case.case_id for members in splits.values() for case in members}
    ids = [case.case_id for case in cases if case.case_id not in placed]
    if ids and config.file:
        given = set[str]().union(*Folds.read(Path(config.file), cases).ids(config.fold).values())
        ids = [name for name in ids if name in given]
    return tuple(ids)


def describe_shared(ids: Sequence[str]) -> list[str]:
    """Return a note that counts the cases of `find_shared`, if there are any."""
    note = (
        f"{len(ids)} case(s) are left out, so that no patient is both learnt from and scored: {few(ids)}. To repeat a "
        "published split as it is, set split.keep_shared=true"
    )
    return [note] if ids else []


_IF_LACKING = {
    "train": ("training", "the model cannot know it"),
    "test": ("test", "the result says nothing about it"),
    "val": ("validation", "the best weights are chosen without it"),
}
"""Each part in words, and what follows if it lacks a class. The patients who have a class fill them in this order."""


def describe_missing_classes(
    splits: Splits, outputs: Sequence[OutputSpec], contents: Mapping[str, Content], random_split: bool
) -> list[Note]:
    """Return a sentence on each part that lacks classes: which, what that means, and what helps.

    Args:
        splits: the parts.
        outputs: what is predicted.
        contents: by case id, what the cases hold.
        random_split: whether the parts were chosen at random, not given by the data or a file.
    """
    wanted = set(list_classes(outputs))
    if all(not cases or _holds_all(cases, contents, wanted) for cases in splits.values()):
        return []
    held = {part: _find_patients_by_class(cases, contents) for part, cases in splits.items()}
    some = any(content.annotated > MOST_MASKS for content in contents.values())
    seen = f" in the {MOST_MASKS} masks of each video that were looked at" if some else ""
    names = list_classes(outputs)
    exempt = Content.list_optional_classes(outputs)
    found = []
    for needed, (part, (title, meaning)) in enumerate(_IF_LACKING.items(), 1):
        lacked = [name for name in names if name not in held[part] and not (part == "train" and name in exempt)]
        if not splits[part] or not lacked:
            continue
        names = [name for name in names if name not in lacked]  # report each once
        patients = min(len(set[str]().union(*(each.get(name, ()) for each in held.values()))) for name in lacked)
        if patients < needed:
            remedy = "Add patients who have it"
        elif not random_split:
            remedy = f"Put some who have it into the {title} part"
        elif part == "train":
            remedy = "Add patients who have it, or hold nobody out (split.test=0 split.val=0)"
        else:
            remedy = f"Hold out more patients (split.{part})"
        note = f"no {title} case holds {few(lacked)}{seen}: {meaning}. {remedy}"
        found.append(Flaw.UNTESTED_CLASSES.mark(note) if part == "test" else note)
    return found


def _holds_all(cases: Sequence[Case], contents: Mapping[str, Content], classes: set[str]) -> bool:
    """Whether each of the classes occurs; the first few cases usually decide it."""
    return any(not (classes := classes - contents[case.case_id].classes) for case in cases)


def _find_patients_by_class(cases: Sequence[Case], contents: Mapping[str, Content]) -> dict[str, set[str]]:
    """Return, by class, the patients whose cases hold it."""
    found: dict[str, set[str]] = {}
    for case in cases:
        for name in contents[case.case_id].classes:
            found.setdefault(name, set()).add(case.group_id)
    return found


def check_classes_left(
    lost: Sequence[Case], training: Sequence[Case], outputs: Sequence[OutputSpec], reasons: Mapping[str, str]
) -> None:
    """Refuse to train if only unusable cases hold a class. Masks are not looked at.

    Args:
        lost: cases that cannot be used and would have been trained on.
        training: cases that are trained on.
        outputs: what is predicted.
        reasons: id of a case → why it cannot be used.

    Raises:
        DataError: naming class, cases and reasons.
    """
    for output in outputs if lost else ():
        learnt = {name for case in training for name in task_of(output).classes_in(case, output)}
        for name in output.classes:
            ids = [case.case_id for case in lost if name in task_of(output).classes_in(case, output)]
            if ids and name not in learnt:
                raise DataError(
                    f"No training case is left that holds {output.name}: {name}, as {len(ids)} cannot be used: "
                    f"{summarise_reasons(reasons, ids)} Repair or replace some, or leave the class out."
                )


def summarise_reasons(reasons: Mapping[str, str], ids: Sequence[str]) -> str:
    """Return, in words, why the first few of these cases are left out; only the first reason if they are long."""
    return summarise_failures({name: reasons[name] for name in ids}) + "."
