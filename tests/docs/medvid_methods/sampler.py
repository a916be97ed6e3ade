"""Fills the first place of each batch with frames from all over a video. All randomness derives from the step."""

import random

from medvid_core.data import ChosenClip
from medvid_core.training import TrainingMethod


class DistantFrames(TrainingMethod):
    def __init__(self, session):
        self.cases, self.config = session.training_cases, session.config

    def choose_clips(self, step):
        chance = random.Random(f"{self.config.seed} {step}")
        case = chance.choice(self.cases)
        frames = chance.choices(range(case.frames), k=self.config.clip.frames)
        return {0: ChosenClip(case, tuple(sorted(frames)))}
