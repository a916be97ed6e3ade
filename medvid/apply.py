"""The ``predict`` command: runs a trained model on new videos, and writes its predictions and reports to a folder.

`predict` loads the model, finds the videos, skips those that an earlier call has finished, and preprocesses the rest.
A `_PredictionJob` then fills one folder per case, and finally writes the overview of all cases. The inference itself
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

Terms:
    case: what gets one prediction: a video, or a study (the videos of one examination) if the model pools them.
    assessment: the quality check that a model's preprocessor may make of a video. It can end in a refusal: the video
        is then not predicted on, and its folder holds only the assessment.
    remark: a message for the user. One of the kind ``caution`` is a warning; the others are notes.
"""

import math
import os
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import cast

import torch

from medvid.cohort.notes import collect_case_notes
from medvid.cohort.pseudonymisation.file_names import name_frames
from medvid.faults import raise_if_cases_failed
from medvid.formatting import counted
from medvid.media.fan import find_crop
from medvid.media.held import cache_frames
from medvid.own.network import Network
from medvid.prediction.batching.groups import call_in_network_thread
from medvid.prediction.blocks import TrackedBlocks
from medvid.prediction.case_folders import PROVENANCE_FILE, CaseFolders
from medvid.prediction.cautions import detect_distribution_shift
from medvid.prediction.frame_table import write_frame_table
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.pipeline import measure_loads
from medvid.prediction.position_dependence import depends_on_position
from medvid.prediction.predictor import CLIP_OVERRIDE_PREFIXES, Predictor
from medvid.prediction.predictor.collected_masks import CollectedMasks
from medvid.prediction.predictor.opened import Videos
from medvid.prediction.prompts import Prompts
from medvid.prediction.results import Predicted, PredictRequest, Writer
from medvid.prediction.studies import note_unreadable_clips
from medvid.prediction.videos import VideoListing
from medvid.prediction.windows import Windows
from medvid.prediction.writing import CASE_TABLE, read_mask, write_masks, write_summary_table
from medvid.remarks import merge_remarks
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.assessment import write_assessment
from medvid.reports.biplane import write_biplane
from medvid.reports.card import ResultCard
from medvid.reports.card.building import make_assessment_card
from medvid.reports.gallery import write_gallery
from medvid.reports.show import show_predicted
from medvid.runs.model_warnings import POSITION_WARNING, describe_prediction_unit
from medvid.settings.datasets import require_dataset_overrides
from medvid.settings.parsing import GivenSettings, to_overrides
from medvid.system.background.jobs import Worker
from medvid.system.background.readers import has_safe_readers
from medvid.system.header import show_scan_backend
from medvid.system.nvidia import format_gpu_warning
from medvid.system.open_files import releasing_files
from medvid.system.progress import Progress
from medvid_core.data.cases import Assessment, Case
from medvid_core.data.readers import image_size
from medvid_core.errors import ReportError
from medvid_core.io.files import sha256
from medvid_core.io.json import write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.observers import Observers, guard_report
from medvid_core.plugins import registry
from medvid_core.remarks import Remark, make_remarks
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import WriterSpec, resolve
from medvid_core.tasks import find_mask_output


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
    job = _PredictionJob(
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


def _is_refused(case: Case) -> bool:
    """Return whether the preprocessor's quality check has rejected a video."""
    return bool(case.assessment and case.assessment.refusal)


@dataclass(frozen=True)
class _PredictionJob:
    """Writes the predictions of one ``predict`` call.

    `write` is called for each case, and adds to ``remarks_by_case`` and ``report_errors``. `finish` is called once at
    the end, and reports what these two have collected.

    Attributes:
        predictor: the model, with its device and its console.
        windows: how a video is cut into the clips that the network takes.
        prompts_by_case: the user's prompts, such as points or boxes, by case id; empty if there are none.
        writer: a plugin's writer of an additional output format; None if no format was requested.
        writes_overlay: whether each case gets an overlay video.
        remarks_by_case: by case id, the warnings and notes about that video, as opposed to those about the model.
        report_errors: errors raised while rendering reports; the first is re-raised at the end.
        observers: the plugins that are notified of each prediction.
    """

    predictor: Predictor
    windows: Windows
    prompts_by_case: Mapping[str, Prompts]
    writer: Writer | None
    writes_overlay: bool
    remarks_by_case: dict[str, list[Remark]]
    report_errors: list[ReportError] = field(default_factory=list)
    observers: Observers = field(default_factory=lambda: Observers(registry()))

    def measure_loads(self, cases: Sequence[Case]) -> Sequence[float]:
        """Return the fraction of a GPU's batch that each case fills, so that short videos can share a batch.

        Videos with prompts or an assessment get an infinite load, which makes each of them run alone.
        """
        if self.prompts_by_case or any(case.assessment for case in cases):
            return [math.inf] * len(cases)
        return measure_loads(self.predictor.capabilities, self.predictor.info.outputs, cases, self.windows)

    def write(self, case: Case, folder: Path) -> None:
        """Fill the folder of a case, and let plugins add to it. Raises `DataError` if the case cannot be read."""
        predicts_masks = find_mask_output(self.predictor.info.outputs) is not None
        with cache_frames() if predicts_masks else nullcontext():
            self._fill_folder(case, folder)

    def _fill_folder(self, case: Case, folder: Path) -> None:
        """Write the assessment of a case, if it has one, and then its prediction or its refusal."""
        if assessment := case.assessment:
            with self._defer_report_errors():
                write_assessment(assessment, folder, self.writes_overlay)
            if assessment.refusal:
                self._write_refusal(case.case_id, assessment, folder)
                return
        prompts = self.prompts_by_case.get(case.case_id)
        predicted = predict_into(folder, self.predictor, case, self.windows, prompts)
        predicted = replace(predicted, video=self.writes_overlay)
        _write_tables(predicted, self.predictor.info)
        # Cases that share a batch run in threads of their own. Reports and plugins must run in the main thread.
        call_in_network_thread(partial(self._publish, case, predicted))

    def _publish(self, case: Case, predicted: Predicted) -> None:
        """Render a prediction's report, and pass the prediction to the format writer and the observer plugins."""
        self.remarks_by_case[case.case_id] = [remark for remark in predicted.prediction.remarks if not remark.of_model]
        self.predictor.say("note", note_unreadable_clips(case, predicted.scored))
        if self.writer:
            self.writer.write(predicted)
        with self._defer_report_errors():
            show_predicted(predicted)
            self.observers.notify("medvid_predicted", predicted=predicted)

    @contextmanager
    def _defer_report_errors(self) -> Iterator[None]:
        """Catch a report's error and keep it for the end, so that the remaining videos are still predicted."""
        try:
            with guard_report("medvid"):
                yield
        except ReportError as error:
            self.report_errors.append(error)

    def _write_refusal(self, case_id: str, assessment: Assessment, folder: Path) -> None:
        """Write the table row and the report card of a video that the preprocessor has rejected."""
        model_remarks = self.predictor.list_remarks_on_model()
        self.remarks_by_case[case_id] = make_remarks("caution", assessment.cautions)
        make_assessment_card(assessment, model_remarks).write(folder)
        write_json(folder / PROVENANCE_FILE, {"refusal": assessment.refusal})
        warning_text = " ".join([*map(str, model_remarks), *assessment.cautions])
        write_rows(folder / CASE_TABLE, [assessment.row | {"cautions": warning_text, "refused": "yes"}])

    def finish(self, out: Path, read_errors: Mapping[str, str], single_file: bool, folder_names: Set[str]) -> None:
        """Write the table and the page of all cases, log the warnings, and then raise any deferred error.

        Args:
            out: the folder that holds the folders of the cases.
            read_errors: the error message of each case that could not be read, by case id.
            single_file: whether the page embeds its images and videos.
            folder_names: the folders of this call's cases. ``out`` may also hold those of other calls.
        """
        accelerator = self.predictor.accelerator
        waiting_group = create_waiting_group(accelerator.num_processes)
        if accelerator.is_main_process:
            self._write_overview(out, read_errors, single_file, folder_names)
            if self.writer:
                self.writer.finish()
        # This is also a barrier. Raise only after it: an error in one process would end the others mid-write.
        remarks_of_all_processes = gather_results(self.remarks_by_case, accelerator.num_processes, waiting_group)
        self._log_remarks(remarks_of_all_processes)
        self._log_page(out / "predictions.html", single_file)
        raise_if_cases_failed(read_errors)
        if self.report_errors:
            raise self.report_errors[0]

    def _write_overview(
        self, out: Path, read_errors: Mapping[str, str], single_file: bool, folder_names: Set[str]
    ) -> None:
        """Write ``predictions.csv`` and ``predictions.html``, which cover all cases in ``out``, if there are any.

        A ``single_file`` page is made for sending, so it shows only this call's cases, and no earlier results.
        """
        table_path = write_summary_table(out)
        if not table_path:
            return
        self.predictor.progress.say(f"list     {table_path}")
        member_infos = [get_model_info(member) for member in self.predictor.members]  # several for an ensemble
        model_description = [describe_outputs(self.predictor.info), *describe_training(member_infos)]
        rows = list(read_rows(table_path))
        shown_rows = [row for row in rows if row["folder"] in folder_names] if single_file else rows
        with self._defer_report_errors():
            write_gallery(out, shown_rows, read_errors, about=model_description, single_file=single_file)
            if len(shown_rows) < len(rows):
                # Like predictions.csv, the table of biplane (two-view) heart volumes covers all cases in the folder.
                write_biplane(out, rows)

    def _log_remarks(self, remarks_by_case: Mapping[str, Sequence[Remark]]) -> None:
        """Log the notes and then the warnings. A message that applies to several cases is logged once."""
        remarks = merge_remarks(sorted(remarks_by_case.items()))
        self.predictor.say("note", [str(remark) for remark in remarks if remark.kind in ("note", "caveat")])
        self.predictor.say("caution", [str(remark) for remark in remarks if remark.kind == "caution"])

    def _log_page(self, page_path: Path, single_file: bool) -> None:
        """Log the path of the overview page, if there is one, and its size if it is made for sending."""
        if page_path.is_file():
            size = f" ({page_path.stat().st_size / 10**6:.1f} MB, with its images and videos)" if single_file else ""
            self.predictor.progress.say(f"page     {page_path}{size}")


def predict_into(
    folder: Path, predictor: Predictor, case: Case, windows: Windows, prompts: Prompts | None
) -> Predicted:
    """Predict on a prepared case. Its masks are streamed to ``folder`` as they are computed."""
    mask_output = find_mask_output(predictor.info.outputs)
    if mask_output is not None:
        blocks = TrackedBlocks(predictor.masks(case, windows, prompts))
        mask_files, pixel_counts = write_masks(blocks, folder / "masks", mask_output.classes, name_frames(case))
        written_masks = CollectedMasks(blocks, pixel_counts, lambda frame: read_mask(mask_files[frame]))
        return Predicted(folder=folder, prediction=predictor.conclude(case, windows, written_masks), masks=mask_files)
    # The model predicts no masks. The out-of-distribution (OOD) check runs in the background meanwhile: it reads only a
    # few frames, but decoding them is slow if they lie far from a keyframe.
    with Worker("medvid-unlike") as worker:
        get_ood_result = None
        if has_safe_readers(case):
            get_ood_result = worker.submit(lambda: detect_distribution_shift(predictor.info, case)).result
        return Predicted(folder=folder, prediction=predictor.conclude(case, windows, None, get_ood_result), masks=())


def _write_tables(predicted: Predicted, info: ModelInfo) -> None:
    """Write the CSV tables of a case, and the records of its crop and its test-time normalisation."""
    folder = predicted.folder
    prediction = predicted.prediction
    _write_input_records(predicted, info)
    _write_event_tables(predicted, info)
    if find_mask_output(info.outputs) is None and prediction.scored:
        write_frame_table(folder / StoredRun.FRAMES, [prediction.scored], info.outputs)
    elif frame_rows := prediction.frame_rows:
        write_rows(folder / StoredRun.FRAMES, frame_rows)
    write_rows(folder / CASE_TABLE, [prediction.row])


def _write_input_records(predicted: Predicted, info: ModelInfo) -> None:
    """Record how the video was changed for the network: its crop to the ultrasound sector, and its normalisation."""
    prediction = predicted.prediction
    crop = find_crop(prediction.case, info.clip_config())
    if crop is not None:
        height, width = image_size(prediction.case.streams["video"])
        crop_record = {"fan_crop": info.fan_crop, **crop._asdict(), "source_height": height, "source_width": width}
        write_json(predicted.folder / "crop.json", crop_record)
    if prediction.adaptation and prediction.adaptation.steps:
        write_json(predicted.folder / PROVENANCE_FILE, {"adaptation": prediction.adaptation.to_dict()})


def _write_event_tables(predicted: Predicted, info: ModelInfo) -> None:
    """Write the tables that have one row per event in the video, such as a temporal segment or a lesion."""
    folder = predicted.folder
    segment_rows = [row for timeline in predicted.prediction.timelines for row in timeline.list_rows()]
    if segment_rows:
        write_rows(folder / "segments.csv", segment_rows)
    rows_by_file_name = predicted.prediction.event_tables
    mask_output = find_mask_output(info.outputs)
    if mask_output and mask_output.lesions:  # this table is written even if no lesion was found
        lesion_rows = rows_by_file_name.pop(Lesion.TABLE, [])
        write_rows(folder / Lesion.TABLE, lesion_rows, Lesion.list_columns(mask_output))
    for file_name, rows in rows_by_file_name.items():
        write_rows(folder / file_name, rows)


def _read_prompts(videos: Videos, file: Path | str) -> Mapping[str, Prompts]:
    """Read the prompts of each case, and log any warnings about them."""
    prompts_by_case = videos.read_prompts(file)
    notes = {case_id: case_prompts.notes for case_id, case_prompts in prompts_by_case.items()}
    cases_with_notes = (replace(case, clips=(), notes=notes.get(case.case_id, ())) for case in videos.found)
    videos.predictor.say("note", collect_case_notes(cases_with_notes))
    return prompts_by_case


def check_positions(predictor: Predictor, cases: Sequence[Case], windows: Windows) -> None:
    """Warn if predictions depend on a frame's position in its window, unless training has already tested that."""
    is_untested = predictor.info.depends_on_position is None
    if is_untested and depends_on_position(predictor.capabilities, cases, windows):
        update_model_info(predictor.model, depends_on_position=True)
        predictor.say("caution", [POSITION_WARNING])


def _log_start(predictor: Predictor, num_cases: int, num_pending: int) -> None:
    """Log how many cases are reused from an earlier call, and any problem with the GPU or its kernels."""
    if num_pending < num_cases:
        predictor.say(
            "kept", [f"{num_cases - num_pending} of {counted(num_cases, 'case')}, predicted earlier with this model"]
        )
    for line in format_gpu_warning(predictor.device):
        predictor.progress.say(line, "once")
    show_scan_backend(predictor.progress, predictor.scan)


def _load_earlier_warnings(case_folders: CaseFolders, pending_videos: VideoListing) -> dict[str, list[Remark]]:
    """Return by case id the warnings of the predictions that are reused, as stored in their report cards."""
    pending_folder_names = {folder_name for _, folder_name in pending_videos.cases}
    return {
        case.case_id: ResultCard.read(case_folders.out / folder_name, {}).cautions
        for case, folder_name in case_folders.listing.cases
        if folder_name not in pending_folder_names
    }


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
