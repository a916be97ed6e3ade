"""Take a video of a run the whole way that prediction takes it, so that nothing is left out of its cost."""

import time
from collections import deque
from dataclasses import replace
from pathlib import Path

import torch

from medvid.cohort.index import index_data
from medvid.evaluation.pointing import pointing_of
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.settings.composition import compose
from medvid.settings.resolved import ResolvedConfig
from medvid.system.open_files import release_files
from medvid.system.private import open_private_folder
from medvid_core.data.cases import Case, drop_masks
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import masks_of


def find_own_case(directory: Path) -> tuple[ResolvedConfig, Case]:
    """Return the settings of a run, and the first case on which it was scored."""
    run = StoredRun(directory)
    composed = compose(registry(), config_file=run / run.CONFIG)
    cases = index_data(composed).cases
    scored = run.splits.get(run.training_record.get("split", "test")) or [cases[0].case_id]
    return composed, next((case for case in cases if case.case_id == scored[0]), cases[0])


class WholeVideo:
    """A call reads, prepares and predicts a run's first scored video, with empty caches.

    A model of masks that is unsure of a video tries it again, turned or padded. These passes depend on the video and on
    how well the model is trained, not on its architecture, so they are left out.

    Attributes:
        frames: of the recording.
        preparing_s: the seconds that preprocessing took in the last call.
    """

    def __init__(self, predictor: Predictor, directory: Path) -> None:
        composed, case = find_own_case(directory)
        pointing = pointing_of(composed.model, composed.config.evaluate)
        self.frames = case.frames
        self.preparing_s = 0.0
        self._cache = composed.config.cache
        self._prompts = pointing.annotated(case, composed.config.evaluate.prompt) if pointing else None
        self._videos = predictor.open([drop_masks(case)], batch_size=composed.config.evaluate.batch_size)

    def __call__(self) -> None:
        """Take the video the whole way, and drop its answers."""
        with open_private_folder(self._cache) as folder:
            windows = replace(self._videos.windows, clips=replace(self._videos.windows.clips, cache=str(folder)))
            videos = replace(self._videos, opened=replace(self._videos.opened, windows=windows))
            began = time.perf_counter()
            (case,) = videos
            self.preparing_s = time.perf_counter() - began
            if masks_of(videos.predictor.info.outputs):
                adaptation = choose_adaptation(videos.predictor.info, case, windows, preview=None)
                deque(videos.predictor.masks(case, windows.with_adaptation(adaptation), self._prompts), maxlen=0)
            videos.predictor.answers(case, windows)
            if windows.device.type == "cuda":  # masks stay there, so that nothing has waited for the last
                torch.cuda.synchronize(windows.device)
            release_files()
