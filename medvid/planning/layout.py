"""How many clips, of what length and size, a candidate would cut from the videos.

`ClipSampling` is the base of the planner's cost model. It only counts frames, clips and pixels; its subclasses turn
these counts into seconds and gigabytes (`Workload`), and divide the time budget (`Schedule`).

A *clip* is what the network gets at once: ``frames`` frames that lie ``stride`` apart. Training samples clips, whereas
scoring covers a video with consecutive clips, which are called *windows*. A *still* is a case with a single frame.
``data.level`` says what a label belongs to: a ``pixel`` (masks and landmarks), a ``frame``, or a ``clip`` (the whole
video). Wherever a setting is in ``fixed``, its value replaces the one that would be derived from the data.

Plugins may override the public members. For example, a network that trains a second path on pixels is not `frozen`,
although it has a frozen encoder.
"""

import math
import statistics
from dataclasses import dataclass, replace
from functools import cached_property

from medvid.planning.clip_shapes import choose_clip_shape
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.machine import Machine
from medvid.system.cache_folder import FRAMES_PER_CACHE_BLOCK
from medvid_core.specs import Candidate, Settings

ALL_WINDOWS = 1000
"""This many windows cover any usual video, even one that is longer than the training videos."""

MAX_CLIPS_PER_CASE = 16
"""The most clips that an epoch takes from one video."""


