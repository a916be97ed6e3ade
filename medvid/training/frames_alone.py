"""Score the trained model with each frame shown alone, to see whether it relies on other frames."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from medvid_core.data.cases import Case
from medvid_core.errors import MedvidError
from medvid_core.evaluation.scoring import CaseRow, score_cases, without_further_metrics
from medvid_core.inference.windows import get_temporal_stage
from medvid_core.training.session import Session

FRAMES_PER_VIDEO = 8
"""An answer for a whole video is the mean over this many frames, evenly spread."""


def score_frames_alone(session: Session, cases: Sequence[Case]) -> list[CaseRow]:
    """Return the rows of as many cases as ``evaluate.frames_alone`` asks for. All processes call it together."""
    scorer, most = without_further_metrics(session.scorer, session.config.metrics), session.config.evaluate.frames_alone
    clip = scorer.clips.config
    sees_other_frames = clip.frames > 1 or get_temporal_stage(session.network, scorer.windows) is not None
    if not most or not sees_other_frames or scorer.pointing or session.reported_split == "train":
        return []
    # With `blend=centre`, every frame has its own window, and nothing is carried from one to the next.
    alone = replace(clip, frames=1, overlap=0, blend="centre", windows=FRAMES_PER_VIDEO)
    scorer = replace(
        scorer,
        clips=replace(scorer.clips, config=alone),
        settings=replace(scorer.settings, batch_size=scorer.settings.batch_size * min(clip.frames, FRAMES_PER_VIDEO)),
    )
    count = min(most, len(cases))
    chosen = [cases[number * len(cases) // count] for number in range(count)]
    try:
        with session.stop.waiting():
            return score_cases(
                session.network, chosen, scorer, session.accelerator, lambda own: session.progress.track(own, "alone")
            )
    except (MedvidError, RuntimeError) as error:  # not every network takes a single frame
        if session.accelerator.num_processes > 1:  # the others may still be scoring, and would wait
            raise
        session.note(f"the model could not be scored with each frame alone: {error}")
        return []
