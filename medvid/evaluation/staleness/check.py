"""Check whether a stored result is still valid, or has become stale because its inputs have changed.

Resuming, ``cv``, ``compare`` and ``--test-data`` reuse the results that they find in their output folder. The caller
describes the inputs as they are now (`ResultInputs`), and `check_result` compares them with the settings and hashes
that were stored with the result. What a run has not recorded is not compared.

| stored result | depends on | after a change |
| --- | --- | --- |
| a run's weights | training settings, initial weights, data, code, the metric that selected them | an error |
| a run's scores | its weights, the metrics, the scoring settings, the test annotations | it is scored again |
| an evaluation on other data | the model, these data, the metrics | it is repeated in another folder |

For example, if ``cv`` is repeated after a test mask was corrected, the fold is only scored again. After a training
mask was corrected, the error reads "FOLDER was trained on different data: the masks of 1 case(s) have changed (…)".
The ``describe_…`` functions supply the part of such a sentence that follows the folder.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from medvid.evaluation.analysis.finished import read_settings
from medvid.evaluation.staleness.data import describe_changed_data, has_same_test_annotations
from medvid.evaluation.staleness.evaluations import can_reuse_evaluation_folder
from medvid.evaluation.staleness.inputs import ResultInputs
from medvid.evaluation.staleness.selection_metric import describe_changed_first_metric, find_selection_metric
from medvid.evaluation.staleness.training import describe_changed_training, describe_edited_code
from medvid.own.fingerprints.checking import find_changed_code
from medvid.own.stored_fingerprints import LAYOUT, CodeChange
from medvid.runs.records import IS_SCORING
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.resolved import ResolvedConfig
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, DataError
from medvid_core.runs.stored import StoredRun


def check_result(directory: Path, inputs: ResultInputs) -> bool:
    """Return whether the scores in a folder are still valid. If not, the stored weights can be scored again.

    Raises:
        ConfigError: the weights themselves are stale, because a setting, the initial weights or the code changed.
        DataError: the weights are stale because the data changed. Both messages name the first change found.
    """
    run = StoredRun(directory)
    if not run.is_run:
        return can_reuse_evaluation_folder(run, inputs)

    # Changes that make the weights stale raise an error.
    advice = inputs.advice or _advise_new_series(directory)
    if change := next(describe_changed_training(run, inputs), ""):
        raise ConfigError(f"{directory} {change} {advice}")
    if change := next(describe_changed_data(run, inputs), ""):
        raise DataError(f"{directory} {change} {advice}")
    code_edits = find_changed_code(run, inputs.is_resumed) if inputs.resolved else []
    _reject_edited_training_code(directory, run, inputs, code_edits, advice)
    changed_scoring = _find_changed_scoring(run, inputs)
    if "metrics" in changed_scoring and (change := describe_changed_first_metric(run, inputs)):
        raise ConfigError(f"{directory} {change} Or train again: {advice[0].lower()}{advice[1:]}")

    # The remaining changes make only the scores stale.
    was_scoring_interrupted = run.record.get(IS_SCORING)
    if code_edits or changed_scoring or was_scoring_interrupted:
        return False
    return inputs.data is None or has_same_test_annotations(run, inputs.data)


def _advise_new_series(directory: Path) -> str:
    """Return the advice for a stale run among the folds of ``cv`` or the seeds of ``compare``.

    ``compare`` has a folder for each row of its table. A run lies in ``ROW/seed0``, or in a fold's folder below that.
    """
    folders = (directory, directory.parent)
    seed_folder = next((folder for folder in folders if re.fullmatch(r"seed\d+", folder.name)), None)
    if seed_folder is None:
        return (
            f"Choose another {spell_option('out')}, "
            "or remove this run and all others from before the change to train them again."
        )
    return (
        f"Choose another {spell_option('out')}. Or keep the other rows: give this row a new name, "
        f"or remove {seed_folder.parent}."
    )


def _reject_edited_training_code(
    directory: Path, run: StoredRun, inputs: ResultInputs, code_edits: Sequence[CodeChange], advice: str
) -> None:
    """Raise a `ConfigError` for the first edit of the user's code that would have led to other weights."""
    for edit in code_edits:
        # An edited metric changes only the scores, unless it has selected the checkpoint.
        affects_weights = edit.kind != "metric" or edit.name == find_selection_metric(run, inputs)
        if not affects_weights:
            continue
        changes_architecture = edit.kind == "network" and edit.aspect == LAYOUT
        if inputs.is_resumed and changes_architecture:  # the checkpoint can no longer be loaded
            advice = "Undo the change, or start a new run."
        raise ConfigError(f"{directory} {describe_edited_code(edit.name)} Now {edit}. {advice}")


def _find_changed_scoring(run: StoredRun, inputs: ResultInputs) -> dict[str, Any]:
    """Return the changed scoring settings. A resumed run has none, since it scores its test cases again anyway."""
    if not inputs.resolved or inputs.is_resumed:
        return {}
    return list_changed_scoring(run, inputs.resolved)


def list_changed_scoring(run: StoredRun, resolved: ResolvedConfig) -> dict[str, Any]:
    """Return the scoring settings that differ from the run's, with their new values."""
    run_settings = read_settings(run.path)
    settings = resolved.settings
    return {key: settings[key] for key in SCORING_KEYS if run_settings[key] != settings[key]}
