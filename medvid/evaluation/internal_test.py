"""Compare an external test with the run's internal test, that is, the test split of its training data."""

import math
from collections.abc import Mapping
from typing import Any

from medvid.evaluation.plan import EvaluationPlan
from medvid.prediction.loading import LoadedModel
from medvid.runs.flaws import Flaw, collect_flaws, read_flaws
from medvid.settings.config_file import read_config_file
from medvid_core.models.loading import MODEL_FILE
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output


def compare_with_internal_test(
    plan: EvaluationPlan, loaded: LoadedModel, results: Mapping[str, float]
) -> dict[str, dict[str, float]]:
    """Return, for each comparable score, the run's internal result (key ``own``) and this one (key ``here``).

    For example: ``{"dice": {"own": 0.92, "here": 0.85}}``. It is empty if the two tests cannot be compared.
    """
    run = StoredRun(loaded.home)
    if plan.is_training_data or loaded.file.name != MODEL_FILE or not _is_scored_alike(plan, run):
        return {}
    internal_results = run.training_record.get("results") or {}
    comparison = {}
    for column, value in results.items():
        metric = column.split("/")[0]
        name = _find_internal_column(plan, column)
        has_both_values = internal_results.get(name) is not None and math.isfinite(value)
        if has_both_values and _find_units(internal_results, metric) == _find_units(results, metric):
            comparison[name] = {"own": internal_results[name], "here": value}
    return comparison


def _is_scored_alike(plan: EvaluationPlan, run: StoredRun) -> bool:
    """Return whether the run's test used the same resolution, prompts, pooling and kind of annotations."""
    record = run.training_record
    current_settings = plan.resolved.config.evaluate
    if record.get("split") != "test" or run.config_file is None or current_settings.map:
        return False
    run_settings = read_config_file(run.config_file)
    return (
        run_settings.get("evaluate.at", "source") == current_settings.at
        and run_settings.get("evaluate.prompt", "none") == current_settings.prompt
        and (record.get("studies") or {}).get("pool") == plan.info.pooling.get("pool")
        and (Flaw.MODEL_LABELLED in read_flaws(record)) == (Flaw.MODEL_LABELLED in collect_flaws(plan.notes))
    )


def _find_internal_column(plan: EvaluationPlan, column: str) -> str:
    """Return the column's name in the run's results, or "" if it has none, as for a mean over only some structures."""
    if [output.classes for output in plan.outputs] == [output.classes for output in plan.info.outputs]:
        return column
    if (masks := find_mask_output(plan.outputs)) is None:
        return ""
    if len(masks.classes) == 1:  # if only lv is scored here, "dice" corresponds to the run's "dice/lv"
        return f"{column}/{masks.classes[0]}"
    return column if column.partition("/")[2] in masks.classes[1:] else ""


def _find_units(results: Mapping[str, Any], metric: str) -> set[str]:
    """Return the units in which a metric is given: ``hd95/mm`` among the results means ``mm``."""
    return {name.split("/")[-1] for name in results if name.startswith(f"{metric}/")} & {"mm", "pixels"}
