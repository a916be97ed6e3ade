"""The hooks through which a plugin takes part in medvid.

A plugin is a module that an entry point in the group ``medvid.plugins`` names. It sets ``MEDVID_PLUGIN_API`` to the
lowest version that has all it uses, and defines any of the functions below, each marked with `hookimpl`. A function may
leave out arguments that it does not need.

Most plugins need only `medvid_datasets`, `medvid_models`, `medvid_losses` or `medvid_metrics`. These are of the first
of four kinds of hooks:

1. *Providers* return specs (`medvid_core.specs`). If one fails, only its own plugin is affected.
2. *Deciders* return a result for their arguments. The first that is not None is used; `medvid_measure` uses all.
3. *Observers* watch a run from the main process, and must not change anything. One that raises an error is reported
   once, and not called again.
4. *Reports* show results, after medvid's own. If one fails, so does the command: the user is waiting for it.

Where a type is defined in a package that depends on this one, the annotation is ``Any`` and the docstring names it.
"""

# mypy: disable-error-code="empty-body"

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal

import pluggy

from medvid_core import specs

if TYPE_CHECKING:  # they import NumPy, which `medvid-run --help` does without
    from medvid_core.cases import Case
    from medvid_core.measurements import Measurements

PROJECT = "medvid"
hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)


# -- 1. Providers ------------------------------------------------------------------------------------------------------


@hookspec
def medvid_datasets() -> Iterable[specs.DatasetSpec]:
    """Return the data sets this plugin can read."""


@hookspec
def medvid_models() -> Iterable[specs.ModelSpec]:
    """Return the models this plugin offers."""


@hookspec
def medvid_losses() -> Iterable[specs.LossSpec]:
    """Return the losses this plugin offers."""


@hookspec
def medvid_metrics() -> Iterable[specs.MetricSpec]:
    """Return the metrics this plugin offers."""


@hookspec
def medvid_preprocessors() -> Iterable[specs.PreprocessorSpec]:
    """Return the preprocessors this plugin offers."""


@hookspec
def medvid_tasks() -> Iterable[specs.TaskSpec]:
    """Return the tasks this plugin adds."""


@hookspec
def medvid_readers() -> Iterable[specs.ReaderSpec]:
    """Return the formats of video files this plugin reads."""


@hookspec
def medvid_writers() -> Iterable[specs.WriterSpec]:
    """Return the formats in which this plugin writes predictions."""


@hookspec
def medvid_commands() -> Iterable[specs.CommandSpec]:
    """Return the commands this plugin adds to ``medvid-run``."""


@hookspec
def medvid_trackers() -> Iterable[specs.TrackerSpec]:
    """Return the experiment trackers this plugin offers."""


@hookspec
def medvid_poolings() -> Iterable[specs.PoolingSpec]:
    """Return this plugin's ways to pool the predictions for the videos of a study."""


@hookspec
def medvid_baselines() -> Iterable[specs.BaselineSpec]:
    """Return the trivial baselines that this plugin compares models with."""


# -- 2. Deciders -------------------------------------------------------------------------------------------------------


@hookspec(firstresult=True)
def medvid_unlisted(kind: str, name: str) -> specs.Spec | None:
    """Return the spec for a name that no plugin lists, such as one of a family of models that is too large to list.

    It is called whenever such a name is looked up. ``kind`` is ``model``, for example.
    """


@hookspec(firstresult=True)
def medvid_method(session: Any) -> Any:
    """Return a `TrainingMethod`, which chooses clips and changes batches, or None for the usual training.

    ``session`` holds the run's ``config``, ``data``, ``training_cases``, ``batches`` and ``network``.

    It is called in every process before training, and may also be called for a plan's trial steps.
    """


@hookspec
def medvid_measure(masks: Any) -> Measurements | None:
    """Measure the `PredictedMasks` of a video. The results of all plugins are added to medvid's own measurements.

    It is called in prediction, once all masks of a video are known.
    """


# -- 3. Observers ------------------------------------------------------------------------------------------------------


@hookspec
def medvid_run_started(run: Any, cases: Sequence[Case], clip: Any) -> None:
    """Observe the start of a `Run`.

    ``cases`` holds the training, validation and test cases, and ``clip`` is the `ClipConfig` that cuts them.

    It is called once the run's folder is made, and again when the run resumes.
    """


@hookspec
def medvid_step_ended(run: Any, step: int, values: Mapping[str, float]) -> None:
    """Observe the loss, its terms and the learning rate, which ``values`` holds.

    It is called once for each optimiser step. On a GPU, up to two further steps may have begun by then.
    """


@hookspec
def medvid_evaluated(
    run: Any, step: int, final: bool, rows: Sequence[Mapping[str, Any]], summary: Mapping[str, float]
) -> None:
    """Observe the scores of each case in ``rows``, and those over all cases in ``summary``.

    It is called after each validation and, with ``final`` true, after the scoring at the end of the run.
    """


@hookspec
def medvid_run_ended(run: Any, status: Literal["done", "stopped", "failed"]) -> None:
    """Observe the end of a run; if ``status`` is ``done``, its result is written, even if a report failed.

    It is called last, also after an error or a request to stop.
    """


# -- 4. Reports --------------------------------------------------------------------------------------------------------


@hookspec
def medvid_scored(scored: Any) -> None:
    """Show the scores of a model, given as a `Scored`. Its tables are already written.

    It is called in the main process, at the end of a run or of ``evaluate``.
    """


@hookspec
def medvid_predicted(predicted: Any) -> None:
    """Show the predictions for one case, given as a `Predicted`. Masks and tables are already written.

    It is called for each case, in the process that predicted it.
    """
