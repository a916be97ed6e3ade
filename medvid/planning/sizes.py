"""Choose the frame size, the patches, the batch and the windows that the budget pays for."""

import math
from dataclasses import replace

from medvid.measuring.vocabulary import names_sides
from medvid.planning.authors import FEW_PATIENTS
from medvid.planning.budget import Schedule
from medvid.planning.detail import SCALES
from medvid.planning.rules import frame_shape, is_for_detail
from medvid.planning.survey import Survey
from medvid_core.tasks import without_masks

AMPLE = 3
"""Larger frames are worth their cost once training has this many times the candidate's ``least_steps``."""

LEAST_AREA = 150
"""Frames that patches are cut from are not shrunk so far that the smallest class covers fewer pixels than this."""

LEAST_CEILING, AMPLE_CEILING = 0.9, 0.95
"""The Dice that masks keep at a size: below the first it loses much detail, and from the second on little."""

SMALL_EXTENT, PATCH_SIDE = 0.4, 0.6
"""Structures that span up to the first share of a frame's side are learnt from patches with the second."""

LARGE_VIDEO_SIDE = 192
"""Videos with fewer pixels than a square of this side gain nothing from such patches."""

_LEAST_PATCH_SIDE = 48
"""A smaller patch leaves too few places at the coarsest level of a network that is made for whole frames."""

LEAST_POINT_GAP = 2
"""Two landmarks can be told apart if they lie so many pixels of the network's output from each other."""

MOST_CLIP_PIXELS = 2**21
"""The pixels of the whole frames of a clip. Scoring holds several such clips, and with more it takes over 4 GB."""

_BATCH_CHANGES = 2
"""A GPU's usual batch is halved or doubled up to so many times."""

_LEAST_STEP_GAIN, _MOST_STEP_LOSS = 1.4, 1.25
"""Half the batch must bring so many times the steps. Twice the batch may make a step take so many times as long."""


def fitted(draft: Schedule, multiple: int) -> tuple[Schedule, str]:
    """Return the schedule at the best frame size, and the reason for that size.

    Args:
        draft: all but ``size`` and ``most_windows``.
        multiple: height and width must be multiples of this.
    """
    data = draft.data
    candidate = draft.candidate
    source = f"the videos are {data.size[0]} x {data.size[1]}"
    if is_for_detail(candidate):
        return _fit_patches(draft, multiple)
    sides = [side for side in candidate.sides if side**2 <= 1.1 * math.prod(data.size)] or candidate.sides[:1]
    sizes = [draft.size] if "clip.size" in draft.fixed else [frame_shape(data, candidate, s, multiple) for s in sides]
    options = [_focus_on_structures(replace(draft, size=size), multiple) for size in sizes]
    options = [_fewer_windows(_fit_batch(option)) for option in options]
    if len(candidate.sides) == 1:
        return options[0], f"the recipe is made for this size; {source}"
    # where decoding takes most of the time, small frames buy hardly any steps
    enough_steps = min(AMPLE * candidate.least_steps, options[0].useful_steps, 0.6 * options[0].affordable_steps)
    ample = [each for each in options if each.affordable and each.affordable_steps >= enough_steps]
    # seeing all comes before seeing it large
    ample = [each for each in ample if each.training_windows == options[0].training_windows]
    best = ample[-1] if ample else options[0]
    larger = [each for each in options[options.index(best) + 1 :] if each.affordable]
    if best.ceiling < LEAST_CEILING and larger:
        finer = next((each for each in larger if each.ceiling >= LEAST_CEILING), larger[-1])
        loss = f"the network's output would leave their masks a Dice of {best.ceiling:.2f}"
        return finer, f"{source}, and at {best.size[0]} x {best.size[1]} {loss}"
    if not _separates_points(best) and larger:
        finer = next(filter(_separates_points, larger), larger[-1])
        return finer, f"{source}, where the closest points lie only {data.point_gap:.0f} pixels apart"
    if math.prod(best.size) > 1.2 * math.prod(data.size):
        return best, f"{source}, and this network works on nothing smaller"
    if best is not options[-1] and not options[options.index(best) + 1].fits_memory:
        return best, f"{source}, but a larger size would not fit into the memory"
    if best is not options[-1]:
        return best, f"{source}, but a larger size would leave too few steps in the time budget"
    return best, source + ("" if len(sides) < len(candidate.sides) else ", and this network is not made for more")


