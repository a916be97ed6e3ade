"""Choose the cases that an evaluation scores, and prevent leakage by excluding patients that the model has seen.

A patient counts as seen if the model, or the model that its initial weights came from, was trained or validated on
any of their recordings. A run stores a fingerprint of each recording (`CaseMemory`), so its recordings are recognised
even if the files have been moved or renamed. That also shows whether the data are the model's training data or an
external data set. Without options, these cases are scored:

| data | scored cases |
| --- | --- |
| the training data | the run's test split; if none of it is present, the cases of unseen patients |
| external, with a test split | that split, without seen patients |
| external, without one | all cases, without seen patients |

"Namesakes" are patients who have the id of a training patient, while nothing else shows that they are the same
person: two hospitals may both have a ``patient01``. The user must then decide, with ``split.same_ids``.

`select_cases` takes three steps:

1. `find_training_overlap` recognises the run's recordings and patients among the cases.
2. `_select_from_training_data` or `_select_from_external_data` takes the cases of one split, the candidates.
3. `_choose_excluded_ids` removes the candidates of seen patients.
"""

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.model_labels import (
    SCORE_MODEL_LABELS_ADVICE,
    describe_model_labelled_masks,
    scores_manual_masks_only,
)
from medvid.cohort.recognition import SAME_IDS, Recognition
from medvid.cohort.splits.assignment import SPLIT_NAMES, has_predefined_splits, split_cases
from medvid.cohort.splits.scanning import scan_contents
from medvid.evaluation.training_overlap import TrainingOverlap, find_training_overlap
from medvid.prediction.loading import LoadedModel
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw
from medvid.settings.parsing import parse_overrides
from medvid.settings.resolved import ResolvedConfig
from medvid_core.caller import spell_argument, spell_option
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.models.build import get_model_info
from medvid_core.remarks import Note
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output


class NoUnseenCasesError(DataError):
    """The data are the model's training data, and it was trained or validated on every case."""


@dataclass(frozen=True)
class Selection:
    """The cases to score.

    Attributes:
        split: the split that is scored: ``train``, ``val``, ``test`` or ``all``.
        cases: the selected cases.
        split_by_case: case id → the split of the run that contains its recording, for recordings that the run used.
        seen_ids: ids of the selected cases whose recordings or patients the run was trained or validated on.
        notes: notes and warnings for the reader of the result.
        is_training_data: whether this is the data set that the model was trained with, even if it has been moved.
        excluded_ids: ids of the cases that are excluded because the model has seen their patients.
    """

    split: str
    cases: list[Case]
    split_by_case: Mapping[str, str] = field(default_factory=dict)
    seen_ids: Sequence[str] = ()
    notes: Sequence[Note] = ()
    is_training_data: bool = False
    excluded_ids: Sequence[str] = ()


class _Candidates(NamedTuple):
    """The cases of the split to score, before the cases of seen patients are excluded.

    Attributes:
        split: ``train``, ``val``, ``test`` or ``all``.
        cases: its cases.
        keeps_seen: whether the cases of seen patients are to be scored too.
        notes: notes on how the split has changed since training.
    """

    split: str
    cases: list[Case]
    keeps_seen: bool
    notes: Sequence[str] = ()


def select_cases(
    resolved: ResolvedConfig, loaded: LoadedModel, index: Index, split: str | None, settings: Sequence[str]
) -> Selection:
    """Choose the cases to score: by default the test split, or all cases of external data that define none.

    Cases of patients that the model has seen are excluded. With ``split.keep_shared``, or if the user requests
    ``train``, ``val`` or ``all`` of the training data, they are kept and the result is flagged as optimistic.

    Args:
        resolved: the resolved config of the evaluation.
        loaded: the model. The folder of its run records what it was trained with.
        index: the data set.
        split: ``train``, ``val``, ``test`` or ``all``; None for the default.
        settings: the user's ``key=value`` overrides.

    Raises:
        ConfigError: a ``split.*`` setting was given for the training data, whose splits are fixed.
        DataError: no case is left to score, or the run's record is damaged.
        NamesakesError: some patient ids equal those of training, but nothing confirms that they are the same people.
    """
    overlap = find_training_overlap(resolved, loaded, index.cases, settings)
    notes = [*_describe_ensemble(loaded), *overlap.notes]

    # Take the cases of the split.
    if overlap.is_training_data:
        candidates = _select_from_training_data(resolved, loaded, index.cases, split, settings, overlap)
    else:
        candidates = _select_from_external_data(resolved, index, split, settings)
    notes += candidates.notes

    # Exclude the patients that the model has seen.
    seen_ids = overlap.find_seen_cases(index.cases)
    excluded_ids = _choose_excluded_ids(candidates, seen_ids, overlap, loaded, index)
    selected = candidates.cases
    if excluded_ids:
        selected = [case for case in selected if case.case_id not in seen_ids]
        notes.append(
            f"{len(excluded_ids)} case(s) are excluded, as the model was trained on them or on their patients: "
            f"{join_truncated(excluded_ids)}. To score them too, set split.keep_shared=true."
        )
    if not selected:
        problem = f"The data set has no {candidates.split} cases. Choose another {spell_option('split')}."
        raise DataError("\n".join([problem, *map(str, notes)]))

    # Masks that a model has labelled (pseudo-labels) are no ground truth, unless the settings allow them.
    if find_mask_output(get_model_info(loaded.model).outputs) is not None:
        is_manual_only = scores_manual_masks_only(index.cases, resolved.config.evaluate.model_labelled)
        selected, mask_notes = _keep_scored_masks(selected, is_manual_only)
        notes += mask_notes

    notes += _describe_leakage(selected, seen_ids, overlap.unlabelled)
    return Selection(
        split=candidates.split,
        cases=selected,
        split_by_case=overlap.split_by_case,
        seen_ids=_list_ids_among(selected, seen_ids),
        notes=notes,
        is_training_data=overlap.is_training_data,
        excluded_ids=excluded_ids,
    )