@dataclass(frozen=True, kw_only=True)
class ClipSampling:
    """A candidate at one frame size, with its clips and windows. A window is a clip on which a video is scored.

    Attributes:
        data: the statistics of the data set.
        machine: the device and the time budget.
        candidate: the network and its recipe.
        fixed: the settings that the plan must not change.
        val_fraction: the fraction of the videos that is used for validation.
        size: height and width of the network's input frames.
        max_windows: the maximum number of windows read per training video. Other videos are scored on all of theirs.
        patch: height and width of the patches that training sees; empty for whole frames.
    """

    data: DatasetStatistics
    machine: Machine
    candidate: Candidate
    fixed: Settings
    val_fraction: float
    size: tuple[int, int]
    max_windows: int = ALL_WINDOWS
    patch: tuple[int, ...] = ()

    def get_fixed_count(self, key: str, default: int) -> int:
        """Return the fixed value of a count, or else the default. An invalid value is reported elsewhere."""
        value = self.fixed.get(key)
        return value if isinstance(value, int) and value > 0 else default

    # What kind of network it is.

    @property
    def has_frozen_encoder(self) -> bool:
        """Whether a part of the network is frozen, so that its features can be cached."""
        return self.candidate.encoder_cost > 0

    @property
    def frozen(self) -> bool:
        """Whether training reads only the cached features of a frozen encoder, and no frames."""
        return self.has_frozen_encoder

    @property
    def needs_pixels(self) -> bool:
        """Whether a batch holds images or feature maps, and not just a small vector of cached features per frame."""
        return not self.frozen or self.data.level == "pixel"

    @property
    def reads_whole_videos(self) -> bool:
        """Whether a clip is meant to span a whole video."""
        return math.isinf(self.candidate.span_s)

    @property
    def has_fixed_clips(self) -> bool:
        """Whether every epoch sees the same clips, so that it finds their features in the cache."""
        return self.frozen or (self.reads_whole_videos and self.has_frozen_encoder)

    @property
    def has_teacher(self) -> bool:
        """Whether a teacher network makes pseudo-labels for unlabelled videos."""
        return self.fixed.get("train.unlabelled") is True and self.data.num_unlabelled_videos > 0

    @property
    def has_temporal_stage(self) -> bool:
        """Whether a temporal refinement stage is trained after the network."""
        return bool(self.fixed.get("model.temporal_stage"))

    @property
    def has_decoder(self) -> bool:
        """Whether a decoder of whole recordings is fitted after the network."""
        return bool(self.fixed.get("model.decoder"))

    @property
    def sees_other_frames(self) -> bool:
        """Whether the prediction for a frame can depend on other frames."""
        return self.frames > 1 or self.has_temporal_stage

    @property
    def reads_only_its_clips(self) -> bool:
        """Whether a training video is encoded only where its clips lie, so that fewer clips save time."""
        reads_whole = self.data.level == "clip" or self.has_decoder
        return self.frozen and not reads_whole

    # The videos of each split.

    def count_cases(self, split: str) -> int:
        """Return the number of videos in ``train``, ``val`` or ``test``."""
        return round(self.data.videos * self._split_fractions[split])

    @property
    def _split_fractions(self) -> dict[str, float]:
        return {
            "train": 1 - self.data.test_fraction - self.val_fraction,
            "val": self.val_fraction,
            "test": self.data.test_fraction,
        }

    @cached_property
    def read_fractions(self) -> dict[str, float]:
        """For each split, the number of its videos that the run reads, as a fraction of all videos.

        With 100 videos and ``train.max_train_cases=40``, it may be ``{"train": 0.4, "val": 0.1, "test": 0.2}``.
        """
        videos = self.data.videos
        fractions = self._split_fractions
        return {
            "train": min(fractions["train"], self.get_fixed_count("train.max_train_cases", videos) / videos),
            "val": min(fractions["val"], self.get_fixed_count("train.max_val_cases", videos) / videos),
            "test": min(fractions["test"], 1.0),
        }

    @property
    def training_videos(self) -> int:
        """The number of videos that are trained on."""
        return max(1, round(self.data.videos * self.read_fractions["train"])) + self.data.num_unlabelled_for_loss

    @property
    def test_videos(self) -> int:
        """The number of test videos."""
        return math.ceil(round(self.read_fractions["test"] * self.data.videos, 6))

    # The shape of a clip.

    def shape_clip(self, max_frames: int) -> tuple[int, int, str]:
        """Return the length and stride of a clip of at most ``max_frames`` frames, and the reason for them."""
        return choose_clip_shape(self.data, replace(self.candidate, frames=max_frames))

    @cached_property
    def frames(self) -> int:
        """Length of a clip."""
        frames, _, _ = self.shape_clip(self.candidate.frames)
        return self.get_fixed_count("clip.frames", frames)

    @cached_property
    def stride(self) -> int:
        """Stride of a clip."""
        _, stride, _ = self.shape_clip(self.frames)
        return self.get_fixed_count("clip.stride", stride)

    @property
    def training_pixels(self) -> int:
        """The pixels of a clip in training."""
        return self.frames * math.prod(self.patch or self.size)

    @property
    def scoring_megapixels(self) -> float:
        """The megapixels of a window that the trained layers process."""
        return self.frames * (math.prod(self.size) / 1e6)

    @property
    def overlap(self) -> int | None:
        """The frames that two windows share; None leaves ``clip.overlap`` as it is."""
        return None

    @property
    def dice_ceiling(self) -> float:
        """The Dice that the masks keep at the resolution of the network's output; 1 if that was not measured."""
        if self.data.detail is None or self.data.is_preprocessed:
            return 1.0
        scale = math.sqrt(math.prod(self.size) / math.prod(self.data.size))
        return self.data.detail.interpolate_ceiling(scale / self.candidate.output_stride)

    @property
    def has_context(self) -> bool:
        """Whether training sees whole frames, or patches that are twice as wide as the thickest structure."""
        thickness_px = self.data.detail.thickness * math.sqrt(math.prod(self.size)) if self.data.detail else 0.0
        return not self.patch or min(self.patch) >= 2 * thickness_px

    # The windows and the training clips of one video.

    @property
    def windows(self) -> int:
        """The number of windows on which a video of the mean length is scored."""
        return self._count_windows(self.data.mean_length)

    @property
    def training_windows(self) -> int:
        """The number of windows that are read of a training video of the mean length."""
        return self._count_windows(self.data.mean_length, "train")

    @cached_property
    def mean_windows(self) -> dict[str, float]:
        """For each split, the mean number of windows that are read per video."""
        lengths = self.data.lengths or (self.data.mean_length,)
        return {
            split: statistics.fmean(self._count_windows(length, split) for length in lengths)
            for split in self._split_fractions
        }

    def _count_windows(self, length: float, split: str = "test") -> int:
        """Return the number of windows on a video of this length."""
        has_video_labels = self.data.level == "clip"
        if not has_video_labels and self.fixed.get("clip.blend") == "centre":  # each frame is the centre of a window
            return math.ceil(length)
        if not has_video_labels or self.fixed.get("clip.windows") == 0:  # each frame must be in a window
            return math.ceil(length / self.frames)

        # For a label of the whole video, the frames that the stride skips need no window.
        windows = math.ceil(length / (self.frames * self.stride))
        if split == "train":
            windows = min(windows, self.get_fixed_count("train.max_windows", self.max_windows))
        return min(windows, self.get_fixed_count("clip.windows", ALL_WINDOWS))

    @property
    def clips_per_case(self) -> int:
        """The number of clips that an epoch takes from each video."""
        if self.has_fixed_clips:
            return min(self.training_windows, math.ceil(self.data.labelled_frames))
        count = self.training_windows if self.data.level == "clip" else self._count_clips_to_cover_labels()
        return self.get_fixed_count("clip.per_case", min(MAX_CLIPS_PER_CASE, count))

    def _count_clips_to_cover_labels(self) -> int:
        """Return how many clips or patches have as many pixels as the labelled frames of a video that is no still."""
        still_fraction = self.data.still_fraction
        # Solve for the videos: labelled_frames = still_fraction * 1 + (1 - still_fraction) * labelled_per_video
        labelled_per_video = (self.data.labelled_frames - still_fraction) / (1 - still_fraction)
        whole_frame_clips = labelled_per_video / self.frames
        return math.ceil(whole_frame_clips * math.prod(self.size) / math.prod(self.patch or self.size))

    @property
    def mean_epoch_clips(self) -> float:
        """The number of clips that an epoch takes from a training case, on average and within the user's limits."""
        sampling = self.fixed.get("clip.sampling")
        if sampling == "dense":
            clips = self.data.labelled_frames
        elif sampling == "all" or self.has_fixed_clips:
            clips = self._count_fixed_clips()
        else:
            clips = self._count_random_clips()
        if max_per_patient := self.get_fixed_count("clip.max_numerosity", default=0):
            clips = min(clips, max_per_patient * self.data.patients / self.data.videos)
        if max_per_case := self.get_fixed_count("train.max_clips_per_case", default=0):
            clips = min(clips, max_per_case)
        return clips

    def count_encoded_clips(self, max_clips: int = 0) -> float:
        """Return the mean number of clips encoded per training video, if at most ``max_clips`` (0: all) are used."""
        clips = self._count_fixed_clips() if self.frozen else self.mean_windows["train"]
        if not (max_clips and self.reads_only_its_clips):
            return clips
        # Features are cached in whole blocks of frames, so one clip costs as many clips as fill a block.
        clips_per_block = math.ceil(FRAMES_PER_CACHE_BLOCK / self.frames) if self.frames > 1 else 1
        return min(clips, max_clips * clips_per_block)

    def _count_random_clips(self) -> float:
        """Return the mean number of random clips per case. In data that also have videos, a still gives only one."""
        still_fraction = self.data.still_fraction
        treats_stills_as_videos = self.fixed.get("clip.per_still") == 0
        per_still = self.clips_per_case if treats_stills_as_videos else self.get_fixed_count("clip.per_still", 1)
        return still_fraction * per_still + (1 - still_fraction) * self.clips_per_case

    def _count_fixed_clips(self) -> float:
        """Return the mean number of labelled windows of a video. Each video has as many as its own length needs."""
        is_sparse = self.data.level != "clip" and round(self.data.labelled_frames) < round(self.data.mean_length)
        # `clip.balance_positions` shows sparse labels at every position of a clip. With few videos, clips repeat.
        repeats = max(1, self.frames / self.training_videos) if is_sparse else 1
        lengths = self.data.lengths or (self.data.mean_length,)
        max_windows = math.ceil(self.data.labelled_frames)  # each needs a labelled frame
        return repeats * statistics.fmean(min(self._count_windows(length, "train"), max_windows) for length in lengths)
