"""The hooks a plugin may implement: providers return specs, observers watch a run, reports show results.

Providers are called one plugin at a time, so that every spec has an owner and one failure costs one plugin. Observers
are called on the main process only; they must not change anything; one that raises is reported once and dropped. If a
report fails, so does the command: the report is what the user is waiting for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import pluggy

from medvid_core.specs import (
    BaselineSpec,
    CommandSpec,
    DatasetSpec,
    LossSpec,
    MetricSpec,
    ModelSpec,
    OutputSpec,
    PoolingSpec,
    PreprocessorSpec,
    ReaderSpec,
    TaskSpec,
    TrackerSpec,
    WriterSpec,
)

if TYPE_CHECKING:
    from argparse import Namespace
    from contextlib import AbstractContextManager

    from accelerate import Accelerator

    from medvid_core.config.resolved import Composed
    from medvid_core.config.settings import ClipConfig, RunConfig
    from medvid_core.data.box import Box
    from medvid_core.data.cases import Case, Index
    from medvid_core.data.loader import FrameCache
    from medvid_core.evaluation.matching import Matching
    from medvid_core.evaluation.scored import Scored
    from medvid_core.inference.results import Predicted
    from medvid_core.metrics.base import ScoredCase
    from medvid_core.models.info import Calibration, ModelInfo
    from medvid_core.plan import Plan, PlanRequest
    from medvid_core.runs.record import Run
    from medvid_core.training.session import Session, Strategy

__all__ = ["hookimpl"]

PROJECT = "medvid"
hookspec = pluggy.HookspecMarker(PROJECT)
hookimpl = pluggy.HookimplMarker(PROJECT)


@hookspec
def medvid_models() -> Iterable[ModelSpec]:
    """Return the models this plugin offers."""
    raise NotImplementedError


@hookspec
def medvid_datasets() -> Iterable[DatasetSpec]:
    """Return the data sets this plugin can read."""
    raise NotImplementedError


@hookspec
def medvid_losses() -> Iterable[LossSpec]:
    """Return the losses this plugin offers."""
    raise NotImplementedError


@hookspec
def medvid_metrics() -> Iterable[MetricSpec]:
    """Return the metrics this plugin offers."""
    raise NotImplementedError


@hookspec
def medvid_preprocessors() -> Iterable[PreprocessorSpec]:
    """Return the preprocessors this plugin offers."""
    raise NotImplementedError


@hookspec
def medvid_tasks() -> Iterable[TaskSpec]:
    """Return the tasks this plugin adds."""
    raise NotImplementedError


@hookspec
def medvid_readers() -> Iterable[ReaderSpec]:
    """Return the formats of video files this plugin reads."""
    raise NotImplementedError


@hookspec
def medvid_writers() -> Iterable[WriterSpec]:
    """Return the formats in which this plugin writes predictions."""
    raise NotImplementedError


@hookspec
def medvid_commands() -> Iterable[CommandSpec]:
    """Return the commands this plugin adds to ``medvid-run``."""
    raise NotImplementedError


@hookspec
def medvid_trackers() -> Iterable[TrackerSpec]:
    """Return the experiment trackers this plugin offers."""
    raise NotImplementedError


@hookspec
def medvid_poolings() -> Iterable[PoolingSpec]:
    """Return this plugin's ways to make one answer of the videos of a study."""
    raise NotImplementedError


@hookspec
def medvid_baselines() -> Iterable[BaselineSpec]:
    """Return the trivial baselines that this plugin compares models with."""
    raise NotImplementedError


@hookspec(firstresult=True)
def medvid_match(outputs: Sequence[OutputSpec], index: Index, composed: Composed) -> Matching | None:
    """Say how ``evaluate`` compares a model's ``outputs`` with other data; None if there is nothing to convert.

    ``index`` holds the cases to score. Every process calls it, and the first answer counts. Raise a `ConfigError` if
    the two cannot be compared.
    """


