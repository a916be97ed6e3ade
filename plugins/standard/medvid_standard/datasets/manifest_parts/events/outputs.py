"""Turn the marks of all videos into the outputs of a model, and into the labels of frames.

A *mark* is a labelled range of frames. A mark without a name says that its frames are unknown. Its ``kind`` records how
it was written: ``single`` (one frame), ``bout`` (an entry in a complete record of events), ``action`` (a bout with its
own output), ``flag`` (a cell in a column of 0 and 1) or ``instant`` (an event without duration).

`label_frames` decides, for each *tier* (independent layer of annotation):

1. whether unmarked frames are the class ``background`` or unlabelled: by the setting ``dataset.unmarked``, or else from
   the pattern of the marks (`infer_background`);
2. which classes are *states*, which last (task ``frame_classification``), and which are *instants* without duration;
3. whether classes share an output. With a background, classes that happen at once each get a binary output.

For example, separate bouts of walk and run give one output, ``frame_label``, with the classes background, walk and run.
If they overlap, there are two outputs: ``walk`` (background, walk) and ``run`` (background, run).

``model_outputs`` are the frame outputs of the trained model for which the videos are read. In training there are none.
"""

import math
import re
from collections.abc import Collection, Sequence
from dataclasses import replace

from medvid.cohort.new_data import NewData
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.manifest_parts.events.marks import (
    BACKGROUND,
    MAX_SLIP_FRAMES,
    find_gaps,
    join_marks,
    paint_frames,
)
from medvid_standard.datasets.manifest_parts.events.unmarked import (
    MIN_COMPLETE_FRACTION,
    MarkedVideo,
    are_single_frames,
    infer_background,
    is_rest_marked,
)

FRAME_LABEL = "frame_label"
INSTANT = "instant"


def name_output(*words: str) -> str:
    """Return the name of the output for a tier or an action: ("left hand", "grasp") → ``left_hand_grasp``."""
    return re.sub(r"[\s./\\:,]+", "_", " ".join(filter(None, words)))


def label_frames(
    videos: Sequence[MarkedVideo], classes: Sequence[str], unmarked: str, notes: list[Note]
) -> list[OutputSpec]:
    """Fill the ``targets`` of the videos, and return the outputs.

    Args:
        videos: all videos of the data set, including those without marks.
        classes: the class names in order. Some may have no mark.
        unmarked: the setting ``dataset.unmarked``.
        notes: receives a note on how unmarked frames were interpreted.

    Raises:
        DataError: marks contradict each other, or the meaning of unmarked frames cannot be inferred.
        ConfigError: the setting is invalid.
    """
    if unmarked not in ("auto", BACKGROUND, "unknown"):
        raise ConfigError(f"dataset.unmarked={unmarked} must be auto, background or unknown.")
    model_outputs = []
    # When a trained model is applied to new data, the labels must be interpreted as they were in its training.
    if new_data := NewData.get_current():
        unmarked = new_data.inherit("unmarked").get("unmarked", unmarked)
        model_outputs = [output for output in new_data.outputs if output.task in ("frame_classification", "instants")]
    if any(_count_tiers(video) > 1 for video in videos):
        return _label_each_tier(videos, classes, unmarked, model_outputs, notes)
    # The names of the tiers do not matter then, and all marks are treated as one tier.
    return _label_tier(videos, classes, tier="", unmarked=unmarked, model_outputs=model_outputs, notes=notes)


def _count_tiers(video: MarkedVideo) -> int:
    return len({mark.tier for mark in video.marks if mark.name})


def _label_each_tier(
    videos: Sequence[MarkedVideo],
    classes: Sequence[str],
    unmarked: str,
    model_outputs: Sequence[OutputSpec],
    notes: list[Note],
) -> list[OutputSpec]:
    """Label the frames for every tier separately, and return the outputs of all."""
    classes_by_tier: dict[str, set[str]] = {}
    for video in videos:
        for mark in video.marks:
            if mark.name:
                classes_by_tier.setdefault(mark.tier, set()).add(mark.name)
    # The note calls a tier without a name by its classes.
    titles = sorted(tier or join_truncated(sorted(names)) for tier, names in classes_by_tier.items())
    notes.append(f"Each tier is an output: {join_truncated(titles)}. If they are observers or subjects, keep only one.")

    outputs = []
    for tier, names in sorted(classes_by_tier.items()):
        tier_videos = [_select_tier(video, tier) for video in videos]
        tier_classes = [name for name in classes if name in names]
        tier_outputs = [output for output in model_outputs if output.name == name_output(tier)]
        outputs += _label_tier(tier_videos, tier_classes, tier, unmarked, tier_outputs, notes)
    return outputs


