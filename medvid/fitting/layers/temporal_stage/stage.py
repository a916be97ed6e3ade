"""The network of the temporal stage, which refines per-frame masks with the masks of neighbouring frames.

    images, masks --> cues on a 12 x 12 grid --> mixer along time --> attention over neighbouring frames
    logits of the neighbouring frames --> parabola, weighted by that attention --> corrected logits

Blending is safe only where the structures move little, which is measured by the Dice of consecutive masks:

    above 0.88     every frame is corrected
    0.8 to 0.88    only *disturbed* frames, such as blurred or covered ones
    below 0.8      no frame

`TemporalStage.forward` corrects a clip, and `TemporalStage.follow_video` a whole video, in overlapping sections.
*Views* (warped copies of the frames) are used only with weights from release 0.5.0, whose ``revision`` is None.

Axes are B clips, T frames, N = B*T frames, K classes, and D neighbours, of which the first is the frame itself.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.temporal_stage import cues
from medvid.fitting.layers.temporal_stage.views import VIEW, Views, alternate_signs
from medvid.prediction.batching.groups import call_in_network_thread
from medvid_core.inference.sliding_windows import WindowBatch

DISTANCES = (1, 2, 3, 4, 6)
"""A mask is corrected with the masks at these distances, in frames. No longer gap can be bridged."""

REACH = max(DISTANCES)

SECTION_FRAMES = 64
MARGIN = 3 * REACH
"""A long video is corrected in sections of about `SECTION_FRAMES`, with margins that cover the receptive field."""

_LOGIT_LIMIT = 10.0
"""A neighbour's logits are clamped to this distance from its likeliest class, so that others can outvote it."""

_RIDGE = 0.02
"""The penalty on the slope and the curvature in `fit_parabolas`, which limits how far they are extrapolated."""

_OVERSHOOT = 0.5
"""The overshoot of `fit_parabolas`. It offsets a network's low confidence at the extremes of a movement."""

MIN_OVERLAP = 0.8
"""If the masks of neighbouring frames have a lower Dice, they are too different to replace each other."""

_STEADY_OVERLAP = 0.88
"""The threshold for undisturbed frames, which have less to gain, while blending would flatten a fast movement."""

_FADE_RANGE = 0.04
"""The stage fades out over this range of Dice around the threshold, so that rounding cannot switch it on or off."""

_CONFIDENT_LESION = 0.7
"""A pixel whose lesion probability is at least this is not changed."""

_ATTENTION_WIDTH = 12

_MAX_VALUES_ON_DEVICE = 2**20
"""Frames with more logits than this wait on the CPU for their section. A section on the device takes up to 1 GB."""

_MASKED_SCORE = -1e4
"""The attention score of a neighbour that is padding, or lies outside the video."""

_Batches = list[WindowBatch]
_Frames = tuple[list[int], list[dict[str, Any]]]  # the indices of some frames, and their samples
_Segment = Callable[[Iterable[_Frames]], Iterator[WindowBatch]]  # runs the segmentation network

StageState = dict[str, Any]
"""The streaming state of a causal stage. A stream begins with an empty dict."""


class Correction(NamedTuple):
    """The stage's output for N frames.

    Attributes:
        logits: the corrected masks, [N,K,H,W].
        disturbance: at each position, the logit that the structures are disturbed, [N,12,12].
    """

    logits: Tensor
    disturbance: Tensor


