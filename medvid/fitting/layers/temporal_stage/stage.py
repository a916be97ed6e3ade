"""The network of the temporal stage.

Where neighbouring masks have a Dice below 0.88, it corrects only disturbed frames, and below 0.8 none.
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
from medvid_core.inference.cutting import WindowBatch

DISTANCES = (1, 2, 3, 4, 6)
"""A mask is corrected with those that lie so many frames away. No structure can be kept for longer."""

REACH = max(DISTANCES)

SECTION, MARGIN = 64, 3 * REACH
"""A long video is corrected in sections of about so many frames, with margins that hold all that affects them."""

_LOGIT_LIMIT = 10.0
"""A neighbour's logits count only down to this distance from its likeliest class, so that it can be outvoted."""

_RIDGE = 0.02
"""The penalty on the slope and the curvature in `fit_parabolas`, which limits how far they are extrapolated."""

_OVERSHOOT = 0.5
"""The overshoot of `fit_parabolas`. A network is least sure at the extremes of a movement, so these get outvoted."""

LEAST_OVERLAP = 0.8
"""If the masks of neighbouring frames have a lower Dice, they are too far apart to stand in for each other."""

_STEADY_OVERLAP = 0.88
"""An undisturbed frame needs this instead of `LEAST_OVERLAP`: it has less to gain, and a fast movement is flattened."""

_FADE = 0.04
"""The stage fades out over this range of Dice around the overlap that is needed, so that rounding cannot switch it."""

_CLEAR = 0.7
"""The probability from which a pixel of a lesion is left alone."""

_HIDDEN = 12

_MOST_HELD_VALUES = 2**20
"""The logits of a frame that stay on the device until their section is corrected. A section's take up to 1 GB."""

_Batches = list[WindowBatch]
_Frames = tuple[list[int], list[dict[str, Any]]]  # their numbers and their samples
_Segment = Callable[[Iterable[_Frames]], Iterator[WindowBatch]]

StageState = dict[str, Any]
"""What a causal stage keeps of the past. A stream begins with an empty dict."""


class Correction(NamedTuple):
    """The stage's answer for N frames.

    Attributes:
        logits: the corrected masks, [N,K,H,W].
        doubt: the logit of the structures being disturbed, as each place sees it, [N,12,12].
    """

    logits: Tensor
    doubt: Tensor


