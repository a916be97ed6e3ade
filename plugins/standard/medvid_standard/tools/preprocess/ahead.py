"""Prepare the videos of a data set ahead of time (``medvid-run preprocess``)."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

from medvid.cohort.concealing import conceal_ids
from medvid.cohort.index import check_processes_have_same_data, find_loose_videos, index_data
from medvid.cohort.preparation import PreparedCases, plan_preparation, prepare_index
from medvid.cohort.pseudonyms import write_paths
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import describe_failures
from medvid.planning.options import choose_from_videos, list_downloads
from medvid.reports.assessment import write_assessment
from medvid.reports.gallery import write_gallery
from medvid.settings.composition import compose
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.file_names import safe_names
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.plugins import registry
from medvid_core.specs import PreprocessorSpec, resolve
from medvid_standard.datasets.layouts.unlabelled import is_loose
from medvid_standard.prepare import Staged


def prepare_dataset(model: str, data: str | None, settings: Sequence[str], cache: str, out: Path) -> None:
    """Prepare all videos of a data set for a model, and report the outcome (``medvid-run preprocess``).

    Args:
        model: name of the model.
        data: a data set by name or path, or a video or folder of videos without annotation, as for prediction; None for
            the one of the model's recipe.
        settings: ``key=value`` words.
        cache: folder for the result; empty: that in ``settings``, else the user's own cache.
        out: folder for the table and the page of what the preprocessor measures. Without a preset, only the stages that
            measure are run: the others depend on the planned network.

    Raises:
        ConfigError: the model uses unprepared videos, or a setting cannot be used. DataError: no video can be prepared.
    """
    plugins = registry()
    loose = Path(data) if data is not None and is_loose(Path(data), settings) else None
    of_loose = [word for word in settings if loose and word.startswith("dataset.")]
    settings = [word for word in settings if word not in of_loose]
    # what suits the model's own phantom does not suit videos from elsewhere, so another data set stands for them
    named = "echo-phantom" if loose else data
    request = TrainingRequest(model=model, data=named, settings=settings)
    composed = compose(plugins, model, named, settings)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    index = choice = None
    if composed.config.prepares_videos and composed.model.candidates and request.wants_plan():
        index = _list_videos(composed, loose, of_loose, progress)
        candidate = composed.model.candidates[0]
        lacking = request.try_fetching(list_downloads([candidate], request.given))
        if choice := choose_from_videos(candidate, index.cases, request.given, lacking=lacking, only_measures=True):
            progress.say(f"plan     {choice.topic}: {choice.reason}", "once")
            composed = compose(plugins, model, named, settings, plan=Plan((choice,)))
    streams = ("video",) if choice else composed.input_spec.streams
    preparation = plan_preparation(plugins, composed.config.preprocess, streams)
    if isinstance(preparation, Staged):
        measuring = tuple(takewhile(lambda stage: not stage.provides, preparation.stages))
        if measuring:
            preparation = replace(preparation, stages=measuring if choice else preparation.stages, keeps_refused=True)
    if preparation is None:
        able = [plugins.name_of("preprocessor", spec) for spec in plugins.specs(PreprocessorSpec) if spec.prepare]
        raise ConfigError(
            f"Model {composed.model.name!r} takes videos as they are (preprocess=none): there is nothing to "
            f"prepare. Preprocessors that can be chosen: {', '.join(able) or 'none is installed'}."
        )
    composed.config.cache = cache or composed.config.cache
    index = index or _list_videos(composed, loose, of_loose, progress)
    check_processes_have_same_data(accelerator, index.cases)
    recordings = {case.case_id: video_fingerprint(case) for case in (*index.cases, *index.unlabelled)}
    if not index.outputs:
        found = preparation.prepare(index.cases, composed.config.cache, accelerator, progress)
        index = Index(cases=(), outputs=(), skipped={**index.skipped, **found.skipped}, paths=index.paths)
    else:
        index, found = prepare_index(index, composed, preparation, accelerator, progress)
    for line in found.lines():
        progress.say(line)
    if index.skipped:
        unread, unfit = len(index.skipped) - len(found.skipped), len(found.skipped)
        progress.say(f"left out {unread + unfit} case(s): {unread} could not be read, {unfit} not be prepared")
    for line in describe_failures(index.skipped):
        progress.say(f"left out {line}")
    progress.say(f"kept in  {found.record['cache']}")
    if accelerator.is_main_process:
        _write_measurements(found, index.skipped, recordings, out, progress)
        if index.paths and out.is_dir():
            progress.say(write_paths(out, index.paths))


def _list_videos(composed: ResolvedConfig, loose: Path | None, of_loose: Sequence[str], progress: Progress) -> Index:
    """Return the videos with their annotations; or without, if these cannot be used, since measuring needs none."""
    if loose:
        return find_loose_videos(loose, of_loose)
    try:
        return index_data(composed)
    except DataError as error:
        if not (composed.dataset.unlabelled and composed.config.data_root):
            raise
        index: Index = resolve(composed.dataset.unlabelled)(
            Path(composed.config.data_root), composed.config.dataset.config
        )
        progress.note(f"the videos are read without labels, which only training needs: {error}")
        return conceal_ids(replace(index, outputs=()), Path(composed.config.data_root))


def _write_measurements(
    found: PreparedCases, skipped: Mapping[str, str], recordings: Mapping[str, str], out: Path, progress: Progress
) -> None:
    """Write the table, its page, and a folder for each video. Only a result for some of these videos is replaced."""
    assessed = {name: case.assessment for name, case in sorted(found.cases.items()) if case.assessment}
    if not any(each.measurements for each in assessed.values()):
        return
    table = out / "measurements.csv"
    earlier = read_json(table.with_suffix(".json")).get("recordings") if out.is_dir() else None
    if out.is_file() or (table.exists() and not (earlier and set(earlier) <= set(recordings.values()))):
        raise DataError(
            f"{out} holds the measurements of other videos, or something else. Choose another --out. The prepared "
            "videos are kept."
        )
    out.mkdir(parents=True, exist_ok=True)
    write_json(table.with_suffix(".json"), {"recordings": [recordings.get(name, "") for name in assessed]})
    by_folder = dict(zip(safe_names(list(assessed)), assessed.values(), strict=True))
    with progress:
        for name in progress.track(list(by_folder), "pages"):
            write_assessment(by_folder[name], out / name)
    rows = [{"folder": name, **assessment.row} for name, assessment in by_folder.items()]
    write_rows(table, [*rows, *({"case_id": name, "cautions": reason} for name, reason in skipped.items())])
    progress.say(f"list     {table}")
    progress.say(f"page     {write_gallery(out, list(read_rows(table))[: len(rows)], skipped, 'measurement')}")
