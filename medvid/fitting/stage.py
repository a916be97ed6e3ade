"""Train the temporal stage, a small module that refines per-frame masks with the help of neighbouring frames.

The stage is trained after the network, which stays fixed. The training is self-supervised denoising: given a disturbed
clip, the stage must restore the masks that the network predicts for the clean clip. No label is a target, so one mask
per video serves as well as a mask on every frame. The steps are:

1. The network segments some training clips, frame by frame. They are kept at a low resolution.
2. If the masks of neighbouring frames hardly overlap, neighbours cannot help, and the stage stays off.
3. Each training step disturbs one of these clips at random (`medvid.fitting.stage_examples`).
4. The stage is kept unless it lowers the scores on annotated clips (`medvid.fitting.stage_validation`).

``stage.strength`` is the switch: 1 if the stage is on, and 0 if it is off. The result depends only on the network's
weights and the seed, so a CPU run that is stopped here resumes bit for bit.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.fitting.layers.temporal_stage import CLIP_FRAMES, MIN_VIDEO_FRAMES, VALIDATION_CLIP_RATIO, cues
from medvid.fitting.layers.temporal_stage.stage import MIN_OVERLAP, TemporalStage
from medvid.fitting.muon import Muon
from medvid.fitting.patients import choose_windows, split_patients_into_folds
from medvid.fitting.replay import StepReplay
from medvid.fitting.session import Session
from medvid.fitting.stage_examples import Random, SegmentedClip, sample_example
from medvid.fitting.stage_validation import AnnotatedClip, validate_stage
from medvid.own.copying import copy_module
from medvid.prediction.adapting.reading import harmonise_all
from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.system.background import has_safe_readers
from medvid.system.current_gpu import is_experimental_enabled
from medvid.system.helper_threads import map_on_cores
from medvid.system.progress import Progress
from medvid_core.cases import UNLABELLED, Case, Sample
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import list_labelled_frames
from medvid_core.errors import DataError
from medvid_core.models.build import update_model_info
from medvid_core.runtime.transfers import send

_DEFAULT_STEPS = 600
_WARM_UP_STEPS = 20
_LEARNING_RATE = 6e-3

_MAX_GRADIENT_NORM = 1.0

_NUM_FOLDS = 4
"""Without validation patients, one of this many folds of the training patients is held out."""

_AREA_WEIGHT = 0.3
"""The weight of the area error in the loss."""

_AREA_SMOOTHING = 5.0
"""This many pixels are added to each area, so that an absent or tiny class does not dominate the loss."""


def fit_temporal_stage(stage: TemporalStage, session: Session) -> None:
    """Train a network's `TemporalStage`. All processes call this, and get the weights of the main one."""
    steps = session.config.train.temporal_steps
    steps = min(_DEFAULT_STEPS, session.state.step) if steps is None else steps
    if not steps and not stage.strength:
        session.note("The temporal stage has had no steps and changes nothing: set train.temporal_steps to train it.")
    if not steps or not any(weight.requires_grad for weight in stage.parameters()):
        return
    device = session.accelerator.device
    # A copy is trained: on a CUDA GPU, where its steps can be replayed as graphs, and otherwise on the CPU.
    fitted = copy_module(stage).to(device if device.type == "cuda" else "cpu").float()
    if session.run.main:
        session.note(f"The temporal stage {_fit_and_validate(fitted, session, steps)}.")
    earlier_weights = nn.utils.parameters_to_vector(stage.parameters())
    with session.stop.waiting():
        stage.load_state_dict(session.accelerator.gather_objects(fitted.cpu().state_dict())[0])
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
    train_videos, val_videos, patient_noun = _split_videos(session, random)
    stage.normalisation.copy_(torch.tensor([spec.mean, spec.std]).mean(1))
    device = stage.strength.device
    train_ranges = _choose_clips(train_videos, num_clips, random)
    clips = [_reduce_clip(stage, clip) for clip in _segment_clips(session, train_ranges, "train", device)]
    if not clips:
        outcome = "stays as the initial weights have it" if stage.strength else "stays off"
        return f"{outcome}: its training needs videos of at least {MIN_VIDEO_FRAMES} frames"
    if (overlap := measure_overlap(clips)) < MIN_OVERLAP:
        nn.init.zeros_(stage.strength)
        return (
            "stays off, because the structures jump: the masks of neighbouring frames have a Dice of only "
            f"{overlap:.2f}. Each frame is segmented alone"
        )
    val_ranges = _choose_clips(val_videos, math.ceil(VALIDATION_CLIP_RATIO * num_clips), random)
    model_spec = session.composed.model
    is_capturable = model_spec.capturable and model_spec.change is None  # as CUDA graphs
    fit_stage(stage, clips, steps, random, session.progress, is_capturable)
    _mark_lesion_classes(stage, session)
    val_clips = _segment_clips(session, val_ranges, "val", device)
    is_kept, evidence = validate_stage(stage, val_clips, patient_noun)
    nn.init.constant_(stage.strength, is_kept)
    return f"is kept: {evidence}" if is_kept else f"is dropped, so each frame is segmented alone: {evidence}"