class TemporalStage(FittedLayer):
    """Corrects the masks that a network has drawn frame by frame. It starts as the identity, and suits any classes.

    A mixer follows each place of the pictures through time. From its features, the stage decides which frames are
    disturbed, and how much each neighbour of a frame counts. A parabola through the neighbours' logits, fitted with
    these weights, gives the frame's new logits. Unlike an average, it does not flatten the extremes of a movement.
    Where masks move far from frame to frame, only disturbed frames are corrected. Where they jump, none is.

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
        self.offsets = (0, *(-each for each in DISTANCES), *(() if causal else DISTANCES))
        width, count = self.WIDTH, len(self.offsets)
        self.register_buffer("normalisation", torch.tensor([0.45, 0.225]))  # the video's mean and std; fitting sets it
        self.register_buffer("revision", torch.ones(()))  # None with the weights of release 0.5.0, which lack it
        self.register_buffer("is_lesion", None)  # for each mask value; fitting sets it if lesions get a threshold
        self.register_buffer("times", torch.tensor(self.offsets).float().view(-1, 1, 1), persistent=False)
        self.embed_picture = nn.Conv2d(2, 16, 4, stride=2, padding=1)
        self.embed_changes = nn.Conv2d(4 * count, 16, 1)
        self.merge = nn.Conv2d(32, width, 3, padding=1)
        self.summarise = nn.Conv2d(width, width, 1)
        self.norm = nn.LayerNorm(width)
        self.spread = nn.Conv2d(width, width, 3, padding=1)
        self.project = nn.Linear(width, 2 * _HIDDEN + 1)
        self.embed_pair = nn.Linear(6, _HIDDEN)
        self.embed_offset = nn.Parameter(torch.zeros(count, 1, 1, _HIDDEN))
        self.score = nn.Linear(_HIDDEN, 1, bias=False)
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
        if self.revision is not None or self.training or self.causal or frames == 1:
            return Views()
        numbers = torch.arange(frames, device=self.strength.device)
        has_neighbours = numbers.float().amax(0).clamp(max=1)  # an exported graph also comes here for a single frame
        return Views(self.strength * has_neighbours * alternate_signs(numbers).repeat(clips))

    def forward(
        self, video: Tensor, logits: Tensor, real: Tensor | None = None, state: StageState | None = None
    ) -> Tensor:
        """Return the corrected logits of consecutive frames. While the network trains, they stay as they are.

        Args:
            video: the frames as the network gets them, [B,T,C,H,W].
            logits: its answer for each frame alone, [B,T,K,H,W].
            real: false for padding, [B,T].
            state: in a stream, what is known of the earlier frames. Its entries are replaced.
        """
        if state is None and (self.training or video.shape[1] == 1):
            return logits
        real = torch.ones(video.shape[:2], dtype=torch.bool, device=video.device) if real is None else real
        pictures, single = self.extract_pictures(video.flatten(0, 1)), logits.flatten(0, 1)
        change = self.correct(pictures, single, real, state).logits - single
        return logits + self.strength * change.reshape(logits.shape)

    def extract_pictures(self, frames: Tensor) -> Tensor:
        """Return normalised frames [N,C,H,W] as grey pictures [N,1,96,96] from 0 to 1."""
        grey = cues.resize(frames.mean(1, keepdim=True), cues.PICTURE_SIDE)
        return (grey * self.normalisation[1] + self.normalisation[0]).clamp(0, 1)

    def correct(self, pictures: Tensor, logits: Tensor, real: Tensor, state: StageState | None = None) -> Correction:
        """Correct logits [B*T,K,H,W], given `extract_pictures`; see `forward`."""
        past = {} if state is None else state
        shares, doubt = self._weigh(pictures, logits, real, past)
        neighbours = self._list_neighbours(real, past, "logits", _limit_certainty(logits))
        return Correction(self._blend(logits, neighbours, shares), doubt)

    def _blend(self, logits: Tensor, neighbours: list[Tensor], shares: Tensor) -> Tensor:
        """Move logits [N,K,H,W] towards each of D neighbours by its share, [N,D,12,12]. The first is the frame itself.

        Clear pixels of lesions stay. A glimpse looks like a disturbance, and the threshold of lesions judges it later.
        """
        shares = F.interpolate(shares[:, 1:].contiguous(), logits.shape[2:], mode="bilinear", align_corners=False)
        if self.is_lesion is not None:
            lesion = (cues.add_background(logits).softmax(1) * self.is_lesion.view(-1, 1, 1)).sum(1, keepdim=True)
            shares = shares * ((_CLEAR - lesion) / (_CLEAR - 0.5)).clamp(0, 1)
        logits = logits - shares.sum(1, keepdim=True) * _centre(logits)
        for share, neighbour in zip(shares.unbind(1), neighbours[1:], strict=True):
            logits = torch.addcmul(logits, share[:, None], neighbour)
        return logits

    def _list_neighbours(self, real: Tensor, past: StageState, name: str, values: Tensor) -> list[Tensor]:
        """For values [B*T,...], return those at each offset, or zeros. The latest are kept in ``past[name]``."""
        values = torch.unflatten(values, 0, real.shape)
        zeros = values.new_zeros(values.shape[0], REACH, *values.shape[2:])
        padded = torch.cat([past.get(name, zeros), values, zeros], 1)
        past[name] = padded[:, -2 * REACH : -REACH]
        return [padded.narrow(1, REACH + offset, real.shape[1]).flatten(0, 1) for offset in self.offsets]

    def _weigh(self, pictures: Tensor, logits: Tensor, real: Tensor, past: StageState) -> tuple[Tensor, Tensor]:
        """Return the share of each of its D neighbours in a frame's new mask, [B*T,D,12,12], and the doubt."""

        def gather(name: str, values: Tensor) -> Tensor:
            return torch.stack(self._list_neighbours(real, past, name, values), 1)

        is_real, looks = real.reshape(-1, 1, 1, 1).to(logits), cues.describe_pictures(pictures)
        exists = gather("real", is_real)
        described = torch.cat([looks, cues.describe_masks(logits)], 1) * is_real
        neighbours = gather("cues", described)
        differences, foreground = cues.compare_frames(neighbours)
        # Doubt must come from the pictures. A mask that changes fast may be right, as at the end of a systole.
        features = self._encode(looks, (differences[:, :, :4] * exists).flatten(1, 2), foreground)
        features = features + self._mix_along_time(features, real, past)
        features = self.project((features + self.spread(features).relu()).permute(0, 2, 3, 1))
        query, key, doubt = features[..., :_HIDDEN], features[..., _HIDDEN:-1], 3 * features[..., -1] - 2

        pairs = query[:, None] + gather("keys", key) + self.embed_offset
        affinity = self.score((pairs + self.embed_pair(differences.permute(0, 1, 3, 4, 2))).relu())[..., 0]
        distrust = gather("distrust", F.softplus(doubt))
        # The factors let nearness and distrust reach their range within a few hundred steps.
        scores = (affinity + 4.5 * self.nearness - 4 * distrust).masked_fill(exists[:, :, 0] == 0, -1e4)
        overshoot = _OVERSHOOT * self.strength.detach()  # there is none in fitting, which would learn to undo it
        shares = fit_parabolas(scores.softmax(1), self.times, overshoot)

        trust, previous_trust = (-distrust.detach()[:, :2].mean((2, 3))).exp().unbind(1)
        weights = (trust * previous_trust + 1e-3) * (exists[:, 0] * exists[:, 1]).flatten()  # little, if disturbed
        steps = cues.describe_steps(neighbours[:, 0, 2:], neighbours[:, 1, 2:])
        overlap = cues.pool_overlap(gather("steps", weights[:, None] * steps))
        steady = LEAST_OVERLAP if self.revision is None else _STEADY_OVERLAP  # bent frames need to be blended
        needed = LEAST_OVERLAP + (steady - LEAST_OVERLAP) * trust
        jumps = (0.5 + (needed - overlap) / _FADE).clamp(0, 1) * self.strength.detach()
        return shares * (1 - jumps).view(-1, 1, 1, 1), doubt

    def _encode(self, looks: Tensor, changes: Tensor, foreground: Tensor) -> Tensor:
        """Return features [N,WIDTH,12,12] of each place, which also hold their mean over the structures."""
        features = self.merge(torch.cat([self.embed_picture(looks), self.embed_changes(changes)], 1).relu()).relu()
        return cast(Tensor, features + self.summarise(cues.average_over(features, foreground)))

    def _mix_along_time(self, features: Tensor, real: Tensor, past: StageState) -> Tensor:
        """Run the mixer over the frames of each place, [B*T,WIDTH,12,12] -> [B*T,WIDTH,12,12]."""
        places = cues.GRID_SIDE**2
        tokens = self.norm(torch.unflatten(features.flatten(2), 0, real.shape).permute(0, 3, 1, 2).flatten(0, 1))
        if not self.causal:
            tokens = self.mix(tokens, real[:, None].expand(-1, places, -1).flatten(0, 1))
        elif hasattr(self.mixer, "step"):
            mixer: Any = self.mixer
            tokens, past["mixer"] = mixer.step(tokens, past.get("mixer") or mixer.initial_state(tokens.shape[0]))
        else:
            recent = torch.cat([past.get("mixer", tokens.new_zeros(tokens.shape[0], MARGIN, self.width)), tokens], 1)
            past["mixer"] = recent[:, -MARGIN:]
            tokens = self.mix(recent, real.new_ones(recent.shape[:2]))[:, MARGIN:]
        return torch.unflatten(tokens, 0, (-1, places)).permute(0, 2, 3, 1).reshape(features.shape)

    def mix(self, tokens: Tensor, real: Tensor) -> Tensor:
        """Call the mixer with tokens [B,T,`WIDTH`], and which of them are no padding [B,T]."""
        return cast(Tensor, self.mixer(tokens, real))

    @torch.no_grad()
    def mixes_causally(self) -> bool:
        """Whether the mixer answers frame by frame as it does for a whole clip. Masks hide this if they jump."""
        features = torch.randn(2 * MARGIN, self.width, cues.GRID_SIDE, cues.GRID_SIDE).to(self.times)
        real = features.new_ones(1, len(features), dtype=torch.bool)
        past: StageState = {}
        stepped = torch.cat([self._mix_along_time(frame[None], real[:, :1], past) for frame in features])
        return torch.allclose(stepped, self._mix_along_time(features, real, {}), atol=1e-3)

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
            state: StageState = {}
            for batch in segment(frames):
                video, logits = self._unpack(batch, output)
                corrected = _call_layers(partial(self, video[None], logits[None], state=state))
                yield replace(batch, outputs={output: corrected.transpose(0, 1)})
        else:
            frames = map(_assign_views, frames) if self.revision is None else frames
            batches = (self._hold(batch, output) for batch in segment(frames))
            for section, with_margins in _cut_into_sections(batches):
                yield from self._correct_section(section, with_margins, output)

    def _unpack(self, batch: WindowBatch, output: str) -> tuple[Tensor, Tensor]:
        """Return frames [N,C,H,W] and logits [N,K,H,W] in the stage's type."""
        assert batch.video is not None
        return batch.video[:, 0].to(self.times), batch.outputs[output][:, 0].to(self.times)

    def _hold(self, batch: WindowBatch, output: str) -> WindowBatch:
        """Return what waits for the rest of its section: small copies, and the logits. Huge ones wait on the host."""
        video, logits = self._unpack(batch, output)
        held = {"pictures": self.extract_pictures(video), "masks": cues.resize(logits, cues.MASK_SIDE)}
        held["logits"] = logits if logits[0].numel() <= _MOST_HELD_VALUES else logits.cpu()
        return replace(batch, outputs=held, video=None)

    def _correct_section(self, section: _Batches, with_margins: _Batches, output: str) -> Iterator[WindowBatch]:
        """Weigh all frames together at a small size. Then blend them at their full size, a batch at a time."""
        pictures, masks = (torch.cat([batch.outputs[name] for batch in with_margins]) for name in ("pictures", "masks"))
        real = pictures.new_ones(1, len(masks), dtype=torch.bool)
        shares, _ = _call_layers(partial(self._weigh, pictures, masks, real, {}))
        frames = [logits for batch in with_margins for logits in batch.outputs["logits"]]
        for batch in section:
            first, count = batch.starts[0] - with_margins[0].starts[0], len(batch.starts)
            around = np.arange(first - REACH, first + count + REACH).clip(0, len(frames) - 1)
            logits = torch.stack([frames[number] for number in around]).to(self.times)
            limited = _limit_certainty(logits)
            neighbours = [limited.narrow(0, REACH + offset, count) for offset in self.offsets]
            blended = self._blend(logits[REACH:-REACH], neighbours, shares[first : first + count])
            yield replace(batch, outputs={output: blended[:, None]})


