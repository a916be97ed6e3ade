"""What a run costs, and so the frame size and number of steps that the time budget pays for."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cached_property

from medvid_core.specs import Candidate, Settings
from medvid_standard.planning.detail import SCALES
from medvid_standard.planning.rules import clip_shape, frame_shape
from medvid_standard.planning.survey import Machine, Survey

START_S = 45.0
"""Imports, indexing and the report."""

FORWARD = 0.33
"""Share of a training step's cost that is the forward pass."""

FRAME_S, DECODE_S, AUGMENT_S, SCORE_S = 0.002, 0.02, 0.1, 0.3
"""Seconds of one core: to open a frame; and per million pixels to decode, to augment, and to score masks."""

KEY_FRAME = 30
"""Frames that are decoded in vain to reach a random place in a compressed video."""

MOST_WINDOWS, MOST_VALIDATIONS, MOST_PER_CASE = 4, 5, 16
MOST_EPOCHS = {"pixel": 150, "frame": 60, "clip": 60}
"""More passes over all labels gain nothing, whatever time is left."""

ENCODING = 0.75
"""The largest share of the budget that may go into filling the cache of features."""

AMPLE = 3
"""Larger frames are worth their cost once training has this many times the candidate's ``least_steps``."""

LEAST_AREA = 150
"""Frames that patches are cut from are not shrunk so far that the smallest class covers fewer pixels than this."""

LEAST_CEILING, AMPLE_CEILING = 0.9, 0.95
"""The Dice that masks keep at a size: below the first it loses much detail, and from the second on little."""

PATCH_S, CACHED_S = 0.004, 0.004
"""Seconds of one core to cut and augment the patch of a clip; and per million pixels to read its cached frames."""

MOST_CLIP_PIXELS = 2**21
"""The pixels of the whole frames of a clip. Scoring holds several such clips, and with more it takes over 4 GB."""

