"""The network of the temporal stage, which refines per-frame masks with the masks of neighbouring frames.

1. Reduce the images and the masks to small feature maps, the *cues*, and compare each frame's with its neighbours'.
2. Encode the images on a 12 x 12 grid, and run a sequence model, the *mixer*, along time at each position.
3. Estimate which frames are *disturbed* (blurred or covered, say), and attend to near and undisturbed neighbours.
4. Turn the attention into blend weights, and fade these out where the masks move too much.
5. Blend each frame's logits with those of its neighbours.

`TemporalStage.forward` corrects a clip, and `TemporalStage.follow_video` a whole video.

Weights from release 0.5.0 need the network to segment *views*, which are warped copies of the frames; see `Views`.

Axes are B clips, T frames, N = B*T frames, K classes, and D neighbours, of which the first is the frame itself.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.base import FittedLayer
from medvid.fitting.layers.temporal_stage import cues
from medvid.fitting.layers.temporal_stage.blending import blend_logits, clamp_logits, fit_parabolas
from medvid.fitting.layers.temporal_stage.fade_out import MIN_OVERLAP, STEADY_OVERLAP, compute_fade_out
from medvid.fitting.layers.temporal_stage.neighbours import MARGIN, Neighbours, StageState, list_offsets
from medvid.fitting.layers.temporal_stage.views import VIEW, Views, alternate_signs
from medvid.fitting.layers.temporal_stage.whole_video import Frames, SegmentFunction, VideoCorrector, assign_views
from medvid_core.inference.sliding_windows import WindowBatch

_OVERSHOOT = 0.5
"""The overshoot of `fit_parabolas`. It offsets a network's low confidence at the extremes of a movement."""

_ATTENTION_WIDTH = 12

