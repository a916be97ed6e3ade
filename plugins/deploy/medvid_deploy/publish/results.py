"""The results that a card shows: numbers that ``train`` and ``evaluate`` recorded for these very weights."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from medvid.evaluation.results import Results, Row, metric_of, read_results
from medvid.formatting import counted
from medvid.runs.flaws import MODEL_LABELLED_NOTE, Flaw, read_flaws
from medvid.settings.parsing import read_config_file
from medvid_core.errors import DataError, quoted
from medvid_core.models.info import ModelInfo
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import masks_of

FEWEST = 5
"""A result on fewer patients is left out: it says too much about each of them."""

_PARTS = {"test": "test", "val": "validation", "train": "training", "all": "all"}


@dataclass(frozen=True)
class Result:
    """The scores on one set of cases.

    Attributes:
        dataset: the name of the data set's reader, such as ``camus`` or ``manifest``.
        part: which of its cases, in a word.
        unit: ``video`` or ``study``.
        scores: of the model and its baselines.
        caveats: sentences that belong beside the numbers.
    """

    dataset: str
    part: str
    unit: str
    scores: Results[Row]
    caveats: tuple[str, ...]

    @property
    def counted(self) -> str:
        """The cases in words, such as ``8 videos``."""
        return counted(self.scores.cases, self.unit)


def of_run(run: Path, record: Mapping[str, Any], info: ModelInfo) -> list[Result]:
    """Return the result at the end of training, with its baselines; none if the run's folder lacks a part of it."""
    if not record.get("results") or not all((run / name).is_file() for name in (StoredRun.CASES, StoredRun.CONFIG)):
        return []
    part, settings = record["split"], read_config_file(run / StoredRun.CONFIG)
    how = {key.partition(".")[2]: value for key, value in settings.items() if key.startswith("evaluate.")}
    fits = {fit.output: [list(fit.slope), list(fit.intercept)] for fit in info.calibration}
    caveats = {
        "These cases also chose the best weights, so the result is optimistic.": part == "val",
        "The model was trained on these cases, so the result says nothing about others.": part == "train",
        "Some patients were on both sides of the split.": Flaw.STRADDLING in read_flaws(record),
        "Some of these patients may have been learnt from.": Flaw.UNKNOWN_PATIENTS in read_flaws(record),
        "The initial weights had learnt from some of these patients.": Flaw.LEARNT_BEFORE in read_flaws(record),
        "Measured before the probabilities were calibrated.": fits != record.get("calibration", {}),
        "Measured at another threshold than the model's own.": _has_other_threshold(record, info),
        "Some cases of the run could not be read.": bool(record.get("damaged")),
        **_unusual(how, settings.get("clip.overlap", 0), info),
    }
    sampled = record.get("sampled") if part == "train" else 0  # of a held-out part, the card counts what is missing
    asked = sampled or (record.get("studies") or {}).get("studies", record["dataset"]["cases"][part])
    return [_result(run, record, info, part, asked, caveats)]


def of_evaluation(folder: Path, file: Path, info: ModelInfo, weights: str) -> Result:
    """Return the result that ``evaluate`` wrote into a folder.

    Args:
        folder: holds ``summary.json``.
        file: the model file that is published.
        info: its description.
        weights: the hash of its weights.

    Raises:
        DataError: the folder holds no evaluation, or one of another model.
    """
    record = StoredRun(folder).evaluation_record
    advice = f"Write one with: medvid-run evaluate {quoted(file)} --data FOLDER --out DIR"
    if "results" not in record or not (folder / StoredRun.CASES).is_file():
        raise DataError(f"{folder} holds no finished evaluation. {advice}")
    scored = ModelInfo.from_dict(record["model"])
    if record.get("weights_hash") != weights or scored.calibration != info.calibration:
        raise DataError(f"{folder} holds the evaluation of other weights, or of another calibration. {advice}")
    data, pooled = record["dataset"], _pooled(scored)
    caveats = {
        "The model was trained or validated on some of these cases.": bool(data.get("learnt_by_the_run")),
        "The model's classes were mapped to those of these data.": bool(record.get("mapping")),
        f"Measured with {pooled}, which is not the model's own way to answer.": pooled != _pooled(info),
        "Measured at another threshold than the model's own.": _has_other_threshold(record, info),
        "Measured on another choice of views than the model's own.": _views(scored) != _views(info),
        f"Measured with clip.blend={record['blend']}, not the model's own.": record["blend"] != info.blend,
        **_unusual(record["evaluate"], record["overlap"], info),
    }
    return _result(folder, record, info, data["split"], data["cases"], caveats)


def _has_other_threshold(record: Mapping[str, Any], info: ModelInfo) -> bool:
    alarms = record.get("alarm_thresholds", {})
    return (
        any(alarms.get(name) != own for name, own in info.alarms.items()) or record.get("lesions", {}) != info.lesions
    )


def _unusual(how: Mapping[str, Any], overlap: int, info: ModelInfo) -> dict[str, bool]:
    """Return caveat → whether it holds, for the settings ``evaluate.*`` and ``clip.overlap`` of a result."""
    prompt, masks = how.get("prompt", "none"), masks_of(info.outputs) is not None
    return {
        f"The model got a {prompt} from the annotation as its prompt.": prompt != "none",
        "Masks were scored at the model's resolution, not the video's.": masks and how.get("at") == "model",
        f"Measured with clip.overlap={overlap}.": overlap != info.overlap,
    }


def _pooled(info: ModelInfo) -> str:
    """Return the settings that decide a study's answer."""
    pooling = {"pool": "none", **info.pooling}
    top = f", study.top={pooling['top']}" if pooling["pool"] == "top" else ""
    return f"study.pool={pooling['pool']}{top}"


def _views(info: ModelInfo) -> set[str]:
    return {view.casefold() for view in info.pooling.get("views", ())}


def _result(
    folder: Path, record: Mapping[str, Any], info: ModelInfo, part: str, asked: int, caveats: Mapping[str, bool]
) -> Result:
    """Return a record's scores; of the cases that were ``asked`` for, only those count that were scored."""
    patients = [row["group_id"] for row in StoredRun(folder).table() if int(row["scored_frames"])]
    lost = asked - len(patients)
    by_model = Flaw.MODEL_LABELLED in read_flaws(record)
    caveats = {
        f"{MODEL_LABELLED_NOTE.text.capitalize()}.": by_model,
        f"{lost} more could not be scored.": lost > 0,
        **caveats,
    }
    metrics = dict.fromkeys(map(metric_of, record["results"]), True)  # a card does not say which way is better
    return Result(
        dataset=record["dataset"]["name"],
        part=_PARTS[part],
        unit="study" if record.get("studies") else "video",
        scores=read_results(record, metrics, info.outputs, patients),
        caveats=tuple(text for text, holds in caveats.items() if holds),
    )