def _call_layers[T](function: Callable[[], T]) -> T:
    """Call the mixer and the other layers in the network's thread, to which a plugin's kernels may be bound."""
    result: T = call_in_network_thread(torch.no_grad()(function))
    return result


def _assign_views(frames: _Frames) -> _Frames:
    numbers, samples = frames
    signs = alternate_signs(torch.tensor(numbers)[:, None])
    return numbers, [{**sample, VIEW: sign} for sample, sign in zip(samples, signs, strict=True)]


def _cut_into_sections(batches: Iterable[WindowBatch]) -> Iterator[tuple[_Batches, _Batches]]:
    """Yield the batches of each section, without and with its margins."""
    held: _Batches = []
    finished = 0
    for batch in batches:
        held.append(batch)
        section = [each for each in held if finished < each.following <= batch.following - MARGIN]
        if section and section[-1].following >= finished + SECTION:
            yield section, held
            finished = section[-1].following
            section.clear()  # in place, since the caller still holds both lists
            held[:] = [each for each in held if each.following > finished - MARGIN]
    yield [each for each in held if each.following > finished], held


def _centre(logits: Tensor) -> Tensor:
    """Shift logits [N,K,H,W] so that the likeliest class has zero. Those of a single class cannot be shifted."""
    return logits if logits.shape[1] == 1 else logits - logits.amax(1, keepdim=True)


