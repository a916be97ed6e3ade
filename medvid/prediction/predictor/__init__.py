"""The inference API: `Predictor` loads a trained model and runs it.

For one video, ``Predictor.load(run)(frames)`` returns a `Prediction`. Commands and plugins take the same steps one at a
time, so that they can handle many videos::

    predictor = Predictor.load(run)
    videos = predictor.open(folder).by_study()   # find the videos, and group them if the model pools studies
    for case in videos:                          # iterating runs the model's preprocessor, if it has one
        prediction = videos.predictor.predict(case, videos.windows)

`Predictor.predict` has two halves. `Predictor.masks` yields the masks in blocks of a few frames. `Predictor.conclude`
then predicts all other outputs, and adds warnings and measurements. The command ``predict`` calls the halves itself, so
that it can write each block to disk instead of keeping it.

The longer steps have their own modules: ``single_video`` (`Predictor.__call__`), ``opened`` (the `Videos` that
`Predictor.open` returns), ``collected_masks`` (masks in memory) and ``concluding`` (`Predictor.conclude`).

Terms in this file:

- A *case* is one video, or a study whose videos are in ``case.clips``. It is *prepared* once it is preprocessed.
- ``windows`` describes how a video is cut into the short clips that the network takes, and how these are read.
- An *adaptation* is the test-time normalisation of one video, such as a crop or a flip.
- A *caution* is a warning that a result may be wrong, and a *note* is other information. Both are kinds of `Remark`.
"""

import copy
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Self, cast

import torch
from accelerate import Accelerator
from torch import Tensor, nn

from medvid.cohort.lineage import Lineage
from medvid.hub.published import warn_if_unfinished
from medvid.own.copying import copy_module
from medvid.own.models import register_trained_model, wrap_plain_module
from medvid.own.network import Network, set_to_prediction
from medvid.own.stepping import has_exact_steps
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.arrays import Frames, PromptInput
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.calibration import without_calibration
from medvid.prediction.capabilities import Capabilities, detect_capabilities
from medvid.prediction.cautions import (
    DistributionShift,
    describe_calibration,
    detect_distribution_shift,
    note_inactive_temporal_stage,
)
from medvid.prediction.ensemble import Ensemble, list_members
from medvid.prediction.loading import LoadedModel, load, load_ensemble, locate_model, note_unused_calibrations
from medvid.prediction.outcome import Prediction
from medvid.prediction.pipeline import predict_case, segment_case
from medvid.prediction.predictor.collected_masks import CollectedMasks, predict_with_masks
from medvid.prediction.predictor.concluding import conclude_prediction
from medvid.prediction.predictor.opened import Videos
from medvid.prediction.predictor.single_video import predict_single_video
from medvid.prediction.prompts import Prompts
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.prediction.stages.states import stream_step
from medvid.prediction.videos import VideoListing, index_videos, plan_clips
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid.runs.model_warnings import list_model_remarks
from medvid.settings.datasets import require_dataset_overrides
from medvid.settings.inference_overrides import TEMPORAL_STAGE_KEY, expand_stage_setting, parse_clip_settings
from medvid.settings.parsing import GivenSettings, to_overrides
from medvid.system.bfloat16 import enable_bfloat16, has_bfloat16
from medvid.system.devices import choose_backends, create_accelerator, create_local_accelerator
from medvid.system.file_names import make_safe_names
from medvid.system.header import show_scan_backend
from medvid.system.progress import Progress
from medvid_core.config.settings import require_choice
from medvid_core.data.batches import to_device
from medvid_core.data.cases import Batch, Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Note, Remark
from medvid_core.runs.stored import StoredRun
from medvid_core.runtime.display import LineKind
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs

