"""Statements for a reporting checklist, derived from the stored records of a run and its evaluations.

Journals ask for checklists such as CLAIM and TRIPOD. `medvid_standard.tools.checklist.items` lists their items, each
with the keys of `DESCRIBERS` that answer it. A describer yields pairs of a sentence and the file that supports it, such
as ``("Disjoint by patient", StoredRun.IDENTITIES)``, or nothing if the records do not cover its topic.

Checklists get published, so no sentence may contain a path or a case id.
"""

from collections.abc import Callable

from medvid_standard.tools.checklist.facts import dataset, model, results, subgroups
from medvid_standard.tools.checklist.facts.formatting import Facts
from medvid_standard.tools.checklist.records import RunEvidence

DESCRIBERS: dict[str, Callable[[RunEvidence], Facts]] = {
    "sources": dataset.describe_sources,
    "files": dataset.describe_files,
    "skipped": dataset.describe_skipped,
    "missing": dataset.describe_missing,
    "subsets": dataset.describe_subsets,
    "preprocessing": dataset.describe_preprocessing,
    "split": dataset.describe_split,
    "counts": dataset.describe_counts,
    "disjoint": dataset.describe_disjoint,
    "model": model.describe_model,
    "outputs": model.describe_outputs,
    "windows": model.describe_windows,
    "pooling": model.describe_pooling,
    "software": model.describe_software,
    "initial_weights": model.describe_initial_weights,
    "training": model.describe_training,
    "selection": model.describe_selection,
    "ensemble": model.describe_ensemble,
    "imbalance": model.describe_imbalance,
    "calibration": model.describe_calibration,
    "thresholds": model.describe_thresholds,
    "metrics": results.describe_metrics,
    "uncertainty": results.describe_uncertainty,
    "internal_test": results.describe_internal_test,
    "results": results.describe_results,
    "other_results": results.describe_other_results,
    "all_results": results.describe_all_results,
    "mapping": results.describe_mapping,
    "reliability": results.describe_reliability,
    "calibration_results": results.describe_calibration_results,
    "operating_points": results.describe_operating_points,
    "failures": results.describe_failures,
    "characteristics": subgroups.describe_characteristics,
    "populations": subgroups.describe_populations,
    "subgroups": subgroups.describe_subgroups,
    "site_results": subgroups.describe_site_results,
    "site_method": subgroups.describe_site_method,
}
