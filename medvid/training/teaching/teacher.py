"""Mean teacher: the network's moving average pseudo-labels unlabelled clips, and the network is trained on them.

The teacher sees a clip or patch unchanged. The network sees it augmented, and often with a box from a labelled clip
pasted into it. It thereby learns to find in a hard view what the teacher has found in an easy one. The ordinary loss
serves labelled and unlabelled clips alike. See Tarvainen and Valpola (NeurIPS 2017), UniMatch (Yang et al., CVPR 2023)
and BCP (Bai et al., CVPR 2023).

The teachers of all processes have the same batch-norm statistics, which `DataParallel.sync_gradients` broadcasts.
"""

from collections.abc import Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from medvid.fitting.layers.temporal_stage.cues import add_background
from medvid.fitting.session import Session
from medvid.own.network import set_to_evaluation
from medvid.planning.step_time import TEACHER_WARM_UP_FRACTION, UNLABELLED_CLIP_REPEATS
from medvid.prediction.adapting.reading import harmonise_all
from medvid.training.teaching.perturbing import augment_geometry, augment_intensity, sample_boxes
from medvid_core import send
from medvid_core.cases import UNLABELLED, Batch, Case
from medvid_core.data.batches import select_clips
from medvid_core.data.sampling import ChosenClip
from medvid_core.errors import ConfigError
from medvid_core.tasks import find_mask_output
from medvid_core.training import TrainingMethod

# The spawn keys of the teacher's random streams, which make them independent of the data loader's.
_ORDER_KEY = 2
_STEP_KEY = 3
_CLIP_KEY = 4


