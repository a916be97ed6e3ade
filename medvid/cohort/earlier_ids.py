"""Find the ids that a stored run shows in the clear, although the current version would pseudonymise them.

The run's splits, checkpoints and data fingerprint contain these ids. It therefore keeps using them, and so do the other
runs of its cross-validation or comparison.
"""

from collections.abc import Sequence

from medvid.cohort.memory import CaseMemory
from medvid.cohort.pseudonyms import is_pseudonym, pseudonyms
from medvid.runs.records import read_identities
from medvid_core.data.cases import Index
from medvid_core.runs.stored import StoredRun


def find_shown_ids(index: Index, runs: Sequence[StoredRun]) -> frozenset[str]:
    """Return the pseudonyms in an index whose cases or patients the runs have stored under their original ids."""
    run = next((run for run in runs if (run / run.IDENTITIES).is_file()), None)  # they all have the same ids
    pseudonymised_cases = [case for case in index.cases if is_pseudonym(case.group_id)] if run else []
    if run is None or not (index.paths or pseudonymised_cases):
        return frozenset()
    memory = CaseMemory.from_dict(read_identities(run))
    dataset = run.training_record.get("dataset") or {}
    case_ids = {*memory.cases, *dataset.get("skipped", ()), *dataset.get("shared", ())}
    shown_ids = index.paths.keys() & pseudonyms("patient", (name for name in case_ids if not is_pseudonym(name)))
    # A run stores the hash of the pseudonym of a patient's id, whether or not that id is a pseudonym itself.
    stored_hashes = {case.patient for case in memory.cases.values()}
    hashes = memory.hash_texts(case.group_id for case in pseudonymised_cases)
    for case, hashed in zip(pseudonymised_cases, hashes, strict=True):
        if hashed in stored_hashes and memory.key:
            shown_ids.update((case.group_id, case.listed_group))
    return frozenset(shown_ids - {""})