def _describe_ensemble(loaded: LoadedModel) -> Iterator[Note]:
    """Yield a note if the model is the ensemble of a cross-validation, whose ``runs`` are the folds."""
    if loaded.runs:
        yield f"The predictions are the mean of {len(loaded.runs)} models: {', '.join(map(str, loaded.runs))}."


def _select_from_training_data(
    resolved: ResolvedConfig,
    loaded: LoadedModel,
    cases: Sequence[Case],
    split: str | None,
    settings: Sequence[str],
    overlap: TrainingOverlap,
) -> _Candidates:
    """Return the cases that were in a split when the model was trained; by default, its test cases."""
    split_keys = {key for key in parse_overrides(settings) if key.startswith("split.")}
    if split_keys - {"split.keep_shared", SAME_IDS}:
        raise ConfigError("split.* cannot be set here: the cases are divided as when the model was trained.")
    scored_split = split or "test"
    split_by_case = overlap.split_by_case
    selected = [case for case in cases if scored_split == "all" or split_by_case.get(case.case_id) == scored_split]
    notes = list(_describe_changed_split(overlap, cases, scored_split))
    if not selected:
        is_ensemble = bool(loaded.runs)
        if split == "test" and is_ensemble:  # each case has trained some model of the ensemble
            raise _create_no_cases_error(loaded, is_training_data=True)
        if split is None:  # none of the run's test cases is there, but new patients may be
            return _Candidates("all", list(cases), keeps_seen=False, notes=notes)
    requests_seen_cases = scored_split != "test"
    keeps_seen = resolved.config.split.allows_shared_patients or requests_seen_cases
    return _Candidates(scored_split, selected, keeps_seen, notes)


def _describe_changed_split(overlap: TrainingOverlap, cases: Sequence[Case], split: str) -> Iterator[str]:
    """Yield notes on the cases that are missing from a run's split, and on cases that are new since the run."""
    present_ids = set(overlap.run_case_ids.values())
    expected_ids = [run_id for name in SPLIT_NAMES if split in ("all", name) for run_id in overlap.run_splits[name]]
    if missing_ids := [run_id for run_id in expected_ids if run_id not in present_ids]:
        split_prefix = "" if split == "all" else f"{split} "
        yield f"{len(missing_ids)} {split_prefix}case(s) of the run are no longer there: {join_truncated(missing_ids)}."
    split_by_case = overlap.split_by_case
    if split != "all" and (new_ids := [case.case_id for case in cases if case.case_id not in split_by_case]):
        yield (
            f"{len(new_ids)} case(s) are in no split of the run, and are scored only with --split all: "
            f"{join_truncated(new_ids)}."
        )


def _select_from_external_data(
    resolved: ResolvedConfig, index: Index, split: str | None, settings: Sequence[str]
) -> _Candidates:
    """Return the cases of a split; by default the test split if the data define one, else all cases."""
    has_test_split = any(case.split == "test" for case in index.cases)
    scored_split = split or ("test" if has_test_split else "all")
    if scored_split == "all":
        selected = list(index.cases)
    else:
        selected = _split_external_data(resolved, index, settings)[scored_split]
    return _Candidates(scored_split, selected, keeps_seen=resolved.config.split.keep_shared)


