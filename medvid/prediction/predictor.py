"""The way from a trained model to answers: `Predictor` sets the model up, and opens `Videos` for it."""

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
from medvid.cohort.notes import case_notes
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import report_failed
from medvid.hub.published import warn_if_unfinished
from medvid.media.formats import format_notes
from medvid.media.held import hold_frames
from medvid.own.copying import copy_module
from medvid.own.fingerprints import fingerprint_model
from medvid.own.models import adapt, bring_trained
from medvid.own.network import Network, set_to_evaluation, set_to_prediction
from medvid.own.stepping import has_exact_steps
from medvid.prediction.abilities import Abilities, find_abilities
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.alarm_rule import describe_alarms
from medvid.prediction.arrays import Frames, GivenPrompts, as_case, read_given, with_scales
from medvid.prediction.blocks import FrameBlock, TrackedBlocks
from medvid.prediction.calibration import Decision, uncalibrated
from medvid.prediction.case_folders import CaseFolders, made_by
from medvid.prediction.cautions import (
    Unlikeness,
    calibration_notes,
    on_rates,
    on_stage,
    remark_on_trust,
    remark_on_video,
    unlike_training,
)
from medvid.prediction.ensemble import Ensemble, list_members
from medvid.prediction.gate import Withheld
from medvid.prediction.loading import Loaded, load, load_ensemble, locate_model, unused_calibrations
from medvid.prediction.order import read_orders
from medvid.prediction.outcome import Prediction, draw_stills, gather_masks, read_stills
from medvid.prediction.pipeline import predict_case, segment_case, thin_and_adapt
from medvid.prediction.prompts import Pointing, Prompts
from medvid.prediction.segments import make_timelines
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.prediction.stages.states import stream_step
from medvid.prediction.studies import (
    describe_pooling,
    merge_into_studies,
    unread_clips,
    use_pooling,
    warn_of_other_views,
)
from medvid.prediction.videos import Opened, index_videos, plan_clips
from medvid.prediction.windows import Windows
from medvid.runs.cautions import answers_for, list_model_remarks
from medvid.settings.adapt import STAGE, expand_stage_setting, parse_clip_settings
from medvid.settings.datasets import check_words
from medvid.settings.parsing import GivenSettings, to_words
from medvid.system.background import Worker, has_safe_readers
from medvid.system.bfloat16 import enable_bfloat16, has_bfloat16
from medvid.system.devices import choose_backends, create_accelerator, create_local_accelerator
from medvid.system.file_names import safe_names
from medvid.system.header import say_scan
from medvid.system.open_files import release_files
from medvid.system.private import open_private_folder
from medvid.system.progress import Progress
from medvid_core.config.settings import require_choice
from medvid_core.data.batches import to_device
from medvid_core.data.cases import Array, Batch, Case
from medvid_core.errors import ConfigError, DataError
from medvid_core.inference.answers import with_truth
from medvid_core.metrics.base import Integers
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.remarks import Note, Remark, make_remarks
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec, load_module
from medvid_core.tasks import masks_of, without_masks

CROP, ADAPT = "clip.fan_crop", "clip.adapt"
CLIP_WORDS = tuple(f"{key}=" for key in (CROP, ADAPT, STAGE, "clip.windows", "clip.overlap"))
"""The settings of clips that may differ between training and prediction."""


class TakenMasks(NamedTuple):
    """All masks of a video: their exhausted blocks, the pixels of each class [T,K], and a reader of single frames."""

    blocks: TrackedBlocks
    pixels: Integers
    read: Callable[[int], Array]