class MeanTeacher(TrainingMethod):
    """After a warm-up, fills every other position of a batch with an unlabelled clip, and pseudo-labels these clips.

    Attributes:
        output: the name of the segmentation output.
        first_step: the first step after the warm-up.
        clip_count: the number of distinct unlabelled clips. Each is used about `UNLABELLED_CLIP_REPEATS` times.
        order: a random order of the unlabelled videos, as their indices.
        unlabelled: the case ids of the unlabelled videos.
        fully_labelled: the ids of the training cases that are annotated for all classes. Boxes are cut only from these.
        harmonised: the unlabelled videos that have been rescaled and rotated for the model so far, by index.

    Raises:
        ConfigError: the network has inputs that cannot be augmented along with the frames.
    """

    def __init__(self, session: Session) -> None:
        _require_plain_video_input(session)
        output = find_mask_output(session.info.outputs)
        assert output is not None
        self.session = session
        self.output = output.name
        self.first_step = round(TEACHER_WARM_UP_FRACTION * session.batches.last_step)
        # Half of the clips after the warm-up are unlabelled.
        num_samples = (session.batches.last_step - self.first_step) * session.batches.batch_size // 2
        self.clip_count = max(1, num_samples // UNLABELLED_CLIP_REPEATS)
        self.order = self._create_generator(_ORDER_KEY, 0).permutation(len(session.data.unlabelled))
        self.unlabelled = {case.case_id for case in session.data.unlabelled}
        self.fully_labelled = {case.case_id for case in session.data.splits["train"] if not case.unknown_classes}
        self.harmonised: dict[int, Case] = {}

    def _create_generator(self, spawn_key: int, index: int) -> np.random.Generator:
        return np.random.default_rng(np.random.SeedSequence([self.session.config.seed, index], spawn_key=(spawn_key,)))

    def choose_clips(self, step: int) -> Mapping[int, ChosenClip]:
        """Return, by position in the step's batch, the unlabelled clips that replace labelled ones.

        They take every other position, counted across steps. So with a batch size of 3, the steps have one and two
        unlabelled clips in turn.
        """
        if step < self.first_step:
            return {}
        batch_size = self.session.batches.batch_size
        rng = self._create_generator(_STEP_KEY, step)
        positions = range((step * batch_size + 1) % 2, batch_size, 2)
        return {position: self._cut_clip(int(rng.integers(self.clip_count))) for position in positions}

    def _cut_clip(self, clip_index: int) -> ChosenClip:
        """Return one of the run's unlabelled clips. The videos take turns, so that as many as possible are seen."""
        session = self.session
        video_index = int(self.order[clip_index % len(self.order)])
        if video_index not in self.harmonised:
            (self.harmonised[video_index],) = harmonise_all(session.info, [session.data.unlabelled[video_index]])
        case = self.harmonised[video_index]
        clip = session.config.clip
        span = clip.stride * (clip.frames - 1) + 1
        start = int(self._create_generator(_CLIP_KEY, clip_index).integers(max(0, case.frames - span) + 1))
        return ChosenClip(case, tuple(range(start, start + span, clip.stride)), is_augmented=False)

    def change_batch(self, batch: Batch, step: int) -> Batch:
        """Give the unlabelled clips the teacher's pseudo-labels, augment them, and paste labelled boxes into some."""
        if step < self.first_step:
            return batch
        readable = {
            position: case_id for position, case_id in enumerate(batch["case_id"]) if not batch["problem"][position]
        }
        positions = [position for position, case_id in readable.items() if case_id in self.unlabelled]
        if not positions:
            if self.session.config.train.shard:  # each process holds a shard of the teacher, so all must call it
                self._run_teacher(select_clips(batch, [0]))
            return batch
        unlabelled = select_clips(batch, positions)
        pseudo_labels = make_pseudo_labels(self._run_teacher(unlabelled))
        video, masks = self._augment(unlabelled["video"], pseudo_labels)
        labelled_positions = [position for position, case_id in readable.items() if case_id in self.fully_labelled]
        if labelled_positions:
            choices = torch.randint(len(labelled_positions), [len(positions)]).tolist()
            sources = select_clips(batch, [labelled_positions[choice] for choice in choices])
            video, masks = _paste_boxes(video, masks, sources)
        masks = masks.masked_fill(~unlabelled["frame_real"][..., None, None], UNLABELLED)
        changed = {"video": video, "mask": masks, "mask_labelled": unlabelled["frame_real"]}
        indices = send(positions, video.device)
        entries = cast(Mapping[str, Tensor], batch)
        updated = {key: entries[key].index_put([indices], values) for key, values in changed.items()}
        return cast(Batch, {**batch, **updated})

    @torch.no_grad()
    def _run_teacher(self, batch: Batch) -> Tensor:
        """Return the teacher's logits, [B,T,K,H,W]. Without a moving average, the network is its own teacher."""
        teacher = self.session.scored_network
        with set_to_evaluation(teacher), self.session.accelerator.autocast():
            logits: Tensor = teacher(batch)[self.output].float()
        # FSDP releases the gathered weights in the backward pass, which the teacher never has. So do it here.
        if self.session.config.train.shard and hasattr(teacher, "reshard"):
            cast(Any, teacher).reshard()
        return logits

    def _augment(self, video: Tensor, masks: Tensor) -> tuple[Tensor, Tensor]:
        """Augment normalised clips [N,T,C,H,W] and their masks [N,T,H,W]."""
        spec = self.session.clips.spec
        config = self.session.config.augment
        mean = send(spec.mean, video.device).view(-1, 1, 1)
        std = send(spec.std, video.device).view(-1, 1, 1)
        pixels, masks = augment_geometry(video * std + mean, masks, config)
        return (augment_intensity(pixels, config) - mean) / std, masks


def make_pseudo_labels(logits: Tensor) -> Tensor:
    """Return the likeliest classes [N,T,H,W] of logits [N,T,K,H,W]. Pixels whose logits overflowed are unlabelled."""
    highest, classes = add_background(logits.flatten(0, 1)).max(1)
    return torch.unflatten(classes.masked_fill(~highest.isfinite(), UNLABELLED), 0, logits.shape[:2])


def _paste_boxes(video: Tensor, masks: Tensor, sources: Batch) -> tuple[Tensor, Tensor]:
    """Paste a box from a labelled clip into some of the clips [N,T,C,H,W] and their masks [N,T,H,W]."""
    boxes = sample_boxes(len(video), masks.shape[2:], video.device)
    has_mask = sources["mask_labelled"][..., None, None]  # padding repeats a mask, which must not be pasted
    pasted_masks = sources["mask"].masked_fill(~has_mask, UNLABELLED)
    return torch.where(boxes[:, None], sources["video"], video), torch.where(boxes, pasted_masks, masks)


def _require_plain_video_input(session: Session) -> None:
    """Reject a network with inputs that cannot be augmented along with the frames."""
    clip_plan = session.training_clip_plan
    has_other_inputs = clip_plan.spec.streams != ("video",) or clip_plan.steps or session.config.prepares_videos
    if has_other_inputs:
        raise ConfigError(_explain_refusal("reads more than the plain frames"))
    encodes_augmented_frames = clip_plan.augmented_features and session.config.augment.skip_encoder
    if clip_plan.features is not None and not encodes_augmented_frames:
        raise ConfigError(_explain_refusal("trains on the cached features of a frozen encoder"))
    if session.abilities.is_tracker:
        raise ConfigError(_explain_refusal("needs a prompt for each video"))


def _explain_refusal(reason: str) -> str:
    return f"This model cannot learn from unlabelled videos, because it {reason}. Set train.unlabelled=false."
