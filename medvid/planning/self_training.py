"""Decide on self-training (``train.unlabelled``), in which a teacher network makes pseudo-labels for unlabelled videos.

An *obstacle* is a reason why a teacher cannot work. A *drawback* is a reason why it is unlikely to help. The first row
that applies decides::

    the user has set train.unlabelled=true                   with a teacher
    there is an obstacle                                     without
    there is a drawback, and no train.unlabelled_data        without
    otherwise                                                with a teacher
"""

from medvid.formatting import counted
from medvid.planning.budget import Schedule
from medvid.planning.rules import is_for_detail
from medvid.settings.resolved import ResolvedConfig
from medvid_core.plan import Choice

_MAX_PATIENTS_FOR_TEACHER = 20
"""From this many labelled patients on, the steps are better spent on their masks than on pseudo-labels."""

_MIN_TEACHER_STEPS = 500
"""In a shorter run, the teacher's first pseudo-labels are poor, and the network learns their errors."""

_TEACHER_EMA_DECAY = 0.99
"""The decay of the teacher's moving average. A network with a frozen encoder is too large to average in every step."""


def choose_unlabelled(schedule: Schedule, patients: int, draft: ResolvedConfig) -> Choice:
    """Decide on ``train.unlabelled``, given the schedule that it would have and the labelled training patients."""
    data = schedule.data
    train = draft.config.train
    videos = counted(data.num_unlabelled_videos, "unlabelled video")
    obstacle = _find_teacher_obstacle(schedule, draft)
    drawback = _find_teacher_drawback(schedule, patients)
    # A drawback is ignored if the user has supplied videos for this purpose (``train.unlabelled_data``).
    is_discouraged = bool(drawback) and not train.unlabelled_data
    if train.unlabelled or not (obstacle or is_discouraged):
        reason = f"a teacher network predicts pseudo-labels for {videos}, and the network is trained on these too"
        may_enable_ema = not (train.ema or "train.ema" in schedule.fixed or schedule.candidate.encoder_cost)
        averaging = {"train.ema": _TEACHER_EMA_DECAY} if may_enable_ema else {}
        return Choice("unlabelled", reason, {"train.unlabelled": True, **averaging})
    counts = f"{counted(data.patients, 'patient')} with labels, and {data.num_unlabelled_patients:,} without"
    remedy = "" if obstacle else ". To use them anyway, set train.unlabelled=true"
    reason = f"{videos} will not be used ({counts}), because {obstacle or drawback}{remedy}"
    return Choice("unlabelled", reason, {"train.unlabelled": False})


def _find_teacher_obstacle(schedule: Schedule, draft: ResolvedConfig) -> str:
    """Return why a teacher cannot work with this network; empty if it can."""
    if schedule.data.is_preprocessed or {*draft.input_spec.streams, *draft.loss.streams} != {"video"}:
        return "this model reads more than the plain frames"
    if schedule.candidate.encoder_cost and not schedule.fixed.get("augment.skip_encoder"):
        return "this network trains on the cached features of a frozen encoder"
    return ""


def _find_teacher_drawback(schedule: Schedule, patients: int) -> str:
    """Return why a teacher is unlikely to be worth the steps that it takes from the labels; empty if it is."""
    if patients >= _MAX_PATIENTS_FOR_TEACHER:
        return f"with {_MAX_PATIENTS_FOR_TEACHER} labelled patients or more, the time is better spent on those"
    if is_for_detail(schedule.candidate):
        return "no gain from them is known for such thin structures"
    if schedule.data.num_unlabelled_videos < schedule.training_videos:
        return "they are fewer than the labelled training videos"
    if schedule.steps < _MIN_TEACHER_STEPS:
        return "the run is too short for the network to predict useful pseudo-labels"
    return ""