class TemporalStage(FittedLayer):
    """Temporal refinement of masks that a network predicts frame by frame. It starts as the identity, for any classes.

    A sequence model, the mixer, runs along time at each position of a coarse grid. From its features, the stage
    estimates which frames are disturbed, and attention weights for each frame's neighbours. A parabola through the
    neighbours' logits, fitted with these weights, gives the frame's new logits. Unlike an average, it does not flatten
    the extremes of a movement. Where masks move far from frame to frame, only disturbed frames are corrected. Where
    they jump, none is.

    Make it the attribute ``temporal_stage`` of a network, and list ``temporal_stage.*`` under the model's
    ``unused_parameters``. It is fitted once the rest of the network is trained, and stays on if it does no harm.

    Args:
        mixer: maps tokens [B,T,`WIDTH`], and which of them are no padding [B,T], to tokens. It should forget within
            about a dozen frames. A causal mixer may have ``initial_state`` and ``step``, as ``MambaMixer`` does.
            Without them, it is given the latest `MARGIN` frames again.
        causal: whether only earlier frames are used.
    """

    WIDTH = 24
    normalisation: Tensor
    revision: Tensor | None
    is_lesion: Tensor | None
    times: Tensor

    def __init__(self, mixer: nn.Module, causal: bool = False) -> None:
        super().__init__()
        self.mixer = mixer
        self.causal = causal
        self.width = self.WIDTH
        past_offsets = [-distance for distance in DISTANCES]
        future_offsets = () if causal else DISTANCES
        self.offsets = (0, *past_offsets, *future_offsets)
        width = self.WIDTH
        num_neighbours = len(self.offsets)
        self.register_buffer("normalisation", torch.tensor([0.45, 0.225]))  # the video's mean and std; fitting sets it
        self.register_buffer("revision", torch.ones(()))  # None with the weights of release 0.5.0, which lack it
        self.register_buffer("is_lesion", None)  # for each mask value; fitting sets it if lesions get a threshold
        self.register_buffer("times", torch.tensor(self.offsets).float().view(-1, 1, 1), persistent=False)

        # The encoder of each frame and of its differences from its neighbours; see `_encode`.
        self.embed_picture = nn.Conv2d(2, 16, 4, stride=2, padding=1)
        self.embed_changes = nn.Conv2d(4 * num_neighbours, 16, 1)
        self.merge = nn.Conv2d(32, width, 3, padding=1)
        self.summarise = nn.Conv2d(width, width, 1)

        # Before and after the mixer. `project` gives the attention's query and key, and the disturbance logit.
        self.norm = nn.LayerNorm(width)
        self.spread = nn.Conv2d(width, width, 3, padding=1)
        self.project = nn.Linear(width, 2 * _ATTENTION_WIDTH + 1)

        # Additive attention over the neighbours. `nearness` is a bias in favour of the near ones.
        self.embed_pair = nn.Linear(6, _ATTENTION_WIDTH)
        self.embed_offset = nn.Parameter(torch.zeros(num_neighbours, 1, 1, _ATTENTION_WIDTH))
        self.score = nn.Linear(_ATTENTION_WIDTH, 1, bias=False)
        self.nearness = nn.Parameter(-(self.times.abs() + 0.5 * (self.times != 0)) / 3)
        self.strength = nn.Parameter(torch.zeros(1))  # fitting sets it to 1
        nn.init.zeros_(self.score.weight)

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        if prefix + "strength" in state_dict:
            self.revision = self.times.new_ones(()) if prefix + "revision" in state_dict else None
            stored = state_dict.get(prefix + "is_lesion")
            self.is_lesion = None if stored is None else stored.to(self.times, copy=True)
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    def choose_views(self, batch: Mapping[str, Any]) -> Views:
        """Return the views in which the network should segment the B*T frames of a batch.

        Frames stay as they are, unless the stage was trained by release 0.5.0 and is not causal.
        """
        clips, frames = batch["video"].shape[:2]
        if VIEW in batch:
            return Views(batch[VIEW].flatten())
        uses_views = self.revision is None and not self.training and not self.causal
        if not uses_views or frames == 1:
            return Views()
        indices = torch.arange(frames, device=self.strength.device)
        has_neighbours = indices.float().amax(0).clamp(max=1)  # an exported graph also comes here for a single frame
        return Views(self.strength * has_neighbours * alternate_signs(indices).repeat(clips))

    def forward(
        self, video: Tensor, logits: Tensor, real: Tensor | None = None, state: StageState | None = None
    ) -> Tensor:
        """Return the corrected logits of consecutive frames. While the network trains, they stay as they are.

        Args:
            video: the frames as the network gets them, [B,T,C,H,W].
            logits: the network's per-frame logits, [B,T,K,H,W].
            real: false for padding, [B,T].
            state: in a stream, the state after the earlier frames. It is updated in place.
        """
        if state is None and (self.training or video.shape[1] == 1):
            return logits
        real = torch.ones(video.shape[:2], dtype=torch.bool, device=video.device) if real is None else real
        images = self.to_grey_images(video.flatten(0, 1))
        frame_logits = logits.flatten(0, 1)
        change = self.correct(images, frame_logits, real, state).logits - frame_logits
        return logits + self.strength * change.reshape(logits.shape)

    def to_grey_images(self, frames: Tensor) -> Tensor:
        """Return normalised frames [N,C,H,W] as grey images [N,1,96,96] from 0 to 1."""
        grey = cues.resize(frames.mean(1, keepdim=True), cues.IMAGE_SIDE)
        return (grey * self.normalisation[1] + self.normalisation[0]).clamp(0, 1)

    def correct(self, images: Tensor, logits: Tensor, real: Tensor, state: StageState | None = None) -> Correction:
        """Correct logits [B*T,K,H,W], given `to_grey_images`; see `forward`."""
        past = {} if state is None else state
        weights, disturbance = self._compute_blend_weights(images, logits, real, past)
        neighbours = self._list_neighbours(real, past, "logits", _clamp_logits(logits))
        return Correction(self._blend(logits, neighbours, weights), disturbance)

    def _blend(self, logits: Tensor, neighbours: list[Tensor], weights: Tensor) -> Tensor:
        """Blend logits [N,K,H,W] with D neighbours by their weights [N,D,12,12]. The first is the frame itself.

        Confident lesion pixels are kept: a briefly visible lesion looks like a disturbance, and is left to the lesion
        threshold.
        """
        weights = F.interpolate(weights[:, 1:].contiguous(), logits.shape[2:], mode="bilinear", align_corners=False)
        if self.is_lesion is not None:
            lesion = (cues.add_background(logits).softmax(1) * self.is_lesion.view(-1, 1, 1)).sum(1, keepdim=True)
            weights = weights * ((_CONFIDENT_LESION - lesion) / (_CONFIDENT_LESION - 0.5)).clamp(0, 1)
        logits = logits - weights.sum(1, keepdim=True) * _centre(logits)
        for weight, neighbour in zip(weights.unbind(1), neighbours[1:], strict=True):
            logits = torch.addcmul(logits, weight[:, None], neighbour)
        return logits

    def _list_neighbours(self, is_real: Tensor, past: StageState, name: str, values: Tensor) -> list[Tensor]:
        """For values [B*T,...], return those at each offset, or zeros. The latest are kept in ``past[name]``."""
        values = torch.unflatten(values, 0, is_real.shape)
        zeros = values.new_zeros(values.shape[0], REACH, *values.shape[2:])
        padded = torch.cat([past.get(name, zeros), values, zeros], 1)
        past[name] = padded[:, -2 * REACH : -REACH]
        return [padded.narrow(1, REACH + offset, is_real.shape[1]).flatten(0, 1) for offset in self.offsets]

    def _stack_neighbours(self, is_real: Tensor, past: StageState, name: str, values: Tensor) -> Tensor:
        """Return `_list_neighbours` as one tensor, [B*T,D,...]."""
        return torch.stack(self._list_neighbours(is_real, past, name, values), 1)

    def _compute_blend_weights(
        self, images: Tensor, logits: Tensor, is_real: Tensor, past: StageState
    ) -> tuple[Tensor, Tensor]:
        """Return the weights of each frame's D neighbours, [B*T,D,12,12], and its disturbance logits, [B*T,12,12]."""
        stack_neighbours = partial(self._stack_neighbours, is_real, past)

        # Compare each frame with its neighbours.
        padding_mask = is_real.reshape(-1, 1, 1, 1).to(logits)
        image_cues = cues.compute_image_cues(images)
        neighbour_exists = stack_neighbours("real", padding_mask)
        frame_cues = torch.cat([image_cues, cues.compute_mask_cues(logits)], 1) * padding_mask
        neighbour_cues = stack_neighbours("cues", frame_cues)
        differences, foreground = cues.compare_frames(neighbour_cues)

        # Disturbance is judged from the images only. A mask that changes fast may be right, as at end systole.
        image_differences = (differences[:, :, :4] * neighbour_exists).flatten(1, 2)
        features = self._encode(image_cues, image_differences, foreground)
        features = features + self._mix_along_time(features, is_real, past)
        features = self.project((features + self.spread(features).relu()).permute(0, 2, 3, 1))
        query = features[..., :_ATTENTION_WIDTH]
        key = features[..., _ATTENTION_WIDTH:-1]
        disturbance = 3 * features[..., -1] - 2

        # Additive attention over the neighbours, which prefers near and undisturbed ones.
        pairs = query[:, None] + stack_neighbours("keys", key) + self.embed_offset
        affinity = self.score((pairs + self.embed_pair(differences.permute(0, 1, 3, 4, 2))).relu())[..., 0]
        penalty = stack_neighbours("distrust", F.softplus(disturbance))
        # The factors let the nearness and the penalty reach their range within a few hundred training steps.
        scores = affinity + 4.5 * self.nearness - 4 * penalty
        attention = scores.masked_fill(neighbour_exists[:, :, 0] == 0, _MASKED_SCORE).softmax(1)
        overshoot = _OVERSHOOT * self.strength.detach()  # 0 during fitting, which would learn to undo it
        blend_weights = fit_parabolas(attention, self.times, overshoot)

        fade_out = self._compute_fade_out(neighbour_cues, neighbour_exists, penalty, stack_neighbours)
        return blend_weights * (1 - fade_out).view(-1, 1, 1, 1), disturbance

    def _compute_fade_out(
        self,
        neighbour_cues: Tensor,
        neighbour_exists: Tensor,
        penalty: Tensor,
        stack_neighbours: Callable[[str, Tensor], Tensor],
    ) -> Tensor:
        """Return how far each frame's correction is switched off, [N] from 0 to 1, because the masks move too much.

        The measure is the Dice of consecutive masks around the frame, in which disturbed frames hardly count.
        """
        # Neighbour 0 is the frame itself, and neighbour 1 is the previous frame.
        reliability, previous_reliability = (-penalty.detach()[:, :2].mean((2, 3))).exp().unbind(1)
        pair_exists = (neighbour_exists[:, 0] * neighbour_exists[:, 1]).flatten()
        pair_weights = (reliability * previous_reliability + 1e-3) * pair_exists
        masks = neighbour_cues[:, :, 2:]  # the first two channels are those of the image
        mask_changes = cues.measure_mask_changes(masks[:, 0], masks[:, 1])
        overlap = cues.pool_overlap(stack_neighbours("steps", pair_weights[:, None] * mask_changes))
        # The warped frames of release 0.5.0 must always be blended, so they get the lower threshold.
        steady_overlap = MIN_OVERLAP if self.revision is None else _STEADY_OVERLAP
        required_overlap = MIN_OVERLAP + (steady_overlap - MIN_OVERLAP) * reliability
        return (0.5 + (required_overlap - overlap) / _FADE_RANGE).clamp(0, 1) * self.strength.detach()

    def _encode(self, image_cues: Tensor, changes: Tensor, foreground: Tensor) -> Tensor:
        """Return the features [N,WIDTH,12,12] of each position, plus a summary of their mean over the structures."""
        features = self.merge(torch.cat([self.embed_picture(image_cues), self.embed_changes(changes)], 1).relu()).relu()
        return cast(Tensor, features + self.summarise(cues.average_over(features, foreground)))

    def _mix_along_time(self, features: Tensor, is_real: Tensor, past: StageState) -> Tensor:
        """Run the mixer along time at each position, [B*T,WIDTH,12,12] -> [B*T,WIDTH,12,12]."""
        num_positions = cues.GRID_SIDE**2
        features_by_clip = torch.unflatten(features.flatten(2), 0, is_real.shape)  # [B,T,WIDTH,positions]
        tokens = self.norm(features_by_clip.permute(0, 3, 1, 2).flatten(0, 1))  # [B*positions,T,WIDTH]
        if not self.causal:
            tokens = self.mix(tokens, is_real[:, None].expand(-1, num_positions, -1).flatten(0, 1))
        elif hasattr(self.mixer, "step"):
            mixer: Any = self.mixer
            tokens, past["mixer"] = mixer.step(tokens, past.get("mixer") or mixer.initial_state(tokens.shape[0]))
        else:  # a causal mixer without a state is given the latest frames again
            earlier_tokens = past.get("mixer", tokens.new_zeros(tokens.shape[0], MARGIN, self.width))
            recent = torch.cat([earlier_tokens, tokens], 1)
            past["mixer"] = recent[:, -MARGIN:]
            tokens = self.mix(recent, is_real.new_ones(recent.shape[:2]))[:, MARGIN:]
        return torch.unflatten(tokens, 0, (-1, num_positions)).permute(0, 2, 3, 1).reshape(features.shape)

    def mix(self, tokens: Tensor, real: Tensor) -> Tensor:
        """Call the mixer with tokens [B,T,`WIDTH`], and a mask ``real`` [B,T] that is false for padding."""
        return cast(Tensor, self.mixer(tokens, real))

    @torch.no_grad()
    def mixes_causally(self) -> bool:
        """Return whether the mixer gives the same output frame by frame as for a whole clip.

        This is tested on the mixer's features, because the stage's masks would hide a difference wherever they jump.
        """
        features = torch.randn(2 * MARGIN, self.width, cues.GRID_SIDE, cues.GRID_SIDE).to(self.times)
        is_real = features.new_ones(1, len(features), dtype=torch.bool)
        past: StageState = {}
        stepped = torch.cat([self._mix_along_time(frame[None], is_real[:, :1], past) for frame in features])
        return torch.allclose(stepped, self._mix_along_time(features, is_real, {}), atol=1e-3)

    @torch.no_grad()
    def follow_video(self, frames: Iterable[_Frames], segment: _Segment, output: str) -> Iterator[WindowBatch]:
        """Yield all frames of a video with corrected logits.

        Args:
            frames: all of them in order, as windows of one frame.
            segment: runs the network over such windows.
            output: the name of its masks.
        """
        if not self.strength:  # it is not trained yet, or was dropped
            yield from segment(frames)
        elif self.causal:
            yield from self._correct_causally(segment(frames), output)
        else:
            frames = map(_assign_views, frames) if self.revision is None else frames
            batches = (self._prepare_for_section(batch, output) for batch in segment(frames))
            for section, with_margins in _cut_into_sections(batches):
                yield from self._correct_section(section, with_margins, output)

    def _correct_causally(self, batches: Iterable[WindowBatch], output: str) -> Iterator[WindowBatch]:
        """Correct each batch as it arrives, from the state that the earlier ones have left."""
        state: StageState = {}
        for batch in batches:
            video, logits = self._unpack(batch, output)
            corrected = _call_layers(partial(self, video[None], logits[None], state=state))
            yield replace(batch, outputs={output: corrected.transpose(0, 1)})

    def _unpack(self, batch: WindowBatch, output: str) -> tuple[Tensor, Tensor]:
        """Return frames [N,C,H,W] and logits [N,K,H,W] in the stage's type."""
        assert batch.video is not None
        return batch.video[:, 0].to(self.times), batch.outputs[output][:, 0].to(self.times)

    def _prepare_for_section(self, batch: WindowBatch, output: str) -> WindowBatch:
        """Reduce a batch to what its section needs: small copies and the logits. Very large logits move to the CPU."""
        video, logits = self._unpack(batch, output)
        is_small = logits[0].numel() <= _MAX_VALUES_ON_DEVICE
        outputs = {
            "images": self.to_grey_images(video),
            "masks": cues.resize(logits, cues.MASK_SIDE),
            "logits": logits if is_small else logits.cpu(),
        }
        return replace(batch, outputs=outputs, video=None)

    def _correct_section(self, section: _Batches, with_margins: _Batches, output: str) -> Iterator[WindowBatch]:
        """Compute the weights of all frames at low resolution, then blend at full resolution, one batch at a time."""
        images = torch.cat([batch.outputs["images"] for batch in with_margins])
        masks = torch.cat([batch.outputs["masks"] for batch in with_margins])
        is_real = images.new_ones(1, len(masks), dtype=torch.bool)
        weights, _ = _call_layers(partial(self._compute_blend_weights, images, masks, is_real, {}))
        frames = [logits for batch in with_margins for logits in batch.outputs["logits"]]
        for batch in section:
            start = batch.starts[0] - with_margins[0].starts[0]
            num_frames = len(batch.starts)
            indices = np.arange(start - REACH, start + num_frames + REACH).clip(0, len(frames) - 1)
            logits = torch.stack([frames[index] for index in indices]).to(self.times)
            clamped = _clamp_logits(logits)
            neighbours = [clamped.narrow(0, REACH + offset, num_frames) for offset in self.offsets]
            blended = self._blend(logits[REACH:-REACH], neighbours, weights[start : start + num_frames])
            yield replace(batch, outputs={output: blended[:, None]})


