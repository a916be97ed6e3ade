"""The planning API for authors of models. It imports no torch, so that candidates can be listed quickly."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from medvid.fitting.layers.temporal_stage import MIN_VIDEO_FRAMES
from medvid_core.plan import Choice
from medvid_core.specs import Candidate, Settings, Weights

if TYPE_CHECKING:
    from medvid.planning.dataset_statistics import DatasetStatistics

MIN_VALIDATION_PATIENTS = 8
"""Fewer patients than this select a checkpoint only by chance, and do not show how the anatomy may be oriented."""

FEW_PATIENTS = 50
"""Fewer training patients than this get more regularisation: mirrored clips, patches, and no large network."""


@dataclass(frozen=True, kw_only=True)
class SpecialCandidate(Candidate):
    """A candidate with custom planning rules. A plugin's subclass may add the fields that these rules read.

    Attributes:
        select: a reference to a function ``(candidates, demand) -> candidates``. It gets all candidates for the data's
            tasks and a `Demand`, and returns those that are eligible.
        selected_by: the ``model.…`` keys that ``select`` takes into account. A user who sets only these still gets a
            plan.
        schedule: a reference to a subclass of `medvid.planning.budget.Schedule` with a custom cost model.
        downloads: a reference to ``(settings) -> Weights`` or None, for a further file that `Candidate.inspect` uses.
            It is downloaded before the plan is made. If that function has a parameter ``lacking``, it gets the errors
            of failed downloads, by name.
        lr_minutes: the budget, in minutes of one core, from which its ``optimizer.lr`` is suitable. A shorter budget
            gets a higher rate.
        needs_gpu: whether it is eligible only on a GPU with the experimental paths enabled, or to continue training
            its own model.
    """

    select: str = ""
    selected_by: tuple[str, ...] = ()
    schedule: str = ""
    downloads: str = ""
    lr_minutes: float = 0.0
    needs_gpu: bool = False

    @property
    def is_specialised(self) -> bool:
        """Whether it is made for one kind of data, with a recipe and a frame size that suit nothing else.

        If ``select`` keeps it, it is preferred to the other candidates with the same weights.
        """
        return False


@dataclass(frozen=True, kw_only=True)
class Demand:
    """The requirements by which candidates are selected; see `SpecialCandidate.select`.

    Attributes:
        data: the statistics of the data set.
        segments: the duration of the labelled segments, for per-frame classes: ``long`` if frames are sampled too far
            apart to show motion, ``short`` for briefer ones, and ``instants`` for single frames. Otherwise empty.
        given: the settings that the user has given.
        weights: the user's weights, if any.
        is_trained: whether these are a complete trained model, which determines the network.
        chooses_weights: False if the user has chosen the weights, including random ones.
    """

    data: DatasetStatistics
    segments: str
    given: Settings
    weights: Weights | None
    is_trained: bool
    chooses_weights: bool


@dataclass(frozen=True, kw_only=True)
class Outline:
    """The draft plan for a candidate, before the candidate's own choices; see `Candidate.inspect`.

    Attributes:
        data: the statistics of the data set.
        patients: the number of training patients.
        settings: all settings by dotted key, with those of the candidate and the user, and with the planned
            ``clip.size``, ``clip.frames``, ``clip.stride`` and ``clip.patch``.
        fixed: the keys that the user, the initial weights or the candidate have set, and that no choice can change.
    """

    data: DatasetStatistics
    patients: int
    settings: Settings
    fixed: frozenset[str] = frozenset()


def choose_temporal_stage(outline: Outline, is_required: bool = False) -> Iterator[Choice]:
    """Train on single frames and add temporal refinement (``model.temporal_stage``), if videos and settings allow."""
    data = outline.data
    settings = outline.settings
    is_free = not outline.fixed & {"clip.frames", "model.temporal_stage"} and settings["clip.blend"] == "mean"
    has_videos = data.is_evenly_spaced and max(data.length, data.video_length) >= MIN_VIDEO_FRAMES
    if is_required or settings["model.temporal_stage"] or (is_free and has_videos):
        reason = "the network is trained on single frames, and a temporal stage then refines its masks frame by frame"
        yield Choice("motion", reason, {"model.temporal_stage": True, "clip.frames": 1})
