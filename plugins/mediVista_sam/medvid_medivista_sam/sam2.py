"""SAM 2 and 2.1 for video (Ravi et al., ICLR 2025): segments and tracks prompted objects, with prompts on any frame.

Networks, weights and memory come from the transformers library (Apache-2.0); its step for one frame is called
unchanged. We add what medvid needs around it: batches in and logits out, prompts, classes, both directions of time, and
memory use that does not grow with the length of the clip. Meta's repository: facebookresearch/sam2.

`SAM2Video` has three entry points. Each checks the prompts and runs a `SAM2Tracker`:

    method         input                           output                              direction
    forward        a batch of clips                logits [B,T,K,H,W]                  both
    track_video    a long video, frame by frame    logits [K,H,W] of each frame        both
    follow         chosen frames of a video        a `TrackedFrame` for each of them   one
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data.cases import Batch
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_medivista_sam import wrapping
from medvid_medivista_sam.network.prompting import Prompt, check_prompts, list_foreground_classes
from medvid_medivista_sam.sam2_config import RANDOM_WEIGHTS, SAM2Config
from medvid_medivista_sam.sam2_following import follow_objects
from medvid_medivista_sam.sam2_network import build_network
from medvid_medivista_sam.sam2_prompts import get_annotated_masks, make_prompts_from_masks, reject_mixed_prompts
from medvid_medivista_sam.sam2_reordering import reorder_by_frame
from medvid_medivista_sam.sam2_tracking import MAX_CONDITIONING_FRAMES, SAM2Tracker, TrackedFrame
from medvid_medivista_sam.wrapping import ABSENT_LOGIT, LazyResizedFrames, Network

_NO_PROMPT_MESSAGE = (
    "it has neither a prompt nor an annotated frame, and sam2-video segments only prompted objects. Give it "
    "prompts (--prompts FILE, or prompts=FILE in Python), or choose a model that needs none."
)


class SAM2Video(nn.Module):
    """SAM 2 over clips: ``video`` [B,T,3,H,W] of any size → logits [B,T,K,H,W].

    **Prompts.** ``batch["prompts"]`` is a list over the clips of lists of dicts: ``class`` (the value of the object in
    masks: 1 to K-1, and 1 where K = 1), ``frame`` (index in the clip), and either ``mask`` (bool or float [H,W], inside
    from 0.5) or one or both of ``points`` ([N,2], x and y in pixels of the tensor) with ``labels`` ([N], 1 inside, 0
    outside) and ``box`` ([x0,y0,x1,y1]).

    Without ``prompts`` in the batch, they come from the annotation (``mask`` [B,T,H,W], 255 = unlabelled): one per
    class, on the first annotated frame that shows it, of the kind ``model.prompt_from``. That is the semi-supervised
    protocol of video object segmentation. The score of that frame is optimistic, because the prompt reveals part of the
    ground truth, or with ``mask`` all of it. A clip with neither prompts nor annotation is rejected.

    **Objects.** Each class is one object, tracked from its first prompted frame to the end of the clip, then from the
    same frame back to the beginning. Objects do not see each other, in SAM 2 as here. Padding frames (see
    ``frame_real``) are skipped.

    **Logits.** K = 1: the logits of the object. K > 1: channel k holds the logits of object k, and channel 0, the
    background, is zero. So a pixel is background unless some object's logit is positive. Classes without a prompt, and
    padding frames, have `ABSENT_LOGIT`.

    **Training.** Meta's recipe is not included. Gradients flow through the masks, the memory and the image encoder. The
    heads for IoU and object score do not learn, since they only feed discrete decisions. A frame with a mask prompt
    gives no gradient by itself, because its logits are that mask. The network always stays in evaluation mode (no
    dropout), the only one in which the library's step works.

    **Memory.** Frames are resized one at a time, on the clip's own device: it may be on the CPU while the network is on
    a GPU. Only past frames that SAM 2 can still use are kept.

    Raises:
        ConfigError: other tasks, several outputs, no weights, or transformers is not installed.
        CheckpointError: the folder lacks a file, or is not such a checkpoint.
    """

    def __init__(self, config: SAM2Config, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        output = wrapping.require_single_segmentation(outputs, "SAM 2")
        self.output_name = output.name
        self.classes = len(output.classes)
        self.prompt_from = config.prompt_from
        self.pretrained = config.weights not in ("", RANDOM_WEIGHTS)
        self.net: Network = build_network(config)
        self.net.eval()

    def train(self, mode: bool = True) -> SAM2Video:
        """Set the mode, except for the library's network."""
        super().train(mode)
        self.net.eval()
        return self

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Segment the prompted objects in each clip.

        Raises:
            DataError: a clip has no prompt, or an invalid one.
        """
        video = batch["video"]
        clips = []
        for clip_index, clip in enumerate(video):
            frames = wrapping.list_real_frames(batch, clip_index)
            try:
                prompts = self._get_prompts(batch, clip_index, frames)
            except DataError as error:
                name = batch["case_id"][clip_index] if "case_id" in batch else f"{clip_index} of the batch"
                raise DataError(f"Clip {name}: {error}") from error
            clips.append(self._segment(clip, frames, prompts))
        # The logits are constant if no object is tracked, or if every frame has a mask prompt. Adding a parameter times
        # 0 connects them to the autograd graph, so that backward() still works.
        logits = torch.stack(clips) + 0 * self.net.no_object_pointer.sum()
        return {self.output_name: logits.to(video.device)}

    def follow(
        self, image: Callable[[int], Tensor], frames: Sequence[int], prompts: Sequence[Prompt]
    ) -> Iterator[TrackedFrame]:
        """Track prompted objects through a video in one direction, with one memory bank and without gradients.

        A frame is computed when its result is requested, and is encoded once for all objects. Only a prompted frame may
        be encoded twice: when another frame first attends to it, and when it is visited. A fixed number of past frames
        is remembered, and less than 1 MB for each prompt. A frame attends to at most `MAX_CONDITIONING_FRAMES` prompted
        frames of an object.

        Args:
            image: returns the frame at an index, uint8 [H,W,3] in RGB.
            frames: the frames to visit, ascending or descending. SAM 2 treats them as adjacent even if they have gaps.
            prompts: as for a clip, in pixels of ``image``, on any frames of the video. ``class`` is any integer that
                identifies an object. An empty mask means that the object is absent.

        Raises:
            DataError: there is no prompt or an invalid one, ``frames`` are out of order, or a frame has another type
                or shape.
        """
        return follow_objects(self.net, image, frames, prompts, MAX_CONDITIONING_FRAMES)

    def track_video(
        self, frame: Callable[[int], Tensor], length: int, size: Sequence[int], prompts: Sequence[Prompt] | None
    ) -> Iterator[Tensor]:
        """Yield the logits [K,H,W] of each frame, as if the video were one clip; see the core's `Tracking`.

        Unlike in a clip, a frame attends to at most `MAX_CONDITIONING_FRAMES` prompted frames of an object.

        Args:
            frame: returns the normalised frame [3,H,W] at an index.
            length: the number of frames.
            size: H and W.
            prompts: as for a clip. An empty list means that all objects are absent; None is an error.

        Raises:
            DataError: no prompts are given, or an invalid one.
        """
        if prompts is None:
            raise DataError(_NO_PROMPT_MESSAGE)
        if not prompts:
            return (self._assemble_logits(logits_by_class={}, size=size) for _ in range(length))
        check_prompts(prompts, self.classes, range(length), size)
        reject_mixed_prompts(prompts)
        images = LazyResizedFrames(frame, range(length), self.net.image_size, self.net.dtype)
        tracker = SAM2Tracker(self.net, images, prompts, size, MAX_CONDITIONING_FRAMES)
        num_objects = len(tracker.objects)
        ordered_logits = reorder_by_frame(tracker.track_both_directions(length), num_objects)
        return (self._assemble_logits(logits_by_class, size) for logits_by_class in ordered_logits)

    def _get_prompts(self, batch: Batch, clip_index: int, frames: Sequence[int]) -> Sequence[Prompt]:
        """Return the prompts of one clip: those in the batch, or else prompts derived from its annotation."""
        if "prompts" in batch and batch["prompts"][clip_index]:
            prompts: Sequence[Prompt] = batch["prompts"][clip_index]
            check_prompts(prompts, self.classes, frames, batch["video"].shape[-2:])
            reject_mixed_prompts(prompts)
            return prompts
        if "prompts" not in batch and "mask" in batch:
            masks = get_annotated_masks(batch, clip_index, frames)
            if masks:
                return make_prompts_from_masks(masks, list_foreground_classes(self.classes), self.prompt_from)
        raise DataError(_NO_PROMPT_MESSAGE)

    def _segment(self, clip: Tensor, frames: Sequence[int], prompts: Sequence[Prompt]) -> Tensor:
        """Return the logits [T,K,H,W] of one clip [T,3,H,W], of which ``frames`` are not padding."""
        size = clip.shape[-2:]
        frame_logits: list[dict[int, Tensor]] = [{} for _ in clip]
        if prompts:
            images = LazyResizedFrames(clip, frames, self.net.image_size, self.net.dtype)
            # The tracker skips the padding: its frame numbers are positions in `frames`.
            indexed_prompts = [{**prompt, "frame": frames.index(prompt["frame"])} for prompt in prompts]
            tracker = SAM2Tracker(self.net, images, indexed_prompts, size, max_conditioning_frames=len(frames))
            for result in tracker.track_both_directions(len(frames)):
                frame = frames[result.frame]
                frame_logits[frame].update(zip(result.objects, result.logits, strict=True))
        return torch.stack([self._assemble_logits(logits_by_class, size) for logits_by_class in frame_logits])

    def _assemble_logits(self, logits_by_class: Mapping[int, Tensor], size: Sequence[int]) -> Tensor:
        """Return a frame's logits [K,H,W], upsampled from the low-resolution logits of the tracked classes."""
        maps = []
        for class_value in list_foreground_classes(self.classes):
            if class_value in logits_by_class:
                coarse = logits_by_class[class_value][None, None]
                maps.append(F.interpolate(coarse, tuple(size), mode="bilinear", align_corners=False)[0, 0])
            else:
                maps.append(torch.full(tuple(size), ABSENT_LOGIT, device=self.net.device))
        if self.classes == 1:
            return torch.stack(maps)
        background = torch.zeros_like(maps[0])
        return torch.stack([background, *maps])
