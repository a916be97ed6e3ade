"""The command ``evaluate``: score a trained model on a data set, independently of its training.

`score_model` takes these steps:

1. Plan: read the data, exclude patients that the model has seen, and match the classes (`plan_evaluation`).
2. Predict and score each case (``scoring``). Finished cases are cached, so an interrupted command resumes.
3. Look for problems, such as images that are out of distribution, and score trivial baselines for comparison.
4. Write the results to a new folder beside the model (``output``)::

    evaluation-camus-test/
        cases.csv         one row of scores per case
        summary.json      the "record": the settings, the scores over all cases, the baselines and the notes
        evaluation.html   the report
        stated/           only if the data list reference values

A reference value is a number that comes with the data, such as the ejection fraction of a clinical report. A second
evaluation compares these values with what is measured on the predicted masks. If the data have nothing else to score,
that comparison is the only evaluation, and is written to the folder itself (``reference_comparison``).

With several processes, each runs all of this on its shard of the cases, and only the main process writes results.
"""

import functools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from accelerate import Accelerator

from medvid.cohort.index import check_processes_have_same_data
from medvid.cohort.pseudonyms import write_paths
from medvid.evaluation.config import check_settings
from medvid.evaluation.evaluator.output import find_free_folder, make_folder_name, require_free, write_results
from medvid.evaluation.evaluator.preparation import Evaluation
from medvid.evaluation.evaluator.reference_comparison import add_reference_comparison, fall_back_to_reference_values
from medvid.evaluation.evaluator.scoring import run_evaluation
from medvid.evaluation.plan import EvaluationPlan, plan_evaluation
from medvid.evaluation.scored import Scored
from medvid.prediction.predictor import Predictor
from medvid.system.console import keep_log, open_console
from medvid.system.folder import broadcast_from_main, reserve_folder
from medvid_core.caller import spell_invocation
from medvid_core.errors import ConfigError, DataError, StoppedError


@open_console("evaluate")
def score_model(
    run_or_file: Path,
    data: str | None,
    split: str | None,
    out: Path | None,
    settings: Sequence[str],
    show: Callable[[Scored], None],
    by: Sequence[str] = (),
    numbered: bool = False,
    precision: str = "float32",
    is_step: bool = False,
) -> Scored:
    """Score a model and write ``cases.csv`` and ``summary.json``.

    Args:
        run_or_file: a run directory, a model file, or the folder of a cross-validation, to score the mean over its
            models.
        data: the data set, as given to ``--data``; None for the data that the model was trained with.
        split: ``train``, ``val``, ``test`` or ``all``; None for ``test`` if the run or the data define a test split,
            else ``all``.
        out: where to write; None for a folder beside the model.
        settings: ``key=value`` overrides of the run's settings. `config.OVERRIDABLE_SETTINGS` lists the allowed keys.
        show: writes the HTML report of a result, after its tables are written.
        by: columns by which the result is also broken down, written as ``by_<column>.csv``.
        numbered: whether to take ``NAME-1``, ``NAME-2``, … if the folder beside the model holds an evaluation.
        precision: see `Predictor.load`.
        is_step: whether this is one of several evaluations that the caller combines. The caller must then call
            `remove_row_cache` after writing the combined result.

    Raises:
        ConfigError: a model file without its run needs ``data``; or model and data have no common class; or a
            setting that cannot be changed after training; or a column of ``by`` that no case has.
        DataError: the folder to write to is not empty, or in use; or there is no case to score.
    """
    check_settings(settings)
    predictor = Predictor.load(run_or_file, progress=True, precision=precision)
    accelerator = predictor.accelerator
    loaded = predictor.stored
    make_plan = functools.partial(plan_evaluation, loaded, data, split, settings, by)
    evaluation = _choose_evaluation(make_plan, predictor)
    plan = evaluation.plan
    check_processes_have_same_data(accelerator, plan.index.cases)

    default_folder = loaded.home / make_folder_name(plan, loaded, precision)
    if numbered and out is None:
        out = broadcast_from_main(accelerator, lambda: find_free_folder(default_folder))
    with reserve_folder(accelerator, out or default_folder, check=require_free) as folder:
        try:
            scored = run_evaluation(evaluation, predictor, folder)
            with _open_log(folder, accelerator):
                if plan.index.paths and accelerator.is_main_process:
                    message = write_paths(folder, plan.index.paths)  # which file each pseudonym stands for
                    scored.progress.say(message)
                if not evaluation.is_reference_comparison:
                    add_reference_comparison(scored, plan, make_plan, predictor, show)
                write_results(scored, accelerator, show, is_step)
        except KeyboardInterrupt as error:
            raise StoppedError(
                f"Stopped. The scored cases are kept, and the same {spell_invocation()} resumes from there."
            ) from error
    return scored


def _choose_evaluation(make_plan: Callable[..., EvaluationPlan], predictor: Predictor) -> Evaluation:
    """Plan to score the model's outputs or, if the data do not allow that, to compare with their reference values.

    ``make_plan`` is `plan_evaluation` with the command's arguments. If neither is possible, its error is raised.
    """
    try:
        return Evaluation(make_plan(), predictor.stored.model)
    except ConfigError, DataError:
        comparison = fall_back_to_reference_values(make_plan, predictor)
        if comparison is None:
            raise
        return comparison


def _open_log(folder: Path, accelerator: Accelerator) -> AbstractContextManager[None]:
    """Write the log of an evaluation, unless it is only a step of another command."""
    with open_console("evaluate") as printer:
        if accelerator.is_main_process and not printer.makes_several_runs:
            return keep_log(folder)
        return nullcontext()
