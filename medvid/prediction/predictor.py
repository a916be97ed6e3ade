"""The inference API. `Predictor` loads a trained model and runs it; `Videos` holds the inputs that it has opened.

For one video, ``Predictor.load(run)(frames)`` returns a `Prediction`. Commands and plugins take the same steps one at a
time, so that they can handle many videos::

    predictor = Predictor.load(run)
    videos = predictor.open(folder).by_study()   # find the videos, and group them if the model pools studies
    for case in videos:                          # iterating runs the model's preprocessor, if it has one
        prediction = videos.predictor.predict(case, videos.windows)

`Predictor.predict` has two halves. `Predictor.masks` yields the masks in blocks of a few frames. `Predictor.conclude`
then predicts all other outputs, and adds warnings and measurements. The command ``predict`` calls the halves itself, so
that it can write each block to disk instead of keeping it.

Terms in this file:

- A *case* is one video, or a study whose videos are in ``case.clips``. It is *prepared* once it is preprocessed.
- ``windows`` describes how a video is cut into the short clips that the network takes, and how these are read.
- An *adaptation* is the test-time normalisation of one video, such as a crop or a flip.
- A *caution* is a warning that a result may be wrong, and a *note* is other information. Both are kinds of `Remark`.
"""

import copy
import os
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, Self, cast

import torch
from accelerate import Accelerator
from torch import Tensor, nn

from medvid.cohort.lineage import Lineage
from medvid.cohort.notes import collect_case_notes
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import raise_if_cases_failed
from medvid.hub.published import warn_if_unfinished
from medvid.media.formats import collect_format_notes
from medvid.media.held import cache_frames
from medvid.own.copying import copy_module
from medvid.own.fingerprints import fingerprint_model
from medvid.own.models import register_trained_model, wrap_plain_module
from medvid.own.network import Network, set_to_evaluation, set_to_prediction
from medvid.own.stepping import has_exact_steps
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.arrays import Frames, PromptInput, as_case, override_fps_and_spacing, read_prompt_input
from medvid.prediction.blocks import FrameBlock, TrackedBlocks
from medvid.prediction.calibration import Decision, without_calibration
from medvid.prediction.capabilities import Capabilities, detect_capabilities
from medvid.prediction.case_folders import CaseFolders, describe_provenance
from medvid.prediction.cautions import (
    DistributionShift,
    collect_reliability_remarks,
    collect_video_remarks,
    describe_calibration,
    detect_distribution_shift,
    note_frame_rate_mismatch,
    note_inactive_temporal_stage,
)
from medvid.prediction.class_order import read_orders
from medvid.prediction.ensemble import Ensemble, list_members
from medvid.prediction.loading import LoadedModel, load, load_ensemble, locate_model, note_unused_calibrations
from medvid.prediction.outcome import Prediction, gather_masks
from medvid.prediction.pipeline import predict_case, segment_case, subsample_and_normalise
from medvid.prediction.plotting.stills import draw_stills, read_stills
from medvid.prediction.prompts import PromptReader, Prompts
from medvid.prediction.segments import make_timelines
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.prediction.stages.states import stream_step
from medvid.prediction.studies import (
    describe_pooling,
    merge_into_studies,
    note_unreadable_clips,
    use_pooling,
    warn_of_other_views,
)
from medvid.prediction.videos import VideoListing, index_videos, plan_clips
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid.runs.model_warnings import describe_prediction_unit, list_model_remarks
from medvid.settings.datasets import require_dataset_overrides
from medvid.settings.inference_overrides import TEMPORAL_STAGE_KEY, expand_stage_setting, parse_clip_settings
from medvid.settings.parsing import GivenSettings, to_overrides
from medvid.system.background import Worker, has_safe_readers
from medvid.system.bfloat16 import enable_bfloat16, has_bfloat16
from medvid.system.devices import choose_backends, create_accelerator, create_local_accelerator
from medvid.system.file_names import make_safe_names
from medvid.system.header import show_scan_backend
from medvid.system.open_files import release_files
from medvid.system.private import open_private_folder
from medvid.system.progress import Progress
from medvid_core.caller import spell_option
from medvid_core.config.settings import require_choice
from medvid_core.data.batches import to_device
from medvid_core.data.cases import Array, Batch, Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.inference.scored_cases import make_scored_case
from medvid_core.metrics.base import Integers
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec, load_module
from medvid_core.tasks import find_mask_output, list_non_mask_outputs

