"""The ``predict`` command: runs inference (`medvid.prediction`) on each video, and writes its files and reports."""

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
from medvid.cohort.pseudonymisation import name_frames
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
from medvid.prediction.predictor import CLIP_OVERRIDE_PREFIXES, CollectedMasks, Predictor, Videos
from medvid.prediction.prompts import Prompts
from medvid.prediction.results import Predicted, PredictRequest, Writer
from medvid.prediction.studies import note_unreadable_clips
from medvid.prediction.videos import OpenedVideos
from medvid.prediction.windows import Windows
from medvid.prediction.writing import CASE_TABLE, read_mask, write_masks, write_summary_table
from medvid.remarks import merge_remarks
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.assessment import write_assessment
from medvid.reports.biplane import write_biplane
from medvid.reports.card import Card, make_assessment_card
from medvid.reports.gallery import write_gallery
from medvid.reports.show import show_predicted
from medvid.runs.model_warnings import POSITION_WARNING, describe_prediction_unit
from medvid.settings.datasets import require_dataset_overrides
from medvid.settings.parsing import GivenSettings, to_overrides
from medvid.system.background import Worker, has_safe_readers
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
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import Observers, guard_report, registry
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
    settings = to_overrides(settings)
    data_overrides = [override for override in settings if not override.startswith("study.")]
    require_dataset_overrides(
        [override for override in data_overrides if not override.startswith(CLIP_OVERRIDE_PREFIXES)]
    )
    writer_spec = registry().get(WriterSpec, format) if format else None
    predictor = Predictor.load(model_or_run, progress, model=model, precision=precision)
    videos = predictor.open(path, settings=data_overrides, overlap=overlap, cache=cache).by_study(settings)
    predictor = videos.predictor  # with the pooling that applies now
    predictor.say("note", videos.notes)
    predictor.say("caution", predictor.cautions())
    prompts_by_case = {} if prompts is None else _read_prompts(videos, prompts)
    # Predictions that are already in ``out`` are reused only if they were made with these same options.
    provenance = {
        "overlap": overlap,
        "video": video,
        "data": list(settings),
        "prompts": prompts and sha256(Path(prompts)),
    }
    if writer_spec:
        provenance["format"] = writer_spec.name
    folders = videos.folders(out, "prediction", provenance)
    pending = folders.find_remaining(predictor.accelerator)
    writer = _build_writer(writer_spec, folders, predictor) if writer_spec else None
    _log_start(predictor, len(videos.found), len(pending.cases))
    prepared = videos.prepare(pending.keep_refused())
    if not prompts_by_case:
        accepted_cases = [case for case, _ in prepared.cases if not (case.assessment and case.assessment.refusal)]
        check_positions(predictor, accepted_cases, videos.windows)
    windows = replace(videos.windows, watch=predictor.progress.frames)
    job = _PredictionJob(predictor, windows, prompts_by_case, writer, video, _load_earlier_warnings(folders, pending))
    _, read_errors = folders.write(prepared, predictor.accelerator, predictor.progress, job.write, job.measure_loads)
    predictor.write_lineage(folders.out)
    job.finish(Path(out), read_errors, single_file, {name for _, name in folders.opened.cases})
    return [folders.out / name for _, name in folders.opened.cases]


