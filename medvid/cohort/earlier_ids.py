"""Find the ids that a stored run shows as they are, although they would get pseudonyms today.

Its splits, its checkpoints and the fingerprint of its data hold these ids. So it goes on with them, and so do the other
runs of its cross-validation or comparison.
"""

from collections.abc import Sequence

from medvid.cohort.memory import Memory
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid.runs.records import read_identities
from medvid_core.data.cases import Index
from medvid_core.runs.stored import StoredRun


def find_shown_ids(index: Index, runs: Sequence[StoredRun]) -> frozenset[str]:
    """Return the pseudonyms in an index that stand for cases and patients which some runs know by their given ids."""
    run = next((run for run in runs if (run / run.IDENTITIES).is_file()), None)  # they all have the same ids
    concealed_patients = [case for case in index.cases if is_pseudonym(case.group_id)] if run else []
    if run is None or not (index.paths or concealed_patients):
        return frozenset()
    memory = Memory.from_dict(read_identities(run))
    dataset = run.training_record.get("dataset") or {}
    case_ids = {*memory.cases, *dataset.get("skipped", ()), *dataset.get("shared", ())}
    shown = index.paths.keys() & pseudonyms("patient", (name for name in case_ids if not is_pseudonym(name)))
    # A run remembers the hash of the pseudonym of a patient's id, whether or not that id is a pseudonym itself.
    remembered = {case.patient for case in memory.cases.values()}
    hashes = memory.hash_texts(case.group_id for case in concealed_patients)
    for case, hashed in zip(concealed_patients, hashes, strict=True):
        if hashed in remembered and memory.key:
            shown.update((case.group_id, case.listed_group))
    return frozenset(shown - {""})
