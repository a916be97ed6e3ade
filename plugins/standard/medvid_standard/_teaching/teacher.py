"""A mean teacher: the network's moving average draws masks for unlabelled clips, and the network learns from them.

The teacher sees a clip as it was recorded. The network sees it augmented, and often with a box from a labelled clip
pasted into it. It thereby learns to find in a hard view what the teacher has found in an easy one. The ordinary loss
serves both kinds of clips. See Tarvainen and Valpola (NeurIPS 2017), UniMatch (Yang et al., CVPR 2023) and BCP (Bai et
al., CVPR 2023).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from torchvision import tv_tensors

from medvid_core import on_host
from medvid_core.data import UNLABELLED, Augmentation, Batch, Case, ChosenClip, normalise, select_clips, to_device
from medvid_core.errors import ConfigError
from medvid_core.tasks import masks_of
from medvid_core.training import Session, Strategy, TrainingMethod

WARM_UP = 0.5
"""For this share of the steps, the network sees labelled clips alone. Then half of the clips are unlabelled."""

REPEATS = 4
"""An unlabelled clip is drawn about this often. The number of clips to decode thus depends only on the steps."""

_PASTING = 0.5
"""The probability that an unlabelled clip gets a box from a labelled one."""

_BOX_SIDES = (1 / 3, 3 / 4)
"""The shortest and the longest side of that box, as shares of the clip's."""

_AT_ONCE = 4
"""The teacher sees so many clips at once, which takes about as much memory as training on one."""

_ORDER, _STEP, _CLIP = range(2, 5)
"""The spawn keys of the teacher's random numbers, which keep them apart from the loader's."""


