"""Choose the clips for training and validating the temporal stage, and have the network segment them frame by frame.

The temporal stage refines per-frame masks with the help of neighbouring frames; see `medvid.fitting.stage`. Here, a
clip that is yet to be read is a pair of a video and the range of its frames.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from medvid.fitting.layers.temporal_stage import CLIP_FRAMES, MIN_VIDEO_FRAMES
from medvid.fitting.patients import choose_windows, split_patients_into_folds
from medvid.fitting.session import Session
from medvid.fitting.stage_examples import Random
from medvid.fitting.stage_validation import AnnotatedClip
from medvid.prediction.adapting.reading import harmonise_all
from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.system.background.readers import has_safe_readers
from medvid.system.helper_threads import map_on_cores
from medvid_core.cases import UNLABELLED, Case, Sample
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.sampling import list_labelled_frames
from medvid_core.errors import DataError
from medvid_core.runtime.transfers import send

_NUM_FOLDS = 4
"""Without validation patients, one of this many folds of the training patients is held out."""


def split_videos(session: Session, random: Random) -> tuple[list[Case], list[Case], str]:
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
    """Return the videos that are long enough, and have a mask."""
    return [video for video in videos if video.frames >= MIN_VIDEO_FRAMES and video.mask_count]


def choose_clips(videos: Sequence[Case], count: int, random: Random) -> list[tuple[Case, range]]:
    """Choose different clips from the videos in turn. Each holds a labelled frame, and so probably a structure."""
    clips_by_video = []
    for index in random.permutation(len(videos))[:count]:
        video = videos[index]
        length = min(CLIP_FRAMES, video.frames)
        # Cut the video into consecutive clips, move the last one back to fit, and take those with a labelled frame.
        frames_with_masks = list_labelled_frames(video)[0]
        starts = np.unique((frames_with_masks // length * length).clip(max=video.frames - length))
        clips_by_video.append([(video, range(start, start + length)) for start in random.permutation(starts)[:count]])
    interleaved = itertools.chain.from_iterable(itertools.zip_longest(*clips_by_video))
    return [clip for clip in interleaved if clip is not None][:count]


@torch.no_grad()
def segment_clips(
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
        batches = itertools.batched(map(_hide_masks, samples), batch_size, strict=False)
        # Each result holds the frames [B,1,C,H,W] and, by output, the logits [B,1,K,H,W] of B one-frame windows.
        results = [windows.run(network, list(batch), lambda raw: {output.name: raw[output.name]}) for batch in batches]
        pixels = torch.cat([frames[:, 0] for frames, _ in results]).to(device)
        logits = torch.cat([outputs[output.name][:, 0] for _, outputs in results]).to(device, torch.float32)
        mask = send(torch.cat([sample["mask"] for sample in samples]), device)
        yield AnnotatedClip(video.group_id, pixels, logits, mask)


def _read_frames(single_frames: ClipPlan, clip: tuple[Case, range]) -> list[Sample]:
    """Return a compact sample for each frame of a clip; none if one cannot be read."""
    video, frames = clip
    try:
        return [
            load_sample(video, np.array([frame]), np.array([True]), single_frames, compact=True) for frame in frames
        ]
    except DataError:
        return []


def _hide_masks(sample: Sample) -> Sample:
    """Return a sample without its masks, as scoring reads it, so that both hit the same entry of the output cache."""
    is_labelled = torch.zeros_like(sample["mask_labelled"])
    return sample | {"mask": torch.full_like(sample["mask"], UNLABELLED), "mask_labelled": is_labelled}
