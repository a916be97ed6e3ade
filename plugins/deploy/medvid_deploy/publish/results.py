"""The results on a model card: the metrics that ``train`` and ``evaluate`` recorded for the published weights.

``pack.py`` reads the result of the training run, and those of the evaluations that the publisher names. Each gets
*caveats*: sentences that the card prints above its numbers, for every way in which the measurement was optimistic or
differed from how the published model predicts.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid.evaluation.results import ResultRow, Results, get_metric_name, read_results
from medvid.formatting import counted
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, read_flaws
from medvid.settings.config_file import read_config_file
from medvid_core.errors import DataError, shell_quote
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output

MIN_PATIENTS = 5
"""A result on fewer patients is omitted, since it reveals too much about each of them."""

_SPLIT_LABELS = {"test": "test", "val": "validation", "train": "training", "all": "all"}


@dataclass(frozen=True)
class PublishedResult:
    """The scores on one set of cases.

    Attributes:
        dataset: the name of the data set's reader, such as ``camus`` or ``manifest``.
        split: the split that was scored, such as ``validation``.
        unit: ``video`` or ``study``.
        scores: of the model and its baselines.
        caveats: warnings to show beside the numbers.
    """

    dataset: str
    split: str
    unit: str
    scores: Results[ResultRow]
    caveats: tuple[str, ...]

    @property
    def case_count_text(self) -> str:
        """The cases in words, such as ``8 videos``."""
        return counted(self.scores.cases, self.unit)


def read_training_results(run: Path, record: Mapping[str, Any], info: ModelInfo) -> list[PublishedResult]:
    """Return the result at the end of training, with its baselines; an empty list if the run's files are incomplete."""
    if not record.get("results") or not all((run / name).is_file() for name in (StoredRun.CASES, StoredRun.CONFIG)):
        return []
    split = record["split"]
    caveats = list(_list_training_caveats(record, read_config_file(run / StoredRun.CONFIG), info))
    return [_build_result(run, record, info, split, _count_requested_cases(record, split), caveats)]


def _list_training_caveats(record: Mapping[str, Any], settings: Mapping[str, Any], info: ModelInfo) -> Iterator[str]:
    """Yield the caveats of the result at the end of training, given the run's record and settings."""
    if record["split"] == "val":
        yield "These cases also chose the best weights, so the result is optimistic."
    if record["split"] == "train":
        yield "The model was trained on these cases, so the result says nothing about others."
    flaws = read_flaws(record)
    if Flaw.STRADDLING in flaws:
        yield "Some patients were on both sides of the split."
    if Flaw.UNKNOWN_PATIENTS in flaws:
        yield "The model may have been trained on some of these patients."
    if Flaw.LEARNT_BEFORE in flaws:
        yield "The initial weights were trained on some of these patients."
    published_calibration = {fit.output: [list(fit.slope), list(fit.intercept)] for fit in info.calibration}
    if published_calibration != record.get("calibration", {}):
        yield "Measured before the probabilities were calibrated."
    if _has_other_threshold(record, info):
        yield "Measured at another threshold than the model's own."
    if record.get("damaged"):
        yield "Some cases of the run could not be read."
    evaluate_settings = {key.partition(".")[2]: value for key, value in settings.items() if key.startswith("evaluate.")}
    yield from _list_setting_caveats(evaluate_settings, settings.get("clip.overlap", 0), info)


def _count_requested_cases(record: Mapping[str, Any], split: str) -> int:
    """Return the number of videos or studies that a training run should have scored."""
    # Only the training split is sampled on purpose. For a held-out split, the card counts the missing cases.
    if split == "train" and record.get("sampled"):
        return int(record["sampled"])
    studies = record.get("studies") or {}
    return int(studies.get("studies", record["dataset"]["cases"][split]))