def _select_tier(video: MarkedVideo, tier: str) -> MarkedVideo:
    """Return a copy with the marks of one tier. It shares its ``targets`` and ``notes`` with the original video."""
    # Marks with neither tier nor name denote unknown frames, and apply to all tiers.
    marks = [mark for mark in video.marks if mark.tier == tier or not (mark.tier or mark.name)]
    return replace(video, marks=marks)


def _label_tier(
    videos: Sequence[MarkedVideo],
    classes: Sequence[str],
    tier: str,
    unmarked: str,
    model_outputs: Sequence[OutputSpec],
    notes: list[Note],
) -> list[OutputSpec]:
    """Label the frames for one tier, and return its outputs."""
    instant_classes: set[str] = set()
    if unmarked != "unknown":
        instant_classes = {mark.name for video in videos for mark in video.marks if mark.kind == "instant"}
    state_names = {"", *classes} - instant_classes  # "" keeps the marks of unknown frames
    has_background = _decide_background(videos, state_names, unmarked, model_outputs)
    if has_background:
        _join_single_frames(videos)
        instant_classes |= _find_single_frame_classes(videos, classes)
    states = tuple(name for name in classes if name not in instant_classes)
    instants = tuple(name for name in classes if name in instant_classes)

    reusable_outputs = [output for output in model_outputs if has_background and _has_background_class(output)]
    reusable_classes = {name for output in reusable_outputs for name in output.classes}
    if set(classes) <= reusable_classes:
        outputs = reusable_outputs
    else:
        outputs = _make_state_outputs(videos, states, tier, has_background)
        outputs += _make_instant_outputs(videos, instants, tier)
    for output in outputs:
        _fill_targets(videos, output, has_background, unmarked)
    gaps_are_background = has_background or not states  # instants always have a background
    notes += _describe_gaps(videos, outputs, gaps_are_background, unmarked)
    return outputs


def _decide_background(
    videos: Sequence[MarkedVideo], state_names: Collection[str], unmarked: str, model_outputs: Sequence[OutputSpec]
) -> bool:
    """Return whether unmarked frames are background: by the setting, a trained model, or the marks of states."""
    kinds = {mark.kind for video in videos for mark in video.marks}
    if kinds & {"flag", "action"}:  # binary actions always have a background
        return True
    if unmarked != "auto":
        return unmarked == BACKGROUND
    if model_outputs:
        gaps_may_be_background = "bout" in kinds or not is_rest_marked(videos)
        return gaps_may_be_background and all(map(_has_background_class, model_outputs))
    return infer_background(_select_marks(videos, state_names))


def _has_background_class(output: OutputSpec) -> bool:
    return output.classes[0] == BACKGROUND


def _join_single_frames(videos: Sequence[MarkedVideo]) -> None:
    """Join the marks of videos that are labelled frame by frame, in place, so that states do not look like instants."""
    for video in videos:
        if all(mark.kind == "single" for mark in video.marks):
            video.marks = join_marks(video.marks)


def _find_single_frame_classes(videos: Sequence[MarkedVideo], classes: Sequence[str]) -> set[str]:
    """Return the classes that are marked only on single frames, and so are instants.

    There are none if a table of binary columns has many unknown frames, in which an action may have continued.
    """
    marks = [mark for video in videos for mark in video.marks]
    num_unknown_frames = sum(mark.num_frames for mark in marks if mark.kind == "flag" and not mark.name)
    if num_unknown_frames > MAX_SLIP_FRAMES * len(videos):
        return set()
    events = set(classes) - {BACKGROUND}
    return {name for name in events if are_single_frames([mark for mark in marks if mark.name == name])}