PATCHES_PER_BATCH = {"cpu": 12, "gpu": 32}
"""A patch shows little of its video. With fewer in a batch, the statistics of batch normalisation vary too much."""


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """A candidate at one frame size, with all that follows from it.

    Attributes:
        data: the survey.
        machine: device and time budget.
        candidate: the network.
        fixed: settings that are not the plan's to choose.
        val: share of the videos that validates.
        size: height and width of the network's frames.
        most_windows: on how many windows a video is scored at most.
        patch: height and width of the patches that training sees; empty for whole frames.
    """

    data: Survey
    machine: Machine
    candidate: Candidate
    fixed: Settings
    val: float
    size: tuple[int, int]
    most_windows: int = MOST_WINDOWS
    patch: tuple[int, ...] = ()

    def _given(self, key: str, otherwise: int) -> int:
        """Return a fixed count, or the plan's own; one that is no count is refused later, with its origin."""
        value = self.fixed.get(key)
        return value if isinstance(value, int) and value > 0 else otherwise

    @property
    def frozen(self) -> bool:
        """Whether the encoder's features are cached."""
        return self.candidate.encoder_cost > 0

    @cached_property
    def frames(self) -> int:
        """Length of a clip."""
        return self._given("clip.frames", clip_shape(self.data, self.candidate)[0])

    @cached_property
    def stride(self) -> int:
        """Stride of a clip."""
        return self._given("clip.stride", clip_shape(self.data, replace(self.candidate, frames=self.frames))[1])

    @property
    def ceiling(self) -> float:
        """The Dice that the masks keep at the resolution of the network's output; 1 if that was not measured."""
        if self.data.detail is None or self.data.prepared:
            return 1.0
        scale = math.sqrt(math.prod(self.size) / math.prod(self.data.size))
        return self.data.detail.interpolate_ceiling(scale / self.candidate.output_stride)

    @property
    def has_context(self) -> bool:
        """Whether training sees whole frames, or patches that are twice as wide as the thickest structure."""
        thickness = self.data.detail.thickness * math.sqrt(math.prod(self.size)) if self.data.detail else 0.0
        return not self.patch or min(self.patch) >= 2 * thickness

    @property
    def windows(self) -> int:
        """Windows that a video of the mean length is scored on."""
        if self.data.level != "clip":
            return math.ceil(self.data.mean_length / self.frames)
        covering = math.ceil(self.data.mean_length / (self.frames * self.stride))
        return min(covering, self._given("clip.windows", self.most_windows))

    @property
    def per_case(self) -> int:
        """Clips of a video in an epoch."""
        if self.frozen:
            return min(self.windows, math.ceil(self.data.labelled))
        pieces = self.data.labelled / self.frames * math.prod(self.size) / math.prod(self.patch or self.size)
        usual = 1 if self.data.level == "clip" else min(MOST_PER_CASE, math.ceil(pieces))
        return self._given("clip.per_case", usual)

    @property
    def batch_size(self) -> int:
        """Clips of a step: few on a CPU, where more steps gain more than larger ones."""
        on_cpu = self.machine.device == "cpu"
        if self.data.level == "clip":
            clips = 8 if on_cpu and not self.frozen else 16
        elif self.patch:
            clips = PATCHES_PER_BATCH["cpu" if on_cpu else "gpu"]
        else:
            clips = max(2, round((4 if self.machine.speed < 4 else 8 if on_cpu else 32) / self.frames))
        parts = self.machine.processes * self._given("train.accumulate", 1)
        return self._given("train.batch_size", parts * math.ceil(clips / parts))

    @property
    def epoch_steps(self) -> int:
        """Steps of an epoch."""
        videos = max(1, round(self.data.videos * (1 - self.data.test - self.val)))
        return math.ceil(videos * self.per_case / self.batch_size)

    def _network_s(self, cost: float) -> float:
        """Return the seconds for one clip at a cost per million pixels."""
        return cost * self.frames * math.prod(self.size) / 1e6 / self.machine.speed

    def _read_s(self, seek: bool) -> float:
        """Return the seconds that one core takes to read a clip."""
        decoded = self.frames * (self.stride if self.data.compressed else 1)
        decoded += min(KEY_FRAME, self.data.length // 2) if seek and self.data.compressed else 0
        pixels = math.prod(self.size if self.data.prepared else self.data.size) / 1e6
        return self.frames * FRAME_S + decoded * pixels * DECODE_S

    @property
    def step_s(self) -> float:
        """Seconds of a training step; a GPU computes while the next clips are loaded."""
        network = self._network_s(self.candidate.cost)
        if self.frozen:
            loading = self._read_s(seek=True) if self.data.level == "pixel" else FRAME_S
            return self.batch_size * (network + loading / self.machine.processes)
        augmenting = AUGMENT_S * self.frames * math.prod(self.size) / 1e6
        loading = (self._read_s(seek=True) + augmenting) / self.machine.loaders
        if self.patch:  # a video gives many patches, so nearly all come from the cache of decoded frames
            network *= math.prod(self.patch) / math.prod(self.size)
            loading = (PATCH_S + CACHED_S * self.frames * math.prod(self.size) / 1e6) / self.machine.loaders
        return self.batch_size * (network + loading if self.machine.device == "cpu" else max(network, loading))

    def _scoring_s(self, share: float) -> float:
        """Return the seconds to score a share of the videos once."""
        reading = FRAME_S if self.frozen and self.data.level != "pixel" else self._read_s(seek=False)
        masks = SCORE_S * self.data.labelled * math.prod(self.data.size) / 1e6 if self.data.level == "pixel" else 0.0
        host = (self.windows * reading + masks) / self.machine.processes
        return share * self.data.videos * (self.windows * self._network_s(FORWARD * self.candidate.cost) + host)

    @property
    def encoding_s(self) -> float:
        """Seconds to fill the cache of features."""
        if not self.frozen:
            return 0.0
        scored = self.data.test + self.val  # of the other videos, only windows with a label are encoded
        windows = scored * self.windows + (1 - scored) * self.per_case
        return self.data.videos * windows * (self._network_s(self.candidate.encoder_cost) + self._read_s(False))

    @property
    def budget_s(self) -> float:
        """Seconds that the run may take."""
        return 60 * self.machine.minutes

    @property
    def validations(self) -> int:
        """How often the validation cases are scored: for at most a twentieth of the budget, but at least once."""
        return max(1, min(MOST_VALIDATIONS, int(self.budget_s / 20 / self._scoring_s(self.val)))) if self.val else 0

    @property
    def other_s(self) -> float:
        """Seconds of all but the training steps; the test cases are also scored for two baselines."""
        return START_S + self.encoding_s + self._scoring_s(self.validations * self.val + 2.5 * self.data.test)

    @property
    def affordable_steps(self) -> int:
        """Steps that the budget pays for. Training gets a third of it even if encoding and scoring take longer."""
        return int(max(self.budget_s - self.other_s, self.budget_s / 3) / self.step_s)

    @property
    def needed_minutes(self) -> float:
        """The budget that pays for the steps which the candidate needs."""
        steps_s = self.candidate.least_steps * self.step_s
        return max(self.encoding_s / ENCODING, min(self.other_s + steps_s, 3 * steps_s)) / 60

    @property
    def useful_steps(self) -> int:
        """Steps beyond which more gain nothing."""
        return max(self.candidate.least_steps, MOST_EPOCHS[self.data.level] * self.epoch_steps)

    @property
    def affordable(self) -> bool:
        """Whether the budget pays for the candidate's features, and for the steps that it needs."""
        return self.needed_minutes <= self.machine.minutes

    @property
    def epochs(self) -> int:
        """Passes over the training clips."""
        return self._given("train.epochs", max(1, min(self.affordable_steps, self.useful_steps) // self.epoch_steps))

    @property
    def steps(self) -> int:
        """Steps of the run; fewer than an epoch has if the budget pays for no more."""
        whole = self.epochs * self.epoch_steps
        if isinstance(most := self.fixed.get("train.max_steps"), int):
            return min(whole, most)
        return whole if "train.epochs" in self.fixed else min(whole, max(1, self.affordable_steps))

    @property
    def minutes(self) -> float:
        """Estimated length of the whole run."""
        return (self.other_s + self.steps * self.step_s) / 60


def fitted(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Return the schedule at the best frame size, and the reason for that size.

    Args:
        draft: all but ``size`` and ``most_windows``.
        multiple: height and width must be multiples of this.
    """
    data, candidate = draft.data, draft.candidate
    source = f"the videos are {data.size[0]} x {data.size[1]}"
    if candidate.patches:
        return _fit_patches(draft, multiple)
    sides = [side for side in candidate.sides if side**2 <= 1.1 * math.prod(data.size)] or candidate.sides[:1]
    sizes = [draft.size] if "clip.size" in draft.fixed else [frame_shape(data, candidate, s, multiple) for s in sides]
    options = [_fewer_windows(replace(draft, size=size)) for size in sizes]
    if len(candidate.sides) == 1:
        return options[0], f"this network takes no other; {source}"
    # where decoding takes most of the time, small frames buy hardly any steps
    enough_steps = min(AMPLE * candidate.least_steps, options[0].useful_steps, 0.6 * options[0].affordable_steps)
    ample = [each for each in options if each.affordable and each.affordable_steps >= enough_steps]
    best = ample[-1] if ample else options[0]
    larger = [each for each in options[options.index(best) + 1 :] if each.affordable]
    if best.ceiling < LEAST_CEILING and larger:
        finer = next((each for each in larger if each.ceiling >= LEAST_CEILING), larger[-1])
        loss = f"the network's output would leave their masks a Dice of {best.ceiling:.2f}"
        return finer, f"{source}, and at {best.size[0]} x {best.size[1]} {loss}"
    if math.prod(best.size) > 1.2 * math.prod(data.size):
        return best, f"{source}, and this network works on nothing smaller"
    if best is not options[-1]:
        return best, f"{source}, but at a larger size the time budget pays for too few steps"
    return best, source + ("" if len(sides) < len(candidate.sides) else ", and this network is not made for more")


def _fit_patches(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Choose the smallest frames that keep the masks' detail, and the largest patches that leave ample steps."""
    data, candidate, step = draft.data, draft.candidate, math.lcm(16, multiple)
    sizes = [
        (step * max(1, round(s * data.size[0] / step)), step * max(1, round(s * data.size[1] / step))) for s in SCALES
    ]
    sizes = [size for size in sizes if draft.frames * math.prod(size) <= MOST_CLIP_PIXELS] or sizes[:1]
    framed = [draft] if "clip.size" in draft.fixed else [replace(draft, size=size) for size in sizes]
    large_enough = [each for each in framed if (data.smallest or 1.0) * math.prod(each.size) >= LEAST_AREA]
    best = next((each for each in large_enough if each.ceiling >= AMPLE_CEILING), framed[-1])
    if "clip.patch" not in draft.fixed:
        patches = [(min(side, best.size[0]), min(side, best.size[1])) for side in candidate.patches]
        options = [replace(best, patch=patch) for patch in patches]
        options = [each for each in options if each.has_context] or options[-1:]
        ample = [each for each in options if each.affordable_steps >= AMPLE * candidate.least_steps]
        best = ample[-1] if ample else options[0]
    source = f"the videos are {data.size[0]} x {data.size[1]}"
    return best, f"{source}, and at this size their masks keep a Dice of {best.ceiling:.2f}"


def _fewer_windows(schedule: Schedule) -> Schedule:
    """Score fewer windows of each video while that takes more than half of the budget."""
    while schedule.data.level == "clip" and schedule.most_windows > 1 and schedule.other_s > schedule.budget_s / 2:
        schedule = replace(schedule, most_windows=schedule.most_windows - 1)
    return schedule
