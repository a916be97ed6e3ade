"""Keep track of the training cases that cannot be read.

Their clips keep their places in the epoch and are dropped after loading, so that the order of the others stays.
"""

from collections.abc import Sequence

from medvid_core.cases import Batch
from medvid_core.errors import DataError
from medvid_core.training.trainer import Trainer

Change = tuple[str, str, bool]
"""The id of a case; why it cannot be read, or nothing if it can be read again; and whether that reason may pass."""


def list_changes(trainer: Trainer, micro_batches: Sequence[Batch]) -> list[Change]:
    """Return the cases in these batches that have newly failed, and those that are available again."""
    state = trainer.state
    changes = []
    for batch in micro_batches:
        may_pass = batch.get("is_unavailable", [False] * len(batch["case_id"]))
        for case_id, problem, is_unavailable in zip(batch["case_id"], batch["problem"], may_pass, strict=True):
            has_failed = problem and case_id not in state.damaged
            if has_failed or (case_id in state.unavailable and not is_unavailable):
                changes.append((case_id, DataError.conceal(problem), is_unavailable))  # a worker has not
    return changes


def record_changes(trainer: Trainer, own: Sequence[Change]) -> None:
    """Record the changes that any process has found.

    Raises:
        DataError: no training case is left.
    """
    state = trainer.state
    step = trainer.state.step + 1
    changes = sorted(change for found in trainer.accelerator.gather_objects(own) for change in found)
    for case_id, problem, may_pass in {change[0]: change for change in changes}.values():
        others = tuple(each for each in state.unavailable if each != case_id)
        state.unavailable = (*others, case_id) if may_pass else others
        if problem:
            state.damaged[case_id] = problem
            until = ", until it can be read" if may_pass else ""
            trainer.note(f"left out {case_id} from step {step} on{until}: {problem}")
        else:
            del state.damaged[case_id]
            trainer.note(f"{case_id} can be read again, and is trained on from step {step} on")
    trainer.run.add_damaged(state.damaged, readable=[case_id for case_id, _, _ in changes])
    if all(trainer.dataset.cases[item.case].case_id in state.damaged for item in trainer.dataset.items):
        raise DataError(f"No training case can be read. The last error: {changes[-1][1]}")
