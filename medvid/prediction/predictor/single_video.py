"""What ``predictor(frames)`` does: predict for one video, given as a path or as frames, and keep all in memory.

It takes the same steps as the command ``predict``. Frames in memory are first wrapped as a `Case`, medvid's record of a
video, and a list of prompts is written to a temporary file, so that both are validated like a user's files.
"""

import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from torch import nn

from medvid.own.network import set_to_evaluation
from medvid.prediction.arrays import Frames, PromptInput, as_case, override_fps_and_spacing, read_prompt_input
from medvid.prediction.outcome import Prediction
from medvid.prediction.predictor.opened import Videos
from medvid.prediction.prompts import Prompts
from medvid.prediction.studies import (
    note_unreadable_clips,
)
from medvid.settings.parsing import GivenSettings
from medvid.system.devices import create_local_accelerator
from medvid.system.open_files import release_files
from medvid.system.private import open_private_folder
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import make_remarks

if TYPE_CHECKING:
    from medvid.prediction.predictor import Predictor


def predict_single_video(
    predictor: Predictor,
    frames: Frames | os.PathLike[str] | str,
    *,
    fps: float | None,
    spacing: float | Sequence[float] | None,
    prompts: PromptInput | None,
    overlap: int,
    mask_probabilities: bool,
    cache: Path | str,
    settings: GivenSettings,
) -> Prediction:
    """Return the prediction for one video or study. `Predictor.__call__` describes the arguments."""
    if isinstance(frames, str) and not frames:  # an empty path would be taken as the current folder
        raise DataError("The path is empty. Give frames, or the path of a video.")
    # In a multi-process job, this process predicts its video alone, without sharing work with the others.
    if predictor.accelerator.num_processes != 1:
        predictor = replace(predictor, accelerator=create_local_accelerator(predictor.device))

    with ExitStack() as stack:
        stack.enter_context(_use_evaluation_mode(predictor.model))
        temporary_folder = stack.enter_context(open_private_folder(cache))
        stack.callback(release_files)

        source: os.PathLike[str] | str | list[Case]
        if isinstance(frames, os.PathLike | str):
            source = frames
        else:
            source = [stack.enter_context(as_case(frames, by_content=bool(cache)))]
        videos = predictor.open(source, settings=settings, overlap=overlap, cache=cache or temporary_folder / "cache")
        videos = _override_headers(videos, fps, spacing).by_study()
        _require_single_video(videos, frames)

        prompts_by_case: Mapping[str, Prompts] = {}
        if prompts is not None:
            prompts_by_case = read_prompt_input(prompts, temporary_folder / "prompts.json", videos.read_prompts)
        (case,) = videos  # iterating runs the model's preprocessor
        case_prompts = prompts_by_case.get(case.case_id)
        prediction = videos.predictor.predict(case, videos.windows, case_prompts, mask_probabilities=mask_probabilities)
    return _prepend_input_notes(prediction, videos, case, case_prompts)


@contextmanager
def _use_evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Temporarily set evaluation mode, as the user may have trained further. Warn if that switches dropout off."""
    dropout = [layer for layer in model.modules() if isinstance(layer, nn.modules.dropout._DropoutNd)]
    active_dropout = [layer for layer in dropout if layer.training and layer.p > 0]
    with set_to_evaluation(model, keeps_dropout=True):
        if not all(layer.training for layer in active_dropout):
            warnings.warn(
                "The model, or a block of it, is in training mode, so it predicts in evaluation mode, without dropout. "
                "For Monte Carlo dropout, call model.eval(), and then .train() on each dropout layer.",
                stacklevel=6,  # the line that called the predictor
            )
        yield


def _override_headers(videos: Videos, fps: float | None, spacing: float | Sequence[float] | None) -> Videos:
    """Return the videos with the caller's frame rate and pixel spacing, in place of those from the file headers."""
    named_cases = [(override_fps_and_spacing(case, fps, spacing), name) for case, name in videos.listing.cases]
    return Videos(videos.predictor, replace(videos.listing, cases=named_cases))


def _require_single_video(videos: Videos, source: object) -> None:
    """Require that ``source`` holds no more than one video or study, whether it is readable or not."""
    num_videos = len(videos.found) + len(videos.listing.errors)
    if num_videos > 1:
        raise DataError(f"{source} holds {num_videos} videos. Name one, or use medvid.predict for all of them.")


def _prepend_input_notes(prediction: Prediction, videos: Videos, case: Case, prompts: Prompts | None) -> Prediction:
    """Return a prediction whose notes begin with those on its input."""
    prompt_notes = prompts.notes if prompts else ()
    input_notes = (*videos.notes, *map(str, case.notes), *prompt_notes, *note_unreadable_clips(case, prediction.scored))
    ordered_notes = (*input_notes, *prediction.notes)  # `add_remarks` alone would put them last
    return replace(prediction.add_remarks(make_remarks("note", input_notes)), notes=ordered_notes)
