"""What a model is and needs: kept in its file, so that its clips are always made as in training."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np

from medvid_core import plugins
from medvid_core.config import earlier
from medvid_core.config.settings import ClipConfig
from medvid_core.config.values import flatten
from medvid_core.errors import CheckpointError
from medvid_core.io.json import restored
from medvid_core.io.versions import upgraded
from medvid_core.models.training_videos import PictureSummary, VideoForm
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, Weights, resolve
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor


OF_CLIPS = ("frames", "size", "stride", "padding", "fan_crop", "blend", "black_out", "windows", "rate")
"""Clip settings that a model is trained with and keeps (`ModelInfo`, `ClipConfig`)."""

OF_ANSWERS = ("blends_passes", "locates_peaks")
"""Fields of `ModelInfo` that switch on a better way to answer. Older models and their resumed runs lack them."""

OF_TRAINING = (
    "synthetic",
    "pictures",
    "form",
    "depends_on_position",
    "overlap",
    "alarms",
    "alarm_curves",
    "lesions",
    "agreement",
    "constants",
    "class_weights",
    "training_summary",
    *OF_ANSWERS,
)
"""Fields of `ModelInfo` about its training. A file has them under ``training``, which older versions ignore."""

_SETTINGS = {"model": "config", "preprocess": "preprocess"}
"""Section of the settings → the field of `ModelInfo` that holds it."""

USUAL_FPS = 25.0
"""Assumed where no file states a frame rate."""


@dataclass(frozen=True, kw_only=True)
class Calibration:
    """How the K probabilities of an output are corrected, after pooling: ``activate(slope * logits + intercept)``.

    Attributes:
        output: its name.
        slope: [K]; 1 / T for a temperature T.
        intercept: [K].
        prior: the prevalences that the corrected probabilities assume, [K].
        cases: on which it was fitted, in words.
        answers: whether these were videos or studies, in words.
        unfitted: labels for which these cases allowed no fit.
        thresholds: by label and rule, the corrected probability from which a case counts as positive.
    """

    output: str
    slope: tuple[float, ...]
    intercept: tuple[float, ...]
    prior: tuple[float, ...]
    cases: str
    answers: str
    unfitted: tuple[str, ...] = ()
    thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    def apply(self, output: OutputSpec, probabilities: Tensor) -> Tensor:
        """Return the corrected probabilities [...,K] of its output, float64."""
        logits = task_of(output).logits(probabilities.double())
        return task_of(output).activate(logits * logits.new_tensor(self.slope) + logits.new_tensor(self.intercept))

    def suits(self, output: OutputSpec) -> bool:
        """Whether it is made for an output, and its numbers can be used."""
        vectors, count = (self.slope, self.intercept, self.prior), len(task_of(output).labels(output))
        usable = all(len(vector) == count and np.isfinite(vector).all() for vector in vectors)
        cuts = all(0 <= cut <= 1 for rules in self.thresholds.values() for cut in rules.values())
        return self.output == output.name and usable and cuts


@dataclass(frozen=True)
class ModelInfo:
    """What a model is, kept as ``module.medvid`` and in the header of its file.

    Attributes:
        name: full name, ``distribution/name``.
        version: version of the distribution that built it.
        config: the model's own configuration.
        outputs: what it predicts.
        clip: the input that its architecture was designed for, with its own normalisation. For the length and size that
            it was trained with, see `trained_clip`.
        frames: clip length it was trained with.
        size: height and width it was trained with.
        stride: frame stride it was trained with.
        padding: what filled clips that extended beyond their video, see `ClipConfig`.
        fan_crop: whether its clips were cropped to the sector, see `ClipConfig`.
        blend: how a frame gets its prediction from windows, see `ClipConfig`.
        black_out: whether it reads frames without burned-in text, see `ClipConfig`; older models do not.
        fps: lowest and highest frame rate of its training videos; empty if unknown.
        pooling: how the videos of a study get one answer: the fields of `StudyConfig`, and what was ``fitted``.
        preprocess: name and settings of the preprocessor applied to its videos; empty for none.
        weights: ``name``, ``terms``, ``trained_on`` and ``datasets`` of the weights it started from; empty for none.
        calibration: of the outputs that have one.
        windows: the most windows on which a video gets its answers about the whole clip, see `ClipConfig`.
        synthetic: whether it was trained on generated clips, see `medvid_core.data.cases.Index`.
        pictures: a summary of its training pictures.
        form: the form of its training videos, and how the quality of its masks is estimated.
        depends_on_position: whether shifted windows give other answers for the same frames; None if not checked.
        overlap: the frames that neighbouring windows shared when its run scored it, see `ClipConfig`.
        rate: the frames a second that it analyses, see `ClipConfig`; 0 for all.
        blends_passes: whether classes of frames are averaged over the passes of a stride. Models up to 0.5.0 do not.
        locates_peaks: whether a point is located around the peak of its map. Models up to 0.5.0 use the whole map.
        alarms: the thresholds of its anomalies, as in `ScoredCase.alarms`.
        alarm_curves: by output, falling thresholds, each with the false alarms an hour that it is expected to raise.
        lesions: their ``threshold``, the ``level`` of their pieces, and whether training ``had_empty_frames`` (1 or 0).
        shrinkage: by output, the network's ``shares`` of its numbers, and any ``forecast``; see `Task.shrink`.
        agreement: by measurement in its masks, the number of other ``patients`` on whom it was checked, its ``bias``,
            and the ``margin`` of that at 95 %: in points of an ejection fraction, and otherwise in percent.
            ``most_patients`` are those of an earlier, larger check.
        class_weights: by output, the factors by which training has raised the odds of its classes or labels. Reported
            probabilities are corrected for them, and decisions are not; see `ScoredCase.get_weighted`.
        constants: the outputs, or labels as ``OUTPUT/LABEL``, whose probabilities have come to ignore the video.
        training_summary: how many videos and patients it has learnt from, and its score, as plain data.
        added_settings: the dotted keys that its file lacked, and that have the defaults of release 0.8.0.
    """

    name: str
    version: str
    config: Mapping[str, Any]
    outputs: tuple[OutputSpec, ...]
    clip: ClipSpec
    frames: int
    size: tuple[int, int]
    stride: int = 1
    padding: str = "repeat"
    fan_crop: str = "none"
    blend: str = "mean"
    black_out: bool = False
    fps: tuple[float, ...] = ()
    pooling: Mapping[str, Any] = field(default_factory=dict)
    preprocess: Mapping[str, Any] = field(default_factory=dict)
    weights: Mapping[str, str] = field(default_factory=dict)
    calibration: tuple[Calibration, ...] = ()
    windows: int = 0
    synthetic: bool = field(default=False, kw_only=True)
    pictures: PictureSummary = field(default_factory=PictureSummary, kw_only=True, repr=False)
    form: VideoForm = field(default_factory=VideoForm, kw_only=True, repr=False)
    depends_on_position: bool | None = field(default=None, kw_only=True)
    overlap: int = field(default=0, kw_only=True)
    rate: float = field(default=0.0, kw_only=True)
    blends_passes: bool = field(default=False, kw_only=True)
    locates_peaks: bool = field(default=False, kw_only=True)
    alarms: Mapping[str, Mapping[str, float]] = field(default_factory=dict, kw_only=True)
    alarm_curves: Mapping[str, tuple[tuple[float, float], ...]] = field(default_factory=dict, kw_only=True, repr=False)
    lesions: Mapping[str, float] = field(default_factory=dict, kw_only=True)
    shrinkage: Mapping[str, Any] = field(default_factory=dict, kw_only=True)
    agreement: Mapping[str, Mapping[str, float]] = field(default_factory=dict, kw_only=True)
    constants: tuple[str, ...] = field(default=(), kw_only=True)
    added_settings: tuple[str, ...] = field(default=(), kw_only=True, compare=False, repr=False)
    class_weights: Mapping[str, tuple[float, ...]] = field(default_factory=dict, kw_only=True)
    training_summary: Mapping[str, Any] = field(default_factory=dict, kw_only=True, repr=False)

    @property
    def spec(self) -> ModelSpec:
        """The architecture, as its plugin offers it. Raises PluginError if that is not installed."""
        return plugins.registry().get(ModelSpec, self.name)

    @property
    def variant(self) -> str:
        """How it differs from the published network of its name, in one line; empty if it does not."""
        line = str(resolve(self.spec.variant)(self.config)) if self.spec.variant else ""
        if not self.spec.base:
            return line
        derived = f"a changed {self.spec.base.rpartition('/')[2]}, not the published network"
        return f"{derived}; before the change, {line}" if line else derived

    @property
    def of_base(self) -> ModelInfo:
        """For a derived model, the description of its unchanged network."""
        config = {name: value for name, value in self.config.items() if name not in self.spec.added_settings}
        return dataclasses.replace(self, name=self.spec.base, config=config)

    @property
    def trained_clip(self) -> ClipSpec:
        """The input that it was built and trained for: `clip`, with its own length and size."""
        return dataclasses.replace(self.clip, frames=self.frames, size=self.size)

    @property
    def clip_settings(self) -> dict[str, Any]:
        """The fields of `ClipConfig` that it was trained with and keeps, by name."""
        return {name: getattr(self, name) for name in OF_CLIPS}

    @property
    def assumed_fps(self) -> float:
        """The frame rate of a video that states none: that of the training videos, or else 25."""
        return float(f"{max(self.fps, default=USUAL_FPS):.2g}")  # push and export keep two digits

    def adapts(self, setting: bool | None) -> bool:
        """Whether videos are brought into its form, given ``clip.adapt``."""
        return bool(self.form) if setting is None else setting

    def thresholds(self, output: OutputSpec) -> dict[str, Mapping[str, float]]:
        """Return an output's thresholds by label and rule; of two classes, one such as ``normal`` is no finding."""
        fits = [fit.thresholds for fit in self.calibration if fit.output == output.name]
        return {label: cuts[label] for cuts in fits for label in task_of(output).list_findings(output) if label in cuts}

    def clip_config(self, like: ClipConfig | None = None, **changes: Any) -> ClipConfig:
        """Return the settings under which the model's clips are made; all others as in ``like``, or by default."""
        return dataclasses.replace(like or ClipConfig(), **{**self.clip_settings, "patch": (), **changes})

    def to_dict(self) -> dict[str, Any]:
        """Return all that determines the network and its clips, as plain data."""
        data = {name: value for name, value in dataclasses.asdict(self).items() if name not in OF_TRAINING}
        data["outputs"] = tuple(output.to_dict() for output in self.outputs)
        # Stored predictions name their model by a hash of this, so what came later counts only if it was stored.
        for section, _, name in (key.partition(".") for key in data.pop("added_settings")):
            data[_SETTINGS[section]].pop(name, None)
        return {name: value for name, value in data.items() if value or name not in ("windows", "rate", "shrinkage")}

    def to_header(self) -> dict[str, Any]:
        """Return the entries of a model file's header that describe the model."""
        plain = vars(self) | {"pictures": self.pictures.to_dict(), "form": self.form.to_dict()}
        training = {name: plain[name] for name in OF_TRAINING if plain[name]}
        training |= {"depends_on_position": False} if self.depends_on_position is False else {}
        header = {"model": dataclasses.replace(self, added_settings=()).to_dict(), "settings_format": earlier.FORMAT}
        return header | ({"training": training} if training else {})

    @staticmethod
    def from_header(header: Mapping[str, Any]) -> ModelInfo:
        """Read back what `to_header` gave. Errors: as in `from_dict`."""
        training = header.get("training", {})
        if not isinstance(training, Mapping):
            raise CheckpointError("The model file's description of its training is damaged.")
        info = ModelInfo.from_dict(header["model"] | {key: training[key] for key in OF_TRAINING if key in training})
        if "settings_format" in header:
            upgraded("settings", {"format": header["settings_format"]}, earlier.FORMAT, "The model", CheckpointError)
            return info
        stored = flatten({"model": {"name": info.name, **info.config}, "preprocess": info.preprocess})
        added = earlier.list_missing_settings(stored)
        completed: dict[str, Any] = {field_name: dict(getattr(info, field_name)) for field_name in _SETTINGS.values()}
        for key, value in added.items():
            section, _, name = key.partition(".")
            completed[_SETTINGS[section]][name] = value
        return dataclasses.replace(info, added_settings=tuple(added), **completed)

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> ModelInfo:
        """Read plain data back.

        Raises:
            CheckpointError: a field is missing, unknown or of the wrong type. ConfigError: no clip can have its size.
        """
        try:
            values = dict(data)
            values["outputs"] = outputs_from(values["outputs"])
            # any_frames is of plugin API 1
            values["clip"] = restored(ClipSpec, {k: v for k, v in values["clip"].items() if k != "any_frames"})
            values["calibration"] = [restored(Calibration, fit) for fit in values.get("calibration", ())]
            values["pictures"] = read_record(PictureSummary, values.get("pictures", {}))
            values["form"] = read_record(VideoForm, values.get("form", {}))
            info = restored(ModelInfo, values)
            if not all(any(map(fit.suits, info.outputs)) for fit in info.calibration):
                raise TypeError("its calibration does not suit its outputs")
            if not all(
                np.isfinite(value) for entry in (*info.alarms.values(), info.lesions) for value in entry.values()
            ):
                raise TypeError("its alarm thresholds are not finite")
            for output in (each for each in info.outputs if each.name in info.shrinkage):
                if [0 <= share <= 1 for share in info.shrinkage[output.name]["shares"]] != [True] * len(output.center):
                    raise TypeError("its shrinkage does not suit its outputs")
            counts = {output.name: len(output.classes) for output in info.outputs}
            if any([0 < w < np.inf for w in own] != [True] * counts[name] for name, own in info.class_weights.items()):
                raise TypeError("its class weights do not suit its outputs")
            info.clip_config(mean=info.clip.mean, std=info.clip.std, overlap=info.overlap)  # refuses impossible clips
            return info
        except (KeyError, TypeError, AttributeError) as error:
            raise CheckpointError(f"The model file's description is incomplete or unknown: {error}.") from error


def read_record[Record: (PictureSummary, VideoForm)](kind: type[Record], data: Mapping[str, Any]) -> Record:
    """Read back what a record of the training videos has stored. CheckpointError: it is damaged."""
    try:
        return msgspec.convert(data, kind)
    except msgspec.ValidationError as error:
        raise CheckpointError(f"The record of the training videos is damaged: {error}. Get the file again.") from error


def outputs_from(data: Sequence[Mapping[str, Any]]) -> tuple[OutputSpec, ...]:
    """Return outputs from plain data, as records and model files hold them."""
    return tuple(map(OutputSpec.from_dict, data))


def terms_of(weights: Weights | None) -> dict[str, str]:
    """Return what a model remembers of the published weights it starts from."""
    if weights is None:
        return {}
    datasets = " ".join(weights.datasets)
    return {"name": weights.name, "terms": weights.terms, "trained_on": weights.trained_on, "datasets": datasets}
