"""Pipeline steps that run the network on a recording: `MaskRunner` for masks, and `NonMaskRunner` for other outputs.

The masks of a recording are computed in the first of these ways that applies:

1. A *tracker* goes through the whole video itself, with an internal memory.
2. With *prompts* (the user's points, boxes or masks), the prompts object runs the network.
3. With a *temporal stage*, the network segments single frames, and that layer refines the masks along the video.
4. A causal network with a *state* takes consecutive windows, and carries its state from each to the next.
5. Any other network takes independent windows.

All five give batches of windows, which `blend_masks` merges into one probability map per frame.

Terms: a *window* is a clip that the network takes at once, and `Windows` says how a video is cut into them and read. A
`Chunk` is a batch of windows that has been read, but not yet run. A *member* is the `Capabilities` of one network of an
ensemble, or of the only network: it holds that network, and says which of the five ways it supports. A step's ``push``
takes a whole recording, called ``frames``, and yields copies of it with results added.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.preview import Preview
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.calibration import add_calibrated
from medvid.prediction.capabilities import Capabilities
from medvid.prediction.ensemble import average_predictions
from medvid.prediction.prompts import Prompts, track_frames
from medvid.prediction.stages.base import PipelineStep, RecordedVideo
from medvid.prediction.stages.states import predict_steps, step_through
from medvid.prediction.windows import Windows
from medvid_core.data.cases import Case
from medvid_core.inference.blending import blend_masks, predict_windows
from medvid_core.inference.running import Values, activate_masks, run_windows
from medvid_core.inference.sliding_windows import Chunk, WindowBatch
from medvid_core.runtime.transfers import look_ahead
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class MaskRunner(PipelineStep[RecordedVideo]):
    """Segments a recording, in blocks of a few frames. The networks of an ensemble advance together.

    Attributes:
        is_local: whether a mask depends only on the frames near it, unlike after a prompt or in a tracker.
    """

    def __init__(
        self, capabilities: Capabilities, output: OutputSpec, prompts: Prompts | None, *, begins_summaries: bool
    ) -> None:
        """Set ``begins_summaries`` if the next step estimates quality, and so reads each `FrameBlock.summary`."""
        self._members = capabilities.members
        self._first_member = self._members[0]
        self.is_local = prompts is None and not capabilities.is_tracker
        self._begins_summaries = begins_summaries
        self._output = output
        self._prompts = prompts

    def push(self, frames: RecordedVideo) -> Iterator[RecordedVideo]:
        """Yield the masks as they are finished."""
        # The choice of the normalisation may have started the network on these masks already.
        blocks = frames.started_masks or self._predict_masks(frames.video, frames.windows)
        if self._begins_summaries:
            # Queue the GPU work for each block's statistics at once, before the next step waits for them.
            blocks = look_ahead(map(FrameBlock.begin_summary, blocks), frames.windows.device)
        for block in blocks:
            yield replace(frames, masks=block)

    def fit_windows(self, windows: Windows) -> Windows:
        """Return windows of single frames if a tracker or a temporal stage links the frames."""
        member = self._first_member
        links_frames = member.is_tracker or (self._prompts is None and member.uses_temporal_stage(windows))
        if not links_frames:
            return windows
        single_frame_config = replace(windows.clip, frames=1, overlap=0)
        return replace(windows, clips=replace(windows.clips, config=single_frame_config))

    def make_preview(self, video: Case, windows: Windows) -> Preview | None:
        """Return a `Preview`, which predicts masks under candidate normalisations; None unless masks are local."""
        if not self.is_local:
            return None

        def predict_with(candidate_windows: Windows) -> Iterator[FrameBlock]:
            adaptation = candidate_windows.adaptation or Adaptation()
            return self._predict_masks(adaptation.slice_to_segment(video), candidate_windows)

        return Preview(predict_with, video, windows)

    def _predict_masks(self, video: Case, windows: Windows) -> Iterator[FrameBlock]:
        """Yield the mask blocks of one temporal segment, with the frame numbers of the whole video."""
        first_frame = windows.adaptation.frames.start if windows.adaptation else 0
        member_blocks = [
            blend_masks(self._run(member, video, windows, chunks), self._output, video, windows)
            for member, chunks in zip(self._members, self._read_chunks(video, windows), strict=True)
        ]
        for blocks in zip(*member_blocks, strict=True):  # the same frames, from each member
            block = blocks[0]
            probabilities = block.probabilities
            if len(blocks) > 1:
                probabilities = torch.stack([member_block.probabilities for member_block in blocks]).mean(0)
            if not probabilities.is_cuda:  # continue on the CPU: Apple's GPU lacks some of the later operations
                probabilities = probabilities.cpu()
            frames = [first_frame + frame for frame in block.frames]
            yield FrameBlock(frames, probabilities, block.affine, block.source_size)

    def _run(
        self, capabilities: Capabilities, video: Case, windows: Windows, chunks: Iterator[Chunk]
    ) -> Iterator[WindowBatch]:
        """Return one network's window probabilities, in one of the five ways. Only 3 and 5 consume ``chunks``."""
        network = capabilities.network
        activate = partial(activate_masks, self._output, windows)
        if capabilities.is_tracker:  # 1
            raw_batches = track_frames(network, self._output, video, windows, self._prompts)
        elif self._prompts is not None and self._prompts.frames:  # 2
            raw_batches = self._prompts.batches(network, self._output, video, windows)
        elif capabilities.uses_temporal_stage(windows) and windows.clip.frames == 1 and video.frames > 1:  # 3
            # ``dict`` keeps all raw outputs of the network for the temporal stage. They are activated afterwards.
            run_single_frames = partial(run_windows, network, video, windows, dict)
            raw_batches = capabilities.temporal_stage.follow_video(chunks, run_single_frames, self._output.name)
        elif capabilities.carries_state(windows):  # 4
            raw_batches = step_through(capabilities, video, windows, sorted_by_start=True)
        else:  # 5
            return run_windows(network, video, windows, activate, chunks)
        return (replace(batch, outputs=activate(batch.outputs)) for batch in raw_batches)

    def _read_chunks(self, video: Case, windows: Windows) -> list[Iterator[Chunk]]:
        """Return a lazy iterator of windows for each network. If all take the same windows, they are read only once."""

        def read_alone(member: Capabilities) -> Iterator[Chunk]:
            member_windows = replace(windows, clips=windows.clips.adapt_to(member.network))
            yield from member_windows.batches(video)

        def can_share(member: Capabilities) -> bool:
            """Return whether a network takes the ordinary windows, rather than steps or a clip plan of its own."""
            has_state = member.carries_state(windows) and not member.uses_temporal_stage(windows)
            if has_state or member.is_tracker:
                return False
            return windows.clips.adapt_to(member.network) == windows.clips

        if len(self._members) > 1 and self._prompts is None and all(map(can_share, self._members)):
            return _tee_chunks(windows.batches(video), len(self._members))
        return list(map(read_alone, self._members))