_MASKED_SCORE = -1e4
"""The attention score of a neighbour that is padding, or lies outside the video."""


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
        self.offsets = list_offsets(causal)
        width = self.WIDTH
        num_neighbours = len(self.offsets)
        self.register_buffer("normalisation", torch.tensor([0.45, 0.225]))  # the video's mean and std; fitting sets it
        self.register_buffer("revision", torch.ones(()))  # None with the weights of release 0.5.0, which lack it
        self.register_buffer("is_lesion", None)  # for each mask value; fitting sets it if lesions get a threshold
        # The offsets as a tensor [D,1,1]. Code that needs the stage's device and dtype also takes them from here.
        self.register_buffer("times", torch.tensor(self.offsets).float().view(-1, 1, 1), persistent=False)

        # The encoder of each frame and of its differences from its neighbours; see `_encode`.
        self.embed_picture = nn.Conv2d(cues.NUM_IMAGE_CUES, 16, 4, stride=2, padding=1)
        self.embed_changes = nn.Conv2d(cues.NUM_IMAGE_DIFFERENCES * num_neighbours, 16, 1)
        self.merge = nn.Conv2d(32, width, 3, padding=1)
        self.summarise = nn.Conv2d(width, width, 1)

        # Before and after the mixer. `project` gives the attention's query and key, and the disturbance logit.
        self.norm = nn.LayerNorm(width)
        self.spread = nn.Conv2d(width, width, 3, padding=1)
        self.project = nn.Linear(width, 2 * _ATTENTION_WIDTH + 1)

        # Additive attention over the neighbours. `nearness` is a bias in favour of the near ones.
        self.embed_pair = nn.Linear(cues.NUM_DIFFERENCES, _ATTENTION_WIDTH)
        self.embed_offset = nn.Parameter(torch.zeros(num_neighbours, 1, 1, _ATTENTION_WIDTH))
        self.score = nn.Linear(_ATTENTION_WIDTH, 1, bias=False)
        self.nearness = nn.Parameter(-(self.times.abs() + 0.5 * (self.times != 0)) / 3)
        self.strength = nn.Parameter(torch.zeros(1))  # scales the whole correction; fitting sets it to 1
        nn.init.zeros_(self.score.weight)

    @property
    def _is_from_release_0_5(self) -> bool:
        return self.revision is None

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        """Create or remove the two optional buffers so that they match the stored weights, and then load these."""
        has_stored_stage = prefix + "strength" in state_dict
        if has_stored_stage:
            self.revision = self.times.new_ones(()) if prefix + "revision" in state_dict else None
            stored = state_dict.get(prefix + "is_lesion")
            self.is_lesion = None if stored is None else stored.to(self.times, copy=True)
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    def choose_views(self, batch: Mapping[str, Any]) -> Views:
        """Return the views in which the network should segment the B*T frames of a batch.

        Frames stay as they are, unless the stage was trained by release 0.5.0 and is not causal.
        """
        num_clips, num_frames = batch["video"].shape[:2]
        if VIEW in batch:  # `follow_video` has assigned them
            return Views(batch[VIEW].flatten())
        uses_views = self._is_from_release_0_5 and not self.training and not self.causal
        if not uses_views or num_frames == 1:
            return Views()
        indices = torch.arange(num_frames, device=self.strength.device)
        # This repeats the test for a single frame as a tensor, because an exported graph does not contain the `if`.
        has_neighbours = indices.float().amax(0).clamp(max=1)
        return Views(self.strength * has_neighbours * alternate_signs(indices).repeat(num_clips))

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
        is_stream = state is not None
        if not is_stream and (self.training or video.shape[1] == 1):
            return logits
        real = torch.ones(video.shape[:2], dtype=torch.bool, device=video.device) if real is None else real
        images = self.to_grey_images(video.flatten(0, 1))
        frame_logits = logits.flatten(0, 1)
        change = self.correct(images, frame_logits, real, state).logits - frame_logits
        return logits + self.strength * change.reshape(logits.shape)

    def to_grey_images(self, frames: Tensor) -> Tensor:
        """Return normalised frames [N,C,H,W] as grey images [N,1,96,96] from 0 to 1."""
        grey = cues.resize(frames.mean(1, keepdim=True), cues.IMAGE_SIDE)
        mean = self.normalisation[0]
        std = self.normalisation[1]
        return (grey * std + mean).clamp(0, 1)

    def correct(self, images: Tensor, logits: Tensor, real: Tensor, state: StageState | None = None) -> Correction:
        """Correct logits [B*T,K,H,W], given `to_grey_images`; see `forward`."""
        state = {} if state is None else state
        weights, disturbance = self.compute_blend_weights(images, logits, real, state)
        neighbour_logits = Neighbours(self.offsets, real, state).look_up(clamp_logits(logits), state_key="logits")
        return Correction(blend_logits(logits, neighbour_logits, weights, self.is_lesion), disturbance)

    def compute_blend_weights(
        self, images: Tensor, logits: Tensor, is_real: Tensor, state: StageState
    ) -> tuple[Tensor, Tensor]:
        """Return the weights of each frame's D neighbours, [N,D,12,12], and its disturbance logits, [N,12,12]."""
        neighbours = Neighbours(self.offsets, is_real, state)

        # Compare each frame with its neighbours.
        frame_exists = is_real.reshape(-1, 1, 1, 1).to(logits)
        image_cues = cues.compute_image_cues(images)
        neighbour_exists = neighbours.stack(frame_exists, state_key="real")  # [N,D,1,1,1]
        frame_cues = torch.cat([image_cues, cues.compute_mask_cues(logits)], 1) * frame_exists
        neighbour_cues = neighbours.stack(frame_cues, state_key="cues")  # [N,D,2+K,24,24]
        differences, foreground = cues.compare_frames(neighbour_cues)  # [N,D,6,12,12] and [N,1,12,12]

        # Disturbance is judged from the images only. A mask that changes fast may be right, as at end systole.
        image_differences = (differences[:, :, : cues.NUM_IMAGE_DIFFERENCES] * neighbour_exists).flatten(1, 2)
        features = self._encode(image_cues, image_differences, foreground)
        features = features + self._mix_along_time(features, is_real, state)
        query, key, disturbance = self._project_features(features)

        # Attend to the neighbours, preferring near and undisturbed ones.
        affinity = self._compute_affinity(query, neighbours.stack(key, state_key="keys"), differences)
        distrust = neighbours.stack(F.softplus(disturbance), state_key="distrust")  # [N,D,12,12]
        # The factors let the nearness and the distrust reach their range within a few hundred training steps.
        scores = affinity + 4.5 * self.nearness - 4 * distrust
        attention = scores.masked_fill(neighbour_exists[:, :, 0] == 0, _MASKED_SCORE).softmax(1)

        # The overshoot and the fade-out apply only once the stage is fitted. Fitting would learn to undo the overshoot.
        strength = self.strength.detach()  # 0 during fitting
        blend_weights = fit_parabolas(attention, self.times, overshoot=_OVERSHOOT * strength)
        neighbour_masks = neighbour_cues[:, :, cues.NUM_IMAGE_CUES :]
        # Views must always be blended, so they get the lower threshold.
        steady_overlap = MIN_OVERLAP if self._is_from_release_0_5 else STEADY_OVERLAP
        fade_out = compute_fade_out(neighbours, neighbour_masks, neighbour_exists, distrust, steady_overlap) * strength
        return blend_weights * (1 - fade_out).view(-1, 1, 1, 1), disturbance

    def _encode(self, image_cues: Tensor, image_differences: Tensor, foreground: Tensor) -> Tensor:
        """Return the features [N,WIDTH,12,12] of each position, plus a summary of their mean over the structures."""
        embedded = torch.cat([self.embed_picture(image_cues), self.embed_changes(image_differences)], 1)
        features = self.merge(embedded.relu()).relu()
        return cast(Tensor, features + self.summarise(cues.average_over(features, foreground)))

    def _project_features(self, features: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the attention's query and key, [N,12,12,`_ATTENTION_WIDTH`], and the disturbance logit [N,12,12]."""
        features = features + self.spread(features).relu()
        projected = self.project(features.permute(0, 2, 3, 1))
        query = projected[..., :_ATTENTION_WIDTH]
        key = projected[..., _ATTENTION_WIDTH:-1]
        disturbance = 3 * projected[..., -1] - 2
        return query, key, disturbance

    def _compute_affinity(self, query: Tensor, neighbour_keys: Tensor, differences: Tensor) -> Tensor:
        """Return the additive (Bahdanau) attention score of each frame for each of its neighbours, [N,D,12,12]."""
        pairs = query[:, None] + neighbour_keys + self.embed_offset
        pairs = pairs + self.embed_pair(differences.permute(0, 1, 3, 4, 2))
        return cast(Tensor, self.score(pairs.relu())[..., 0])

    def _mix_along_time(self, features: Tensor, is_real: Tensor, state: StageState) -> Tensor:
        """Run the mixer along time at each position, [B*T,WIDTH,12,12] -> [B*T,WIDTH,12,12]."""
        num_positions = cues.GRID_SIDE**2
        features_by_clip = torch.unflatten(features.flatten(2), 0, is_real.shape)  # [B,T,WIDTH,positions]
        tokens = self.norm(features_by_clip.permute(0, 3, 1, 2).flatten(0, 1))  # [B*positions,T,WIDTH]
        if self.causal:
            tokens = self._mix_causally(tokens, is_real, state)
        else:
            tokens = self.mix(tokens, is_real[:, None].expand(-1, num_positions, -1).flatten(0, 1))
        return torch.unflatten(tokens, 0, (-1, num_positions)).permute(0, 2, 3, 1).reshape(features.shape)

    def _mix_causally(self, tokens: Tensor, is_real: Tensor, state: StageState) -> Tensor:
        """Mix tokens that continue a stream, and update ``state["mixer"]``."""
        mixer: Any = self.mixer
        if hasattr(mixer, "step"):
            mixer_state = state.get("mixer") or mixer.initial_state(tokens.shape[0])
            mixed, state["mixer"] = mixer.step(tokens, mixer_state)
            return cast(Tensor, mixed)
        # The mixer has no state of its own, so it is given the latest tokens again.
        earlier_tokens = state.get("mixer", tokens.new_zeros(tokens.shape[0], MARGIN, self.width))
        recent_tokens = torch.cat([earlier_tokens, tokens], 1)
        state["mixer"] = recent_tokens[:, -MARGIN:]
        all_real = is_real.new_ones(recent_tokens.shape[:2])
        return self.mix(recent_tokens, all_real)[:, MARGIN:]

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
        state: StageState = {}
        stepped = torch.cat([self._mix_along_time(frame[None], is_real[:, :1], state) for frame in features])
        return torch.allclose(stepped, self._mix_along_time(features, is_real, state={}), atol=1e-3)

    @torch.no_grad()
    def follow_video(self, frames: Iterable[Frames], segment: SegmentFunction, output: str) -> Iterator[WindowBatch]:
        """Yield all frames of a video with corrected logits.

        Args:
            frames: all of them in order, as windows of one frame.
            segment: runs the network over such windows.
            output: the name of its masks.
        """
        if not self.strength:  # the stage is not fitted yet, or was dropped
            yield from segment(frames)
            return
        corrector = VideoCorrector(self, output)
        if self.causal:
            yield from corrector.correct_causally(segment(frames))
            return
        if self._is_from_release_0_5:
            frames = map(assign_views, frames)
        yield from corrector.correct_in_sections(segment(frames))