def _make_state_outputs(
    videos: Sequence[MarkedVideo], states: tuple[str, ...], tier: str, has_background: bool
) -> list[OutputSpec]:
    output = OutputSpec(name=name_output(tier) or FRAME_LABEL, task="frame_classification", classes=states)
    if has_background:
        return _add_background_class(output, videos, tier)
    return [output] if states else []


def _make_instant_outputs(videos: Sequence[MarkedVideo], instants: tuple[str, ...], tier: str) -> list[OutputSpec]:
    output = OutputSpec(name=name_output(INSTANT, tier), task="instants", classes=instants)
    return _add_background_class(output, videos, output.name)


def _fill_targets(videos: Sequence[MarkedVideo], output: OutputSpec, has_background: bool, unmarked: str) -> None:
    """Store the targets of one output in each video that counts as labelled for it."""
    is_instant = output.task == "instants"
    output_has_background = has_background or is_instant
    for video in videos:
        if is_instant and video.is_blank and unmarked == "auto":
            video.notes.append(Remark("note", "A video without marks is unlabelled for instants."))
        elif video.marks or output_has_background:
            _paint_video(video, output, output_has_background)


def _select_marks(videos: Sequence[MarkedVideo], names: Collection[str]) -> list[MarkedVideo]:
    """Return copies of the videos that have only the marks with these names."""
    return [replace(video, marks=[mark for mark in video.marks if mark.name in names]) for video in videos]


def _add_background_class(output: OutputSpec, videos: Sequence[MarkedVideo], prefix: str) -> list[OutputSpec]:
    """Put the background before the classes of an output. If they overlap, each gets an output of its own."""
    names = [name for name in output.classes if name.lower() != BACKGROUND]
    videos = _select_marks(videos, names)
    has_actions = any(mark.kind == "action" for video in videos for mark in video.marks)
    if has_actions or any(video.list_overlaps() for video in videos):
        return [replace(output, name=name_output(prefix, name), classes=(BACKGROUND, name)) for name in names]
    return [replace(output, classes=(BACKGROUND, *names))] if names else []


def _paint_video(video: MarkedVideo, output: OutputSpec, has_background: bool) -> None:
    """Store a video's per-frame targets for one output: class indices, or NaN for unlabelled frames."""
    if not video.marks:
        video.notes.append(
            "A video without marks is background throughout: if nobody has labelled it, exclude it or write ? as its "
            "frame_labels."
        )
    # The background, class 0, is the default and is not painted, so that its marks cannot conflict with others.
    first_painted = 1 if has_background else 0
    index_by_class = {name: float(index) for index, name in enumerate(output.classes) if index >= first_painted}
    defaults = [0.0 if has_background else math.nan] * video.frames
    for mark in video.marks:
        if not mark.name:
            defaults[mark.first : mark.last + 1] = [math.nan] * mark.num_frames
    video.targets[output.name] = paint_frames(video.marks, index_by_class, defaults, video.location, video.notes)


def _describe_gaps(
    videos: Sequence[MarkedVideo], outputs: Sequence[OutputSpec], has_background: bool, unmarked: str
) -> list[Note]:
    """Return a note on how the unmarked frames were interpreted, if there are any."""
    videos = [video for video in videos if any(output.name in video.targets for output in outputs)]
    num_unmarked = sum(len(gap) for video in videos for gap in find_gaps(video.marks, video.frames))
    prefix = f"{num_unmarked:,} of {sum(video.frames for video in videos):,} frames have no mark, and are"
    num_negligible = 0 if has_background else MAX_SLIP_FRAMES
    if num_unmarked <= num_negligible:
        return []
    if has_background:
        names = join_truncated([output.name for output in outputs])
        line = f"{prefix} background in {names}; if nobody has labelled them, set dataset.unmarked=unknown."
        return [Remark("note", line)]
    line = f"{prefix} unlabelled; if nothing happens in them, set dataset.unmarked=background."
    if unmarked == "auto" and all(map(_ends_early, videos)):
        return [f"{line} The labels of every video end early: were they made at another frame rate?"]
    return [Remark("note", line)]


def _ends_early(video: MarkedVideo) -> bool:
    """Return whether a video's longest gap is at its end, and takes more than a tenth of its frames."""
    longest = max(video.list_gaps(), key=len, default=range(0))
    return longest.stop == video.frames and longest.start < MIN_COMPLETE_FRACTION * video.frames
