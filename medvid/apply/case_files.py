"""Predict on one case, and write its masks and tables into its folder.

A *case* is what gets one prediction: a video, or a study (the videos of one examination) if the model pools them.
"""

from pathlib import Path

from medvid.cohort.pseudonymisation.file_names import name_frames
from medvid.media.fan import find_crop
from medvid.prediction.blocks import TrackedBlocks
from medvid.prediction.case_folders import PROVENANCE_FILE
from medvid.prediction.cautions import detect_distribution_shift
from medvid.prediction.frame_table import write_frame_table
from medvid.prediction.lesion_list import Lesion
from medvid.prediction.predictor import Predictor
from medvid.prediction.predictor.collected_masks import CollectedMasks
from medvid.prediction.prompts import Prompts
from medvid.prediction.results import Predicted
from medvid.prediction.windows import Windows
from medvid.prediction.writing import CASE_TABLE, read_mask, write_masks
from medvid.system.background.jobs import Worker
from medvid.system.background.readers import has_safe_readers
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.io.json import write_json
from medvid_core.io.tables import write_rows
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output


def predict_into(
    folder: Path, predictor: Predictor, case: Case, windows: Windows, prompts: Prompts | None
) -> Predicted:
    """Predict on a prepared case. Its masks are streamed to ``folder`` as they are computed."""
    mask_output = find_mask_output(predictor.info.outputs)
    if mask_output is None:
        return _predict_without_masks(folder, predictor, case, windows)
    blocks = TrackedBlocks(predictor.masks(case, windows, prompts))  # each block holds the masks of some frames
    mask_files, pixel_counts = write_masks(blocks, folder / "masks", mask_output.classes, name_frames(case))
    written_masks = CollectedMasks(blocks, pixel_counts, lambda frame: read_mask(mask_files[frame]))
    prediction = predictor.conclude(case, windows, written_masks)  # adds the other outputs and the warnings
    return Predicted(folder=folder, prediction=prediction, masks=mask_files)


def _predict_without_masks(folder: Path, predictor: Predictor, case: Case, windows: Windows) -> Predicted:
    """Predict, while the out-of-distribution (OOD) check runs in a background thread, if the case's readers allow that.

    The check reads only a few frames, but decoding them is slow if they lie far from a keyframe.
    """
    with Worker("medvid-unlike") as worker:
        get_ood_result = None
        if has_safe_readers(case):
            get_ood_result = worker.submit(lambda: detect_distribution_shift(predictor.info, case)).result
        prediction = predictor.conclude(case, windows, None, get_ood_result)
        return Predicted(folder=folder, prediction=prediction, masks=())


def write_case_tables(predicted: Predicted, info: ModelInfo) -> None:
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
