"""A mean teacher: the network's moving average draws masks for unlabelled clips, and the network learns from them.

The teacher sees a clip as it was recorded. The network sees it augmented, and often with a box from a labelled clip
pasted into it. It thereby learns to find in a hard view what the teacher has found in an easy one. The more certain
of two unlabelled clips replaces the other. The ordinary loss serves labelled and unlabelled clips alike. See Tarvainen
and Valpola (NeurIPS 2017), UniMatch (Yang et al., CVPR 2023) and BCP (Bai et al., CVPR 2023).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torchvision import tv_tensors

from medvid_core import on_host
from medvid_core.data import UNLABELLED, Augmentation, Batch, Case, ChosenClip, normalise, select_clips, to_device
from medvid_core.errors import ConfigError
from medvid_core.tasks import masks_of
from medvid_core.training import Session, Strategy, TrainingMethod
from medvid_standard._adapting.anatomy import Anatomy, survey_anatomy
from medvid_standard._adapting.fitting import FAMILIAR_CLIPS
from medvid_standard._teaching.drafts import Draft, draft_masks, replace_doubtful

WARM_UP = 0.25
"""For this share of the steps, the network sees labelled clips alone. Then half of the clips are unlabelled."""

REPEATS = 4
"""An unlabelled clip is drawn about this often. The number of clips to decode thus depends only on the steps."""

PAIRED_BATCH = 4
"""A micro-batch of this size holds two unlabelled clips, between which the teacher can choose."""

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
        familiar = session.data.splits["train"][:FAMILIAR_CLIPS]
        # A patch may miss a structure, or cut it into pieces.
        self.anatomy = Anatomy() if session.config.clip.patch else survey_anatomy(familiar, output)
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
        """Give the more certain unlabelled clips the teacher's masks, augment them, and paste boxes into some."""
        if step < self.first_step:
            return batch
        self._share_statistics()
        drafts = self._draft_unlabelled(batch)
        if not drafts:
            return batch
        chosen = replace_doubtful(drafts)
        # This makes a copy, so the tensors below may be changed in place.
        batch = select_clips(batch, [chosen.get(place, place) for place in range(len(batch["case_id"]))])
        video, real = batch["video"], on_host(batch["frame_real"])
        masks, has_mask = on_host(batch["mask"]), on_host(batch["mask_labelled"])
        masks[~has_mask] = UNLABELLED  # padding repeats a mask, which must not be pasted
        is_whole = [name in self.fully_labelled for name in batch["case_id"]]
        labelled = [place for place in range(len(video)) if is_whole[place] and has_mask[place].any()]
        for place, original in chosen.items():
            video[place], masks[place] = self._augment(video[place], drafts[original].masks)
            if labelled and torch.rand(()) < _PASTING:
                source, box = labelled[int(torch.randint(len(labelled), ()))], _draw_box(masks.shape[2:])
                video[place][box], masks[place][box] = video[source][box], masks[source][box]
            masks[place][~real[place]], has_mask[place] = UNLABELLED, real[place]
        return cast(Batch, {**batch, **to_device({"mask": masks, "mask_labelled": has_mask}, video.device)})

    def _draft_unlabelled(self, batch: Batch) -> dict[int, Draft]:
        """Return the teacher's draft for each unlabelled clip that could be read, by its place in the batch."""
        clips = enumerate(zip(batch["case_id"], batch["problem"], strict=True))
        places = [place for place, (name, problem) in clips if name in self.unlabelled and not problem]
        if self.session.config.train.shard:  # each process holds a part of the teacher, so all call it once
            parts = [places or [0]]
        else:
            parts = [places[first : first + _AT_ONCE] for first in range(0, len(places), _AT_ONCE)]
        logits = [clip for part in parts for clip in self._run_teacher(select_clips(batch, part))]
        real, found = on_host(batch["frame_real"]).tolist(), zip(places, logits, strict=False)
        return {place: draft_masks(clip, real[place], self.anatomy) for place, clip in found}

    def _share_statistics(self) -> None:
        """Give every process the teacher's batch statistics of the main process, as a resumed run would have them."""
        Strategy.gather_weights(self.session.strategy, self.session.scored_network)

    @torch.no_grad()
    def _run_teacher(self, batch: Batch) -> Tensor:
        """Return the teacher's logits, [B,T,K,H,W]. Without a moving average, the network teaches."""
        teacher = self.session.scored_network
        modes = {module: module.training for module in teacher.modules()}
        with self.session.accelerator.autocast():
            logits: Tensor = teacher.eval()(batch)[self.output]
        for module, was_training in modes.items():
            module.training = was_training
        if self.session.config.train.shard and hasattr(teacher, "reshard"):  # FSDP expects a backward pass to do it
            cast(Any, teacher).reshard()
        return logits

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


def _draw_box(size: tuple[int, ...]) -> tuple[Any, ...]:
    """Return the index of a random rectangle in pictures [...,H,W]."""
    sides = [max(1, int(side * torch.empty(()).uniform_(*_BOX_SIDES))) for side in size]
    corner = [int(torch.randint(side - own + 1, ())) for side, own in zip(size, sides, strict=True)]
    return ..., *(slice(start, start + side) for start, side in zip(corner, sides, strict=True))