@contextmanager
def _predict_in_evaluation(model: nn.Module) -> Iterator[None]:
    """Set the mode of a model whose owner may have gone on training it, and say so if that switches dropout off."""
    dropout = [layer for layer in model.modules() if isinstance(layer, nn.modules.dropout._DropoutNd)]
    active = [layer for layer in dropout if layer.training and layer.p > 0]
    with set_to_evaluation(model, keeps_dropout=True):
        if not all(layer.training for layer in active):
            warnings.warn(
                "The model, or a block of it, is in training mode, so it predicts in evaluation mode, without dropout. "
                "For Monte Carlo dropout, call model.eval(), and then .train() on each dropout layer.",
                stacklevel=5,
            )
        yield


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Predictor:
    """A trained model that is ready to answer. Get one from `load`, and call it with the frames of a video.

    Attributes:
        model: on its device and in evaluation mode; for an ensemble, a list of its models. Dropout
            layers on which you call ``train()`` stay on.
        accelerator: the processes that share the videos, and the device of this one.
        progress: shows lines and bars.
        scan: ``backend`` and ``reason`` of the model's scans; None if it has none.
        loaded: the model's files; None if it was given as a module.
        path: by which they were named.
    """

    BATCH_SIZE: ClassVar[int] = 4
    """The windows of a video that are computed together, by default."""

    model: nn.Module
    accelerator: Accelerator
    progress: Progress
    scan: dict[str, Any] | None = None
    loaded: Loaded | None = None
    path: Path | None = None
    _found: Abilities  # of the loaded model, of which `model` may be a copy with another description

    def __new__(cls, *unnamed: object, **_: object) -> Self:
        """Refuse ``Predictor(run)``."""
        if unnamed:
            raise ConfigError("A predictor cannot be made directly. Call Predictor.load(run).")
        return super().__new__(cls)

    @classmethod
    def load(
        cls,
        source: nn.Module | Loaded | os.PathLike[str] | str | Sequence[os.PathLike[str] | str],
        progress: Progress | bool = False,
        *,
        device: torch.device | str | None = None,
        trained: bool = False,
        model: Network | None = None,
        precision: str = "float32",
    ) -> Predictor:
        """Load a model, move it to its device, and choose how it is computed there.

        Args:
            source: a run or its folder; a model file; the folder of a cross-validation, whose models are averaged; the
                address of a published model, ``hf://OWNER/NAME``; a list of these, which are averaged too; or a
                module made by medvid, which is itself moved and set to evaluation.
            progress: shows lines and bars; true: on standard error.
            device: where this process computes, on its own; None: as for the commands, see ``MEDVID_DEVICE``.
            trained: whether a module may change its scan backend if that is missing here, as a stored model does.
            model: for a stored network of your own, what `train` took.
            precision: ``float32``, or ``bf16`` to compute the large layers in bfloat16, in a copy of a module.

        Raises:
            CheckpointError: the model cannot be loaded. ConfigError: the device, the precision or the backend
                cannot be used.
        """
        if isinstance(progress, str | torch.device):
            raise ConfigError(f"The device has no keyword. Write Predictor.load(run, device={str(progress)!r}).")
        require_choice("precision", precision, ("float32", "bf16"))
        processes = create_accelerator() if device is None or device == "auto" else create_local_accelerator(device)
        path = locate_model(source) if isinstance(source, os.PathLike | str) else None
        given: object = source
        if isinstance(source, list | tuple):
            given = load_ensemble([locate_model(member) for member in source], model)
        elif path is not None:
            with bring_trained(path, model):
                given = load(path)
        loaded = given if isinstance(given, Loaded) else None
        model = loaded.model if loaded else adapt(cast(nn.Module, given))
        describe(model)  # refuses anything else before it is moved
        if precision == "bf16":
            if not has_bfloat16(processes.device):
                raise ConfigError("This device has no bfloat16, and would only be slower. Leave --precision bf16 out.")
            for member in list_members(model):
                has_exact_steps(member)  # the copy keeps the answer, which rounding would spoil
            model = copy_module(model)
            loaded = loaded and replace(loaded, model=model)
            enable_bfloat16(model, processes.device)
        set_to_prediction(model.to(processes.device))
        return cls(
            model=model,
            accelerator=processes,
            progress=Progress(progress and processes.is_main_process) if isinstance(progress, bool) else progress,
            scan=choose_backends(model, processes.device, trained=trained or loaded is not None),
            loaded=loaded,
            path=path,
            _found=find_abilities(model),
        )

    def __call__(
        self,
        frames: Frames | os.PathLike[str] | str,
        *,
        fps: float | None = None,
        spacing: float | Sequence[float] | None = None,
        prompts: GivenPrompts | None = None,
        overlap: int = 0,
        mask_probabilities: bool = False,
        cache: Path | str = "",
        settings: GivenSettings = None,
    ) -> Prediction:
        """Return for one video what ``medvid-run predict`` writes for it.

        Args:
            frames: an array or tensor [T,H,W], [T,H,W,3] or [T,3,H,W], one picture, or a list of pictures; grey or RGB,
                uint8 or floats from 0 to 1, of any size. Or the path of a video or of a folder of frames.
            fps: frames per second, in place of what a file says.
            spacing: mm per pixel, likewise: one number, or (row, column).
            prompts: for models that take them: a file of prompts, or its list, in which a ``mask`` may be an array.
            overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
            mask_probabilities: whether to keep the probabilities of every pixel too, which take much memory.
            cache: folder in which prepared videos and features are kept; empty: nothing is kept.
            settings: as for `open`, such as ``{"clip.fan_crop": "auto"}``.

        Raises:
            DataError: the frames or prompts cannot be used, or the path holds several videos.
            ConfigError: an argument does not fit the model.
        """
        if isinstance(frames, str) and not frames:  # it would stand for the current folder
            raise DataError("The path is empty. Give frames, or the path of a video.")
        alone = (
            self
            if self.accelerator.num_processes == 1
            else replace(self, accelerator=create_local_accelerator(self.device))
        )
        with ExitStack() as stack:
            stack.enter_context(_predict_in_evaluation(self.model))
            folder = stack.enter_context(open_private_folder(cache))
            stack.callback(release_files)
            given = (
                frames
                if isinstance(frames, os.PathLike | str)
                else [stack.enter_context(as_case(frames, by_content=bool(cache)))]
            )
            videos = alone.open(given, settings=settings, overlap=overlap, cache=cache or folder / "cache")
            scaled = [(with_scales(case, fps, spacing), name) for case, name in videos.opened.cases]
            videos = Videos(videos.predictor, replace(videos.opened, cases=scaled)).by_study()
            if (count := len(videos.found) + len(videos.opened.failed)) > 1:
                raise DataError(f"{frames} holds {count} videos. Name one, or use medvid.predict for all of them.")
            pointed = {} if prompts is None else read_given(prompts, folder / "prompts.json", videos.read_prompts)
            (case,) = videos
            own = pointed.get(case.case_id)
            found = videos.predictor.predict(case, videos.windows, own, mask_probabilities=mask_probabilities)
        notes = (*videos.notes, *map(str, case.notes), *(own.notes if own else ()), *unread_clips(case, found.scored))
        return replace(found.add_remarks(make_remarks("note", notes)), notes=(*notes, *found.notes))  # the data's first

    def __repr__(self) -> str:
        outputs = ", ".join(f"{output.name} ({output.task})" for output in self.info.outputs)
        mean = f", mean of {len(self.members)} models" if self.is_ensemble else ""
        return f"Predictor({self.info.name}{mean}, on {self.device}: {outputs})"

    @property
    def info(self) -> ModelInfo:
        """What the model predicts, and how its clips are made."""
        return describe(self.model)

    @cached_property
    def abilities(self) -> Abilities:
        """What the network can do, as found by `load`."""
        return self._found.carry_to(self.model)

    @property
    def device(self) -> torch.device:
        """Where the model computes."""
        return cast(torch.device, self.accelerator.device)

    @property
    def is_ensemble(self) -> bool:
        """Whether the answers are means over several models, such as those of a cross-validation."""
        return isinstance(self.model, Ensemble)

    @property
    def members(self) -> tuple[nn.Module, ...]:
        """The models whose answers are averaged, or the one model."""
        return tuple(list_members(self.model))

    @property
    def stored(self) -> Loaded:
        """The model's ``file``, the folder ``home`` of its run, and the ``runs`` of an ensemble."""
        if self.loaded is None:
            raise ConfigError("This model has no files. Save it with save_model, and name the file.")
        return self.loaded

    def uncalibrated(self) -> Predictor:
        """Return a predictor with the same weights that applies no calibration of its own."""
        return self._with(uncalibrated(self.model))

    def unchecked(self) -> Predictor:
        """Return a predictor with the same weights that withholds no value for its bias, so that it can be scored."""
        model = copy.copy(self.model)
        model.medvid = replace(self.info, agreement={})  # type: ignore[assignment]
        return self._with(model)

    def _with(self, model: nn.Module) -> Predictor:
        return replace(self, model=model, loaded=replace(self.loaded, model=model) if self.loaded else None)

    def notes(self, answers: str = "", *, decides: bool = True) -> list[str]:
        """Return what a user should know about the calibration, the alarms and the temporal stage.

        Args:
            answers: what gets an answer, such as ``single videos``; empty: what the model's pooling says.
            decides: whether thresholds are applied to the answers.
        """
        of_mean = self.model.notes() if isinstance(self.model, Ensemble) else []
        of_files = [*of_mean, *self.unused_calibrations()] if decides else self._list_unfinished()
        of_alarms = list(describe_alarms(self.info)) if decides else []
        return calibration_notes(self.info, answers) + of_files + of_alarms + on_stage(self._found)

    def unused_calibrations(self) -> list[str]:
        """Return notes on which model a named run stands for, if it is unfinished or holds calibrated ones too."""
        return [*self._list_unfinished(), *unused_calibrations(self.path)]

    def _list_unfinished(self) -> list[str]:
        of_members = (
            [f"{run}: {note}" for run in self.stored.runs for note in warn_if_unfinished(run)] if self.loaded else []
        )
        return [*warn_if_unfinished(self.path), *of_members]

    def cautions(self, answers: str = "", *, decides: bool = True) -> tuple[str, ...]:
        """Return why any answer of the model may be wrong; the arguments are those of `notes`."""
        return tuple(remark.text for remark in self.list_remarks_on_model(answers, decides=decides))

    def list_remarks_on_model(self, answers: str = "", *, decides: bool = True) -> list[Remark]:
        """Return the `cautions` as remarks."""
        constants = [Remark("caution", text, of_model=True) for text in Withheld.for_model(self.model).describe()]
        return [*list_model_remarks(self.info, answers, decides=decides), *constants]

    def unlike(self, case: Case) -> str:
        """Return the caution for a video that is unlike the model's training pictures; empty for any other."""
        return unlike_training(self.info, case).caution

    def announce(self, answers: str = "", *, decides: bool = True) -> None:
        """Show how the model is computed, its `notes` and its `cautions`."""
        say_scan(self.progress, self.scan)
        self.say("note", self.notes(answers, decides=decides))
        self.say("caution", self.cautions(answers, decides=decides))

    def leave_lineage(self, folder: Path) -> None:
        """Note beside the model's masks whom it has learnt from. A student of these masks is not tested on them."""
        if self.loaded is not None and masks_of(self.info.outputs) and self.accelerator.is_main_process:
            files = self.loaded.files or [self.loaded.file]
            try:
                lineage = Lineage.join([Lineage.of_masks(str(folder)), *map(Lineage.of_weights, files)])
            except DataError as error:
                self.say("note", [f"a model that learns from these masks cannot know this one's patients: {error}"])
                return
            if lineage.ancestors and not self.info.synthetic:
                lineage.write(StoredRun(folder))

    def say(self, kind: str, lines: Sequence[Note]) -> None:
        """Show lines, each after a word such as ``note``."""
        for line in lines:
            self.progress.say(f"{kind:<8} {line}", "once" if kind in ("note", "warning") else "message")

    def open(
        self,
        source: os.PathLike[str] | str | Sequence[os.PathLike[str] | str] | Sequence[Case],
        *,
        settings: GivenSettings = (),
        overlap: int = 0,
        batch_size: int = BATCH_SIZE,
        cache: Path | str = "",
    ) -> Videos:
        """Find videos, as the model reads them. They are prepared when they are first needed.

        Args:
            source: a video, a folder of frames, a folder of either, or data that a data set reads; or cases.
            settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the layout alone does not say how it is read;
                ``clip.fan_crop=auto`` to crop ultrasound to its sector, whatever the model was trained with;
                ``clip.adapt=false`` to show the videos to the network as they are; ``clip.windows=0`` to cover
                every frame; ``model.temporal_stage=false`` to segment each frame alone.
            overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
            batch_size: windows computed together; a CUDA GPU takes as many more as fill it.
            cache: folder of prepared videos and features; empty: in the user's cache folder.

        Raises:
            DataError: nothing is there. ConfigError: a setting or the overlap does not fit, or a stream is missing.
        """
        words = to_words(settings)
        of_clips = [word for word in words if word.startswith(CLIP_WORDS)]
        has_stage = self.abilities.temporal_stage is not None
        changes = parse_clip_settings(expand_stage_setting(of_clips, has_stage))
        adapts = changes.pop("adapt", None)
        predictor = self._with_clips(changes) if changes else self
        of_data = [word for word in words if not word.startswith(CLIP_WORDS)]
        check_words(of_data)
        config_file = StoredRun.of_model(self.loaded.file).config_file if self.loaded else None
        info = predictor.info
        if not hasattr(overlap, "__index__") or overlap < 0 or overlap >= info.frames > 1:
            raise ConfigError(f"overlap={overlap} cannot be used: it must be from 0 to {info.frames - 1}.")
        config = info.clip_config(overlap=overlap or info.overlap, adapt=adapts)  # before a long search
        index = index_videos(info, source, of_data, config_file)
        clips, preparation = plan_clips(info, config, index.cases, str(cache))
        named = list(zip(index.cases, safe_names([case.case_id for case in index.cases]), strict=True))
        windows = Windows(clips, batch_size, self.device)
        return Videos(
            predictor, Opened(named, index.skipped, windows, preparation, index.paths, tuple(map(str, index.notes)))
        )

    def _with_clips(self, changes: Mapping[str, Any]) -> Predictor:
        """Return a predictor with the same weights that crops its videos, or cuts them into windows, in another way."""
        if self.info.preprocess and changes.get("fan_crop", "none") != "none":
            raise ConfigError(f"This model's preprocessor crops the videos itself. Leave {CROP} out.")
        other = self._with(copy.copy(self.model))
        for model in (other.model, *other.members):
            model.medvid = replace(describe(model), **changes)  # type: ignore[assignment]
        return other

    def answers(self, case: Case, windows: Windows, outputs: Sequence[OutputSpec] = ()) -> dict[str, Tensor]:
        """Return some outputs for a prepared case, by default all but masks, shaped as in `ScoredCase.predicted`."""
        outputs = outputs or without_masks(self.info.outputs)
        return predict_case(self.abilities, outputs, case, windows) if outputs else {}

    def masks(self, case: Case, windows: Windows, prompts: Prompts | None = None) -> Iterator[FrameBlock]:
        """Yield the masks of a prepared case in blocks of frames, in fixed memory; none if the model predicts none."""
        if (output := masks_of(self.info.outputs)) is not None:
            yield from segment_case(self.abilities, output, case, windows, prompts)

    def step(self, batch: Batch, state: Any) -> tuple[dict[str, Tensor], Any]:
        """Return raw outputs and next state of a streaming model for the next frames of a video."""
        return stream_step(self.model, to_device(batch, self.device), state)

    def predict(
        self, case: Case, windows: Windows, prompts: Prompts | None = None, *, mask_probabilities: bool = False
    ) -> Prediction:
        """Return everything that the model says about a prepared case."""
        if (output := masks_of(self.info.outputs)) is None:
            return self.conclude(case, windows)
        classes, blocks = len(output.classes), TrackedBlocks(self.masks(case, windows, prompts))
        with hold_frames(), Worker("medvid-stills") as worker:
            get_stills: Callable[[], dict[int, Array]] = partial(read_stills, case)
            if self.device.type == "cuda" and has_safe_readers(case):  # finding their text takes as long as many frames
                get_stills = worker.submit(get_stills).result
            masks, pixels, soft = gather_masks(iter(blocks), case.frames, classes, mask_probabilities)
            found = self.conclude(case, windows, TakenMasks(blocks, pixels, masks.__getitem__))
            return replace(
                found, masks=masks, mask_probabilities=soft, stills=draw_stills(get_stills(), masks, classes)
            )

    def choose_adaptations(self, case: Case, windows: Windows) -> list[Adaptation]:
        """Return how each video of a prepared case is adapted, as far as that is decided without predicting masks."""
        if not case.clips:
            return [choose_adaptation(self.info, case, windows)]
        adaptations = [Adaptation()] * len(case.clips)
        for number, video in enumerate(case.clips):
            with suppress(DataError):  # a study gets its answer from the videos that can be read
                adaptations[number] = choose_adaptation(self.info, video, windows)
        return adaptations

    def conclude(
        self,
        case: Case,
        windows: Windows,
        masks: TakenMasks | None = None,
        unlike: Callable[[], Unlikeness] | None = None,
    ) -> Prediction:
        """Compute the answers other than masks, add cautions and measurements, and return the prediction.

        Args:
            case: the prepared video or study.
            windows: how it is read.
            masks: its masks, after all have been taken; None if the model predicts none.
            unlike: gives the result of `unlike_training`, if it is computed meanwhile.
        """
        adaptations = [masks.blocks.adaptation] if masks else self.choose_adaptations(case, windows)
        found = self._predict_others(case, windows, None if case.clips else adaptations[0])
        is_changed = any(each.streams for each in adaptations)
        difference = unlike() if unlike and not is_changed else unlike_training(self.info, case, adaptations)
        quality = masks.blocks.quality if masks else None
        if quality and quality.doubt and difference and found.scored:
            quality = replace(quality, classes=())  # no class is trusted then, whatever its own estimate
        found = replace(found, pixels=masks.pixels if masks else None, quality=quality)

        found = found.add_remarks(self.list_remarks_on_model())
        found = found.add_remarks(remark_on_video(self.model, found, windows.clip, adaptations))
        found = found.add_remarks(remark_on_trust(found, difference))
        found = found.withhold_answers(Withheld.for_model(self.model))
        if found.scored:
            found = replace(found, decisions=Decision.all_for(self.info, found.scored.predicted))
        if masks:
            found = found.add_measurements(masks.read, masks.blocks.tracks)
        return found.add_remarks(make_remarks("caveat", found.caveats))

    def _predict_others(self, case: Case, windows: Windows, adaptation: Adaptation | None) -> Prediction:
        """Return the answers other than masks, with what the preprocessor has measured."""
        found = Prediction(case=case, outputs=self.info.outputs, adaptation=adaptation, agreement=self.info.agreement)
        if case.assessment:
            found = replace(found, measurements=case.assessment.measurements, values=case.assessment.values)
        if not (others := without_masks(self.info.outputs)):
            return found
        answers = self.answers(case, windows.with_adaptation(adaptation))
        scored = replace(with_truth(case, others, answers), alarms=self.info.alarms)
        timelines = make_timelines(scored, others, read_orders(self.model), case.source_frames)
        return replace(found, scored=scored, timelines=timelines)


