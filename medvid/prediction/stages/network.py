"""Run the network: over windows, with a state, with a temporal stage, after prompts, or as a tracker."""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from medvid.prediction.abilities import Abilities
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.choosing import Preview
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.calibration import add_calibrated, calibrated, correct_for_class_weights
from medvid.prediction.ensemble import average_answers
from medvid.prediction.prompts import Prompts, track_frames
from medvid.prediction.stages.base import LiveFrame, Recording, Stage
from medvid.prediction.stages.states import Passes, predict_steps, read_step, step_through
from medvid.prediction.windows import Windows
from medvid_core.data.batches import normalised, to_device
from medvid_core.data.cases import Batch, Case
from medvid_core.data.geometry import resize_affine
from medvid_core.data.transforms import normalise, resize_frames
from medvid_core.inference.blending import blend_masks, predict_windows
from medvid_core.inference.cutting import Chunk, WindowBatch
from medvid_core.inference.running import Values, activate_masks, run_windows
from medvid_core.models.build import describe
from medvid_core.runtime.transfers import look_ahead, send
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import masks_of, task_of, without_masks


class MaskRunner(Stage[Recording]):
    """Segments a recording, in blocks of a few frames. The networks of an ensemble advance together.

    Attributes:
        is_local: whether a mask depends only on the frames near it, unlike after a prompt or in a tracker.
        is_judged: whether the next stage reads the `FrameBlock.summary` of each block.
    """

    def __init__(self, abilities: Abilities, output: OutputSpec, prompts: Prompts | None) -> None:
        self._members = abilities.members
        self._first = self._members[0]
        self.is_local = prompts is None and not abilities.is_tracker
        self.is_judged = False
        self._output = output
        self._prompts = prompts

    def push(self, frames: Recording) -> Iterator[Recording]:
        """Yield the masks as they are finished."""
        blocks = frames.begun or self._segment(frames.video, frames.windows)
        if self.is_judged:
            blocks = look_ahead(map(FrameBlock.begin_summary, blocks), frames.windows.device)
        for block in blocks:
            yield replace(frames, masks=block)

    def fit_windows(self, windows: Windows) -> Windows:
        """Return windows of single frames if a tracker or a temporal stage links the frames."""
        if not (self._first.is_tracker or (self._prompts is None and self._first.uses_temporal_stage(windows))):
            return windows
        return replace(windows, clips=replace(windows.clips, config=replace(windows.clip, frames=1, overlap=0)))

    def make_preview(self, video: Case, windows: Windows) -> Preview | None:
        """Return what shows masks under any adaptation; None unless they are local."""
        if not self.is_local:
            return None
        return Preview(lambda own: self._segment((own.adaptation or Adaptation()).shorten(video), own), video, windows)

    def _segment(self, video: Case, windows: Windows) -> Iterator[FrameBlock]:
        """Yield the blocks of a stretch, under the numbers that its frames have in the whole video."""
        first_frame = windows.adaptation.frames.start if windows.adaptation else 0
        of_members = [
            blend_masks(self._run(member, video, windows, chunks), self._output, video, windows)
            for member, chunks in zip(self._members, self._read(video, windows), strict=True)
        ]
        for block, *others in zip(*of_members, strict=True):
            probabilities = block.probabilities
            if others:
                probabilities = torch.stack([each.probabilities for each in (block, *others)]).mean(0)
            if not probabilities.is_cuda:  # Apple's GPU lacks some of the later operations
                probabilities = probabilities.cpu()
            frames = [first_frame + frame for frame in block.frames]
            yield FrameBlock(frames, probabilities, block.affine, block.source_size)

    def _run(
        self, abilities: Abilities, video: Case, windows: Windows, chunks: Iterator[Chunk]
    ) -> Iterator[WindowBatch]:
        """Return the probabilities of one network's windows. Prompts, a tracker and a state read their own."""
        network = abilities.network
        activate = partial(activate_masks, self._output, windows)
        if abilities.is_tracker:
            raw = track_frames(network, self._output, video, windows, self._prompts)
        elif self._prompts is not None and self._prompts.frames:
            raw = self._prompts.batches(network, self._output, video, windows)
        elif abilities.uses_temporal_stage(windows) and windows.clip.frames == 1 and video.frames > 1:
            segment = partial(run_windows, network, video, windows, dict)
            raw = abilities.temporal_stage.follow_video(chunks, segment, self._output.name)
        elif abilities.carries_state(windows):
            raw = step_through(abilities, video, windows, rising=True)
        else:
            return run_windows(network, video, windows, activate, chunks)
        return (replace(batch, outputs=activate(batch.outputs)) for batch in raw)

    def _read(self, video: Case, windows: Windows) -> list[Iterator[Chunk]]:
        """Return the windows of each network, which are read as they are taken; once, if all take the same."""

        def read_alone(member: Abilities) -> Iterator[Chunk]:
            yield from replace(windows, clips=windows.clips.adapt_to(member.network)).batches(video)

        def can_share(member: Abilities) -> bool:
            has_state = member.carries_state(windows) and not member.uses_temporal_stage(windows)
            return not (has_state or member.is_tracker) and windows.clips.adapt_to(member.network) == windows.clips

        if len(self._members) > 1 and self._prompts is None and all(map(can_share, self._members)):
            return _share(windows.batches(video), len(self._members))
        return list(map(read_alone, self._members))


