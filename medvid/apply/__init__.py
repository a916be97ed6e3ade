"""The ``predict`` command: runs a trained model on new videos, and writes its predictions and reports to a folder.

`predict` loads the model, finds the videos, skips those that an earlier call has finished, and preprocesses the rest.
A `PredictionJob` then fills one folder per case, and finally writes the overview of all cases. The inference itself
is in `medvid.prediction`. For a segmentation model, the result is::

    predictions/
        predictions.csv        one row per case
        predictions.html       the overview page
        video1/
            masks/             one PNG per frame
            frames.csv         one row per frame
            prediction.csv     the row of this case
            overlay.webm
            made.json          the provenance: which model, settings and video have produced this folder

A *case* is what gets one prediction: a video, or a study (the videos of one examination) if the model pools them.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

import torch

from medvid.apply.job import PredictionJob
from medvid.cohort.notes import collect_case_notes
from medvid.formatting import counted
from medvid.own.network import Network
from medvid.prediction.case_folders import CaseFolders
from medvid.prediction.position_dependence import depends_on_position
from medvid.prediction.predictor import CLIP_OVERRIDE_PREFIXES, Predictor
from medvid.prediction.predictor.opened import Videos
from medvid.prediction.prompts import Prompts
from medvid.prediction.results import PredictRequest, Writer
from medvid.prediction.videos import VideoListing
from medvid.prediction.windows import Windows
from medvid.reports.card import ResultCard
from medvid.runs.model_warnings import POSITION_WARNING, describe_prediction_unit
from medvid.settings.datasets import require_dataset_overrides
from medvid.settings.parsing import GivenSettings, to_overrides
from medvid.system.header import show_scan_backend
from medvid.system.nvidia import format_gpu_warning
from medvid.system.open_files import releasing_files
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.io.files import sha256
from medvid_core.models.build import update_model_info
from medvid_core.plugins import registry
from medvid_core.remarks import Remark
from medvid_core.specs import WriterSpec, resolve


@releasing_files()
def predict(
    model_or_run: torch.nn.Module | os.PathLike[str] | str | Sequence[os.PathLike[str] | str],
    path: Path | str | Sequence[Path | str],
    out: Path | str = "predictions",
    *,
    video: bool = True,
    single_file: bool = False,
    format: str = "",
    overlap: int = 0,
    prompts: Path | str | None = None,
    cache: Path | str = "",
    settings: GivenSettings = (),
    progress: Progress | bool = True,
    model: Network | None = None,
    precision: str = "float32",
) -> list[Path]:
    """Predict on a video, a folder of frames, or a folder of either; or on data in a layout that a data set reads.

    Masks go to ``<case>/masks/<frame>.png``, under the names of the frames if these are files, else their numbers.
    ``<case>/prediction.csv`` and, if frames have values, ``<case>/frames.csv`` have the columns of a run's
    ``cases.csv`` and ``frames.csv``; for masks, they hold areas and other measurements, which ``<case>/areas.svg``
    plots for a video. The first also has the decisions at a calibrated model's thresholds, and any ``cautions``.
    ``predictions.csv`` has a row for every case, the unreliable ones first. Masks always cover whole frames, with
    background outside the network's input. ``<case>/made.json`` records the video's test-time normalisation, and with
    ``clip.fan_crop``, ``<case>/crop.json`` gives the crop in source pixels.

    ``predictions.html`` shows every case with its overlay, its numbers and its warnings. If the model classifies
    frames, the page has a timeline, and ``<case>/segments.csv`` lists each `Segment`. If its masks show lesions,
    ``<case>/lesions.csv`` lists each `Lesion`. A preprocessor's measurements are added to the row and the page.

    A call that was stopped resumes if it is repeated with the same model, settings and videos.

    Args:
        model_or_run: a model made by medvid, a run directory, a model file, or anything else that `Predictor.load`
            takes, such as several runs, whose models are averaged.
        path: what to predict on: one path or several, which may hold wildcards.
        out: folder to write to.
        video: whether to write ``<case>/overlay.webm`` as well.
        single_file: whether ``predictions.html`` embeds its images and videos, so that it can be sent on its own.
            It then shows only the cases of ``path``, whatever else ``out`` holds.
        format: the name of a plugin's writer, whose format is written as well.
        overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
        prompts: a file of prompts, for models that take them.
        cache: folder of prepared videos, for models whose videos are prepared; empty: in the user's cache folder.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the layout of ``path`` is not enough to read it;
            ``study.KEY=VALUE`` for how the videos of a study are pooled into one prediction, in one folder;
            ``clip.fan_crop=auto`` to crop ultrasound to its sector; ``clip.adapt=false`` to turn off test-time
            normalisation.
        progress: shows lines and bars; false: nothing is printed.
        model: for a stored network of your own, what `train` took.
        precision: see `Predictor.load`.

    Returns:
        The folder of each case, also of those that an earlier call has written.

    Raises:
        CheckpointError: the model cannot be loaded. DataError: there is nothing to predict on, or ``out`` already holds
            other predictions for some of the cases (both are checked before anything is computed); or some cases cannot
            be read (raised after all others are written, with the reasons).
        PluginError: no plugin writes the format.
        ReportError: a prediction could not be shown; all predictions are written nevertheless.
        ConfigError: the overlap does not fit the model's clips, or the model takes no prompts; or several data sets
            match the layout of ``path``, or a setting does not fit.
    """
    overrides = to_overrides(settings)
    data_overrides = _select_data_overrides(overrides)
    writer_spec = registry().get(WriterSpec, format) if format else None

    # Load the model and find the videos. Grouping them by study returns a predictor with the matching pooling.
    predictor = Predictor.load(model_or_run, progress, model=model, precision=precision)
    videos = predictor.open(path, settings=data_overrides, overlap=overlap, cache=cache).by_study(overrides)
    predictor = videos.predictor
    predictor.say("note", videos.notes)
    predictor.say("caution", predictor.cautions())
    prompts_by_case = {} if prompts is None else _read_prompts(videos, prompts)

    # Skip the cases that ``out`` already holds. They are reused only if they were predicted with these same options.
    recorded_options = {
        "overlap": overlap,
        "video": video,
        "data": list(overrides),
        "prompts": prompts and sha256(Path(prompts)),
    }
    if writer_spec:
        recorded_options["format"] = writer_spec.name
    case_folders = videos.folders(out, "prediction", recorded_options)
    folder_names = [folder_name for _, folder_name in case_folders.listing.cases]
    pending_videos = case_folders.find_remaining(predictor.accelerator)
    writer = _build_writer(writer_spec, case_folders, predictor) if writer_spec else None
    _log_start(predictor, num_cases=len(folder_names), num_pending=len(pending_videos.cases))

    # Preprocess. A video that the preprocessor refuses stays in the list, because it gets a folder with the reason.
    prepared_videos = videos.prepare(pending_videos.keep_rejected())
    if not prompts_by_case:
        accepted_cases = [case for case, _ in prepared_videos.cases if not _is_refused(case)]
        check_positions(predictor, accepted_cases, videos.windows)

    # Predict case by case, and then write the overview.
    job = PredictionJob(
        predictor=predictor,
        windows=replace(videos.windows, report_progress=predictor.progress.frames),
        prompts_by_case=prompts_by_case,
        writer=writer,
        writes_overlay=video,
        remarks_by_case=_load_earlier_warnings(case_folders, pending_videos),
    )
    _, read_errors = case_folders.write(
        prepared_videos, predictor.accelerator, predictor.progress, job.write, job.measure_loads
    )
    predictor.write_lineage(case_folders.out)
    job.finish(Path(out), read_errors, single_file, set(folder_names))
    return [case_folders.out / folder_name for folder_name in folder_names]


def _select_data_overrides(overrides: Sequence[str]) -> list[str]:
    """Return the overrides that control how videos are read. Raises `ConfigError` if ``predict`` does not take one."""
    data_overrides = [override for override in overrides if not override.startswith("study.")]
    dataset_overrides = [override for override in data_overrides if not override.startswith(CLIP_OVERRIDE_PREFIXES)]
    require_dataset_overrides(dataset_overrides)
    return data_overrides


def _read_prompts(videos: Videos, file: Path | str) -> Mapping[str, Prompts]:
    """Read the prompts of each case, and log any warnings about them."""
    prompts_by_case = videos.read_prompts(file)
    notes = {case_id: case_prompts.notes for case_id, case_prompts in prompts_by_case.items()}
    cases_with_notes = (replace(case, clips=(), notes=notes.get(case.case_id, ())) for case in videos.found)
    videos.predictor.say("note", collect_case_notes(cases_with_notes))
    return prompts_by_case


def _build_writer(spec: WriterSpec, case_folders: CaseFolders, predictor: Predictor) -> Writer:
    """Build a plugin's writer for an extra output format. The writer rejects requests that it cannot write."""
    all_videos = case_folders.listing  # including those that an earlier call has finished
    request = PredictRequest(
        out=case_folders.out,
        cases=[(case, case_folders.out / folder_name) for case, folder_name in all_videos.cases],
        model=predictor.info,
        made=case_folders.provenance,
        prepared=all_videos.preparation is not None,
        progress=predictor.progress,
        # Without the notes on decision thresholds and alarms:
        notes=predictor.notes(describe_prediction_unit(predictor.info.pooling), decides=False),
    )
    return cast(Writer, resolve(spec.build)(request))


