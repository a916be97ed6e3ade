"""Preprocess and cache the videos of a data set before training (``medvid-run preprocess``).

A model's preprocessing is a sequence of steps. The leading ones may only *measure* a video; the others compute
*streams*, the inputs of the network, such as optical flow. Without a preset, training chooses the network from the data
(its *plan*), so only the measuring steps can be run beforehand.

An `Index` lists the ``cases`` of a data set, the ``outputs`` that they are labelled for, and the ``skipped`` cases.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path

from medvid.cohort.index import check_processes_have_same_data, find_loose_videos, index_data
from medvid.cohort.preparation import Preparation, PreparedCases, plan_preparation, prepare_index
from medvid.cohort.pseudonymisation import pseudonymise_index
from medvid.cohort.pseudonyms import write_paths
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import describe_failures
from medvid.planning.options import choose_from_videos, list_downloads
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.plugins import registry
from medvid_core.specs import PreprocessorSpec, resolve
from medvid_standard.datasets.layouts.unlabelled import has_no_layout
from medvid_standard.prepare import Staged
from medvid_standard.tools.preprocess.measurements import write_measurements

_PLACEHOLDER_DATASET = "echo-phantom"
"""Resolving the settings needs a data set, so this one stands in for videos without annotation.

The synthetic data set of the model itself would not do: its defaults do not suit other videos.
"""


@dataclass(frozen=True)
class _UnlabelledVideos:
    """A video, or a folder of videos, without annotation, and the ``dataset.`` overrides that say how to read it."""

    path: Path
    overrides: Sequence[str]


def prepare_dataset(model: str, data: str | None, settings: Sequence[str], cache: str, out: Path) -> None:
    """Prepare all videos of a data set for a model, and report the outcome (``medvid-run preprocess``).

    Args:
        model: name of the model.
        data: a data set by name or path, or a video or folder of videos without annotation, as for prediction; None for
            the one of the model's recipe.
        settings: ``key=value`` overrides.
        cache: folder for the result; empty: that in ``settings``, else the user's default cache.
        out: folder for the table and the page of the preprocessor's measurements. Without a preset, only the steps that
            measure are run, because the others depend on the planned network.

    Raises:
        ConfigError: the model uses unprepared videos, or a setting cannot be used. DataError: no video can be prepared.
    """
    unlabelled = _detect_unlabelled_videos(data, settings)
    if unlabelled:
        settings = [override for override in settings if override not in unlabelled.overrides]
        data = _PLACEHOLDER_DATASET
    request = TrainingRequest(model=model, data=data, settings=settings)
    resolved = resolve_config(registry(), model, data, settings)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)

    # Plan only what the videos alone decide.
    index = None  # the videos are listed once: here if a plan needs them, else after the settings have been checked
    plan = None
    needs_plan = resolved.config.prepares_videos and resolved.model.candidates and request.wants_plan()
    if needs_plan:
        index = _list_videos(resolved, unlabelled, progress)
        plan = _plan_from_videos(resolved, request, index, progress)
    if plan is not None:
        resolved = resolve_config(registry(), model, data, settings, plan=plan)
    preparation = _build_preparation(resolved, only_measures=plan is not None)

    resolved.config.cache = cache or resolved.config.cache
    index = index or _list_videos(resolved, unlabelled, progress)
    check_processes_have_same_data(accelerator, index.cases)
    fingerprints = {case.case_id: video_fingerprint(case) for case in (*index.cases, *index.unlabelled)}
    has_labels = bool(index.outputs)
    if has_labels:
        index, prepared = prepare_index(index, resolved, preparation, accelerator, progress)
    else:
        prepared = preparation.prepare(index.cases, resolved.config.cache, accelerator, progress)
        index = Index(cases=(), outputs=(), skipped={**index.skipped, **prepared.skipped}, paths=index.paths)

    _print_outcome(prepared, index.skipped, progress)
    if accelerator.is_main_process:
        write_measurements(prepared, index.skipped, fingerprints, out, progress)
        if index.paths and out.is_dir():
            progress.say(write_paths(out, index.paths))


def _detect_unlabelled_videos(data: str | None, settings: Sequence[str]) -> _UnlabelledVideos | None:
    """Return ``data`` as unlabelled videos if it is a path that matches no data set layout; otherwise None."""
    if data is None or not has_no_layout(Path(data), settings):
        return None
    return _UnlabelledVideos(Path(data), [override for override in settings if override.startswith("dataset.")])


def _plan_from_videos(
    resolved: ResolvedConfig, request: TrainingRequest, index: Index, progress: Progress
) -> Plan | None:
    """Return the plan that the model's first candidate makes by inspecting the videos; None if it makes none."""
    candidate = resolved.model.candidates[0]
    missing_downloads = request.try_fetching(list_downloads([candidate], request.fixed_settings))
    choice = choose_from_videos(
        candidate, index.cases, request.fixed_settings, lacking=missing_downloads, only_measures=True
    )
    if not choice:
        return None
    progress.say(f"plan     {choice.topic}: {choice.reason}", "once")
    return Plan((choice,))


