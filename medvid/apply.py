"""``predict``: take each video along the way that `medvid.prediction` describes, write its files, and show them."""

import math
import os
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import cast

import torch

from medvid.cohort.concealing import name_frames
from medvid.cohort.notes import case_notes
from medvid.faults import report_failed
from medvid.formatting import counted
from medvid.media.fan import find_crop
from medvid.media.held import hold_frames
from medvid.own.network import Network
from medvid.prediction.batching.groups import call_in_network_thread
from medvid.prediction.blocks import TrackedBlocks
from medvid.prediction.case_folders import MADE, CaseFolders
from medvid.prediction.cautions import unlike_training
from medvid.prediction.frame_table import write_frame_table
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.pipeline import measure_loads
from medvid.prediction.positions import depends_on_position
from medvid.prediction.predictor import CLIP_WORDS, Predictor, TakenMasks, Videos
from medvid.prediction.prompts import Prompts
from medvid.prediction.results import Predicted, Request, Writer
from medvid.prediction.studies import unread_clips
from medvid.prediction.videos import Opened
from medvid.prediction.windows import Windows
from medvid.prediction.writing import TABLE, read_mask, write_list, write_masks
from medvid.remarks import merge_remarks
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.assessment import write_assessment
from medvid.reports.biplane import write_biplane
from medvid.reports.card import Card, make_assessment_card
from medvid.reports.gallery import write_gallery
from medvid.reports.show import show_predicted
from medvid.runs.cautions import POSITION_CAUTION, answers_for
from medvid.settings.datasets import check_words
from medvid.settings.parsing import GivenSettings, to_words
from medvid.system.background import Worker, has_safe_readers
from medvid.system.header import say_scan
from medvid.system.nvidia import card_lines
from medvid.system.open_files import releasing_files
from medvid.system.progress import Progress
from medvid_core.data.cases import Assessment, Case
from medvid_core.data.readers import image_size
from medvid_core.errors import ReportError
from medvid_core.io.files import sha256
from medvid_core.io.json import write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.plugins import Observers, guard_report, registry
from medvid_core.remarks import Remark, make_remarks
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import WriterSpec, resolve
from medvid_core.tasks import masks_of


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
    ``predictions.csv`` has a row for every case, the doubtful ones first. Masks always cover whole frames, with
    background where the network saw nothing. ``<case>/made.json`` says how the video was adapted to the model, and with
    ``clip.fan_crop``, ``<case>/crop.json`` gives the crop in source pixels.

    ``predictions.html`` shows every case with its overlay, its numbers and its cautions. If the model classifies
    frames, the page has a timeline, and ``<case>/segments.csv`` lists each `Segment`. If its masks show lesions,
    ``<case>/lesions.csv`` lists each `Lesion`. What a preprocessor measures joins the row and the page.

    A command that was stopped goes on where it was if it is repeated: with the same model, settings and videos.

    Args:
        model_or_run: a model made by medvid, a run directory, a model file, or anything else that `Predictor.load`
            takes, such as several runs, whose models are averaged.
        path: what to predict on: one path or several, which may hold wildcards.
        out: folder to write to.
        video: whether to write ``<case>/overlay.webm`` as well.
        single_file: whether ``predictions.html`` holds its pictures and videos, so that it can be sent on its own.
            It then shows only the cases of ``path``, whatever else ``out`` holds.
        format: the name of a plugin's writer, whose format is written as well.
        overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
        prompts: a file of prompts, for models that take them.
        cache: folder of prepared videos, for models whose videos are prepared; empty: in the user's cache folder.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the layout alone does not say how ``path`` is read;
            ``study.KEY=VALUE`` for how the videos of a study get one answer, in one folder; ``clip.fan_crop=auto`` to
            crop ultrasound to its sector; ``clip.adapt=false`` to show the videos to the network as they are.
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
            know the layout of ``path``, or a setting does not fit.
    """
    settings = to_words(settings)
    of_data = [word for word in settings if not word.startswith("study.")]
    check_words([word for word in of_data if not word.startswith(CLIP_WORDS)])
    spec = registry().get(WriterSpec, format) if format else None
    predictor = Predictor.load(model_or_run, progress, model=model, precision=precision)
    videos = predictor.open(path, settings=of_data, overlap=overlap, cache=cache).by_study(settings)
    predictor = videos.predictor  # with the pooling that applies now
    predictor.say("note", videos.notes)
    predictor.say("caution", predictor.cautions())
    pointed = {} if prompts is None else _read_prompts(videos, prompts)
    made = {"overlap": overlap, "video": video, "data": list(settings), "prompts": prompts and sha256(Path(prompts))}
    folders = videos.folders(out, "prediction", made | ({"format": spec.name} if spec else {}))
    left = folders.left(predictor.accelerator)
    writer = _build_writer(spec, folders, predictor) if spec else None
    _say_start(predictor, len(videos.found), len(left.cases))
    ready = videos.prepare(left.keep_refused())
    if not pointed:
        answered = [case for case, _ in ready.cases if not (case.assessment and case.assessment.refusal)]
        check_positions(predictor, answered, videos.windows)
    windows = replace(videos.windows, watch=predictor.progress.frames)
    job = _Job(predictor, windows, pointed, writer, video, _recall_cautions(folders, left))
    _, unread = folders.write(ready, predictor.accelerator, predictor.progress, job.write, job.measure_loads)
    predictor.leave_lineage(folders.out)
    job.finish(Path(out), unread, single_file, {name for _, name in folders.opened.cases})
    return [folders.out / name for _, name in folders.opened.cases]


@dataclass(frozen=True)
class _Job:
    """Writes the predictions of one command, and keeps what is reported at its end.

    Attributes:
        remarks: by case id, those that concern this video alone.
        failed: the errors of reports that could not show a prediction.
    """

    predictor: Predictor
    windows: Windows
    prompts: Mapping[str, Prompts]
    writer: Writer | None
    video: bool
    remarks: dict[str, list[Remark]]
    failed: list[ReportError] = field(default_factory=list)
    observers: Observers = field(default_factory=lambda: Observers(registry()))

    def measure_loads(self, cases: Sequence[Case]) -> Sequence[float]:
        """Return the fraction of a GPU's batch that each case fills. Prompted and assessed videos go alone."""
        if self.prompts or any(case.assessment for case in cases):
            return [math.inf] * len(cases)
        return measure_loads(self.predictor.abilities, self.predictor.info.outputs, cases, self.windows)

    def write(self, case: Case, folder: Path) -> None:
        """Fill the folder of a case, and let plugins add to it. DataError: the case cannot be read."""
        with hold_frames() if masks_of(self.predictor.info.outputs) else nullcontext():
            self._fill_folder(case, folder)

    def _fill_folder(self, case: Case, folder: Path) -> None:
        if assessment := case.assessment:
            with self._reporting():
                write_assessment(assessment, folder, self.video)
            if assessment.refusal:
                self._write_refusal(case.case_id, assessment, folder)
                return
        prompts = self.prompts.get(case.case_id)
        predicted = replace(predict_into(folder, self.predictor, case, self.windows, prompts), video=self.video)
        _write_tables(predicted, self.predictor.info)
        call_in_network_thread(partial(self._publish, case, predicted))

    def _publish(self, case: Case, predicted: Predicted) -> None:
        """Show a prediction, and give it to the plugins."""
        self.remarks[case.case_id] = [remark for remark in predicted.prediction.remarks if not remark.of_model]
        self.predictor.say("note", unread_clips(case, predicted.scored))
        if self.writer:
            self.writer.write(predicted)
        with self._reporting():
            show_predicted(predicted)
            self.observers.notify("medvid_predicted", predicted=predicted)

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        """Keep the error of a report for the end: the prediction is written, and the other videos are waiting."""
        try:
            with guard_report("medvid"):
                yield
        except ReportError as error:
            self.failed.append(error)

    def _write_refusal(self, case_id: str, assessment: Assessment, folder: Path) -> None:
        """Write the row and the card of a video for which the preprocessor allows no answer."""
        of_model = self.predictor.list_remarks_on_model()
        self.remarks[case_id] = make_remarks("caution", assessment.cautions)
        make_assessment_card(assessment, of_model).write(folder)
        write_json(folder / MADE, {"refusal": assessment.refusal})
        cautions = " ".join([*map(str, of_model), *assessment.cautions])
        write_rows(folder / TABLE, [assessment.row | {"cautions": cautions, "refused": "yes"}])

    def finish(self, out: Path, unread: Mapping[str, str], single_file: bool, own_folders: Set[str]) -> None:
        """Write what spans all cases, then raise what went wrong on the way.

        A ``single_file`` is made for sending, so it leaves out what other commands have written beside ``own_folders``.
        """
        processes = self.predictor.accelerator
        waiting = create_waiting_group(processes.num_processes)
        if processes.is_main_process and (table := write_list(out)):
            self.predictor.progress.say(f"list     {table}")
            members = [describe(member) for member in self.predictor.members]
            about = [describe_outputs(self.predictor.info), *describe_training(members)]
            rows = list(read_rows(table))
            shown = [row for row in rows if row["folder"] in own_folders] if single_file else rows
            with self._reporting():
                write_gallery(out, shown, unread, about=about, single_file=single_file)
                if len(shown) < len(rows):  # like the list, this table covers the whole folder
                    write_biplane(out, rows)
        if self.writer and processes.is_main_process:
            self.writer.finish()
        # this waits until all is written: a process that ends with an error ends all
        remarks = gather_results(self.remarks, processes.num_processes, waiting)
        merged = merge_remarks(sorted(remarks.items()))
        self.predictor.say("note", [str(remark) for remark in merged if remark.kind in ("note", "caveat")])
        self.predictor.say("caution", [str(remark) for remark in merged if remark.kind == "caution"])
        if (page := out / "predictions.html").is_file():
            size = f" ({page.stat().st_size / 10**6:.1f} MB, with its pictures and videos)" if single_file else ""
            self.predictor.progress.say(f"page     {page}{size}")
        report_failed(unread)
        if self.failed:
            raise self.failed[0]