def _log_start(predictor: Predictor, num_cases: int, num_pending: int) -> None:
    """Log how many cases are reused from an earlier call, and any problem with the GPU or its kernels."""
    if num_pending < num_cases:
        predictor.say(
            "kept", [f"{num_cases - num_pending} of {counted(num_cases, 'case')}, predicted earlier with this model"]
        )
    for line in format_gpu_warning(predictor.device):
        predictor.progress.say(line, "once")
    show_scan_backend(predictor.progress, predictor.scan)


def _is_refused(case: Case) -> bool:
    """Return whether the preprocessor's quality check has rejected a video."""
    return bool(case.assessment and case.assessment.refusal)


def check_positions(predictor: Predictor, cases: Sequence[Case], windows: Windows) -> None:
    """Warn if predictions depend on a frame's position in its window, unless training has already tested that."""
    is_untested = predictor.info.depends_on_position is None
    if is_untested and depends_on_position(predictor.capabilities, cases, windows):
        update_model_info(predictor.model, depends_on_position=True)
        predictor.say("caution", [POSITION_WARNING])


def _load_earlier_warnings(case_folders: CaseFolders, pending_videos: VideoListing) -> dict[str, list[Remark]]:
    """Return by case id the warnings of the predictions that are reused, as stored in their report cards."""
    pending_folder_names = {folder_name for _, folder_name in pending_videos.cases}
    return {
        case.case_id: ResultCard.read(case_folders.out / folder_name, {}).cautions
        for case, folder_name in case_folders.listing.cases
        if folder_name not in pending_folder_names
    }