def _share(chunks: Iterator[Chunk], count: int) -> list[Iterator[Chunk]]:
    """Return several iterators over the same chunks, like ``itertools.tee``, which would keep dozens of them."""
    queues = [deque[Chunk]() for _ in range(count)]

    def follow(own: deque[Chunk]) -> Iterator[Chunk]:
        while True:
            if not own:
                if (chunk := next(chunks, None)) is None:
                    return
                for queue in queues:
                    queue.append(chunk)
            yield own.popleft()

    return [follow(queue) for queue in queues]


@dataclass(frozen=True)
class AnswerRunner(Stage[Recording]):
    """Computes the answers other than masks for a recording. They are small, so they all come at once."""

    abilities: Abilities
    outputs: Sequence[OutputSpec]

    def push(self, frames: Recording) -> Iterator[Recording]:
        """Yield the calibrated answers; for an ensemble, their means."""
        members = self.abilities.members
        answers = [add_calibrated(each.info, self._run(each, frames.video, frames.windows)) for each in members]
        yield replace(frames, answers=average_answers(answers))

    def _run(self, abilities: Abilities, video: Case, windows: Windows) -> Values:
        of_frames = [output for output in self.outputs if task_of(output).belongs_to == "frame"]
        if not (of_frames and abilities.carries_state(windows)):
            return predict_windows(abilities.network, self.outputs, video, windows)
        of_video = [output for output in self.outputs if output not in of_frames]
        found = predict_windows(abilities.network, of_video, video, windows)
        return found | predict_steps(abilities, of_frames, video, windows)


class LiveRunner(Stage[LiveFrame]):
    """Computes all outputs for the next frame of a stream. A segmenter that is not causal sees each frame alone."""

    def __init__(self, abilities: Abilities, windows: Windows) -> None:
        self._abilities = abilities
        self._info = describe(abilities.model)
        self._device = windows.device
        self.passes = Passes(abilities.network, windows.device)

    def push(self, frames: LiveFrame) -> Iterator[LiveFrame]:
        """Yield the frame with its mask and its calibrated answers."""
        info = self._info
        network = self._abilities.network
        if frames.begins_stretch and all(map(_is_in_picture, info.outputs)):
            self.passes.states.clear()
        pixels = _normalise_on(self._device, resize_frames(frames.seen[None], info.size), info.clip)
        affine = resize_affine(frames.seen.shape[:2], info.size)
        if frames.to_redrawn is not None:
            affine = affine @ frames.to_redrawn
        time_s = torch.tensor([[math.nan if frames.time_s is None else frames.time_s]], dtype=torch.float64)
        batch: Batch = {"video": pixels[None], "time_s": time_s, "frame_real": torch.ones(1, 1, dtype=torch.bool)}
        if self._abilities.is_causal:
            raw = self.passes.step(batch, frames.pass_number)
        else:
            with torch.inference_mode():
                raw = network(to_device(batch, self._device))

        of_video = {output.name for output in info.outputs if task_of(output).belongs_to == "clip"}
        values = read_step(network, without_masks(info.outputs), raw, {"video": pixels, "affine": affine})
        answers = {name: value if name in of_video else value[0] for name, value in values.items()}
        block = None
        if masks := masks_of(info.outputs):
            probabilities = task_of(masks).activate(raw[masks.name].float())[0]
            probabilities = probabilities if probabilities.is_cuda else probabilities.cpu()
            block = FrameBlock([frames.number], probabilities, affine, frames.image.shape[:2])
        yield replace(frames, masks=block, answers=correct_for_class_weights(info, answers | calibrated(info, answers)))


def _normalise_on(device: torch.device, video: Tensor, spec: ClipSpec) -> Tensor:
    """Return frames [T,3,H,W] as the network gets them. A GPU is sent their bytes."""
    return normalised(send(video, device), spec) if spec.channels == 3 else normalise(video, spec)


def _is_in_picture(output: OutputSpec) -> bool:
    """Whether an output has masks or points. Labels and numbers may need all that came before a cut."""
    return task_of(output).located or task_of(output).belongs_to == "pixel"
