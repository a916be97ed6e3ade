"""What the author of a model imports of planning. It imports no torch, so that candidates can be listed quickly."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from medvid.fitting.layers.temporal_stage import LEAST_FRAMES
from medvid_core.plan import Choice
from medvid_core.specs import Candidate, Settings, Weights

if TYPE_CHECKING:
    from medvid.planning.survey import Survey

HANDFUL = 8
"""Fewer patients than this choose a checkpoint by chance, and do not show in which ways anatomy may lie."""

FEW_PATIENTS = 50
"""Fewer training patients than this get more regularisation: mirrored clips, patches, and no large network."""


@dataclass(frozen=True, kw_only=True)
class SpecialCandidate(Candidate):
    """A candidate with rules of its own. A plugin's subclass may add the fields that these rules read.

    Attributes:
        select: a reference to ``(candidates, demand) -> candidates``. It gets all candidates for the data's tasks
            and a `Demand`, and returns those that are in question.
        selected_by: the ``model.…`` keys that ``select`` follows. A user who sets only these still gets a plan.
        schedule: a reference to a subclass of `medvid.planning.budget.Schedule`, which counts its work otherwise.
        downloads: a reference to ``(settings) -> Weights`` or None, for a further file that `Candidate.inspect` uses.
            It is fetched before the plan is made. With a parameter ``lacking``, that function gets the errors of
            failed downloads, by name.
        lr_minutes: its ``optimizer.lr`` suits so many minutes of one core, or more. Less time gets a higher rate.
        needs_gpu: whether it is in question only on a GPU's experimental paths, or to go on training its own model.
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

        If ``select`` leaves it in question, it goes before the others with the same weights.
        """
        return False


@dataclass(frozen=True, kw_only=True)
class Demand:
    """What a network is wanted for; see `SpecialCandidate.select`.

    Attributes:
        data: the survey of the data.
        segments: for classes of frames, ``long`` if they last so long that their frames are taken too far apart to
            show motion, ``short`` for briefer ones, and ``instants`` for those of a single frame; otherwise empty.
        given: the user's own settings.
        weights: the user's weights, if any.
        is_trained: whether these are a whole trained model, which settles the network.
        chooses_weights: false if the user has chosen the weights, random ones included.
    """

    data: Survey
    segments: str
    given: Settings
    weights: Weights | None
    is_trained: bool
    chooses_weights: bool


@dataclass(frozen=True, kw_only=True)
class Outline:
    """The plan for a candidate, before the candidate's own choices; see `Candidate.inspect`.

    Attributes:
        data: the survey of the data.
        patients: the number of training patients.
        settings: all settings by dotted key, with those of the candidate and the user, and with the planned
            ``clip.size``, ``clip.frames``, ``clip.stride`` and ``clip.patch``.
        fixed: the keys that the user, the initial weights or the candidate have set, and that no choice can change.
    """

    data: Survey
    patients: int
    settings: Settings
    fixed: frozenset[str] = frozenset()


def choose_temporal_stage(outline: Outline, is_required: bool = False) -> Iterator[Choice]:
    """Train on single frames and add ``model.temporal_stage``, if the videos and the user's settings allow that."""
    data, settings = outline.data, outline.settings
    is_free = not outline.fixed & {"clip.frames", "model.temporal_stage"} and settings["clip.blend"] == "mean"
    has_videos = data.even and max(data.length, data.video_length) >= LEAST_FRAMES
    if is_required or settings["model.temporal_stage"] or (is_free and has_videos):
        reason = "the network learns from single frames, and a temporal stage then follows each video frame by frame"
        yield Choice("motion", reason, {"model.temporal_stage": True, "clip.frames": 1})