@hookspec(firstresult=True)
def medvid_plan(request: PlanRequest) -> Plan | None:
    """Choose the settings of ``preset=auto``. Every process calls it, and all must get the same plan."""


@hookspec(firstresult=True)
def medvid_crop(case: Case, clip: ClipConfig) -> Box | None:
    """Return the rectangle to which all frames of a video are cropped, or None to leave that to other plugins.

    It is asked only if ``clip.fan_crop`` is not ``none``, and medvid itself answers last, with the ultrasound sector.
    It is called for every clip, from any thread or loader worker. The answer may depend only on the case and on
    ``clip.fan_crop``, because reports and caches must find the same rectangle.
    """


@hookspec(firstresult=True)
def medvid_strategy(session: Session) -> Strategy | None:
    """Say how the processes train the session's network; None for the usual way. The first answer counts."""


@hookspec(firstresult=True)
def medvid_frame_caches(
    config: RunConfig,
    training: Sequence[Case],
    validation: Sequence[Case],
    epochs: float,
    accelerator: Accelerator | None,
    say: Callable[[str], None],
) -> AbstractContextManager[tuple[FrameCache, FrameCache] | None] | None:
    """Return a context in which the decoded frames of training and of validation are kept. The first answer counts.

    ``epochs`` are those yet to come. All processes of the ``accelerator`` enter the context together; without one, this
    process is alone. The context gives None if nothing is kept.
    """


@hookspec(firstresult=True)
def medvid_calibration(session: Session, cases: Sequence[ScoredCase]) -> Sequence[Calibration] | None:
    """Fit what ``train.calibrate`` asks for to the validation ``cases``, in every process. The first answer counts."""


@hookspec(firstresult=True)
def medvid_pictures(model: ModelInfo, videos: Sequence[Case]) -> Mapping[str, Any] | None:
    """Summarise the training ``videos`` as `ModelInfo.pictures`, in every process. The first answer counts.

    The summary is published with the model: it must be plain data from which no patient can be recognised.
    """


@hookspec(firstresult=True)
def medvid_unlike(model: ModelInfo, video: Case) -> Sequence[str] | None:
    """Name the aspects, such as ``colour``, in which a video is unlike `ModelInfo.pictures`.

    None if the summary is another plugin's. The first answer counts.
    """


@hookspec
def medvid_around_command(arguments: Namespace) -> AbstractContextManager[object] | None:
    """Return a context in which every process runs a command; it may raise a `MedvidError`.

    It also surrounds ``medvid.train`` and ``medvid.evaluate``; ``arguments.from_python`` is then set.
    """


@hookspec
def medvid_run_started(run: Run, cases: Sequence[Case], clip: ClipConfig) -> None:
    """Observe the start of a run, after its directory was made.

    ``cases`` are those of all parts; ``clip`` says how clips are cut from them.
    """


@hookspec
def medvid_step_ended(run: Run, step: int, values: Mapping[str, float]) -> None:
    """Observe an optimiser step that has ended; ``values`` holds the loss, its parts and the learning rate."""


@hookspec
def medvid_evaluated(
    run: Run, step: int, final: bool, rows: Sequence[Mapping[str, Any]], summary: Mapping[str, float]
) -> None:
    """Observe an evaluation, one row per case: of validation cases, or the ``final`` one of the best weights."""


@hookspec
def medvid_checkpoint_saved(run: Run, path: Path) -> None:
    """Observe a checkpoint that has been written completely."""


@hookspec
def medvid_run_ended(run: Run, status: Literal["done", "stopped", "failed"]) -> None:
    """Observe the end of a run; if ``status`` is ``done``, its result is written, even if a report failed."""


@hookspec
def medvid_scored(scored: Scored) -> None:
    """Show the result of a scored model, at the end of a run or by ``evaluate``; its tables are written already."""


@hookspec
def medvid_predicted(predicted: Predicted) -> None:
    """Show the predictions for one case, in the process that made them; masks and tables are written already."""
