"""Fill the folder of each case of a ``predict`` call, and then write the overview of all cases.

Terms:
    case: what gets one prediction: a video, or a study (the videos of one examination) if the model pools them.
    assessment: the quality check that a model's preprocessor may make of a video. It can end in a refusal: the video
        is then not predicted on, and its folder holds only the assessment.
    remark: a message for the user. One of the kind ``caution`` is a warning; the others are notes.
"""

import math
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from medvid.apply.case_files import predict_into, write_case_tables
from medvid.faults import raise_if_cases_failed
from medvid.media.held import cache_frames
from medvid.prediction.batching.groups import call_in_network_thread
from medvid.prediction.case_folders import PROVENANCE_FILE
from medvid.prediction.pipeline import measure_loads
from medvid.prediction.predictor import Predictor
from medvid.prediction.prompts import Prompts
from medvid.prediction.results import Predicted, Writer
from medvid.prediction.studies import note_unreadable_clips
from medvid.prediction.windows import Windows
from medvid.prediction.writing import CASE_TABLE, write_summary_table
from medvid.remarks import merge_remarks
from medvid.reports.about_model import describe_outputs, describe_training
from medvid.reports.assessment import write_assessment
from medvid.reports.biplane import write_biplane
from medvid.reports.card.building import make_assessment_card
from medvid.reports.gallery import write_gallery
from medvid.reports.show import show_predicted
from medvid_core.data.cases import Assessment, Case
from medvid_core.errors import ReportError
from medvid_core.io.json import write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.models.build import get_model_info
from medvid_core.observers import Observers, guard_report
from medvid_core.plugins import registry
from medvid_core.remarks import Remark, make_remarks
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.tasks import find_mask_output


@dataclass(frozen=True)
class PredictionJob:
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
        assessment = case.assessment
        if assessment:
            with self._defer_report_errors():
                write_assessment(assessment, folder, self.writes_overlay)
            if assessment.refusal:
                self._write_refusal(case.case_id, assessment, folder)
                return
        prompts = self.prompts_by_case.get(case.case_id)
        predicted = predict_into(folder, self.predictor, case, self.windows, prompts)
        predicted = replace(predicted, video=self.writes_overlay)
        write_case_tables(predicted, self.predictor.info)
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