def _split_external_data(resolved: ResolvedConfig, index: Index, settings: Sequence[str]) -> Mapping[str, list[Case]]:
    """Split an external data set in the same way as a training on it would."""
    split_config = resolved.config.split
    if not parse_overrides(settings).keys() & {"split.file", "split.fold"}:
        # The split file and the fold in the run's settings refer to its training data.
        split_config = dataclasses.replace(split_config, file=None, fold=None)
    contents = {} if has_predefined_splits(index.cases) else scan_contents(index.cases, index.outputs)
    return split_cases(
        index.cases,
        split_config,
        training=False,
        outputs=index.outputs,
        contents=contents,
        model_labelled=resolved.config.evaluate.model_labelled,
    )


def _choose_excluded_ids(
    candidates: _Candidates, seen_ids: set[str], overlap: TrainingOverlap, loaded: LoadedModel, index: Index
) -> list[str]:
    """Return the ids of the candidates to exclude because of leakage. It raises an error if none would remain."""
    seen_candidate_ids = _list_ids_among(candidates.cases, seen_ids)
    is_run_test = overlap.is_training_data and candidates.split == "test"
    if seen_candidate_ids and is_run_test and _has_unchanged_data(loaded, index):
        return []  # repeat the run's test exactly, even if an older medvid overlooked a shared patient in it
    if candidates.keeps_seen:
        return []
    overlap.patients.reject_namesakes(candidates.cases, f"{loaded.home} was trained on")
    if seen_candidate_ids and len(seen_candidate_ids) == len(candidates.cases):
        raise _create_no_cases_error(loaded, overlap.is_training_data)
    return seen_candidate_ids


def _has_unchanged_data(loaded: LoadedModel, index: Index) -> bool:
    """Whether the cases, their given patients and their labels are those with which a single run was trained."""
    dataset = {} if loaded.runs else StoredRun.of_model(loaded.file).training_record.get("dataset", {})
    return bool(dataset.get("fingerprint") == fingerprint(index))


def _create_no_cases_error(loaded: LoadedModel, is_training_data: bool) -> DataError:
    elsewhere = f" Results on unseen cases are in {loaded.home / 'cv.md'}." if loaded.runs else ""
    error_class = NoUnseenCasesError if is_training_data else DataError
    override = spell_argument("split", "all") if is_training_data else "split.keep_shared=true"
    return error_class(
        f"{loaded.home} was trained or validated on every one of these recordings, on copies of them, or on their "
        f"patients: the result would be too optimistic.{elsewhere} Score other data ({spell_option('data')}), or these "
        f"anyway ({override})."
    )


def _keep_scored_masks(cases: list[Case], is_manual_only: bool) -> tuple[list[Case], list[Note]]:
    """Return the cases with only the masks to score, and notes on the model-labelled masks."""
    notes: list[Note] = [*describe_model_labelled_masks(cases, is_manual_only, training_clause="")]
    if not is_manual_only:
        if any(case.model_labelled for case in cases):
            notes.append(MODEL_LABELLED_NOTE)
        return cases, notes
    if pseudo_labelled_ids := [case.case_id for case in cases if case.only_model_labelled]:
        notes.append(
            f"{len(pseudo_labelled_ids)} case(s) without a manually annotated mask are excluded: "
            f"{join_truncated(pseudo_labelled_ids)}."
        )
    if len(pseudo_labelled_ids) == len(cases):
        raise DataError(
            f"None of these {len(cases)} case(s) has a manually annotated mask. Choose another "
            f"{spell_option('split')}, or {SCORE_MODEL_LABELS_ADVICE}."
        )
    return [case.drop_model_labels() for case in cases if not case.only_model_labelled], notes


def _describe_leakage(cases: Sequence[Case], leaked_ids: set[str], unlabelled: Recognition) -> Iterator[Note]:
    """Yield warnings on scored cases whose patients the model has seen: with labels, or else only without."""
    if seen_ids := _list_ids_among(cases, leaked_ids):
        note = (
            f"The model was trained or validated on {len(seen_ids)} of these cases, on copies of them, or on patients "
            f"with their ids: {join_truncated(seen_ids)}. The result is too optimistic."
        )
        yield Flaw.LEARNT_BEFORE.make_warning(note)
    if unlabelled_ids := _list_ids_among(cases, unlabelled.suspected - leaked_ids):
        note = (
            f"The model has seen the patients of {len(unlabelled_ids)} case(s) in training, but without labels: "
            f"{join_truncated(unlabelled_ids)}. The result holds for these videos, "
            "and may be too optimistic for new patients."
        )
        if not unlabelled.namesakes.isdisjoint(unlabelled_ids):
            note += f" If other people merely have the same ids, set {SAME_IDS}=false."
        yield Flaw.SEEN_UNLABELLED.make_warning(note)


def _list_ids_among(cases: Sequence[Case], case_ids: set[str]) -> list[str]:
    """Return the ids of those cases that are in ``case_ids``, in the order of the cases."""
    return [case.case_id for case in cases if case.case_id in case_ids]