FAN_CROP_KEY = "clip.fan_crop"
ADAPT_KEY = "clip.adapt"
CLIP_OVERRIDE_PREFIXES = tuple(
    f"{key}=" for key in (FAN_CROP_KEY, ADAPT_KEY, TEMPORAL_STAGE_KEY, "clip.windows", "clip.overlap")
)
"""The ``KEY=`` prefixes of the clip settings that may differ between training and prediction."""


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Predictor:
    """A trained model, ready for inference. Get one from `load`, and call it with the frames of a video.

    Attributes:
        model: on its device and in evaluation mode; for an ensemble, a list of its models. Dropout
            layers on which you call ``train()`` stay on.
        accelerator: the processes over which the videos are sharded, and the device of this one.
        progress: prints messages and progress bars.
        scan: the ``backend`` of the model's selective scans, and the ``reason`` for it; None if it has no scans.
        loaded: the model's files; None if it was given as a module.
        path: the path that was given to `load`.
    """

    BATCH_SIZE: ClassVar[int] = 4
    """The default number of windows per batch."""

    model: nn.Module
    accelerator: Accelerator
    progress: Progress
    scan: dict[str, Any] | None = None
    loaded: LoadedModel | None = None
    path: Path | None = None
    # What `load` has detected. The property `capabilities` binds this to `model`, which may be a later copy.
    _loaded_capabilities: Capabilities

    def __new__(cls, *positional: object, **_: object) -> Self:
        """Reject ``Predictor(run)``, a likely mistake for ``Predictor.load(run)``."""
        if positional:
            raise ConfigError("A predictor cannot be made directly. Call Predictor.load(run).")
        return super().__new__(cls)

    @classmethod
    def load(
        cls,
        source: nn.Module | LoadedModel | os.PathLike[str] | str | Sequence[os.PathLike[str] | str],
        progress: Progress | bool = False,
        *,
        device: torch.device | str | None = None,
        trained: bool = False,
        model: Network | None = None,
        precision: str = "float32",
    ) -> Predictor:
        """Load a model, move it to its device, and choose its precision and scan backend.

        Args:
            source: a run or its folder; a model file; the folder of a cross-validation, whose models are averaged; the
                address of a published model, ``hf://OWNER/NAME``; a list of these, which are averaged too; or a
                module made by medvid, which is itself moved and set to evaluation.
            progress: prints messages and progress bars; true: to standard error.
            device: the device for this process alone; None: chosen as for the commands, see ``MEDVID_DEVICE``.
            trained: whether a module may change its scan backend if that is missing here, as a stored model does.
            model: for a run of a user-defined network, the ``model`` that was given to `train`.
            precision: ``float32``, or ``bf16`` to compute the large layers in bfloat16, in a copy of a module.

        Raises:
            CheckpointError: the model cannot be loaded.
            ConfigError: the device, the precision or the backend cannot be used.
        """
        if isinstance(progress, str | torch.device):
            raise ConfigError(
                f"The device must be given by keyword. Write Predictor.load(run, device={str(progress)!r})."
            )
        require_choice("precision", precision, ("float32", "bf16"))
        accelerator = create_accelerator() if device is None or device == "auto" else create_local_accelerator(device)
        path = locate_model(source) if isinstance(source, os.PathLike | str) else None
        loaded = _load_files(source, path, network=model)
        module = loaded.model if loaded else wrap_plain_module(cast(nn.Module, source))
        get_model_info(module)  # raises for a module that is not medvid's, before it is moved to the device

        if precision == "bf16":
            module = _copy_in_bfloat16(module, accelerator.device)
            loaded = replace(loaded, model=module) if loaded else None
        set_to_prediction(module.to(accelerator.device))
        if isinstance(progress, bool):
            progress = Progress(progress and accelerator.is_main_process)
        is_trained = trained or loaded is not None
        scan = choose_backends(module, accelerator.device, trained=is_trained)
        return cls(
            model=module,
            accelerator=accelerator,
            progress=progress,
            scan=scan,
            loaded=loaded,
            path=path,
            _loaded_capabilities=detect_capabilities(module),
        )

    def __call__(
        self,
        frames: Frames | os.PathLike[str] | str,
        *,
        fps: float | None = None,
        spacing: float | Sequence[float] | None = None,
        prompts: PromptInput | None = None,
        overlap: int = 0,
        mask_probabilities: bool = False,
        cache: Path | str = "",
        settings: GivenSettings = None,
    ) -> Prediction:
        """Predict for one video. The results are those that ``medvid-run predict`` writes.

        Args:
            frames: an array or tensor [T,H,W], [T,H,W,3] or [T,3,H,W], one image, or a list of images; grey or RGB,
                uint8 or floats from 0 to 1, of any size. Or the path of a video or of a folder of frames.
            fps: frames per second; overrides the file's header.
            spacing: mm per pixel, likewise: one number, or (row, column).
            prompts: for models that take them: a file of prompts, or its list, in which a ``mask`` may be an array.
            overlap: the number of frames by which neighbouring windows overlap; 0 for as many as in the model's run.
            mask_probabilities: whether to keep the probabilities of every pixel too, which take much memory.
            cache: folder in which prepared videos and features are kept; empty: nothing is kept.
            settings: as for `open`, such as ``{"clip.fan_crop": "auto"}``.

        Raises:
            DataError: the frames or prompts cannot be used, or the path holds several videos.
            ConfigError: an argument does not fit the model.
        """
        return predict_single_video(
            self,
            frames,
            fps=fps,
            spacing=spacing,
            prompts=prompts,
            overlap=overlap,
            mask_probabilities=mask_probabilities,
            cache=cache,
            settings=settings,
        )

    def __repr__(self) -> str:
        outputs = ", ".join(f"{output.name} ({output.task})" for output in self.info.outputs)
        mean = f", mean of {len(self.members)} models" if self.is_ensemble else ""
        return f"Predictor({self.info.name}{mean}, on {self.device}: {outputs})"

    # The model, and copies of it with other metadata.

    @property
    def info(self) -> ModelInfo:
        """What the model predicts, and how its clips are made."""
        return get_model_info(self.model)

    @cached_property
    def capabilities(self) -> Capabilities:
        """The network's optional capabilities, as detected by `load`."""
        return self._loaded_capabilities.rebind_to(self.model)

    @property
    def device(self) -> torch.device:
        """The device that the model runs on."""
        return cast(torch.device, self.accelerator.device)

    @property
    def is_ensemble(self) -> bool:
        """Whether the predictions are averaged over several models, such as those of a cross-validation."""
        return isinstance(self.model, Ensemble)

    @property
    def members(self) -> tuple[nn.Module, ...]:
        """The members of an ensemble, or the single model."""
        return tuple(list_members(self.model))

    @property
    def stored(self) -> LoadedModel:
        """The model's ``file``, the folder ``home`` of its run, and the ``runs`` of an ensemble."""
        if self.loaded is None:
            raise ConfigError("This model has no files. Save it with save_model, and name the file.")
        return self.loaded

    def uncalibrated(self) -> Predictor:
        """Return a predictor with the same weights that applies no calibration."""
        return self._with_model(without_calibration(self.model))

    def unchecked(self) -> Predictor:
        """Return a predictor with the same weights that withholds no value for its bias, so that it can be scored."""
        model = copy.copy(self.model)
        # `ModelInfo.agreement` records the biases against manual masks. Without it, no measurement counts as biased.
        update_model_info(model, agreement={})
        return self._with_model(model)

    def _with_model(self, model: nn.Module) -> Predictor:
        """Return a copy of this predictor for a shallow copy of its model: the same weights, but other metadata."""
        return replace(self, model=model, loaded=replace(self.loaded, model=model) if self.loaded else None)

    # The steps of a prediction.

    def open(
        self,
        source: os.PathLike[str] | str | Sequence[os.PathLike[str] | str] | Sequence[Case],
        *,
        settings: GivenSettings = (),
        overlap: int = 0,
        batch_size: int = BATCH_SIZE,
        cache: Path | str = "",
    ) -> Videos:
        """Find videos, and plan how the model reads them. They are preprocessed when they are first needed.

        Args:
            source: a video, a folder of frames, a folder of either, or data that a data set reads; or cases.
            settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the folder layout does not determine the data set;
                ``clip.fan_crop=auto`` to crop ultrasound to its sector, whatever the model was trained with;
                ``clip.adapt=false`` to turn off test-time normalisation; ``clip.windows=0`` to cover
                every frame; ``model.temporal_stage=false`` to segment each frame alone.
            overlap: the number of frames by which neighbouring windows overlap; 0 for as many as in the model's run.
            batch_size: windows per batch; on a CUDA GPU, it is increased until the GPU is fully used.
            cache: folder of prepared videos and features; empty: in the user's cache folder.

        Raises:
            DataError: there are no videos.
            ConfigError: a setting or the overlap does not fit, or a stream is missing.
        """
        overrides = to_overrides(settings)
        clip_overrides = [override for override in overrides if override.startswith(CLIP_OVERRIDE_PREFIXES)]
        data_overrides = [override for override in overrides if not override.startswith(CLIP_OVERRIDE_PREFIXES)]

        # The settings are validated first, since the search for videos may take long.
        predictor, adapt_setting = self._apply_clip_overrides(clip_overrides)
        require_dataset_overrides(data_overrides)
        config_file = StoredRun.of_model(self.loaded.file).config_file if self.loaded else None
        info = predictor.info
        _require_valid_overlap(overlap, info.frames)
        config = info.clip_config(overlap=overlap or info.overlap, adapt=adapt_setting)

        # Find the videos, and plan how to read them.
        index = index_videos(info, source, data_overrides, config_file)
        clip_plan, preparation = plan_clips(info, config, index.cases, str(cache))
        folder_names = make_safe_names([case.case_id for case in index.cases])
        listing = VideoListing(
            cases=list(zip(index.cases, folder_names, strict=True)),
            errors=index.skipped,
            windows=Windows(clip_plan, batch_size, self.device),
            preparation=preparation,
            paths=index.paths,
            notes=tuple(map(str, index.notes)),
        )
        return Videos(predictor, listing)

    def _apply_clip_overrides(self, overrides: list[str]) -> tuple[Predictor, bool | None]:
        """Return a predictor with overrides such as ``clip.windows=0``, and the value of ``clip.adapt``, if given."""
        has_temporal_stage = self.capabilities.temporal_stage is not None
        changes = parse_clip_settings(expand_stage_setting(overrides, has_temporal_stage))
        adapt_setting = changes.pop("adapt", None)  # the only one that is not a field of `ModelInfo`
        predictor = self._with_clip_settings(changes) if changes else self
        return predictor, adapt_setting

    def _with_clip_settings(self, changes: Mapping[str, Any]) -> Predictor:
        """Return a predictor with the same weights that crops its videos, or cuts them into windows, in another way."""
        if self.info.preprocess and changes.get("fan_crop", "none") != "none":
            raise ConfigError(f"This model's preprocessor crops the videos itself. Leave {FAN_CROP_KEY} out.")
        other = self._with_model(copy.copy(self.model))
        for model in (other.model, *other.members):
            update_model_info(model, **changes)
        return other

    def predict(
        self, case: Case, windows: Windows, prompts: Prompts | None = None, *, mask_probabilities: bool = False
    ) -> Prediction:
        """Return the complete `Prediction` for a prepared case."""
        output = find_mask_output(self.info.outputs)
        if output is None:
            return self.conclude(case, windows)
        return predict_with_masks(self, output, case, windows, prompts, keeps_probabilities=mask_probabilities)

    def masks(self, case: Case, windows: Windows, prompts: Prompts | None = None) -> Iterator[FrameBlock]:
        """Yield the masks of a prepared case in blocks of frames, in fixed memory; none if the model predicts none."""
        output = find_mask_output(self.info.outputs)
        if output is not None:
            yield from segment_case(self.capabilities, output, case, windows, prompts)

    def conclude(
        self,
        case: Case,
        windows: Windows,
        masks: CollectedMasks | None = None,
        get_shift: Callable[[], DistributionShift] | None = None,
    ) -> Prediction:
        """Predict the outputs other than masks, add warnings and measurements, and return the finished prediction.

        Args:
            case: the prepared video or study.
            windows: how it is read.
            masks: its masks, after all blocks have been consumed; None if the model predicts none.
            get_shift: returns the result of `detect_distribution_shift`, if the caller computes it in the background.
        """
        return conclude_prediction(self, case, windows, masks, get_shift)

    def choose_adaptations(self, case: Case, windows: Windows) -> list[Adaptation]:
        """Return the test-time normalisation of each video of a prepared case, chosen without predicting masks."""
        if not case.clips:
            return [choose_adaptation(self.info, case, windows)]
        adaptations = [Adaptation()] * len(case.clips)
        for index, video in enumerate(case.clips):
            with suppress(DataError):  # a study is predicted from its readable videos
                adaptations[index] = choose_adaptation(self.info, video, windows)
        return adaptations

    def answers(self, case: Case, windows: Windows, outputs: Sequence[OutputSpec] = ()) -> dict[str, Tensor]:
        """Return some outputs for a prepared case, by default all but masks, shaped as in `ScoredCase.predicted`."""
        outputs = outputs or list_non_mask_outputs(self.info.outputs)
        return predict_case(self.capabilities, outputs, case, windows) if outputs else {}

    def step(self, batch: Batch, state: Any) -> tuple[dict[str, Tensor], Any]:
        """Return raw outputs and next state of a streaming model for the next frames of a video."""
        return stream_step(self.model, to_device(batch, self.device), state)

    def write_lineage(self, folder: Path) -> None:
        """Record beside predicted masks which patients the model was trained on.

        A student model that is trained on these masks is then never tested on those patients.
        """
        if self.loaded is None or not find_mask_output(self.info.outputs) or not self.accelerator.is_main_process:
            return
        model_files = self.loaded.files or [self.loaded.file]
        try:
            lineage_of_earlier_masks = Lineage.from_masks(str(folder))
            lineage = Lineage.join([lineage_of_earlier_masks, *map(Lineage.from_weights, model_files)])
        except DataError as error:
            self.say("note", [f"A model that is trained on these masks cannot know this one's patients. {error}"])
            return
        if lineage.ancestors and not self.info.synthetic:
            lineage.write(StoredRun(folder))

    # Notes and warnings.

    def notes(self, answers: str = "", *, decides: bool = True) -> list[str]:
        """Return what a user should know about the calibration, the alarms and the temporal stage.

        Args:
            answers: the unit that one prediction covers, such as ``single videos``; empty: as the pooling implies.
            decides: whether decision thresholds are applied to the predictions.
        """
        if decides:
            ensemble_notes = self.model.notes() if isinstance(self.model, Ensemble) else []
            model_notes = [*ensemble_notes, *self.describe_loaded_file(), *describe_alarms(self.info)]
        else:
            model_notes = self._note_unfinished_runs()
        calibration_notes = describe_calibration(self.info, answers)
        return [*calibration_notes, *model_notes, *note_inactive_temporal_stage(self._loaded_capabilities)]

    def describe_loaded_file(self) -> list[str]:
        """Return notes on which model file of a run was loaded, if the run is unfinished or has calibrated ones too."""
        return [*self._note_unfinished_runs(), *note_unused_calibrations(self.path)]

    def _note_unfinished_runs(self) -> list[str]:
        """Return a note for the model's run, and for each run of an ensemble, whose training has not finished."""
        runs = self.stored.runs if self.loaded else ()
        member_notes = [f"{run}: {note}" for run in runs for note in warn_if_unfinished(run)]
        return [*warn_if_unfinished(self.path), *member_notes]

    def cautions(self, answers: str = "", *, decides: bool = True) -> tuple[str, ...]:
        """Return the warnings that apply to every prediction of the model; the arguments are those of `notes`."""
        return tuple(remark.text for remark in self.list_remarks_on_model(answers, decides=decides))

    def list_remarks_on_model(self, answers: str = "", *, decides: bool = True) -> list[Remark]:
        """Return the `cautions` as remarks."""
        constant_output_remarks = [
            Remark("caution", text, of_model=True) for text in Withheld.for_model(self.model).describe()
        ]
        return [*list_model_remarks(self.info, answers, uses_thresholds=decides), *constant_output_remarks]

    def unlike(self, case: Case) -> str:
        """Return a warning if a video is out of distribution for the model; otherwise an empty string."""
        return detect_distribution_shift(self.info, case).caution

    def announce(self, prediction_unit: str = "", *, uses_thresholds: bool = True) -> None:
        """Print the model's scan backend, its `notes` and its `cautions`."""
        show_scan_backend(self.progress, self.scan)
        self.say("note", self.notes(prediction_unit, decides=uses_thresholds))
        self.say("caution", self.cautions(prediction_unit, decides=uses_thresholds))

    def say(self, kind: str, lines: Sequence[Note]) -> None:
        """Print messages, each after a label such as ``note``."""
        line_kind: LineKind = "once" if kind in ("note", "warning") else "message"
        for line in lines:
            self.progress.say(f"{kind:<8} {line}", line_kind)