@dataclass(frozen=True)
class _PredictionJob:
    """Writes the predictions of one ``predict`` call, and collects the warnings and errors to report at its end.

    Attributes:
        remarks: by case id, the warnings and notes about that video, as opposed to those about the model.
        report_errors: errors raised while rendering reports; the first is re-raised at the end.
    """

    predictor: Predictor
    windows: Windows
    prompts: Mapping[str, Prompts]
    writer: Writer | None
    video: bool
    remarks: dict[str, list[Remark]]
    report_errors: list[ReportError] = field(default_factory=list)
    observers: Observers = field(default_factory=lambda: Observers(registry()))

    def measure_loads(self, cases: Sequence[Case]) -> Sequence[float]:
        """Return the fraction of a GPU's batch that each case fills. Prompted and assessed videos are not batched."""
        if self.prompts or any(case.assessment for case in cases):
            return [math.inf] * len(cases)
        return measure_loads(self.predictor.abilities, self.predictor.info.outputs, cases, self.windows)

    def write(self, case: Case, folder: Path) -> None:
        """Fill the folder of a case, and let plugins add to it. DataError: the case cannot be read."""
        with cache_frames() if find_mask_output(self.predictor.info.outputs) else nullcontext():
            self._fill_folder(case, folder)

    def _fill_folder(self, case: Case, folder: Path) -> None:
        if assessment := case.assessment:
            with self._defer_report_errors():
                write_assessment(assessment, folder, self.video)
            if assessment.refusal:
                self._write_refusal(case.case_id, assessment, folder)
                return
        prompts = self.prompts.get(case.case_id)
        predicted = replace(predict_into(folder, self.predictor, case, self.windows, prompts), video=self.video)
        _write_tables(predicted, self.predictor.info)
        call_in_network_thread(partial(self._publish, case, predicted))

    def _publish(self, case: Case, predicted: Predicted) -> None:
        """Render a prediction's report, and pass the prediction to the format writer and the observer plugins."""
        self.remarks[case.case_id] = [remark for remark in predicted.prediction.remarks if not remark.of_model]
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
        self.remarks[case_id] = make_remarks("caution", assessment.cautions)
        make_assessment_card(assessment, model_remarks).write(folder)
        write_json(folder / PROVENANCE_FILE, {"refusal": assessment.refusal})
        cautions = " ".join([*map(str, model_remarks), *assessment.cautions])
        write_rows(folder / CASE_TABLE, [assessment.row | {"cautions": cautions, "refused": "yes"}])

    def finish(self, out: Path, read_errors: Mapping[str, str], single_file: bool, case_folders: Set[str]) -> None:
        """Write the table and the page of all cases, log the warnings, and then raise any deferred error.

        A ``single_file`` page is made for sending, so it shows only this call's ``case_folders``, not earlier results.
        """
        accelerator = self.predictor.accelerator
        waiting_group = create_waiting_group(accelerator.num_processes)
        if accelerator.is_main_process and (table := write_summary_table(out)):
            self.predictor.progress.say(f"list     {table}")
            members = [get_model_info(member) for member in self.predictor.members]
            model_description = [describe_outputs(self.predictor.info), *describe_training(members)]
            rows = list(read_rows(table))
            shown_rows = [row for row in rows if row["folder"] in case_folders] if single_file else rows
            with self._defer_report_errors():
                write_gallery(out, shown_rows, read_errors, about=model_description, single_file=single_file)
                if len(shown_rows) < len(rows):  # like the list, this table covers the whole folder
                    write_biplane(out, rows)
        if self.writer and accelerator.is_main_process:
            self.writer.finish()
        # This is also a barrier. Raise only after it: an error in one process would end the others mid-write.
        remarks = gather_results(self.remarks, accelerator.num_processes, waiting_group)
        merged = merge_remarks(sorted(remarks.items()))
        self.predictor.say("note", [str(remark) for remark in merged if remark.kind in ("note", "caveat")])
        self.predictor.say("caution", [str(remark) for remark in merged if remark.kind == "caution"])
        page = out / "predictions.html"
        if page.is_file():
            size = f" ({page.stat().st_size / 10**6:.1f} MB, with its pictures and videos)" if single_file else ""
            self.predictor.progress.say(f"page     {page}{size}")
        raise_if_cases_failed(read_errors)
        if self.report_errors:
            raise self.report_errors[0]


def predict_into(
    folder: Path, predictor: Predictor, case: Case, windows: Windows, prompts: Prompts | None
) -> Predicted:
    """Predict on a prepared case. Its masks are streamed to ``folder`` as they are computed."""
    mask_output = find_mask_output(predictor.info.outputs)
    if mask_output is not None:
        blocks = TrackedBlocks(predictor.masks(case, windows, prompts))
        files, pixels = write_masks(blocks, folder / "masks", mask_output.classes, name_frames(case))
        written_masks = CollectedMasks(blocks, pixels, lambda frame: read_mask(files[frame]))
        return Predicted(folder=folder, prediction=predictor.conclude(case, windows, written_masks), masks=files)
    # The out-of-distribution check runs in the background: the few frames it reads may lie far from a keyframe.
    with Worker("medvid-unlike") as worker:
        get_ood_result = None
        if has_safe_readers(case):
            get_ood_result = worker.submit(lambda: detect_distribution_shift(predictor.info, case)).result
        return Predicted(folder=folder, prediction=predictor.conclude(case, windows, None, get_ood_result), masks=())