def _mark_lesion_classes(stage: TemporalStage, session: Session) -> None:
    """Tell the stage which classes are lesions, unless the run keeps every lesion whatever its score."""
    output = session.scorer.masks
    filters_lesions = session.config.train.lesion_threshold != 0
    if output and output.lesions and filters_lesions:
        is_lesion = [float(name in output.lesions) for name in output.mask_classes]
        stage.is_lesion = torch.tensor(is_lesion).to(stage.strength.device)


def _split_videos(session: Session, random: Random) -> tuple[list[Case], list[Case], str]:
    """Return the stage's training videos, its validation videos, and what messages call the validation patients.

    The stage is validated on the first of these that exists:

    1. The validation patients.
    2. A held-out quarter of the training patients. The network has seen their masks, which favours single frames.
    3. The only training patient. This is no leak, since the stage itself uses no labels.
    """
    indices = sorted({item.case for item in session.items})
    training = _select_usable(session.training_cases[index] for index in indices)
    if validation := _select_usable(video.drop_model_labels() for video in session.data.list_used("val")):
        return training, list(harmonise_all(session.info, validation)), "validation patient"
    annotated = _select_usable(video.drop_model_labels() for video in training)
    patients = [video.group_id for video in annotated]
    held_out = split_patients_into_folds(patients, _NUM_FOLDS, random)[0] if patients else set()
    if remaining := [video for video in training if video.group_id not in held_out]:
        return remaining, [video for video in annotated if video.group_id in held_out], "held-out training patient"
    return training, annotated, "training patient"


def _select_usable(videos: Iterable[Case]) -> list[Case]:
    return [video for video in videos if video.frames >= MIN_VIDEO_FRAMES and video.mask_count]


