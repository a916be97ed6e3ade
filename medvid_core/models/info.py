"""`ModelInfo`, the metadata of a model. It is stored in the model file, so that clips are made as in training.

A model file's header holds it in three entries (see `ModelInfo.to_header`)::

    {"model":           {"name": …, "config": …, "outputs": …, "clip": …, "frames": …, …},
     "training":        {"synthetic": …, "pictures": …, "form": …, …},
     "settings_format": 1}

``model`` determines the network and its clips, and ``training`` holds the `TRAINING_FIELDS` that are set. The names of
the fields are the keys in the file, so they cannot change. The default of a field is the value for an older file that
lacks it, and may differ from what a new model gets.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np

from medvid_core import plugins
from medvid_core.config import legacy_defaults
from medvid_core.config.settings import ClipConfig
from medvid_core.config.values import flatten
from medvid_core.errors import CheckpointError
from medvid_core.io.json import restore_dataclass
from medvid_core.io.versions import upgrade_header
from medvid_core.models.calibration import Calibration
from medvid_core.models.training_videos import OodStatistics, TrainingStatistics
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, Weights, resolve
from medvid_core.tasks import task_of

CLIP_FIELDS = ("frames", "size", "stride", "padding", "fan_crop", "blend", "black_out", "windows", "rate")
"""The clip settings that a model is trained with and stores; fields of both `ModelInfo` and `ClipConfig`."""

INFERENCE_FLAG_FIELDS = ("blends_passes", "locates_peaks")
"""Fields of `ModelInfo` that switch on improvements in inference. Older models and their resumed runs lack them."""

TRAINING_FIELDS = (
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
    *INFERENCE_FLAG_FIELDS,
)
"""Fields of `ModelInfo` about its training. A file has them under ``training``, which older versions ignore."""

_FIELDS_OMITTED_IF_EMPTY = ("windows", "rate", "shrinkage")
"""Fields under ``model`` that were introduced later, and that `ModelInfo.to_dict` includes only if they are set."""

_FIELD_BY_SECTION = {"model": "config", "preprocess": "preprocess"}
"""Section of the settings → the field of `ModelInfo` that holds it."""

DEFAULT_FPS = 25.0
"""The frame rate that is assumed if no file states one."""


@dataclass(frozen=True)
class ModelInfo:
    """The metadata of a model, kept as ``module.medvid`` and in the header of its file.

    What the network is:
        name: the full name, ``distribution/name``.
        version: the version of the distribution that built it.
        config: the model's own settings, ``model.…``.
        outputs: what it predicts.
        clip: the input that its architecture was designed for, with its own normalisation. For the length and size that
            it was trained with, see `trained_clip`.
        weights: ``name``, ``terms``, ``trained_on`` and ``datasets`` of the weights it started from; empty for none.
        added_settings: the dotted keys of the settings that an older file lacked, and that were filled in with the
            defaults of release 0.8.0. It is unrelated to `ModelSpec.added_settings`, the settings of a derived model.

    How its clips are made (`ClipConfig` has the details):
        frames: the clip length that it was trained with.
        size: the height and width that it was trained with.
        stride: the frame stride that it was trained with.
        rate: the frames per second to which videos are subsampled. 0 keeps all frames.
        padding: how clips that extended beyond their video were padded.
        fan_crop: whether its clips were cropped to the ultrasound sector.
        black_out: whether burned-in text is blacked out in its frames. It is false in older models.
        preprocess: the name and settings of the preprocessor that is applied to its videos; empty for none.

    How inference combines its predictions:
        overlap: the number of frames that neighbouring windows shared when its run scored it.
        blend: how the predictions of overlapping windows are combined for a frame.
        windows: the maximum number of windows that a video-level prediction is averaged over.
        depends_on_position: whether a frame's prediction changes with its position in the window; None if not checked.
        blends_passes: whether the predicted classes of neighbouring frames are averaged. With a stride, these frames
            come from separate, interleaved passes over the video. It is false in models up to 0.5.0.
        locates_peaks: whether a point is located around the peak of its heatmap. Models up to 0.5.0 use the whole map.
        pooling: how the predictions for a study's videos are pooled: the fields of `StudyConfig`, and ``fitted``.

    Corrections and thresholds for its outputs:
        calibration: the calibration of each output that has one.
        class_weights: by output, the factors by which training has raised the odds of its classes or labels. Reported
            probabilities are corrected for them, and decisions are not; see `ScoredCase.get_weighted`.
        shrinkage: by regression output, the weight from 0 to 1 that the network's prediction gets for each number
            (``shares``), and any ``forecast``; see `Task.shrink`.
        alarms: the thresholds on its anomaly scores, as in `ScoredCase.alarms`.
        alarm_curves: by output, falling thresholds, each with its expected number of false alarms per hour.
        lesions: the parameters of lesion detection: the ``threshold`` of a lesion, the ``level`` at which connected
            components are formed, and whether training ``had_empty_frames`` (1 or 0).

    Its training data and results:
        synthetic: whether it was trained on generated clips; see `medvid_core.data.cases.Index`.
        fps: the lowest and highest frame rate of its training videos; empty if unknown.
        pictures: statistics of its training images, for out-of-distribution detection.
        form: the appearance statistics of its training videos, for test-time normalisation and for estimating the
            quality of its masks.
        training_summary: the numbers of videos and patients that it was trained on, and its score, as plain data.
        constants: the outputs, or labels as ``OUTPUT/LABEL``, whose probabilities have collapsed to a constant.
        agreement: how well each measurement in its masks agrees with the annotation: the number of held-out
            ``patients``, the ``bias``, and the 95% ``margin`` of the bias. These are in points for an ejection
            fraction, and otherwise in percent. ``most_patients`` is the number in an earlier, larger check.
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
    pictures: OodStatistics = field(default_factory=OodStatistics, kw_only=True, repr=False)
    form: TrainingStatistics = field(default_factory=TrainingStatistics, kw_only=True, repr=False)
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

    # -- Derived values ------------------------------------------------------------------------------------------------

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
        _, _, base_name = self.spec.base.rpartition("/")
        derived = f"a changed {base_name}, not the published network"
        return f"{derived}; before the change, {line}" if line else derived

    @property
    def base_info(self) -> ModelInfo:
        """For a derived model, the metadata of its base model."""
        config = {name: value for name, value in self.config.items() if name not in self.spec.added_settings}
        return dataclasses.replace(self, name=self.spec.base, config=config)

    @property
    def trained_clip(self) -> ClipSpec:
        """The input that it was built and trained for: `clip`, with its own length and size."""
        return dataclasses.replace(self.clip, frames=self.frames, size=self.size)

    @property
    def clip_settings(self) -> dict[str, Any]:
        """The fields of `ClipConfig` that it was trained with and keeps, by name."""
        return {name: getattr(self, name) for name in CLIP_FIELDS}

    @property
    def assumed_fps(self) -> float:
        """The frame rate of a video that states none: that of the training videos, or else 25."""
        # Round to two digits, as the files of `push` and `export` do, so that a published model assumes the same rate.
        return float(f"{max(self.fps, default=DEFAULT_FPS):.2g}")

    def uses_test_time_normalisation(self, setting: bool | None) -> bool:
        """Return whether videos get test-time normalisation, given the setting ``clip.adapt`` (None: automatic)."""
        has_training_statistics = bool(self.form)
        return has_training_statistics if setting is None else setting

    def thresholds(self, output: OutputSpec) -> dict[str, Mapping[str, float]]:
        """Return an output's decision thresholds by label and rule, for findings only (not a class like ``normal``)."""
        thresholds_by_label = {}
        for calibration in self.calibration:
            if calibration.output != output.name:
                continue
            for label in task_of(output).list_findings(output):
                if label in calibration.thresholds:
                    thresholds_by_label[label] = calibration.thresholds[label]
        return thresholds_by_label

    def clip_config(self, defaults: ClipConfig | None = None, **changes: Any) -> ClipConfig:
        """Return the model's clip settings as a `ClipConfig`. Settings that it does not store keep their defaults."""
        settings = {**self.clip_settings, "patch": (), **changes}  # whole frames, even if `defaults` has a patch size
        return dataclasses.replace(defaults or ClipConfig(), **settings)

    # -- Conversion to and from a model file's header ------------------------------------------------------------------

    def to_dict(self) -> dict[str, Any]:
        """Return all that determines the network and its clips, as plain data."""
        data = {name: value for name, value in dataclasses.asdict(self).items() if name not in TRAINING_FIELDS}
        data["outputs"] = tuple(output.to_dict() for output in self.outputs)
        # Stored predictions identify their model by a hash of this dict. To keep old hashes valid, fields and settings
        # that were introduced later are included only if the file had them.
        del data["added_settings"]
        for key in self.added_settings:
            field_name, setting = _locate_setting(key)
            data[field_name].pop(setting, None)
        for name in _FIELDS_OMITTED_IF_EMPTY:
            if not data[name]:
                del data[name]
        return data

    def to_header(self) -> dict[str, Any]:
        """Return the entries of a model file's header that describe the model."""
        training = self._collect_training_fields()
        # A new file holds all settings, including those that were filled in when an older one was read.
        with_all_settings = dataclasses.replace(self, added_settings=())
        header: dict[str, Any] = {"model": with_all_settings.to_dict(), "settings_format": legacy_defaults.FORMAT}
        if training:
            header["training"] = training
        return header

    def _collect_training_fields(self) -> dict[str, Any]:
        """Return the `TRAINING_FIELDS` that are set, as plain data."""
        values = vars(self) | {"pictures": self.pictures.to_dict(), "form": self.form.to_dict()}
        training = {name: values[name] for name in TRAINING_FIELDS if values[name]}
        if self.depends_on_position is False:  # here, None means unset, and False is the result of a check
            training["depends_on_position"] = False
        return training

    @staticmethod
    def from_header(header: Mapping[str, Any]) -> ModelInfo:
        """Restore the metadata from the result of `to_header`. Errors: as in `from_dict`."""
        training = header.get("training", {})
        if not isinstance(training, Mapping):
            raise CheckpointError("The model file's description of its training is damaged.")
        training_fields = {key: training[key] for key in TRAINING_FIELDS if key in training}
        info = ModelInfo.from_dict(header["model"] | training_fields)
        if "settings_format" not in header:
            return _add_legacy_settings(info)
        _reject_newer_settings(header["settings_format"])
        return info

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> ModelInfo:
        """Restore the metadata from plain data, and validate it.

        Raises:
            CheckpointError: a field is missing, unknown or of the wrong type. ConfigError: no clip can have its size.
        """
        try:
            info = restore_dataclass(ModelInfo, _restore_nested_fields(data))
            _check_calibration(info)
            _check_thresholds(info)
            _check_shrinkage(info)
            _check_class_weights(info)
            _check_clip_settings(info)
            return info
        except (KeyError, TypeError, AttributeError) as error:
            raise CheckpointError(f"The model file's description is incomplete or unknown: {error}.") from error


