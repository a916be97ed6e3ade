"""Limit how many cases and clips a run reads, if reading all of them would leave no time to train.

*Reading* a split means preprocessing, encoding and scoring its videos. For example, suppose that the training split
has 1,000 cases of 4 clips each, and that only a tenth of it can be read in time::

    train.max_clips_per_case = 1    clips are dropped first, which leaves a quarter of the work
    train.max_train_cases = 400     cases are dropped next, to get from a quarter to a tenth
"""

import math

from medvid.formatting import counted
from medvid.planning.budget import READING_FRACTIONS, Schedule
from medvid_core.plan import Choice

_MIN_VALIDATION_SAVING = 1 / 3
"""A smaller saving is not worth an incomplete validation."""

_MIN_CASES_PER_CLASS = 4
"""Limits on the data keep at least this many cases for each class, on average."""

_CLIPS_KEY = "train.max_clips_per_case"


def choose_limits(schedule: Schedule, factor: float, min_cases: dict[str, int]) -> dict[str, int]:
    """Return the limits with which reading each split stays within ``factor`` times its fraction of the budget.

    Clips are dropped before cases, since the clips of a video are similar. The split that gives the result (test, or
    validation if there is no test) is always read in full.
    """
    limits = {}
    limited_splits = ("train", "val") if schedule.data.test_fraction else ("train",)
    for split in limited_splits:
        num_cases = schedule.count_cases(split)
        allowed_s = factor * READING_FRACTIONS[split] * schedule.budget_s
        readable_fraction = allowed_s / max(schedule.estimate_reading_s(split), 1e-9)
        sufficient_fraction = 1 if split == "train" else 1 - _MIN_VALIDATION_SAVING
        if not num_cases or readable_fraction >= sufficient_fraction:
            continue
        may_limit_clips = split == "train" and schedule.reads_only_its_clips and _CLIPS_KEY not in schedule.fixed
        if may_limit_clips:
            all_clips = schedule.count_encoded_clips()
            max_clips = max(round(readable_fraction * all_clips), math.ceil(min_cases[split] / num_cases))
            if max_clips < all_clips:
                limits[_CLIPS_KEY] = max_clips
                readable_fraction *= all_clips / schedule.count_encoded_clips(max_clips)
        cases_for_classes = _MIN_CASES_PER_CLASS * len(schedule.data.class_counts)
        max_cases = max(int(readable_fraction * num_cases), min_cases[split], cases_for_classes)
        cases_key = f"train.max_{split}_cases"
        if max_cases < num_cases and cases_key not in schedule.fixed:
            limits[cases_key] = max_cases
    return limits


def describe_limits(schedule: Schedule, limits: dict[str, int]) -> Choice:
    """Return the `Choice` for the result of `choose_limits`."""
    phrases = [
        f"{limits[key]:,} of about {schedule.count_cases(split):,} {name} cases"
        for split, name in (("train", "training"), ("val", "validation"))
        if (key := f"train.max_{split}_cases") in limits
    ]
    if _CLIPS_KEY in limits:
        phrases.append(f"{counted(limits[_CLIPS_KEY], 'clip')} of each training video")
    reason = f"the run reads only {', '.join(phrases)}, to leave time to train. A larger train.minutes reads more"
    return Choice("reading", reason, limits)