def _build_preparation(resolved: ResolvedConfig, only_measures: bool) -> Preparation:
    """Return the model's preprocessing; with ``only_measures``, only its leading steps that measure the video.

    Raises:
        ConfigError: the model has no preprocessing.
    """
    plugins = registry()
    streams = ("video",) if only_measures else resolved.input_spec.streams
    preparation = plan_preparation(plugins, resolved.config.preprocess, streams)
    if preparation is None:
        preprocessor_names = [
            plugins.name_of("preprocessor", spec) for spec in plugins.specs(PreprocessorSpec) if spec.prepare
        ]
        raise ConfigError(
            f"Model {resolved.model.name!r} takes videos as they are (preprocess=none): there is nothing to "
            f"prepare. Preprocessors that can be chosen: {', '.join(preprocessor_names) or 'none is installed'}."
        )
    if not isinstance(preparation, Staged):  # it has no separate steps
        return preparation
    # A step that writes no stream only measures the video.
    measuring_steps = tuple(takewhile(lambda step: not step.provides, preparation.stages))
    if not measuring_steps:
        return preparation
    steps = measuring_steps if only_measures else preparation.stages
    # Keep the videos that these steps reject, so that the table can give the reason.
    return replace(preparation, stages=steps, keeps_refused=True)


def _print_outcome(prepared: PreparedCases, skipped: Mapping[str, str], progress: Progress) -> None:
    """Print what was prepared, which cases were excluded and why, and where the cache is."""
    for line in prepared.format_lines():
        progress.say(line)
    if skipped:
        num_unprepared = len(prepared.skipped)
        num_unreadable = len(skipped) - num_unprepared
        progress.say(
            f"excluded {len(skipped)} case(s): {num_unreadable} could not be read, "
            f"{num_unprepared} could not be prepared"
        )
    for line in describe_failures(skipped):
        progress.say(f"excluded {line}")
    progress.say(f"kept in  {prepared.record['cache']}")


def _list_videos(resolved: ResolvedConfig, unlabelled: _UnlabelledVideos | None, progress: Progress) -> Index:
    """Return the videos with their annotations; or without, if these cannot be used, since measuring needs none."""
    if unlabelled:
        return find_loose_videos(unlabelled.path, unlabelled.overrides)
    try:
        return index_data(resolved)
    except DataError as error:
        can_list_without_labels = resolved.dataset.unlabelled and resolved.config.data_root
        if not can_list_without_labels:
            raise
        root = Path(resolved.config.data_root)
        list_without_labels = resolve(resolved.dataset.unlabelled)  # imports the function "module:function"
        index: Index = list_without_labels(root, resolved.config.dataset.config)
        progress.note(f"The videos are read without labels, which only training needs. {error}")
        return pseudonymise_index(replace(index, outputs=()), root)