# -- Files of other versions -------------------------------------------------------------------------------------------


def _add_legacy_settings(info: ModelInfo) -> ModelInfo:
    """Add the settings that were introduced after an older file was written, with the values that applied then."""
    stored = flatten({"model": {"name": info.name, **info.config}, "preprocess": info.preprocess})
    missing_settings = legacy_defaults.list_missing_settings(stored)
    fields: dict[str, Any] = {"config": dict(info.config), "preprocess": dict(info.preprocess)}
    for key, value in missing_settings.items():
        field_name, setting = _locate_setting(key)
        fields[field_name][setting] = value
    return dataclasses.replace(info, added_settings=tuple(missing_settings), **fields)


def _locate_setting(key: str) -> tuple[str, str]:
    """Return the field of `ModelInfo` that holds a setting, and its key there: model.width → config, width."""
    section, _, setting = key.partition(".")
    return _FIELD_BY_SECTION[section], setting


def _reject_newer_settings(settings_format: Any) -> None:
    """Raise CheckpointError if a later version of medvid has written the settings."""
    upgrade_header("settings", {"format": settings_format}, legacy_defaults.FORMAT, "The model", CheckpointError)


# -- Checks of a restored `ModelInfo`. `from_dict` turns their TypeError into a CheckpointError ------------------------


