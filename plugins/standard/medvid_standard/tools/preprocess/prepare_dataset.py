"""Preprocess and cache the videos of a data set before training (``medvid-run preprocess``)."""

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
from medvid.reports.assessment import write_assessment
from medvid.reports.gallery import write_gallery
from medvid.settings.composition import resolve_config
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.file_names import make_safe_names
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.plugins import registry
from medvid_core.specs import PreprocessorSpec, resolve
from medvid_standard.datasets.layouts.unlabelled import has_no_layout
from medvid_standard.prepare import Staged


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
        # The defaults of the model's own phantom do not suit other videos, so another data set is the placeholder.
        data = "echo-phantom"
    request = TrainingRequest(model=model, data=data, settings=settings)
    resolved = resolve_config(registry(), model, data, settings)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)

    # Without a preset, training would plan the network from the data. Plan only what the videos alone decide.
    index = None
    plan = None
    if resolved.config.prepares_videos and resolved.model.candidates and request.wants_plan():
        index = _list_videos(resolved, unlabelled, progress)
        plan = _plan_from_videos(resolved, request, index, progress)
    if plan is not None:
        resolved = resolve_config(registry(), model, data, settings, plan=plan)
    preparation = _build_preparation(resolved, only_measures=plan is not None)

    resolved.config.cache = cache or resolved.config.cache
    index = index or _list_videos(resolved, unlabelled, progress)
    check_processes_have_same_data(accelerator, index.cases)
    fingerprints = {case.case_id: video_fingerprint(case) for case in (*index.cases, *index.unlabelled)}
    if index.outputs:
        index, prepared = prepare_index(index, resolved, preparation, accelerator, progress)
    else:  # videos without labels
        prepared = preparation.prepare(index.cases, resolved.config.cache, accelerator, progress)
        index = Index(cases=(), outputs=(), skipped={**index.skipped, **prepared.skipped}, paths=index.paths)

    _print_outcome(prepared, index.skipped, progress)
    if accelerator.is_main_process:
        _write_measurements(prepared, index.skipped, fingerprints, out, progress)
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
    if not isinstance(preparation, Staged):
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
        if not (resolved.dataset.unlabelled and resolved.config.data_root):
            raise
        index: Index = resolve(resolved.dataset.unlabelled)(
            Path(resolved.config.data_root), resolved.config.dataset.config
        )
        progress.note(f"The videos are read without labels, which only training needs. {error}")
        return pseudonymise_index(replace(index, outputs=()), Path(resolved.config.data_root))


def _write_measurements(
    prepared: PreparedCases, skipped: Mapping[str, str], fingerprints: Mapping[str, str], out: Path, progress: Progress
) -> None:
    """Write ``measurements.csv``, its page, and a folder for each video. ``fingerprints`` is keyed by case id."""
    assessments = {name: case.assessment for name, case in sorted(prepared.cases.items()) if case.assessment}
    if not any(assessment.measurements for assessment in assessments.values()):
        return
    table = out / "measurements.csv"
    earlier_fingerprints = read_json(table.with_suffix(".json")).get("recordings") if out.is_dir() else None
    # An existing table may be overwritten only if all of its videos are among the present ones.
    may_overwrite = earlier_fingerprints and set(earlier_fingerprints) <= set(fingerprints.values())
    if out.is_file() or (table.exists() and not may_overwrite):
        raise DataError(
            f"{out} holds the measurements of other videos, or something else. Choose another --out. The prepared "
            "videos are kept."
        )
    out.mkdir(parents=True, exist_ok=True)
    write_json(table.with_suffix(".json"), {"recordings": [fingerprints.get(name, "") for name in assessments]})
    by_folder = dict(zip(make_safe_names(list(assessments)), assessments.values(), strict=True))
    with progress:
        for name in progress.track(list(by_folder), "pages"):
            write_assessment(by_folder[name], out / name)
    rows = [{"folder": name, **assessment.row} for name, assessment in by_folder.items()]
    skipped_rows = [{"case_id": name, "cautions": reason} for name, reason in skipped.items()]
    write_rows(table, [*rows, *skipped_rows])
    progress.say(f"list     {table}")
    measured_rows = list(read_rows(table))[: len(rows)]
    page = write_gallery(out, measured_rows, skipped, "measurement")
    progress.say(f"page     {page}")