def _call_layers[T](function: Callable[[], T]) -> T:
    """Call the mixer and the other layers in the network's thread, to which a plugin's kernels may be bound."""
    result: T = call_in_network_thread(torch.no_grad()(function))
    return result


def _assign_views(frames: _Frames) -> _Frames:
    indices, samples = frames
    signs = alternate_signs(torch.tensor(indices)[:, None])
    return indices, [{**sample, VIEW: sign} for sample, sign in zip(samples, signs, strict=True)]


def _cut_into_sections(batches: Iterable[WindowBatch]) -> Iterator[tuple[_Batches, _Batches]]:
    """Yield the batches of each section, without and with its margins."""
    pending: _Batches = []
    section_start = 0  # the first frame that has not been corrected yet
    for batch in batches:
        pending.append(batch)
        latest_end = batch.next_start - MARGIN  # later frames do not have their whole margin yet
        section = [candidate for candidate in pending if section_start < candidate.next_start <= latest_end]
        if section and section[-1].next_start >= section_start + SECTION_FRAMES:
            yield section, pending
            section_start = section[-1].next_start
            section.clear()  # in place, since the caller still holds both lists
            pending[:] = [candidate for candidate in pending if candidate.next_start > section_start - MARGIN]
    yield [candidate for candidate in pending if candidate.next_start > section_start], pending


