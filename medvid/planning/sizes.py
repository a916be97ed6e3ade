"""Choose the frame size, the patch size, the batch size and the number of windows that fit the budget.

Larger frames keep more detail, but leave time for fewer training steps. `fit_frame_size` weighs the two:

- Usually it takes the largest frames that leave ample steps, and goes beyond them only if they would blur the masks or
  merge two landmarks (`_fit_resized_frames`).
- A candidate for fine detail gets the frame size that the masks need, and then the largest patches that leave ample
  steps (`_fit_detailed_frames`).

Terms:

    candidate       a network with its training recipe; ``sides`` and ``patches`` list the sizes that it can take
    schedule        a candidate at one frame, patch and batch size, with the estimated time and memory of its run
    draft           a schedule whose sizes are still to be chosen
    fixed           the settings, by key, that the plan must not change, such as the user's
    steps           ``least_steps``: the fewest that a candidate needs; ``affordable_steps``: those that fit the time
                    budget; ``useful_steps``: more would not improve the model; *ample*: see `AMPLE_STEPS_FACTOR`
    windows         the clips that are read of one training video
    Dice ceiling    the Dice that the true masks keep when downscaled to the network's output and upscaled again

A *size* is (height, width) in pixels; ``data.size`` is that of the videos, and ``schedule.size`` the network's input.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from medvid.measuring.vocabulary import has_laterality
from medvid.planning.authors import FEW_PATIENTS
from medvid.planning.budget import Schedule
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.detail import SCALES
from medvid.planning.rules import choose_frame_shape, is_for_detail
from medvid_core.tasks import list_non_mask_outputs

AMPLE_STEPS_FACTOR = 3
"""Larger frames are worth their cost once training has this many times the candidate's ``least_steps``."""

MIN_CLASS_AREA = 150
"""Frames that patches are cut from are not shrunk so far that the smallest class covers fewer pixels than this."""

MIN_DICE_CEILING = 0.9
"""A frame size at which the downscaled masks keep a lower Dice than this loses much detail."""

AMPLE_DICE_CEILING = 0.95
"""A frame size at which they keep at least this Dice loses little."""

SMALL_EXTENT = 0.4
"""Structures that span at most this fraction of a frame's side are trained on in patches."""

PATCH_SIDE_FRACTION = 0.6
"""The side of those patches, as a fraction of the frame's side."""

LARGE_VIDEO_SIDE = 192
"""Videos with fewer pixels than a square of this side gain nothing from such patches."""

_MIN_PATCH_SIDE = 48
"""A smaller patch leaves too few positions in the coarsest feature map of a network made for whole frames."""

MIN_POINT_GAP = 2
"""Two landmarks can be told apart if they are this many pixels apart in the network's output."""

MAX_CLIP_PIXELS = 2**21
"""The pixels of the whole frames of a clip. Scoring holds several such clips, and with more it takes over 4 GB."""

_MAX_UPSCALING = 1.1
"""A frame size is tried only if it has at most this many times the videos' pixels, or is the network's smallest."""

_NOTABLE_UPSCALING = 1.2
"""The plan explains a frame size that has more than this many times the videos' pixels."""

_MIN_STEPS_FRACTION = 0.6
"""If even the smallest frames get few steps, as when decoding dominates, a larger size needs this fraction of them."""

_MAX_BATCH_CHANGES = 2
"""A GPU's default batch size is halved or doubled at most this many times."""

_MIN_STEP_SPEEDUP = 1.4
"""The batch is halved only if that makes a step this many times as fast."""

_MAX_STEP_SLOWDOWN = 1.25
"""The batch is doubled only if a step then takes at most this many times as long."""