@dataclass(frozen=True, eq=False)
class Videos:
    """Videos that `Predictor.open` has found. Iterating prepares them, and yields each as a `Case`.

    Attributes:
        predictor: answers for them.
        opened: the videos as they were found, before any preparation.
        study_notes: what `by_study` has to say.
    """

    predictor: Predictor
    opened: Opened
    study_notes: tuple[str, ...] = ()

    @property
    def found(self) -> list[Case]:
        """The videos before any preparation: for their names and files, not for the model."""
        return [case for case, _ in self.opened.cases]

    @property
    def windows(self) -> Windows:
        """How the videos are cut and read."""
        return self.opened.windows

    @property
    def notes(self) -> list[str]:
        """What a user should know about the answers for these videos."""
        rates = on_rates(self.predictor.info, self.found, self.windows.clip.adapt)
        return [*self.study_notes, *self.predictor.notes(), *rates]

    def __iter__(self) -> Iterator[Case]:
        """Yield the prepared videos. DataError: at the end, if some cannot be read."""
        ready = self.prepare(self.opened)
        yield from (case for case, _ in ready.cases)
        report_failed(ready.failed)

    def batches(self, case: Case) -> Iterator[Batch]:
        """Yield the windows of a prepared video in order, as batches on the model's device."""
        thinned = thin_and_adapt(self.predictor.info, case.videos[0], self.windows)
        for _, samples in thinned.windows.batches(thinned.video):
            yield thinned.windows.upload(samples)

    def by_study(self, settings: GivenSettings = ()) -> Videos:
        """Return one case per study if the model or words ``study.KEY=VALUE`` ask for that, with its own predictor."""
        videos, trained_so = self.found, self.predictor.info.pooling
        predictor = self.predictor._with(copy.copy(self.predictor.model))  # the caller's model keeps its own pooling
        pooling = use_pooling(predictor.model, videos, to_words(settings))
        notes = (
            *describe_pooling(videos, pooling),
            *warn_of_other_views(trained_so, merge_into_studies(videos, pooling)),
        )
        if not pooling:
            if trained_so and not any(case.study_id for case in videos):
                notes += ("one answer per video: for one per study, give a table with the column study_id",)
            return Videos(predictor, self.opened, notes)
        studies = merge_into_studies([replace(case, recording=video_fingerprint(case)) for case in videos], pooling)
        named = list(zip(studies, safe_names([study.case_id for study in studies]), strict=True))
        return Videos(predictor, replace(self.opened, cases=named), notes)

    def read_prompts(self, file: Path | str) -> Mapping[str, Prompts]:
        """Read a file of prompts, by case id. ConfigError: the model takes none. DataError: it cannot be used."""
        info = self.predictor.info
        output, module = masks_of(info.outputs), info.spec.prompts
        if output is None or not module:
            raise ConfigError(f"{info.name} takes no prompts: leave --prompts out, or choose a model that does.")
        return cast(Pointing, load_module(module)).read(Path(file), self.found, output)

    def write_folders(
        self, out: Path | str, what: str, write: Callable[[Case, Path], None], /, **settings: Any
    ) -> list[Path]:
        """Write a folder for each video, each process its share; a repeated command goes on where it was stopped.

        Args:
            out: holds the folders.
            what: one folder holds, such as ``explanation``.
            write: fills the empty folder of a prepared video; a `DataError` leaves out that video alone.
            settings: all that changes the results besides model and video, as plain JSON values.

        Returns:
            The folders that this process wrote.

        Raises:
            DataError: ``out`` holds other results for these videos; or, at the end, some cannot be read.
        """
        predictor, folders = self.predictor, self.folders(out, what, settings)
        left = folders.left(predictor.accelerator)
        predictor.announce("" if any(case.clips for case in self.found) else answers_for({}), decides=False)
        written, unread = folders.write(self.prepare(left), predictor.accelerator, predictor.progress, write)
        report_failed(unread)
        return written

    def folders(self, out: Path | str, what: str, settings: Mapping[str, Any]) -> CaseFolders:
        """Return the folders of `write_folders`, for a command that takes its steps one by one."""
        model = self.predictor.model
        return CaseFolders(Path(out), what, made_by(model, **settings), self.opened, fingerprint_model(model))

    def prepare(self, some: Opened) -> Opened:
        """Run the model's preprocessor, if it has one, on ``some`` of the videos. DataError: none can be prepared."""
        if not some.cases:
            return some
        predictor = self.predictor
        videos = [video for case, _ in some.cases for video in case.videos]
        predictor.say("note", [*some.notes, *case_notes(videos), *format_notes(videos, self.windows.clip.black_out)])
        if some.preparation is None:
            return some
        found = some.preparation.prepare(videos, self.windows.clips.cache, predictor.accelerator, predictor.progress)
        for line in found.lines():
            predictor.progress.say(line, "once")
        kept = [
            (replace(case, clips=tuple(ready)) if case.clips else ready[0], name)
            for case, name in some.cases
            if (ready := found.of(case.videos))
        ]
        return replace(some, cases=kept, failed={**some.failed, **found.skipped})
