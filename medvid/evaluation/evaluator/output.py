"""The output folder of an evaluation: its default name, whether it is free, and writing the results into it.

A folder that still has the cache of scored cases, `ROW_CACHE_FOLDER`, holds an interrupted evaluation.
"""

import itertools
from collections.abc import Callable
from pathlib import Path

from accelerate import Accelerator

from medvid.evaluation.cache import FOLDER as ROW_CACHE_FOLDER
from medvid.evaluation.cache import remove_row_cache
from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.scored import Scored
from medvid.evaluation.tables import write_tables
from medvid.prediction.loading import LoadedModel
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, read_flaws
from medvid.system.abandoned import is_empty
from medvid_core.caller import spell_option
from medvid_core.errors import DataError
from medvid_core.models.loading import MODEL_FILE
from medvid_core.observers import Observers
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun


def make_folder_name(plan: EvaluationPlan, loaded: LoadedModel, precision: str) -> str:
    """Return the default name of the output folder, such as ``evaluation-camus-test``.

    The data's folder, the file name of a calibrated model and ``bf16`` are added where they apply.
    """
    config = plan.resolved.config
    dataset = config.dataset.name.replace("/", "-")
    name_parts = ["evaluation", dataset]
    if config.data_root:
        root = Path(config.data_root)
        location = [root.parent.name, root.stem] if root.is_file() else [root.name]
        name_parts += [word for word in location if word != dataset]
    name_parts.append(plan.split)
    if plan.info.calibration and loaded.file.name != MODEL_FILE:
        name_parts.append(loaded.file.stem)
    if precision == "bf16":
        name_parts.append(precision)
    return "-".join(name_parts)


def find_free_folder(default_folder: Path) -> Path:
    """Return the first of ``NAME``, ``NAME-1``, … that holds no evaluation or only an interrupted one."""
    numbered_folders = (default_folder.with_name(f"{default_folder.name}-{number}") for number in itertools.count(1))
    folders = itertools.chain([default_folder], numbered_folders)
    return next(folder for folder in folders if _is_interrupted(folder) or not StoredRun(folder).kind)


def require_free(folder: Path) -> None:
    """Check that an output folder is empty or holds an interrupted evaluation.

    Raises:
        DataError: it holds anything else.
    """
    if _is_interrupted(folder):  # the tables may be written already, but not the report
        return
    if (folder / StoredRun.SUMMARY).exists() or (folder / StoredRun.CASES).exists():
        raise DataError(f"{folder} already holds an evaluation. Choose another {spell_option('out')}.")
    if not is_empty(folder):
        raise DataError(f"{folder} is not empty. Choose another {spell_option('out')}.")


def _is_interrupted(folder: Path) -> bool:
    return (folder / ROW_CACHE_FOLDER).exists()


def write_results(
    scored: Scored, accelerator: Accelerator, show: Callable[[Scored], None], is_step: bool = False
) -> None:
    """In the main process, write the tables, summary and report, print the results, and notify the plugins.

    Args:
        scored: the result.
        accelerator: the processes.
        show: writes the HTML report.
        is_step: whether the caller combines several evaluations. If so, no scores are printed, and the cache is kept.
    """
    if not accelerator.is_main_process:
        return
    write_tables(scored.folder, scored.rows, scored.scorer.outputs)
    scored.write_summary()
    summary = scored.record["results"]
    width = max(28, *map(len, summary))
    if not is_step:
        for name, value in summary.items():
            scored.progress.say(f"{name:<{width}} {value:.4f}", "script", stdout=True)
    if Flaw.MODEL_LABELLED in read_flaws(scored.record):
        scored.progress.say(f"caution  {MODEL_LABELLED_NOTE}", stdout=True)  # on the same stream as the scores
    show(scored)
    Observers(registry()).notify("medvid_scored", scored=scored)
    if not is_step:
        remove_row_cache(scored.folder)  # done last, so that an interrupted command can resume up to this point
    scored.progress.say(f"wrote    {scored.folder}", "script")