def _centre(logits: Tensor) -> Tensor:
    """Shift logits [N,K,H,W] so that the likeliest class has zero. Those of a single class cannot be shifted."""
    return logits if logits.shape[1] == 1 else logits - logits.amax(1, keepdim=True)


def _clamp_logits(logits: Tensor) -> Tensor:
    return _centre(logits).clamp(-_LOGIT_LIMIT, _LOGIT_LIMIT)


def fit_parabolas(weights: Tensor, times: Tensor, overshoot: Tensor | float = 0.0) -> Tensor:
    """Return each neighbour's coefficient in the value at time 0 of a parabola fitted by weighted least squares.

    Args:
        weights: of the D neighbours, [N,D,h,w]. They sum to 1, as do the coefficients, some of which are negative.
        times: the neighbours' offsets in frames, [D,1,1].
        overshoot: the fraction by which a peak is raised further above the weighted mean. It has no effect unless
            there are neighbours on both sides.
    """
    # The regressors are t and t². Their weighted moments give the normal equations, which Cramer's rule solves.
    mean_t, mean_t2, mean_t3, mean_t4 = ((weights * times**power).sum(1, keepdim=True) for power in (1, 2, 3, 4))
    variance_t = (1 + _RIDGE) * mean_t2 - mean_t**2 + 0.01
    variance_t2 = (1 + _RIDGE) * mean_t4 - mean_t2**2 + 0.01
    covariance = mean_t3 - mean_t * mean_t2
    determinant = variance_t * variance_t2 - covariance**2
    past_t2, future_t2 = ((weights * offsets.relu() ** 2).sum(1, keepdim=True) for offsets in (-times, times))
    target_t2 = mean_t2 + 2 * overshoot * torch.minimum(past_t2, future_t2)
    slope = (variance_t2 * mean_t - covariance * target_t2) / determinant
    curvature = (variance_t * target_t2 - covariance * mean_t) / determinant
    return weights * (1 - slope * (times - mean_t) - curvature * (times**2 - mean_t2))