def _load_files(source: object, path: Path | None, network: Network | None) -> LoadedModel | None:
    """Load the model file at ``path``, or the ensemble that ``source`` lists. Return None for a module in memory."""
    if isinstance(source, list | tuple):
        return load_ensemble([locate_model(member) for member in source], network)
    if path is not None:
        with register_trained_model(path, network):
            return load(path)
    return source if isinstance(source, LoadedModel) else None


def _copy_in_bfloat16(model: nn.Module, device: torch.device) -> nn.Module:
    """Return a copy of a model that computes its large layers in bfloat16."""
    if not has_bfloat16(device):
        raise ConfigError("This device has no bfloat16, and would only be slower. Leave --precision bf16 out.")
    for member in list_members(model):
        # This tests whether frame-by-frame steps reproduce the output for a whole clip, and caches the result.
        # It must run now, in float32, because the rounding errors of bfloat16 would make it fail.
        has_exact_steps(member)
    model = copy_module(model)
    enable_bfloat16(model, device)
    return model


def _require_valid_overlap(overlap: int, window_frames: int) -> None:
    """Require an integer from 0 to below the window length. A model of single frames has no upper limit."""
    is_natural_number = hasattr(overlap, "__index__") and overlap >= 0
    if not is_natural_number or (window_frames > 1 and overlap >= window_frames):
        raise ConfigError(f"overlap={overlap} cannot be used: it must be from 0 to {window_frames - 1}.")