def predict_into(
    folder: Path, predictor: Predictor, case: Case, windows: Windows, prompts: Prompts | None
) -> Predicted:
    """Predict on a prepared case. Its masks go into a folder as they come."""
    if (masks := masks_of(predictor.info.outputs)) is not None:
        blocks = TrackedBlocks(predictor.masks(case, windows, prompts))
        files, pixels = write_masks(blocks, folder / "masks", masks.classes, name_frames(case))
        taken = TakenMasks(blocks, pixels, lambda frame: read_mask(files[frame]))
        return Predicted(folder=folder, prediction=predictor.conclude(case, windows, taken), masks=files)
    with Worker("medvid-unlike") as worker:  # its few frames may lie far from a keyframe
        unlike = worker.submit(lambda: unlike_training(predictor.info, case)).result if has_safe_readers(case) else None
        return Predicted(folder=folder, prediction=predictor.conclude(case, windows, None, unlike), masks=())


def _write_tables(predicted: Predicted, info: ModelInfo) -> None:
    """Write the tables of a case, and how its video was cropped and adapted."""
    folder = predicted.folder
    found = predicted.prediction
    masks = masks_of(info.outputs)
    if (crop := find_crop(found.case, info.clip_config())) is not None:
        height, width = image_size(found.case.streams["video"])
        told = {"fan_crop": info.fan_crop, **crop._asdict(), "source_height": height, "source_width": width}
        write_json(folder / "crop.json", told)
    if found.adaptation and found.adaptation.steps:
        write_json(folder / MADE, {"adaptation": found.adaptation.to_dict()})
    if segments := [row for timeline in found.timelines for row in timeline.list_rows()]:
        write_rows(folder / "segments.csv", segments)
    tables = found.event_tables
    if masks and masks.lesions:
        write_rows(folder / Lesion.TABLE, tables.pop(Lesion.TABLE, []), Lesion.list_columns(masks))
    for name, rows in tables.items():
        write_rows(folder / name, rows)
    if masks is None and found.scored:
        write_frame_table(folder / StoredRun.FRAMES, [found.scored], info.outputs)
    elif frames := found.frame_rows:
        write_rows(folder / StoredRun.FRAMES, frames)
    write_rows(folder / TABLE, [found.row])


