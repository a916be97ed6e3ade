"""Keep track of the training cases that cannot be read.

Their clips are still sampled, and are dropped after loading, so that the order of the other clips does not change.

`TrainingState.damaged` lists every case that has failed. Most are excluded for the rest of the run. If the file system
was at fault, the case is also listed in ``unavailable``, and is trained on again as soon as one of its clips loads.

`medvid_core.training.counting` calls both functions here, so that all processes of a run keep the same lists.
"""

from collections.abc import Sequence

from medvid_core.cases import Batch
from medvid_core.errors import DataError
from medvid_core.training.trainer import Trainer

ReadabilityChange = tuple[str, str, bool]
"""The id of a case; why it cannot be read (empty if it is readable again); and whether the failure may be temporary."""


def list_readability_changes(trainer: Trainer, micro_batches: Sequence[Batch]) -> list[ReadabilityChange]:
    """Return the cases in these batches that have newly failed, and those that are available again."""
    state = trainer.state
    changes = []
    for batch in micro_batches:
        unavailable_flags = batch.get("is_unavailable", [False] * len(batch["case_id"]))
        for case_id, problem, is_unavailable in zip(batch["case_id"], batch["problem"], unavailable_flags, strict=True):
            has_newly_failed = problem and case_id not in state.damaged
            # This includes a case whose file can be reached again but turns out to be damaged: `problem` then says so.
            is_available_again = case_id in state.unavailable and not is_unavailable
            if has_newly_failed or is_available_again:
                # Loader workers do not pseudonymise their messages, so that is done here.
                changes.append((case_id, DataError.conceal(problem), is_unavailable))
    return changes


def record_readability_changes(trainer: Trainer, local_changes: Sequence[ReadabilityChange]) -> None:
    """Gather the changes from all processes, and record them in the trainer's state and the run's notes.

    Raises:
        DataError: no training case is left.
    """
    state = trainer.state
    step = trainer.state.step + 1
    changes_by_process = trainer.accelerator.gather_objects(local_changes)
    changes = sorted(change for process_changes in changes_by_process for change in process_changes)
    # A case may occur in several clips. Since the changes are sorted, all processes keep the same one for it.
    last_change_by_case = {change[0]: change for change in changes}
    for case_id, problem, is_temporary in last_change_by_case.values():
        other_ids = tuple(other_id for other_id in state.unavailable if other_id != case_id)
        state.unavailable = (*other_ids, case_id) if is_temporary else other_ids
        if problem:
            state.damaged[case_id] = problem
            until = ", until it can be read" if is_temporary else ""
            trainer.note(f"The case {case_id} is excluded from step {step} on{until}: {problem}")
        else:
            del state.damaged[case_id]
            trainer.note(f"The case {case_id} can be read again, and is trained on from step {step} on.")
    trainer.run.add_damaged(state.damaged, readable=[case_id for case_id, _, _ in changes])
    if all(trainer.dataset.cases[item.case].case_id in state.damaged for item in trainer.dataset.items):
        raise DataError(f"No training case can be read. The last error: {changes[-1][1]}")
