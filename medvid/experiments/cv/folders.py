"""The folders of a cross-validation's runs, within its output folder.

::

    fold0/, fold1/, ...       the run of each fold
    grid/POINT/fold0/, ...    instead of these in a grid search, for each combination of hyperparameters
    final/                    the model that is trained on all cases
"""

from pathlib import Path

from medvid_core.runs.stored import StoredRun

FINAL = "final"
"""Folder of the model trained on all cases."""


def get_default_cv_folder(model: str, dataset: str) -> Path:
    """Return the output folder of a cross-validation for which ``--out`` is not given."""
    return Path("runs") / f"cv-{model}-{dataset}"


def find_fold_runs(out: Path) -> list[StoredRun]:
    """Return the runs of folds that have started in the folder of a cross-validation."""
    return [*StoredRun.find(out, "fold*"), *StoredRun.find(out, "grid/*/fold*")]