def _read_prompts(videos: Videos, file: Path | str) -> Mapping[str, Prompts]:
    """Read the prompts of each case, and say what is doubtful about them."""
    pointed = videos.read_prompts(file)
    notes = {name: own.notes for name, own in pointed.items()}
    doubted = (replace(case, clips=(), notes=notes.get(case.case_id, ())) for case in videos.found)
    videos.predictor.say("note", case_notes(doubted))
    return pointed


def check_positions(predictor: Predictor, cases: Sequence[Case], windows: Windows) -> None:
    """Make up for the check with shifted windows if the model's training has not made it."""
    if predictor.info.depends_on_position is None and depends_on_position(predictor.abilities, cases, windows):
        predictor.model.medvid = replace(predictor.info, depends_on_position=True)  # type: ignore[assignment]
        predictor.say("caution", [POSITION_CAUTION])


def _say_start(predictor: Predictor, cases: int, left: int) -> None:
    if left < cases:
        predictor.say("kept", [f"{cases - left} of {counted(cases, 'case')}, predicted earlier with this model"])
    for line in card_lines(predictor.device):
        predictor.progress.say(line, "once")
    say_scan(predictor.progress, predictor.scan)


def _recall_cautions(folders: CaseFolders, left: Opened) -> dict[str, list[Remark]]:
    """Return by case id the cautions about single videos whose predictions are kept from an earlier command."""
    new = {name for _, name in left.cases}
    kept = {case.case_id: Card.read(folders.out / name, {}) for case, name in folders.opened.cases if name not in new}
    return {case_id: card.cautions for case_id, card in kept.items()}


def _build_writer(spec: WriterSpec, folders: CaseFolders, predictor: Predictor) -> Writer:
    """Build the writer of a format, which refuses what it cannot write."""
    request = Request(
        out=folders.out,
        cases=[(case, folders.out / name) for case, name in folders.opened.cases],
        model=predictor.info,
        made=folders.made,
        prepared=folders.opened.preparation is not None,
        progress=predictor.progress,
        notes=predictor.notes(answers_for(predictor.info.pooling), decides=False),
    )
    return cast(Writer, resolve(spec.build)(request))
