"""The end-to-end workload for measuring cost: decoding, preprocessing and predicting one video."""

import time
from collections import deque
from dataclasses import replace
from pathlib import Path

import torch

from medvid.cohort.index import index_data
from medvid.evaluation.prompting import load_prompt_module
from medvid.prediction.predictor import Predictor
from medvid.prediction.stages.adapting import choose_adaptation
from medvid.settings.composition import resolve_config
from medvid.settings.resolved import ResolvedConfig
from medvid.system.open_files import release_files
from medvid.system.private import open_private_folder
from medvid_core.data.cases import Case, drop_masks
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import find_mask_output


def load_first_test_case(directory: Path) -> tuple[ResolvedConfig, Case]:
    """Return the resolved config of a run and its first test case, or else the first case of its data set."""
    run = StoredRun(directory)
    resolved = resolve_config(registry(), config_file=run / run.CONFIG)
    cases = index_data(resolved).cases
    test_ids = run.splits.get(run.training_record.get("split", "test")) or [cases[0].case_id]
    return resolved, next((case for case in cases if case.case_id == test_ids[0]), cases[0])


class VideoBenchmark:
    """A callable that decodes, preprocesses and predicts a run's first test video, with empty caches.

    In normal prediction, a segmentation model with low confidence tries the video again, rotated or padded. These
    extra passes depend on the video and on the training, not on the architecture, so they are excluded here.

    Attributes:
        frames: the number of frames in the video.
        preparing_s: the seconds that preprocessing took in the last call.
    """

    def __init__(self, predictor: Predictor, directory: Path) -> None:
        resolved, case = load_first_test_case(directory)
        prompt_module = load_prompt_module(resolved.model, resolved.config.evaluate)
        self.frames = case.frames
        self.preparing_s = 0.0
        self._cache = resolved.config.cache
        self._prompts = prompt_module.annotated(case, resolved.config.evaluate.prompt) if prompt_module else None
        self._videos = predictor.open([drop_masks(case)], batch_size=resolved.config.evaluate.batch_size)

    def __call__(self) -> None:
        """Run the whole prediction pipeline once, and discard the predictions."""
        with open_private_folder(self._cache) as folder:
            windows = replace(self._videos.windows, clips=replace(self._videos.windows.clips, cache=str(folder)))
            videos = replace(self._videos, listing=replace(self._videos.listing, windows=windows))
            start_time = time.perf_counter()
            (case,) = videos
            self.preparing_s = time.perf_counter() - start_time
            if find_mask_output(videos.predictor.info.outputs):
                adaptation = choose_adaptation(videos.predictor.info, case, windows, preview=None)
                deque(videos.predictor.masks(case, windows.with_adaptation(adaptation), self._prompts), maxlen=0)
            videos.predictor.answers(case, windows)
            if windows.device.type == "cuda":  # the masks stay on the GPU, so nothing has waited for the last kernel
                torch.cuda.synchronize(windows.device)
            release_files()