def _check_calibration(info: ModelInfo) -> None:
    for calibration in info.calibration:
        if not any(calibration.is_valid_for(output) for output in info.outputs):
            raise TypeError("its calibration does not suit its outputs")


def _check_thresholds(info: ModelInfo) -> None:
    for thresholds in (*info.alarms.values(), info.lesions):
        if not all(np.isfinite(value) for value in thresholds.values()):
            raise TypeError("its alarm thresholds are not finite")


def _check_shrinkage(info: ModelInfo) -> None:
    for output in info.outputs:
        if output.name not in info.shrinkage:
            continue
        is_fraction = [0 <= weight <= 1 for weight in info.shrinkage[output.name]["shares"]]
        num_regressed_values = len(output.center)
        if len(is_fraction) != num_regressed_values or not all(is_fraction):
            raise TypeError("its shrinkage does not suit its outputs")


def _check_class_weights(info: ModelInfo) -> None:
    num_classes = {output.name: len(output.classes) for output in info.outputs}
    for name, weights in info.class_weights.items():
        if len(weights) != num_classes[name] or not all(0 < weight < np.inf for weight in weights):
            raise TypeError("its class weights do not suit its outputs")


def _check_clip_settings(info: ModelInfo) -> None:
    """Make a `ClipConfig`, whose constructor raises ConfigError if no clip can have these settings."""
    info.clip_config(mean=info.clip.mean, std=info.clip.std, overlap=info.overlap)