def fit_frame_size(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Return the schedule at the best frame size, and the reason for that size.

    Args:
        draft: a schedule that is complete except for ``size`` and ``max_windows``.
        multiple: height and width must be multiples of this.
    """
    if is_for_detail(draft.candidate):
        return _fit_detailed_frames(draft, multiple)
    return _fit_resized_frames(draft, multiple)


def _fit_resized_frames(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Choose among the frame sizes that the candidate lists, without enlarging the videos much."""
    data = draft.data
    candidate = draft.candidate
    max_pixels = _MAX_UPSCALING * math.prod(data.size)
    sides = [side for side in candidate.sides if side**2 <= max_pixels] or candidate.sides[:1]
    schedules = _list_sized_schedules(draft, sides, multiple)
    size_phrase = f"the videos are {_format_size(data.size)}"
    if len(candidate.sides) == 1:
        return schedules[0], f"the recipe is made for this size; {size_phrase}"

    best = _find_largest_with_ample_steps(schedules)
    larger = schedules[schedules.index(best) + 1 :]
    enlarged = _enlarge_for_detail(best, larger)
    if enlarged:
        schedule, reason = enlarged
        return schedule, f"{size_phrase}, {reason}"
    is_limited_by_videos = len(sides) < len(candidate.sides)
    return best, size_phrase + _explain_size_limit(best, schedules, is_limited_by_videos)


def _format_size(size: tuple[int, int]) -> str:
    height, width = size
    return f"{height} x {width}"


def _count_ample_steps(schedule: Schedule) -> int:
    return AMPLE_STEPS_FACTOR * schedule.candidate.least_steps


def _list_sized_schedules(draft: Schedule, sides: Sequence[int], multiple: int) -> list[Schedule]:
    """Return a schedule for each of the rising ``sides``, or only the one for a fixed ``clip.size``."""
    if "clip.size" in draft.fixed:
        sizes = [draft.size]
    else:
        sizes = [choose_frame_shape(draft.data, draft.candidate, side, multiple) for side in sides]
    schedules = [_use_patches_if_suitable(replace(draft, size=size), multiple) for size in sizes]
    return [_limit_windows(_fit_batch(schedule)) for schedule in schedules]


def _find_largest_with_ample_steps(schedules: Sequence[Schedule]) -> Schedule:
    """Return the last of the schedules, in rising frame size, that leaves ample steps; or else the first."""
    smallest = schedules[0]
    ample_steps = min(_count_ample_steps(smallest), smallest.useful_steps)
    # If even the smallest frames get fewer than that, a fraction of their steps is enough.
    enough_steps = min(ample_steps, _MIN_STEPS_FRACTION * smallest.affordable_steps)
    ample = [schedule for schedule in schedules if schedule.is_affordable and schedule.affordable_steps >= enough_steps]
    # Covering the whole video matters more than resolution, so a size must not cost any training windows.
    ample = [schedule for schedule in ample if schedule.training_windows == smallest.training_windows]
    return ample[-1] if ample else smallest


def _enlarge_for_detail(current: Schedule, larger: Sequence[Schedule]) -> tuple[Schedule, str] | None:
    """Return a larger size and its reason, if one is affordable and the current one blurs masks or merges landmarks."""
    affordable = [schedule for schedule in larger if schedule.is_affordable]
    if not affordable:
        return None
    if current.dice_ceiling < MIN_DICE_CEILING:
        sufficient = (schedule for schedule in affordable if schedule.dice_ceiling >= MIN_DICE_CEILING)
        reason = f"and a size of {_format_size(current.size)} would limit the Dice to {current.dice_ceiling:.2f}"
        return next(sufficient, affordable[-1]), reason
    if not _separates_points(current):
        reason = f"where the closest points lie only {current.data.point_gap:.0f} pixels apart"
        return next(filter(_separates_points, affordable), affordable[-1]), reason
    return None


def _explain_size_limit(best: Schedule, schedules: Sequence[Schedule], is_limited_by_videos: bool) -> str:
    """Return the clause that says why the frames are not smaller or larger; empty if the videos' size explains it."""
    if math.prod(best.size) > _NOTABLE_UPSCALING * math.prod(best.data.size):
        return ", and this network does not accept smaller frames"
    if best is schedules[-1]:
        return "" if is_limited_by_videos else ", and this network is not made for larger frames"
    next_larger = schedules[schedules.index(best) + 1]
    if not next_larger.fits_memory:
        return ", but a larger size would not fit into the memory"
    return ", but a larger size would leave too few steps in the time budget"


def _fit_batch(schedule: Schedule) -> Schedule:
    """Adjust a GPU's batch size by its timings: smaller if that gains needed steps, larger if the GPU is idle."""
    has_gpu_timings = bool(schedule.overhead_s)  # the part of a step's time that does not grow with the batch
    fixed_keys = {*schedule.fixed, *schedule.candidate.settings}
    has_fixed_batch_or_length = bool(fixed_keys & {"train.batch_size", "train.epochs", "train.max_steps"})
    if not has_gpu_timings or has_fixed_batch_or_length:
        return schedule
    halved = _scale_batch(schedule, factor=0.5, is_better=_gains_needed_steps)
    if halved is not schedule:
        return halved
    return _scale_batch(schedule, factor=2.0, is_better=_fills_device)


def _scale_batch(schedule: Schedule, factor: float, is_better: Callable[[Schedule, Schedule], bool]) -> Schedule:
    """Multiply the batch size by a factor while ``is_better(changed, current)``, up to `_MAX_BATCH_CHANGES` times."""
    for _ in range(_MAX_BATCH_CHANGES):
        changed = replace(schedule, batch_factor=factor * schedule.batch_factor)
        if changed.batch_size == schedule.batch_size or not is_better(changed, schedule):
            break
        schedule = changed
    return schedule


def _gains_needed_steps(smaller: Schedule, current: Schedule) -> bool:
    """Whether training lacks steps, and the smaller batch makes each step clearly faster."""
    ample_steps = min(_count_ample_steps(current), current.useful_steps)
    lacks_steps = current.affordable_steps < ample_steps
    return lacks_steps and current.step_s >= _MIN_STEP_SPEEDUP * smaller.step_s


def _fills_device(larger: Schedule, current: Schedule) -> bool:
    """Whether a larger batch is nearly free, because the GPU is partly idle with the current one.

    This applies only to long runs. Other runs end after a fixed number of epochs, so it would halve their steps.
    """
    has_ample_steps = larger.affordable_steps >= _count_ample_steps(larger)
    keeps_gradient_accumulation = larger.accumulate == current.accumulate
    is_cheap = larger.step_s <= _MAX_STEP_SLOWDOWN * current.step_s and keeps_gradient_accumulation
    return current.suits_long_runs and larger.epoch_steps > 1 and has_ample_steps and is_cheap


def _use_patches_if_suitable(draft: Schedule, multiple: int) -> Schedule:
    """Train on patches if the candidate and the settings allow it, and most pixels of the frames would be wasted."""
    if not _allows_patches(draft) or not _suits_patches(draft.data):
        return draft
    side_multiple = math.lcm(16, multiple)
    patch = tuple(side_multiple * round(PATCH_SIDE_FRACTION * side / side_multiple) for side in draft.size)
    return replace(draft, patch=patch) if min(patch) >= _MIN_PATCH_SIDE else draft


def _allows_patches(draft: Schedule) -> bool:
    """Whether the plan may choose patches. A network that the user has changed may need whole frames."""
    model_settings = {key: value for key, value in draft.candidate.settings.items() if key.startswith("model.")}
    is_unchanged = all(draft.fixed.get(key, value) == value for key, value in model_settings.items())
    return draft.candidate.allows_patches and is_unchanged and "clip.patch" not in draft.fixed


def _suits_patches(data: DatasetStatistics) -> bool:
    """Whether there are few patients, with small structures in large images whose position does not matter."""
    tells_left_from_right = data.has_sided_masks or has_laterality(data.outputs)
    position_matters = tells_left_from_right or data.shows_sectors  # the fan of an ultrasound image
    if position_matters or data.has_other_streams or list_non_mask_outputs(data.outputs):
        return False
    has_small_structures = data.detail is not None and data.detail.extent <= SMALL_EXTENT
    return has_small_structures and math.prod(data.size) >= LARGE_VIDEO_SIDE**2 and data.patients < FEW_PATIENTS


def _separates_points(schedule: Schedule) -> bool:
    """Whether the two closest landmarks are at least `MIN_POINT_GAP` pixels apart in the network's output."""
    scale = math.sqrt(math.prod(schedule.size) / math.prod(schedule.data.size))
    return scale * schedule.data.point_gap >= MIN_POINT_GAP * schedule.candidate.output_stride


def _fit_detailed_frames(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Choose the smallest frames that keep the masks' detail, and the largest patches that leave ample steps."""
    best = _choose_size_for_detail(draft, multiple)
    if draft.candidate.patches and "clip.patch" not in draft.fixed:
        best = _choose_patch(best)
    size_phrase = f"the videos are {_format_size(draft.data.size)}"
    return best, f"{size_phrase}, and this size allows a Dice of up to {best.dice_ceiling:.2f}"


def _choose_size_for_detail(draft: Schedule, multiple: int) -> Schedule:
    """Return the schedule with the smallest frames that keep the masks' detail, or else with the largest."""
    side_multiple = math.lcm(16, multiple)

    def round_side(side: float) -> int:
        return side_multiple * max(1, round(side / side_multiple))

    video_height, video_width = draft.data.size
    sizes = [(round_side(scale * video_height), round_side(scale * video_width)) for scale in SCALES]
    sizes = [size for size in sizes if draft.frames * math.prod(size) <= MAX_CLIP_PIXELS] or sizes[:1]
    schedules = [draft] if "clip.size" in draft.fixed else [replace(draft, size=size) for size in sizes]
    return next(filter(_keeps_detail, schedules), schedules[-1])


def _keeps_detail(schedule: Schedule) -> bool:
    """Whether the smallest class covers enough pixels at this frame size, and the Dice ceiling is high."""
    class_fraction = schedule.data.smallest_class_area or 1.0  # of a frame; if it is unknown, it sets no limit
    class_pixels = class_fraction * math.prod(schedule.size)
    return class_pixels >= MIN_CLASS_AREA and schedule.dice_ceiling >= AMPLE_DICE_CEILING


def _choose_patch(draft: Schedule) -> Schedule:
    """Return the schedule with the largest patch that leaves ample steps, or else the smallest with enough context."""
    height, width = draft.size
    patches = [(min(side, height), min(side, width)) for side in draft.candidate.patches]
    schedules = [_fit_batch(replace(draft, patch=patch)) for patch in patches]
    schedules = [schedule for schedule in schedules if schedule.has_context] or schedules[-1:]
    ample_steps = _count_ample_steps(draft)
    ample = [schedule for schedule in schedules if schedule.affordable_steps >= ample_steps]
    return ample[-1] if ample else schedules[0]


def _limit_windows(schedule: Schedule) -> Schedule:
    """Limit the windows of videos with one label, unless the user has set their number."""
    has_one_label_per_video = schedule.data.level == "clip"
    if not has_one_label_per_video or schedule.fixed.keys() & {"clip.windows", "train.max_windows"}:
        return schedule
    return schedule.limit_windows()