def _tee_chunks(chunks: Iterator[Chunk], num_readers: int) -> list[Iterator[Chunk]]:
    """Return several iterators over the same chunks. ``itertools.tee`` would keep dozens of chunks in memory."""
    queues = [deque[Chunk]() for _ in range(num_readers)]

    def iterate(reader_queue: deque[Chunk]) -> Iterator[Chunk]:
        while True:
            if not reader_queue:
                chunk = next(chunks, None)
                if chunk is None:
                    return
                for queue in queues:
                    queue.append(chunk)
            yield reader_queue.popleft()

    return [iterate(queue) for queue in queues]


@dataclass(frozen=True)
class NonMaskRunner(PipelineStep[RecordedVideo]):
    """Predicts the outputs other than masks for a recording. They are small, so they are yielded all at once."""

    capabilities: Capabilities
    outputs: Sequence[OutputSpec]

    def push(self, frames: RecordedVideo) -> Iterator[RecordedVideo]:
        """Yield the calibrated predictions; for an ensemble, their means."""
        members = self.capabilities.members
        predictions = [
            add_calibrated(member.info, self._run(member, frames.video, frames.windows)) for member in members
        ]
        yield replace(frames, predictions=average_predictions(predictions))

    def _run(self, capabilities: Capabilities, video: Case, windows: Windows) -> Values:
        """Return one network's predictions. With a state, frame values come from steps, and the rest from windows."""
        frame_outputs = [output for output in self.outputs if task_of(output).belongs_to == "frame"]
        if not (frame_outputs and capabilities.carries_state(windows)):
            return predict_windows(capabilities.network, self.outputs, video, windows)
        video_outputs = [output for output in self.outputs if output not in frame_outputs]
        video_values = predict_windows(capabilities.network, video_outputs, video, windows)
        return video_values | predict_steps(capabilities, frame_outputs, video, windows)