# -- Fields that hold dataclasses --------------------------------------------------------------------------------------


def _restore_nested_fields(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored fields of a `ModelInfo`, with the nested dicts converted to their dataclasses."""
    values = dict(data)
    values["outputs"] = restore_outputs(values["outputs"])
    # Files of plugin API 1 have the obsolete field any_frames.
    clip_fields = {name: value for name, value in values["clip"].items() if name != "any_frames"}
    values["clip"] = restore_dataclass(ClipSpec, clip_fields)
    values["calibration"] = [restore_dataclass(Calibration, fit) for fit in values.get("calibration", ())]
    values["pictures"] = restore_statistics(OodStatistics, values.get("pictures", {}))
    values["form"] = restore_statistics(TrainingStatistics, values.get("form", {}))
    return values


def restore_statistics[Record: (OodStatistics, TrainingStatistics)](
    record_type: type[Record], data: Mapping[str, Any]
) -> Record:
    """Restore statistics of the training videos from plain data. Raises CheckpointError if they are damaged."""
    try:
        return msgspec.convert(data, record_type)
    except msgspec.ValidationError as error:
        raise CheckpointError(f"The record of the training videos is damaged: {error}. Get the file again.") from error


def restore_outputs(data: Sequence[Mapping[str, Any]]) -> tuple[OutputSpec, ...]:
    """Return outputs from plain data, as records and model files hold them."""
    return tuple(map(OutputSpec.from_dict, data))


def describe_weights(weights: Weights | None) -> dict[str, str]:
    """Return the name, licence terms and training data of pretrained weights, as a model file stores them."""
    if weights is None:
        return {}
    datasets = " ".join(weights.datasets)
    return {"name": weights.name, "terms": weights.terms, "trained_on": weights.trained_on, "datasets": datasets}