class MeanTeacher(TrainingMethod):
    """Fills every other place of a batch with an unlabelled clip, and labels these clips.

    Raises:
        ConfigError: the network reads something that would not follow a change of the pictures.
    """

    def __init__(self, session: Session) -> None:
        plan = session.training_clip_plan
        if plan.spec.streams != ("video",) or plan.steps or session.config.prepares_videos:
            raise ConfigError(_explain_refusal("reads more than the plain frames"))
        if plan.features is not None and not (plan.augmented_features and session.config.augment.skip_encoder):
            raise ConfigError(_explain_refusal("trains on the cached features of a frozen encoder"))
        if hasattr(session.network, "track_video"):
            raise ConfigError(_explain_refusal("needs a prompt for each video"))
        output = masks_of(session.info.outputs)
        assert output is not None
        self.session, self.output = session, output.name
        self.augmentation = Augmentation.from_config(session.config.augment)
        self.first_step = round(WARM_UP * session.batches.last_step)
        draws = (session.batches.last_step - self.first_step) * session.batches.batch_size // 2
        self.clip_count = max(1, draws // REPEATS)
        self.order = self._create_generator(_ORDER, 0).permutation(len(session.data.unlabelled))
        self.unlabelled = {case.case_id for case in session.data.unlabelled}
        self.fully_labelled = {case.case_id for case in session.data.splits["train"] if not case.unknown_classes}
        self.harmonised: dict[int, Case] = {}

    def _create_generator(self, purpose: int, number: int) -> np.random.Generator:
        return np.random.default_rng(np.random.SeedSequence([self.session.config.seed, number], spawn_key=(purpose,)))

    def choose_clips(self, step: int) -> Mapping[int, ChosenClip]:
        """Return unlabelled clips for every other position. If a batch has an odd size, the steps take turns."""
        if step < self.first_step:
            return {}
        size, random = self.session.batches.batch_size, self._create_generator(_STEP, step)
        positions = range((step * size + 1) % 2, size, 2)
        return {position: self._cut_clip(int(random.integers(self.clip_count))) for position in positions}

    def _cut_clip(self, number: int) -> ChosenClip:
        """Return one of the run's unlabelled clips. The videos take turns, so that as many as possible are seen."""
        session, video = self.session, int(self.order[number % len(self.order)])
        if video not in self.harmonised:
            cases = [session.data.unlabelled[video]]
            (self.harmonised[video],) = (
                session.registry.manager.hook.medvid_harmonise(model=session.info, videos=cases) or cases
            )
        case, clip = self.harmonised[video], session.config.clip
        span = clip.stride * (clip.frames - 1) + 1
        start = int(self._create_generator(_CLIP, number).integers(max(0, case.frames - span) + 1))
        return ChosenClip(case, tuple(range(start, start + span, clip.stride)), is_augmented=False)

    def change_batch(self, batch: Batch, step: int) -> Batch:
        """Give the unlabelled clips the teacher's masks, augment them, and paste labelled boxes into some."""
        if step < self.first_step:
            return batch
        has_mask, names = on_host(batch["mask_labelled"]).clone(), list(enumerate(batch["case_id"]))
        places = [place for place, name in names if name in self.unlabelled]
        labelled = [place for place, name in names if name in self.fully_labelled and has_mask[place].any()]
        self._share_statistics()
        if not places:
            if self.session.config.train.shard:  # the other processes need this one's part of the teacher
                self._draw_masks(select_clips(batch, [0]))
            return batch

        real, video, masks = on_host(batch["frame_real"]), batch["video"].clone(), on_host(batch["mask"]).clone()
        size = len(places) if self.session.config.train.shard else _AT_ONCE
        parts = [select_clips(batch, places[first : first + size]) for first in range(0, len(places), size)]
        for place, drawn in zip(places, torch.cat([self._draw_masks(part) for part in parts]), strict=True):
            video[place], masks[place] = self._augment(video[place], drawn)
            if labelled and torch.rand(()) < _PASTING:
                source, box = labelled[int(torch.randint(len(labelled), ()))], _draw_box(drawn.shape[1:])
                video[place][box], masks[place][box] = video[source][box], masks[source][box]
            masks[place][~real[place]], has_mask[place] = UNLABELLED, real[place]
        changed = to_device({"mask": masks, "mask_labelled": has_mask}, video.device)
        return cast(Batch, {**batch, **changed, "video": video})

    def _share_statistics(self) -> None:
        """Give every process the teacher's batch statistics of the main process, as a resumed run would have them."""
        Strategy.gather_weights(self.session.strategy, self.session.scored_network)

    @torch.no_grad()
    def _draw_masks(self, batch: Batch) -> Tensor:
        """Return the teacher's masks on the host, uint8 [B,T,H,W]. Without a moving average, the network teaches."""
        teacher = self.session.scored_network
        modes = {module: module.training for module in teacher.modules()}
        with self.session.accelerator.autocast():
            logits: Tensor = teacher.eval()(batch)[self.output]
        for module, was_training in modes.items():
            module.training = was_training
        if self.session.config.train.shard and hasattr(teacher, "reshard"):  # FSDP expects a backward pass to do it
            cast(Any, teacher).reshard()
        classes = logits[:, :, 0] > 0 if logits.shape[2] == 1 else logits.max(2).indices
        return _ignore_outlines(classes).cpu()

    def _augment(self, video: Tensor, masks: Tensor) -> tuple[Tensor, Tensor]:
        """Change a normalised clip [T,C,H,W] and its masks [T,H,W] as the loader changes labelled clips."""
        if self.augmentation is None or self.augmentation.changes is None:
            return video, masks
        spec = self.session.clips.spec
        mean, std = (video.new_tensor(values).view(-1, 1, 1) for values in (spec.mean, spec.std))
        frames = (255 * (video * std + mean)).round().clamp(0, 255).byte().cpu().expand(-1, 3, -1, -1)
        frames, masks = self.augmentation.changes(tv_tensors.Video(frames.contiguous()), tv_tensors.Mask(masks))
        return normalise(frames, spec), masks.as_subclass(Tensor)


def _explain_refusal(reason: str) -> str:
    return f"This model cannot learn from unlabelled videos, because it {reason}. Set train.unlabelled=false."


def _ignore_outlines(classes: Tensor) -> Tensor:
    """Return masks [B,T,H,W] as uint8, with the outermost pixels of each structure unlabelled.

    A network that is unsure draws structures too large. If it learnt these pixels too, they would keep growing.
    """
    values = classes.float()
    is_outline = F.max_pool2d(values, 3, 1, 1) != -F.max_pool2d(-values, 3, 1, 1)
    return values.masked_fill(is_outline & (values > 0), UNLABELLED).byte()


def _draw_box(size: tuple[int, ...]) -> tuple[Any, ...]:
    """Return the index of a random rectangle in pictures [...,H,W]."""
    sides = [max(1, int(side * torch.empty(()).uniform_(*_BOX_SIDES))) for side in size]
    corner = [int(torch.randint(side - own + 1, ())) for side, own in zip(size, sides, strict=True)]
    return ..., *(slice(start, start + side) for start, side in zip(corner, sides, strict=True))