def _fit_batch(schedule: Schedule) -> Schedule:
    """Choose a GPU's batch from its timings: a smaller one if that buys needed steps, a larger one if it is idle."""
    given = {*schedule.fixed, *schedule.candidate.settings}
    if not schedule.overhead_s or given & {"train.batch_size", "train.epochs", "train.max_steps"}:
        return schedule
    for factor, is_better in ((0.5, _buys_steps), (2.0, _fills_device)):
        best = schedule
        for _ in range(_BATCH_CHANGES):
            changed = replace(best, batch_factor=factor * best.batch_factor)
            if changed.batch_size == best.batch_size or not is_better(changed, best):
                break
            best = changed
        if best is not schedule:
            return best
    return schedule


def _buys_steps(smaller: Schedule, usual: Schedule) -> bool:
    lacks_steps = usual.affordable_steps < min(AMPLE * usual.candidate.least_steps, usual.useful_steps)
    return lacks_steps and usual.step_s >= _LEAST_STEP_GAIN * smaller.step_s


def _fills_device(larger: Schedule, usual: Schedule) -> bool:
    """Whether a larger batch costs little. Where the epochs are limited, it would cost half of the steps."""
    has_ample_steps = larger.affordable_steps >= AMPLE * larger.candidate.least_steps
    is_cheap = larger.step_s <= _MOST_STEP_LOSS * usual.step_s and larger.accumulate == usual.accumulate
    return usual.suits_long_runs and larger.epoch_steps > 1 and has_ample_steps and is_cheap


def _focus_on_structures(draft: Schedule, multiple: int) -> Schedule:
    """Train on patches if the candidate and the settings allow it, and most pixels of the frames would be wasted."""
    if not _allows_patches(draft) or not _suits_patches(draft.data):
        return draft
    step = math.lcm(16, multiple)
    patch = tuple(step * round(PATCH_SIDE * side / step) for side in draft.size)
    return replace(draft, patch=patch) if min(patch) >= _LEAST_PATCH_SIDE else draft


def _allows_patches(draft: Schedule) -> bool:
    """Whether the plan may choose patches. A network that the user has changed may need whole frames."""
    own = {key: value for key, value in draft.candidate.settings.items() if key.startswith("model.")}
    is_unchanged = all(draft.fixed.get(key, value) == value for key, value in own.items())
    return draft.candidate.allows_patches and is_unchanged and "clip.patch" not in draft.fixed


def _suits_patches(data: Survey) -> bool:
    """Whether few patients show small structures in large pictures, and nothing depends on their place in these."""
    has_sides = data.has_sided_masks or names_sides(data.outputs)
    if has_sides or data.shows_sectors or data.has_other_streams or without_masks(data.outputs):
        return False
    has_small_structures = data.detail is not None and data.detail.extent <= SMALL_EXTENT
    return has_small_structures and math.prod(data.size) >= LARGE_VIDEO_SIDE**2 and data.patients < FEW_PATIENTS


def _separates_points(schedule: Schedule) -> bool:
    scale = math.sqrt(math.prod(schedule.size) / math.prod(schedule.data.size))
    return scale * schedule.data.point_gap >= LEAST_POINT_GAP * schedule.candidate.output_stride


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
    if candidate.patches and "clip.patch" not in draft.fixed:
        patches = [(min(side, best.size[0]), min(side, best.size[1])) for side in candidate.patches]
        options = [_fit_batch(replace(best, patch=patch)) for patch in patches]
        options = [each for each in options if each.has_context] or options[-1:]
        ample = [each for each in options if each.affordable_steps >= AMPLE * candidate.least_steps]
        best = ample[-1] if ample else options[0]
    source = f"the videos are {data.size[0]} x {data.size[1]}"
    return best, f"{source}, and at this size their masks keep a Dice of {best.ceiling:.2f}"


def _fewer_windows(schedule: Schedule) -> Schedule:
    """Limit the windows of videos with one label, unless the user has set their number."""
    if schedule.data.level != "clip" or schedule.fixed.keys() & {"clip.windows", "train.max_windows"}:
        return schedule
    return schedule.limit_windows()