FAN_CROP_KEY = "clip.fan_crop"
ADAPT_KEY = "clip.adapt"
CLIP_OVERRIDE_PREFIXES = tuple(
    f"{key}=" for key in (FAN_CROP_KEY, ADAPT_KEY, TEMPORAL_STAGE_KEY, "clip.windows", "clip.overlap")
)
"""The ``KEY=`` prefixes of the clip settings that may differ between training and prediction."""


class CollectedMasks(NamedTuple):
    """All masks of a video: the exhausted block iterator, the class pixel counts [T,K], and a reader of one frame."""

    blocks: TrackedBlocks
    pixel_counts: Integers
    read: Callable[[int], Array]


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
        loaded = _load_files(source, path, model)
        model = loaded.model if loaded else wrap_plain_module(cast(nn.Module, source))
        get_model_info(model)  # raises for a module that is not medvid's, before it is moved to the device
        if precision == "bf16":
            model = _copy_in_bfloat16(model, accelerator.device)
            loaded = replace(loaded, model=model) if loaded else None
        set_to_prediction(model.to(accelerator.device))
        if isinstance(progress, bool):
            progress = Progress(progress and accelerator.is_main_process)
        scan = choose_backends(model, accelerator.device, trained=trained or loaded is not None)
        return cls(
            model=model,
            accelerator=accelerator,
            progress=progress,
            scan=scan,
            loaded=loaded,
            path=path,
            _loaded_capabilities=detect_capabilities(model),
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
        if isinstance(frames, str) and not frames:  # an empty path would be taken as the current folder
            raise DataError("The path is empty. Give frames, or the path of a video.")
        local_predictor = self
        # In a multi-process job, this process predicts its video alone, without sharing work with the others.
        if self.accelerator.num_processes != 1:
            local_predictor = replace(self, accelerator=create_local_accelerator(self.device))
        with ExitStack() as stack:
            stack.enter_context(_use_evaluation_mode(self.model))
            folder = stack.enter_context(open_private_folder(cache))
            stack.callback(release_files)
            source: os.PathLike[str] | str | list[Case]
            if isinstance(frames, os.PathLike | str):
                source = frames
            else:
                source = [stack.enter_context(as_case(frames, by_content=bool(cache)))]
            videos = local_predictor.open(source, settings=settings, overlap=overlap, cache=cache or folder / "cache")
            videos = _override_headers(videos, fps, spacing).by_study()
            _require_single_video(videos, frames)
            prompts_by_case: Mapping[str, Prompts] = {}
            if prompts is not None:
                prompts_by_case = read_prompt_input(prompts, folder / "prompts.json", videos.read_prompts)
            (case,) = videos
            case_prompts = prompts_by_case.get(case.case_id)
            prediction = videos.predictor.predict(
                case, videos.windows, case_prompts, mask_probabilities=mask_probabilities
            )
        return _prepend_input_notes(prediction, videos, case, case_prompts)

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

    def _with_clip_settings(self, changes: Mapping[str, Any]) -> Predictor:
        """Return a predictor with the same weights that crops its videos, or cuts them into windows, in another way."""
        if self.info.preprocess and changes.get("fan_crop", "none") != "none":
            raise ConfigError(f"This model's preprocessor crops the videos itself. Leave {FAN_CROP_KEY} out.")
        other = self._with_model(copy.copy(self.model))
        for model in (other.model, *other.members):
            update_model_info(model, **changes)
        return other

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

        # Apply the clip settings. They are validated first, since the search for videos may take long.
        has_temporal_stage = self.capabilities.temporal_stage is not None
        changes = parse_clip_settings(expand_stage_setting(clip_overrides, has_temporal_stage))
        adapt_setting = changes.pop("adapt", None)  # the only one that is not a field of `ModelInfo`
        predictor = self._with_clip_settings(changes) if changes else self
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

    def predict(
        self, case: Case, windows: Windows, prompts: Prompts | None = None, *, mask_probabilities: bool = False
    ) -> Prediction:
        """Return the complete `Prediction` for a prepared case."""
        output = find_mask_output(self.info.outputs)
        if output is None:
            return self.conclude(case, windows)
        num_classes = len(output.classes)
        blocks = TrackedBlocks(self.masks(case, windows, prompts))
        with cache_frames(), Worker("medvid-stills") as worker:
            get_stills = self._start_reading_stills(case, worker)
            masks, pixel_counts, probability_maps = gather_masks(
                iter(blocks), case.frames, num_classes, mask_probabilities
            )
            prediction = self.conclude(case, windows, CollectedMasks(blocks, pixel_counts, masks.__getitem__))
            return replace(
                prediction,
                masks=masks,
                mask_probabilities=probability_maps,
                stills=draw_stills(get_stills(), masks, num_classes),
            )

    def _start_reading_stills(self, case: Case, worker: Worker) -> Callable[[], dict[int, Array]]:
        """Return a function that returns the preview frames. With a GPU, the worker begins to read them now.

        Finding the burnt-in text in them takes as long as predicting many frames.
        """
        read: Callable[[], dict[int, Array]] = partial(read_stills, case)
        if self.device.type == "cuda" and has_safe_readers(case):
            return worker.submit(read).result
        return read

    def masks(self, case: Case, windows: Windows, prompts: Prompts | None = None) -> Iterator[FrameBlock]:
        """Yield the masks of a prepared case in blocks of frames, in fixed memory; none if the model predicts none."""
        if (output := find_mask_output(self.info.outputs)) is not None:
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
        # Everything below uses the normalisation under which the masks were predicted. A study has one for each of its
        # videos, so no single one is passed on for it.
        adaptations = [masks.blocks.adaptation] if masks else self.choose_adaptations(case, windows)
        adaptation = None if case.clips else adaptations[0]
        prediction = self._start_prediction(case, windows, adaptation)
        is_normalised = any(video_adaptation.streams for video_adaptation in adaptations)
        if get_shift and not is_normalised:  # the caller has examined the frames without normalisation
            shift = get_shift()
        else:
            shift = detect_distribution_shift(self.info, case, adaptations)
        if masks:
            prediction = _add_mask_statistics(prediction, masks, shift)

        # The order matters: the warnings decide which values are withheld, and decisions use only the remaining ones.
        prediction = prediction.add_remarks(self.list_remarks_on_model())
        prediction = prediction.add_remarks(collect_video_remarks(self.model, prediction, windows.clip, adaptations))
        prediction = prediction.add_remarks(collect_reliability_remarks(prediction, shift))
        prediction = prediction.withhold_answers(Withheld.for_model(self.model))
        if prediction.scored:
            prediction = replace(prediction, decisions=Decision.all_for(self.info, prediction.scored.predicted))
        if masks:
            prediction = prediction.add_measurements(masks.read, masks.blocks.tracks)
        return prediction.add_remarks(make_remarks("caveat", prediction.caveats))

    def choose_adaptations(self, case: Case, windows: Windows) -> list[Adaptation]:
        """Return the test-time normalisation of each video of a prepared case, chosen without predicting masks."""
        if not case.clips:
            return [choose_adaptation(self.info, case, windows)]
        adaptations = [Adaptation()] * len(case.clips)
        for index, video in enumerate(case.clips):
            with suppress(DataError):  # a study is predicted from its readable videos
                adaptations[index] = choose_adaptation(self.info, video, windows)
        return adaptations

    def _start_prediction(self, case: Case, windows: Windows, adaptation: Adaptation | None) -> Prediction:
        """Return a prediction with the outputs other than masks, and with the preprocessor's measurements."""
        prediction = Prediction(
            case=case, outputs=self.info.outputs, adaptation=adaptation, agreement=self.info.agreement
        )
        if case.assessment:
            prediction = replace(prediction, measurements=case.assessment.measurements, values=case.assessment.values)
        non_mask_outputs = list_non_mask_outputs(self.info.outputs)
        if not non_mask_outputs:
            return prediction
        values = self.answers(case, windows.with_adaptation(adaptation))
        scored = replace(make_scored_case(case, non_mask_outputs, values), alarms=self.info.alarms)
        timelines = make_timelines(scored, non_mask_outputs, read_orders(self.model), case.source_frames)
        return replace(prediction, scored=scored, timelines=timelines)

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
        if self.loaded is not None and find_mask_output(self.info.outputs) and self.accelerator.is_main_process:
            files = self.loaded.files or [self.loaded.file]
            try:
                lineage = Lineage.join([Lineage.from_masks(str(folder)), *map(Lineage.from_weights, files)])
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
        for line in lines:
            self.progress.say(f"{kind:<8} {line}", "once" if kind in ("note", "warning") else "message")


@dataclass(frozen=True, eq=False)
class Videos:
    """Videos that `Predictor.open` has found. Iterating prepares them, and yields each as a `Case`.

    Attributes:
        predictor: the predictor that opened them.
        listing: the videos before any preprocessing, with the plan for reading them.
        study_notes: the notes from `by_study`.
    """

    predictor: Predictor
    listing: VideoListing
    study_notes: tuple[str, ...] = ()

    @property
    def found(self) -> list[Case]:
        """The videos before any preparation: for their names and files, not for the model."""
        return [case for case, _ in self.listing.cases]

    @property
    def windows(self) -> Windows:
        """How the videos are cut and read."""
        return self.listing.windows

    @property
    def notes(self) -> list[str]:
        """What a user should know about the predictions for these videos."""
        frame_rate_notes = note_frame_rate_mismatch(self.predictor.info, self.found, self.windows.clip.adapt)
        return [*self.study_notes, *self.predictor.notes(), *frame_rate_notes]

    def __iter__(self) -> Iterator[Case]:
        """Yield the prepared videos. Raises `DataError` at the end if some could not be read."""
        prepared = self.prepare(self.listing)
        yield from (case for case, _ in prepared.cases)
        raise_if_cases_failed(prepared.errors)

    def batches(self, case: Case) -> Iterator[Batch]:
        """Yield the windows of a prepared video in order, as batches on the model's device."""
        recording = subsample_and_normalise(self.predictor.info, case.videos[0], self.windows)
        for _, samples in recording.windows.batches(recording.video):
            yield recording.windows.upload(samples)

    def by_study(self, settings: GivenSettings = ()) -> Videos:
        """Group the videos into one case per study, if the model or the settings ``study.KEY=VALUE`` require that.

        The result has a separate predictor, so the caller's model keeps its pooling.
        """
        videos = self.found
        trained_pooling = self.predictor.info.pooling
        # `use_pooling` changes the metadata of the model that it is given, so it gets a shallow copy.
        predictor = self.predictor._with_model(copy.copy(self.predictor.model))
        pooling = use_pooling(predictor.model, videos, to_overrides(settings))
        notes = (
            *describe_pooling(videos, pooling),
            *warn_of_other_views(trained_pooling, merge_into_studies(videos, pooling)),
        )
        if not pooling:
            if trained_pooling and not any(case.study_id for case in videos):
                notes += (
                    "There is one prediction per video: for one per study, give a table with the column study_id.",
                )
            return Videos(predictor, self.listing, notes)
        studies = merge_into_studies([replace(case, recording=video_fingerprint(case)) for case in videos], pooling)
        named_studies = list(zip(studies, make_safe_names([study.case_id for study in studies]), strict=True))
        return Videos(predictor, replace(self.listing, cases=named_studies), notes)

    def read_prompts(self, file: Path | str) -> Mapping[str, Prompts]:
        """Read a file of prompts, and return them by case id.

        Raises:
            ConfigError: the model takes no prompts.
            DataError: the file cannot be used.
        """
        info = self.predictor.info
        output = find_mask_output(info.outputs)
        module = info.spec.prompts
        if output is None or not module:
            raise ConfigError(
                f"{info.name} takes no prompts: leave {spell_option('prompts')} out, or choose a model that does."
            )
        return cast(PromptReader, load_module(module)).read(Path(file), self.found, output)

    def write_folders(
        self, out: Path | str, what: str, write: Callable[[Case, Path], None], /, **settings: Any
    ) -> list[Path]:
        """Write one folder per video, sharded over the processes. A repeated command resumes where it was stopped.

        Args:
            out: the parent of the folders.
            what: what messages call the contents of one folder, such as ``explanation``.
            write: fills the empty folder of a prepared video; a `DataError` skips only that video.
            settings: everything besides the model and the video that affects the results, as plain JSON values.

        Returns:
            The folders that this process wrote.

        Raises:
            DataError: ``out`` holds other results for these videos; or, at the end, some cannot be read.
        """
        predictor = self.predictor
        folders = self.folders(out, what, settings)
        remaining = folders.find_remaining(predictor.accelerator)
        has_studies = any(case.clips for case in self.found)
        prediction_unit = "" if has_studies else describe_prediction_unit({})  # the model's pooling, or single videos
        predictor.announce(prediction_unit, uses_thresholds=False)
        written, unreadable = folders.write(self.prepare(remaining), predictor.accelerator, predictor.progress, write)
        raise_if_cases_failed(unreadable)
        return written

    def folders(self, out: Path | str, result_kind: str, settings: Mapping[str, Any]) -> CaseFolders:
        """Return the `CaseFolders` behind `write_folders`, for a command that needs control over each step."""
        model = self.predictor.model
        return CaseFolders(
            Path(out), result_kind, describe_provenance(model, **settings), self.listing, fingerprint_model(model)
        )

    def prepare(self, selection: VideoListing) -> VideoListing:
        """Run the model's preprocessor, if any, on some of the videos. Raises `DataError` if it rejects all."""
        if not selection.cases:
            return selection
        predictor = self.predictor
        videos = [video for case, _ in selection.cases for video in case.videos]
        predictor.say(
            "note",
            [*selection.notes, *collect_case_notes(videos), *collect_format_notes(videos, self.windows.clip.black_out)],
        )
        if selection.preparation is None:
            return selection
        result = selection.preparation.prepare(
            videos, self.windows.clips.cache, predictor.accelerator, predictor.progress
        )
        for line in result.format_lines():
            predictor.progress.say(line, "once")
        # Put the preprocessed videos back into their cases. A case whose videos were all rejected is dropped.
        prepared_cases = []
        for case, name in selection.cases:
            prepared_videos = result.select(case.videos)
            if prepared_videos:
                prepared_cases.append((_replace_with_prepared(case, prepared_videos), name))
        return replace(selection, cases=prepared_cases, errors={**selection.errors, **result.skipped})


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


@contextmanager
def _use_evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Temporarily set evaluation mode, as the user may have trained further. Warn if that switches dropout off."""
    dropout = [layer for layer in model.modules() if isinstance(layer, nn.modules.dropout._DropoutNd)]
    active_dropout = [layer for layer in dropout if layer.training and layer.p > 0]
    with set_to_evaluation(model, keeps_dropout=True):
        if not all(layer.training for layer in active_dropout):
            warnings.warn(
                "The model, or a block of it, is in training mode, so it predicts in evaluation mode, without dropout. "
                "For Monte Carlo dropout, call model.eval(), and then .train() on each dropout layer.",
                stacklevel=5,
            )
        yield


def _override_headers(videos: Videos, fps: float | None, spacing: float | Sequence[float] | None) -> Videos:
    """Return the videos with the caller's frame rate and pixel spacing, in place of those from the file headers."""
    named_cases = [(override_fps_and_spacing(case, fps, spacing), name) for case, name in videos.listing.cases]
    return Videos(videos.predictor, replace(videos.listing, cases=named_cases))


def _require_single_video(videos: Videos, source: object) -> None:
    """Require that ``source`` holds no more than one video or study, whether it is readable or not."""
    num_videos = len(videos.found) + len(videos.listing.errors)
    if num_videos > 1:
        raise DataError(f"{source} holds {num_videos} videos. Name one, or use medvid.predict for all of them.")


def _prepend_input_notes(prediction: Prediction, videos: Videos, case: Case, prompts: Prompts | None) -> Prediction:
    """Return a prediction whose notes begin with those on its input."""
    prompt_notes = prompts.notes if prompts else ()
    input_notes = (*videos.notes, *map(str, case.notes), *prompt_notes, *note_unreadable_clips(case, prediction.scored))
    ordered_notes = (*input_notes, *prediction.notes)  # `add_remarks` alone would put them last
    return replace(prediction.add_remarks(make_remarks("note", input_notes)), notes=ordered_notes)


def _require_valid_overlap(overlap: int, window_frames: int) -> None:
    """Require an integer from 0 to below the window length. A model of single frames has no upper limit."""
    is_natural_number = hasattr(overlap, "__index__") and overlap >= 0
    if not is_natural_number or (window_frames > 1 and overlap >= window_frames):
        raise ConfigError(f"overlap={overlap} cannot be used: it must be from 0 to {window_frames - 1}.")


def _add_mask_statistics(prediction: Prediction, masks: CollectedMasks, shift: DistributionShift) -> Prediction:
    """Return a prediction with the pixel counts and the estimated quality of its masks."""
    quality = masks.blocks.quality
    has_other_outputs = bool(prediction.scored)
    if quality and quality.doubt and shift and has_other_outputs:
        # Unreliable masks of an out-of-distribution video: drop the per-class estimates, so that none is trusted.
        quality = replace(quality, classes=())
    return replace(prediction, pixels=masks.pixel_counts, quality=quality)


def _replace_with_prepared(case: Case, prepared_videos: Sequence[Case]) -> Case:
    """Return a study with its preprocessed videos, or the preprocessed version of a single video."""
    return replace(case, clips=tuple(prepared_videos)) if case.clips else prepared_videos[0]
