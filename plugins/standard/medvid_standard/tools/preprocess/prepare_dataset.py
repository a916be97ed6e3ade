"""Preprocess and cache the videos of a data set before training (``medvid-run preprocess``)."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

from medvid.cohort.index import check_processes_have_same_data, find_loose_videos, index_data
from medvid.cohort.preparation import PreparedCases, plan_preparation, prepare_index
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
    plugins = registry()
    # A path without a known layout is a video, or a folder of videos, without annotation. Overrides of ``dataset.``
    # then say how to read these videos, and are kept out of the model's config.
    unlabelled_path = Path(data) if data is not None and has_no_layout(Path(data), settings) else None
    unlabelled_overrides = [override for override in settings if unlabelled_path and override.startswith("dataset.")]
    settings = [override for override in settings if override not in unlabelled_overrides]
    # The defaults of the model's own phantom do not suit other videos, so another data set serves as a placeholder.
    dataset_name = "echo-phantom" if unlabelled_path else data
    request = TrainingRequest(model=model, data=dataset_name, settings=settings)
    resolved = resolve_config(plugins, model, dataset_name, settings)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    index = choice = None
    # No preset is given, so training would plan the network from the data. Plan only what the videos alone decide:
    # ``choice`` is then that decision, and only the measuring steps are run below.
    if resolved.config.prepares_videos and resolved.model.candidates and request.wants_plan():
        index = _list_videos(resolved, unlabelled_path, unlabelled_overrides, progress)
        candidate = resolved.model.candidates[0]
        missing_downloads = request.try_fetching(list_downloads([candidate], request.fixed_settings))
        if choice := choose_from_videos(
            candidate, index.cases, request.fixed_settings, lacking=missing_downloads, only_measures=True
        ):
            progress.say(f"plan     {choice.topic}: {choice.reason}", "once")
            resolved = resolve_config(plugins, model, dataset_name, settings, plan=Plan((choice,)))
    streams = ("video",) if choice else resolved.input_spec.streams
    preparation = plan_preparation(plugins, resolved.config.preprocess, streams)
    if isinstance(preparation, Staged):
        # The leading stages that write no stream only measure the video. If there are any, keep the videos that they
        # refuse, so that the table can give the reason.
        measuring_steps = tuple(takewhile(lambda stage: not stage.provides, preparation.stages))
        if measuring_steps:
            preparation = replace(
                preparation, stages=measuring_steps if choice else preparation.stages, keeps_refused=True
            )
    if preparation is None:
        preprocessor_names = [
            plugins.name_of("preprocessor", spec) for spec in plugins.specs(PreprocessorSpec) if spec.prepare
        ]
        raise ConfigError(
            f"Model {resolved.model.name!r} takes videos as they are (preprocess=none): there is nothing to "
            f"prepare. Preprocessors that can be chosen: {', '.join(preprocessor_names) or 'none is installed'}."
        )
    resolved.config.cache = cache or resolved.config.cache
    index = index or _list_videos(resolved, unlabelled_path, unlabelled_overrides, progress)
    check_processes_have_same_data(accelerator, index.cases)
    recordings = {case.case_id: video_fingerprint(case) for case in (*index.cases, *index.unlabelled)}
    if not index.outputs:  # videos without labels
        prepared = preparation.prepare(index.cases, resolved.config.cache, accelerator, progress)
        index = Index(cases=(), outputs=(), skipped={**index.skipped, **prepared.skipped}, paths=index.paths)
    else:
        index, prepared = prepare_index(index, resolved, preparation, accelerator, progress)
    for line in prepared.format_lines():
        progress.say(line)
    if index.skipped:
        num_unprepared = len(prepared.skipped)
        num_unreadable = len(index.skipped) - num_unprepared
        progress.say(
            f"left out {num_unreadable + num_unprepared} case(s): {num_unreadable} could not be read, "
            f"{num_unprepared} not be prepared"
        )
    for line in describe_failures(index.skipped):
        progress.say(f"left out {line}")
    progress.say(f"kept in  {prepared.record['cache']}")
    if accelerator.is_main_process:
        _write_measurements(prepared, index.skipped, recordings, out, progress)
        if index.paths and out.is_dir():
            progress.say(write_paths(out, index.paths))


def _list_videos(
    resolved: ResolvedConfig, unlabelled_path: Path | None, unlabelled_overrides: Sequence[str], progress: Progress
) -> Index:
    """Return the videos with their annotations; or without, if these cannot be used, since measuring needs none."""
    if unlabelled_path:
        return find_loose_videos(unlabelled_path, unlabelled_overrides)
    try:
        return index_data(resolved)
    except DataError as error:
        if not (resolved.dataset.unlabelled and resolved.config.data_root):
            raise
        index: Index = resolve(resolved.dataset.unlabelled)(
            Path(resolved.config.data_root), resolved.config.dataset.config
        )
        progress.note(f"the videos are read without labels, which only training needs: {error}")
        return pseudonymise_index(replace(index, outputs=()), Path(resolved.config.data_root))


def _write_measurements(
    prepared: PreparedCases, skipped: Mapping[str, str], recordings: Mapping[str, str], out: Path, progress: Progress
) -> None:
    """Write the table, its page, and a folder for each video. Only a result for some of these videos is replaced."""
    assessments = {name: case.assessment for name, case in sorted(prepared.cases.items()) if case.assessment}
    if not any(assessment.measurements for assessment in assessments.values()):
        return
    table = out / "measurements.csv"
    earlier_recordings = read_json(table.with_suffix(".json")).get("recordings") if out.is_dir() else None
    # An existing table may be overwritten only if all of its recordings are among the present ones.
    if out.is_file() or (
        table.exists() and not (earlier_recordings and set(earlier_recordings) <= set(recordings.values()))
    ):
        raise DataError(
            f"{out} holds the measurements of other videos, or something else. Choose another --out. The prepared "
            "videos are kept."
        )
    out.mkdir(parents=True, exist_ok=True)
    write_json(table.with_suffix(".json"), {"recordings": [recordings.get(name, "") for name in assessments]})
    by_folder = dict(zip(make_safe_names(list(assessments)), assessments.values(), strict=True))
    with progress:
        for name in progress.track(list(by_folder), "pages"):
            write_assessment(by_folder[name], out / name)
    rows = [{"folder": name, **assessment.row} for name, assessment in by_folder.items()]
    write_rows(table, [*rows, *({"case_id": name, "cautions": reason} for name, reason in skipped.items())])
    progress.say(f"list     {table}")
    progress.say(f"page     {write_gallery(out, list(read_rows(table))[: len(rows)], skipped, 'measurement')}")