def _limit_certainty(logits: Tensor) -> Tensor:
    return _centre(logits).clamp(-_LOGIT_LIMIT, _LOGIT_LIMIT)


def fit_parabolas(weights: Tensor, times: Tensor, overshoot: Tensor | float = 0.0) -> Tensor:
    """Return each neighbour's share in the value, at time 0, of a parabola that is fitted by weighted least squares.

    Args:
        weights: of the D neighbours, [N,D,h,w]. They add up to 1, as do the shares, some of which are negative.
        times: the neighbours' distances in frames, [D,1,1].
        overshoot: the share by which a peak is raised further above the weighted mean. It has no effect unless there
            are neighbours on both sides.
    """
    first, second, third, fourth = ((weights * times**power).sum(1, keepdim=True) for power in (1, 2, 3, 4))
    linear_variance = (1 + _RIDGE) * second - first**2 + 0.01
    square_variance = (1 + _RIDGE) * fourth - second**2 + 0.01
    covariance = third - first * second
    determinant = linear_variance * square_variance - covariance**2
    before, after = ((weights * each.relu() ** 2).sum(1, keepdim=True) for each in (-times, times))
    wanted_second = second + 2 * overshoot * torch.minimum(before, after)
    slope = (square_variance * first - covariance * wanted_second) / determinant
    curvature = (linear_variance * wanted_second - covariance * first) / determinant
    return weights * (1 - slope * (times - first) - curvature * (times**2 - second))
