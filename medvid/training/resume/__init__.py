"""Resume a run on the same cases in the same order, even if the data have changed since it stopped.

`ResumeState.read` reads what the run recorded, once, into typed values. The set-up then takes these steps in this
order. Each restores what it can, and raises an error for changes that it cannot undo.

    index.restore_index              the cases get the ids and patients that they had then
    ResumeState.check_unchanged      rejects changes of the data or the code that would invalidate the result
    ResumeState.restore_model_info   the model gets the outputs and statistics that it had then
    splits.restore_unlabelled        the unlabelled videos get their order
    splits.restore_splits            the training cases get their order, with a placeholder for each missing one
    ResumeState.check_items          rejects cases whose number of clips has changed
"""

from medvid.training.resume.splits import read_absent  # placeholders name their reader by this package
from medvid.training.resume.state import ResumeState

__all__ = ["ResumeState", "read_absent"]