def _choose_clips(videos: Sequence[Case], count: int, random: Random) -> list[tuple[Case, range]]:
    """Choose different clips from the videos in turn. Each holds a labelled frame, and so probably a structure."""
    clips_by_video = []
    for video in (videos[index] for index in random.permutation(len(videos))[:count]):
        length = min(CLIP_FRAMES, video.frames)
        # Cut the video into consecutive clips, move the last one back to fit, and take those with a labelled frame.
        labelled_frames = list_labelled_frames(video)[0]
        starts = np.unique((labelled_frames // length * length).clip(max=video.frames - length))
        clips_by_video.append([(video, range(start, start + length)) for start in random.permutation(starts)[:count]])
    interleaved = itertools.chain.from_iterable(itertools.zip_longest(*clips_by_video))
    return [clip for clip in interleaved if clip][:count]


@torch.no_grad()
def _segment_clips(
    session: Session, clips: Sequence[tuple[Case, range]], split: str, device: torch.device
) -> Iterator[AnnotatedClip]:
    """Yield clips with the network's per-frame logits, for training or validating the stage."""
    network = session.network
    output = session.scorer.masks
    assert output is not None
    title = "clips for the temporal stage" if split == "train" else "validating the temporal stage"
    # Read windows of one frame each, so that the network sees no neighbouring frames.
    windows = choose_windows(session, split)
    single_frames = replace(windows.clips, config=replace(windows.clip, frames=1, overlap=0)).adapt_to(network)
    windows = replace(windows, clips=single_frames)
    batch_size = max(windows.batch_size, choose_gpu_batch_size(windows.clip, windows.device))
    may_use_threads = windows.is_thread_safe and all(has_safe_readers(video) for video, _ in clips)
    map_clips = map_on_cores if may_use_threads and windows.device.type == "cuda" else map
    all_samples = map_clips(partial(_read_frames, single_frames), clips)
    for (video, _), samples in zip(session.progress.track(clips, title), all_samples, strict=True):
        if not samples:  # the clip cannot be read, and training can do without it
            continue
        chunks = itertools.batched(map(_hide_masks, samples), batch_size, strict=False)
        results = [windows.run(network, list(chunk), lambda raw: {output.name: raw[output.name]}) for chunk in chunks]
        pixels = torch.cat([frames[:, 0] for frames, _ in results]).to(device)
        logits = torch.cat([outputs[output.name][:, 0] for _, outputs in results]).to(device, torch.float32)
        mask = send(torch.cat([sample["mask"] for sample in samples]), device)
        yield AnnotatedClip(video.group_id, pixels, logits, mask)


def _read_frames(single_frames: ClipPlan, clip: tuple[Case, range]) -> list[Sample]:
    """Return a compact sample for each frame of a clip; none if one cannot be read."""
    video, frames = clip
    with suppress(DataError):
        return [
            load_sample(video, np.array([frame]), np.array([True]), single_frames, compact=True) for frame in frames
        ]
    return []


def _reduce_clip(stage: TemporalStage, clip: AnnotatedClip) -> SegmentedClip:
    """Return a clip at the stage's low resolution, on the CPU, where the training examples are generated."""
    logits = cues.resize(cues.add_background(clip.logits), cues.MASK_SIDE)
    return SegmentedClip(stage.to_grey_images(clip.video).cpu(), logits.cpu())


def _hide_masks(sample: Sample) -> Sample:
    """Return a sample without its masks, as scoring reads it, so that both hit the same entry of the output cache."""
    is_labelled = torch.zeros_like(sample["mask_labelled"])
    return sample | {"mask": torch.full_like(sample["mask"], UNLABELLED), "mask_labelled": is_labelled}


def measure_overlap(clips: Sequence[SegmentedClip]) -> float:
    """Return the overlap of consecutive masks over all clips, as the stage measures it around each frame."""
    masks = [cues.compute_mask_cues(clip.logits) for clip in clips]
    return float(cues.pool_overlap(torch.cat([cues.measure_mask_changes(mask[1:], mask[:-1]) for mask in masks])))


@torch.enable_grad()
def fit_stage(
    stage: TemporalStage,
    clips: Sequence[SegmentedClip],
    steps: int,
    random: Random,
    progress: Progress,
    is_capturable: bool = False,
) -> None:
    """Train a `TemporalStage` on its device, with one example in each step.

    The CPU generates the next example while a GPU computes. If experimental features are enabled and the stage
    ``is_capturable``, the steps are replayed as CUDA graphs.
    """
    device = stage.strength.device
    nn.init.zeros_(stage.strength)
    stage.revision = torch.ones((), device=device)
    stage.is_lesion = None
    optimizer = Muon([{"params": list(stage.parameters()), "weight_decay": 0.0}], _LEARNING_RATE, (0.9, 0.99), 0.9)
    take_step: Callable[..., None] = partial(_take_step, stage, optimizer)
    if is_capturable and device.type == "cuda" and is_experimental_enabled():
        take_step = StepReplay(take_step, optimizer)
    for step in progress.track(range(steps), "temporal stage"):
        warm_up_factor = (step + 1) / _WARM_UP_STEPS
        decay_factor = 1 - step / steps
        learning_rate = _LEARNING_RATE * min(warm_up_factor, decay_factor)
        clean, disturbed = sample_example(clips, random)
        example = [send(tensor, device) for tensor in (*clean, *disturbed)]
        # A CUDA graph would freeze a Python number, so on a GPU the rate is passed as a tensor.
        take_step(torch.full((), learning_rate, device=device) if device.type == "cuda" else learning_rate, *example)
    nn.init.ones_(stage.strength)


def _take_step(stage: TemporalStage, optimizer: Muon, learning_rate: Tensor | float, *example: Tensor) -> None:
    """Take one training step. ``example`` holds the tensors of a clean clip, then those of its disturbed version."""
    clean = SegmentedClip(*example[:2])
    disturbed = SegmentedClip(*example[2:])
    is_real = clean.logits.new_ones(1, len(clean.logits), dtype=torch.bool)
    # Besides correcting the masks, the stage learns to predict how disturbed each frame is.
    logits, disturbance_logits = stage.correct(disturbed.images, disturbed.logits, is_real)
    loss = _compute_mask_loss(logits, clean.logits.softmax(1))
    is_disturbed = _measure_disturbance(clean, disturbed).expand_as(disturbance_logits)
    torch.autograd.backward(loss + F.binary_cross_entropy_with_logits(disturbance_logits, is_disturbed))
    nn.utils.clip_grad_norm_(stage.parameters(), _MAX_GRADIENT_NORM)
    optimizer.param_groups[0]["lr"] = learning_rate
    optimizer.step()
    optimizer.zero_grad()


def _measure_disturbance(clean: SegmentedClip, disturbed: SegmentedClip) -> Tensor:
    """Return how much the image of the structures has changed in each frame, [T,1,1] from 0 to 1."""
    change = (cues.compute_image_cues(disturbed.images) - cues.compute_image_cues(clean.images)).abs().sum(1)
    foreground = 1 - cues.compute_mask_cues(clean.logits)[:, 0]
    return (4 * cues.average_over(change, foreground)).clamp(max=1)


def _compute_mask_loss(logits: Tensor, target: Tensor) -> Tensor:
    """Return the loss of logits [T,K,h,w] against target probabilities: cross-entropy, pixel error and area error."""
    predicted = logits.softmax(1)
    area = predicted[:, 1:].sum((2, 3)) + _AREA_SMOOTHING
    target_area = target[:, 1:].sum((2, 3)) + _AREA_SMOOTHING
    pixel_error = ((predicted - target)[:, 1:].square().sum((2, 3)) / target_area.mean(0)).mean()
    area_error = (area / target_area).log().abs().mean()  # it is relative, so the smallest area counts fully
    return F.cross_entropy(logits, target) + pixel_error + _AREA_WEIGHT * area_error