def read_evaluation_result(folder: Path, file: Path, info: ModelInfo, weights_hash: str) -> PublishedResult:
    """Return the result that ``evaluate`` wrote into a folder.

    Args:
        folder: holds ``summary.json``.
        file: the model file that is published.
        info: its description.
        weights_hash: the hash of its weights.

    Raises:
        DataError: the folder holds no evaluation, or one of another model.
    """
    record = StoredRun(folder).evaluation_record
    advice = f"Write one with: medvid-run evaluate {shell_quote(file)} --data FOLDER --out DIR"
    if "results" not in record or not (folder / StoredRun.CASES).is_file():
        raise DataError(f"{folder} holds no finished evaluation. {advice}")
    evaluated_info = ModelInfo.from_dict(record["model"])
    if record.get("weights_hash") != weights_hash or evaluated_info.calibration != info.calibration:
        raise DataError(f"{folder} holds the evaluation of other weights, or of another calibration. {advice}")
    data = record["dataset"]
    caveats = list(_list_evaluation_caveats(record, evaluated_info, info))
    return _build_result(folder, record, info, data["split"], num_requested=data["cases"], caveats=caveats)


def _list_evaluation_caveats(record: Mapping[str, Any], evaluated_info: ModelInfo, info: ModelInfo) -> Iterator[str]:
    """Yield the caveats of an evaluation. It ran the model as ``evaluated_info``, and ``info`` is published."""
    if record["dataset"].get("learnt_by_the_run"):
        yield "The model was trained or validated on some of these cases."
    if record.get("mapping"):
        yield "The model's classes were mapped to those of these data."
    evaluated_pooling = _format_pooling(evaluated_info)
    if evaluated_pooling != _format_pooling(info):
        yield f"Measured with {evaluated_pooling}, which is not the model's own pooling."
    if _has_other_threshold(record, info):
        yield "Measured at another threshold than the model's own."
    if _get_views(evaluated_info) != _get_views(info):
        yield "Measured on another choice of views than the model's own."
    if record["blend"] != info.blend:
        yield f"Measured with clip.blend={record['blend']}, not the model's own."
    yield from _list_setting_caveats(record["evaluate"], record["overlap"], info)


def _has_other_threshold(record: Mapping[str, Any], info: ModelInfo) -> bool:
    """Return whether a result was measured with other alarm thresholds or lesion settings than the model has."""
    alarms = record.get("alarm_thresholds", {})
    return (
        any(alarms.get(name) != threshold for name, threshold in info.alarms.items())
        or record.get("lesions", {}) != info.lesions
    )


def _list_setting_caveats(evaluate_settings: Mapping[str, Any], overlap: int, info: ModelInfo) -> Iterator[str]:
    """Yield the caveats about the settings ``evaluate.*`` and ``clip.overlap`` of a result."""
    prompt = evaluate_settings.get("prompt", "none")
    if prompt != "none":
        yield f"The model got a {prompt} from the annotation as its prompt."
    has_masks = find_mask_output(info.outputs) is not None
    if has_masks and evaluate_settings.get("at") == "model":
        yield "Masks were scored at the model's resolution, not the video's."
    if overlap != info.overlap:
        yield f"Measured with clip.overlap={overlap}."


def _format_pooling(info: ModelInfo) -> str:
    """Format the settings that pool the videos of a study into one prediction."""
    pooling = {"pool": "none", **info.pooling}
    top = f", study.top={pooling['top']}" if pooling["pool"] == "top" else ""
    return f"study.pool={pooling['pool']}{top}"


def _get_views(info: ModelInfo) -> set[str]:
    return {view.casefold() for view in info.pooling.get("views", ())}


def _build_result(
    folder: Path,
    record: Mapping[str, Any],
    info: ModelInfo,
    split: str,
    num_requested: int,
    caveats: Iterable[str],
) -> PublishedResult:
    """Return a record's scores, with a warning if fewer than ``num_requested`` cases were scored."""
    patient_of_each_case = [row["group_id"] for row in StoredRun(folder).table() if int(row["scored_frames"])]
    num_unscored = num_requested - len(patient_of_each_case)
    case_caveats = []
    if Flaw.MODEL_LABELLED in read_flaws(record):
        case_caveats.append(MODEL_LABELLED_NOTE.text)
    if num_unscored > 0:
        case_caveats.append(f"{num_unscored} more could not be scored.")
    # Each metric maps to whether higher is better. A card does not show that, so the value is arbitrary.
    metrics = dict.fromkeys(map(get_metric_name, record["results"]), True)
    return PublishedResult(
        dataset=record["dataset"]["name"],
        split=_SPLIT_LABELS[split],
        unit="study" if record.get("studies") else "video",
        scores=read_results(record, metrics, info.outputs, patient_of_each_case),
        caveats=(*case_caveats, *caveats),
    )
