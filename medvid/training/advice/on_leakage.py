"""Notes on test patients that an earlier run has seen, and on a test split that avoids them.

Knowledge of a patient can leak into a run in two ways: through the initial weights (``--weights``), or through masks
that a model has made. A `Lineage` describes the earlier runs from which these descend, and the patients that they have
seen. In the messages, ``source`` names those ways. A `Flaw` marks a methodological problem of the evaluation.
"""

from collections.abc import Iterable

from medvid.cohort.lineage import Lineage, find_earlier_test
from medvid.cohort.splits.assignment import has_predefined_splits
from medvid.fitting.session import Session
from medvid.runs.flaws import LEARNT_BEFORE_NOTE, Flaw
from medvid_core.cases import Case
from medvid_core.errors import join_truncated
from medvid_core.remarks import Note


def describe_test_leakage(session: Session, lineage: Lineage) -> list[Note]:
    """Return notes on test patients that the initial weights, or a model that made the masks, were trained on."""
    if lineage == Lineage():  # there is no earlier run
        return []
    cases = session.data.index.cases
    test_cases = session.data.splits["test"]
    trained_case_ids = lineage.find_patients(cases, session.config)
    notes = lineage.describe_gaps(cases)
    has_model_labels = bool(Lineage.from_masks(session.config.data_root).ancestors)
    source = "--weights or the model that made the masks" if has_model_labels else "--weights"
    unlabelled_case_ids = lineage.unlabelled_lineage.find_patients(cases, session.config) - trained_case_ids

    seen_unlabelled = [case.case_id for case in test_cases if case.case_id in unlabelled_case_ids]
    if seen_unlabelled:
        note = (
            f"The model in {source} has seen {len(seen_unlabelled)} test case(s) without labels, which may inflate "
            f"their scores: {join_truncated(seen_unlabelled)}."
        )
        notes.append(Flaw.SEEN_UNLABELLED.make_warning(note))

    is_split_random = not session.config.split.file and not has_predefined_splits(cases)
    leaked = [case.case_id for case in test_cases if case.case_id in trained_case_ids]
    if leaked:
        notes.append(LEARNT_BEFORE_NOTE)
        notes.append(f"The model in {source} was trained on {len(leaked)} test case(s): {join_truncated(leaked)}.")
    elif is_split_random:
        notes += _explain_constrained_test_split(session, len(trained_case_ids), source)
    return notes


def _explain_constrained_test_split(session: Session, num_trained_cases: int, source: str) -> list[str]:
    """Print how an earlier run has constrained the random test split. Return a note if few test patients are left.

    An earlier run constrains the split in one of two ways: its test split is reused, or the cases that ``source`` was
    trained on are kept out of the test split.
    """
    test_cases = session.data.splits["test"]
    earlier_test_ids = find_earlier_test(session.composed, session.data.index.cases)
    if any(case.case_id in earlier_test_ids for case in test_cases):
        return _explain_reused_test_split(session)
    if num_trained_cases and test_cases:
        return _explain_exclusion_from_test(session, num_trained_cases, source)
    return []


def _explain_reused_test_split(session: Session) -> list[str]:
    """Print that the test split is reused. Return a note if it has under half of the patients of ``split.test``."""
    session.progress.say("split    the test patients are those of --weights; another split.seed draws them anew")
    num_tested = count_patients(session.data.splits["test"])
    num_patients = count_patients(session.data.index.cases)
    num_requested = session.config.split.test * num_patients
    if 2 * num_tested >= num_requested:
        return []
    return [f"Only {num_tested} of {num_patients} patients are tested, as in --weights. For more, change split.seed."]


def _explain_exclusion_from_test(session: Session, num_trained_cases: int, source: str) -> list[str]:
    """Print how many cases cannot be tested. Return a note if the others are too few for ``split.test``."""
    session.progress.say(f"split    {num_trained_cases} case(s) stay out of the test: {source} knows their patients")
    cases = session.data.index.cases
    test_cases = session.data.splits["test"]
    num_tested = count_patients(test_cases)
    num_patients = count_patients(cases)
    is_too_small = num_tested < round(session.config.split.test * num_patients)
    are_all_others_tested = len(test_cases) + num_trained_cases == len(cases)
    if not (is_too_small and are_all_others_tested):
        return []
    return [
        f"Only {num_tested} of {num_patients} patients are tested, as {source} was trained on the others. "
        "Add patients, or hold out more in the run that makes the weights (split.test)."
    ]


def count_patients(cases: Iterable[Case]) -> int:
    """Return the number of patients to whom these cases belong."""
    return len({case.group_id for case in cases})
