"""Train the temporal stage, a small module that refines per-frame masks with the help of neighbouring frames.

The stage is trained after the network, which stays fixed. The training is self-supervised denoising: given a disturbed
clip, the stage must restore the masks that the network predicts for the clean clip. No label is a target, so one mask
per video serves as well as a mask on every frame. The steps are:

1. The network segments some training clips, frame by frame (`medvid.fitting.stage_clips`).
2. If the masks of neighbouring frames hardly overlap, neighbours cannot help, and the stage stays off.
3. Each training step disturbs one of these clips at random (`medvid.fitting.stage_training`).
4. The stage is kept unless it lowers the scores on annotated clips (`medvid.fitting.stage_validation`).

``stage.strength`` is the switch: 1 if the stage is on, and 0 if it is off. The result depends only on the network's
weights and the seed, so a CPU run that is stopped here resumes bit for bit.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from medvid.fitting.layers.temporal_stage import MIN_VIDEO_FRAMES, VALIDATION_CLIP_RATIO, cues
from medvid.fitting.layers.temporal_stage.fade_out import MIN_OVERLAP
from medvid.fitting.layers.temporal_stage.stage import TemporalStage
from medvid.fitting.session import Session
from medvid.fitting.stage_clips import choose_clips, segment_clips, split_videos
from medvid.fitting.stage_examples import SegmentedClip
from medvid.fitting.stage_training import fit_stage
from medvid.fitting.stage_validation import AnnotatedClip, validate_stage
from medvid.own.copying import copy_module
from medvid_core.models.build import update_model_info

_DEFAULT_STEPS = 600


def fit_temporal_stage(stage: TemporalStage, session: Session) -> None:
    """Train a network's `TemporalStage`. All processes call this, and get the weights of the main one."""
    steps = session.config.train.temporal_steps
    if steps is None:
        steps = min(_DEFAULT_STEPS, session.state.step)
    if not steps and not stage.strength:
        session.note("The temporal stage has had no steps and changes nothing: set train.temporal_steps to train it.")
    is_frozen = not any(weight.requires_grad for weight in stage.parameters())
    if not steps or is_frozen:
        return

    device = session.accelerator.device
    # A copy is trained: on a CUDA GPU, where its steps can be replayed as graphs, and otherwise on the CPU.
    fitted = copy_module(stage).to(device if device.type == "cuda" else "cpu").float()
    if session.run.main:
        outcome = _fit_and_validate(fitted, session, steps)
        session.note(f"The temporal stage {outcome}.")

    earlier_weights = nn.utils.parameters_to_vector(stage.parameters())
    with session.stop.waiting():
        state_by_process = session.accelerator.gather_objects(fitted.cpu().state_dict())
        stage.load_state_dict(state_by_process[0])
    has_changed = not earlier_weights.equal(nn.utils.parameters_to_vector(stage.parameters()))
    if session.info.lesions and has_changed:  # the inherited lesion threshold suited the masks of the earlier stage
        update_model_info(session.network, lesions={})
        session.note(
            "The threshold of lesions in --weights was for the earlier stage: train.lesion_threshold applies, where "
            "null fits a new one, and 0 keeps every lesion."
        )


def _fit_and_validate(stage: TemporalStage, session: Session, steps: int) -> str:
    """Train the stage, and turn it off again if it does harm. Return a description of the outcome."""
    spec = session.info.clip
    random = np.random.default_rng(session.config.seed)
    num_clips = min(steps, session.config.train.temporal_clips)
    train_videos, val_videos, patient_noun = split_videos(session, random)
    stage.normalisation.copy_(torch.tensor([spec.mean, spec.std]).mean(1))
    device = stage.strength.device

    train_ranges = choose_clips(train_videos, num_clips, random)
    clips = [_reduce_clip(stage, clip) for clip in segment_clips(session, train_ranges, "train", device)]
    if not clips:
        outcome = "stays as the initial weights have it" if stage.strength else "stays off"
        return f"{outcome}: its training needs videos of at least {MIN_VIDEO_FRAMES} frames"
    overlap = measure_overlap(clips)
    if overlap < MIN_OVERLAP:
        nn.init.zeros_(stage.strength)
        return (
            "stays off, because the structures jump: the masks of neighbouring frames have a Dice of only "
            f"{overlap:.2f}. Each frame is segmented alone"
        )

    val_ranges = choose_clips(val_videos, math.ceil(VALIDATION_CLIP_RATIO * num_clips), random)
    model_spec = session.composed.model
    is_capturable = model_spec.capturable and model_spec.change is None  # as CUDA graphs
    fit_stage(stage, clips, steps, random, session.progress, is_capturable)
    _mark_lesion_classes(stage, session)

    val_clips = segment_clips(session, val_ranges, "val", device)
    is_kept, evidence = validate_stage(stage, val_clips, patient_noun)
    nn.init.constant_(stage.strength, is_kept)
    return f"is kept: {evidence}" if is_kept else f"is dropped, so each frame is segmented alone: {evidence}"


def _reduce_clip(stage: TemporalStage, clip: AnnotatedClip) -> SegmentedClip:
    """Return a clip at the stage's low resolution, on the CPU, where the training examples are generated."""
    logits = cues.resize(cues.add_background(clip.logits), cues.MASK_SIDE)
    return SegmentedClip(stage.to_grey_images(clip.video).cpu(), logits.cpu())


def measure_overlap(clips: Sequence[SegmentedClip]) -> float:
    """Return the overlap of consecutive masks over all clips, as the stage measures it around each frame."""
    masks = [cues.compute_mask_cues(clip.logits) for clip in clips]
    return float(cues.pool_overlap(torch.cat([cues.measure_mask_changes(mask[1:], mask[:-1]) for mask in masks])))


def _mark_lesion_classes(stage: TemporalStage, session: Session) -> None:
    """Tell the stage which classes are lesions, unless the run keeps every lesion whatever its score."""
    output = session.scorer.masks
    filters_lesions = session.config.train.lesion_threshold != 0
    if output and output.lesions and filters_lesions:
        is_lesion = [float(name in output.lesions) for name in output.mask_classes]
        stage.is_lesion = torch.tensor(is_lesion).to(stage.strength.device)