def _write_tables(predicted: Predicted, info: ModelInfo) -> None:
    """Write the CSV tables of a case, and the records of its crop and its test-time normalisation."""
    folder = predicted.folder
    prediction = predicted.prediction
    mask_output = find_mask_output(info.outputs)
    crop = find_crop(prediction.case, info.clip_config())
    if crop is not None:
        height, width = image_size(prediction.case.streams["video"])
        crop_record = {"fan_crop": info.fan_crop, **crop._asdict(), "source_height": height, "source_width": width}
        write_json(folder / "crop.json", crop_record)
    if prediction.adaptation and prediction.adaptation.steps:
        write_json(folder / PROVENANCE_FILE, {"adaptation": prediction.adaptation.to_dict()})
    segments = [row for timeline in prediction.timelines for row in timeline.list_rows()]
    if segments:
        write_rows(folder / "segments.csv", segments)
    tables = prediction.event_tables
    if mask_output and mask_output.lesions:
        write_rows(folder / Lesion.TABLE, tables.pop(Lesion.TABLE, []), Lesion.list_columns(mask_output))
    for name, rows in tables.items():
        write_rows(folder / name, rows)
    if mask_output is None and prediction.scored:
        write_frame_table(folder / StoredRun.FRAMES, [prediction.scored], info.outputs)
    elif frames := prediction.frame_rows:
        write_rows(folder / StoredRun.FRAMES, frames)
    write_rows(folder / CASE_TABLE, [prediction.row])


def _read_prompts(videos: Videos, file: Path | str) -> Mapping[str, Prompts]:
    """Read the prompts of each case, and log any warnings about them."""
    prompts_by_case = videos.read_prompts(file)
    notes = {case_id: case_prompts.notes for case_id, case_prompts in prompts_by_case.items()}
    cases_with_notes = (replace(case, clips=(), notes=notes.get(case.case_id, ())) for case in videos.found)
    videos.predictor.say("note", collect_case_notes(cases_with_notes))
    return prompts_by_case


def check_positions(predictor: Predictor, cases: Sequence[Case], windows: Windows) -> None:
    """Warn if predictions depend on a frame's position in its window, unless training has already tested that."""
    if predictor.info.depends_on_position is None and depends_on_position(predictor.abilities, cases, windows):
        predictor.model.medvid = replace(predictor.info, depends_on_position=True)  # type: ignore[assignment]
        predictor.say("caution", [POSITION_WARNING])


def _log_start(predictor: Predictor, num_cases: int, num_pending: int) -> None:
    if num_pending < num_cases:
        predictor.say(
            "kept", [f"{num_cases - num_pending} of {counted(num_cases, 'case')}, predicted earlier with this model"]
        )
    for line in format_gpu_warning(predictor.device):
        predictor.progress.say(line, "once")
    show_scan_backend(predictor.progress, predictor.scan)


def _load_earlier_warnings(folders: CaseFolders, pending: OpenedVideos) -> dict[str, list[Remark]]:
    """Return by case id the warnings stored with predictions that are reused from an earlier call."""
    pending_folders = {name for _, name in pending.cases}
    earlier_cards = {
        case.case_id: Card.read(folders.out / name, {})
        for case, name in folders.opened.cases
        if name not in pending_folders
    }
    return {case_id: card.cautions for case_id, card in earlier_cards.items()}


def _build_writer(spec: WriterSpec, folders: CaseFolders, predictor: Predictor) -> Writer:
    """Build a plugin's writer for an extra output format. The writer rejects requests that it cannot write."""
    request = PredictRequest(
        out=folders.out,
        cases=[(case, folders.out / name) for case, name in folders.opened.cases],
        model=predictor.info,
        made=folders.provenance,
        prepared=folders.opened.preparation is not None,
        progress=predictor.progress,
        notes=predictor.notes(describe_prediction_unit(predictor.info.pooling), decides=False),
    )
    return cast(Writer, resolve(spec.build)(request))
