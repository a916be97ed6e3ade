"""Run a network over the windows of a video, and apply each task's activation to its raw outputs.

`run_windows` is the loop. Its argument ``keep`` is usually `activate_masks` or `activate_outputs`, which turn logits
into probabilities and drop the outputs that are not needed. `medvid_core.inference.blending` combines the results.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from torch import Tensor, nn

from medvid_core.data.cases import Case, Sample
from medvid_core.inference.sliding_windows import Chunk, OutputSelector, SlidingWindows, WindowBatch
from medvid_core.models.build import get_model_info
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

CONFIDENCE_SUFFIX = ":confidence"
"""Suffix of a frame-level output's name for the result of `Task.estimate_confidence`."""

INTERVAL_SUFFIX = ":interval"
"""Suffix of a forecast's name for the two ends of its 90% prediction interval."""

Values = dict[str, Tensor]
"""Predictions, by the name of their output."""


class Answers(nn.Module):
    """A baseline that predicts from the metadata of a case alone, without reading any frame."""

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return what it predicts, in the shapes of `ScoredCase.predicted`."""
        raise NotImplementedError


def run_windows(
    model: nn.Module, case: Case, windows: SlidingWindows, keep: OutputSelector, chunks: Iterable[Chunk] | None = None
) -> Iterator[WindowBatch]:
    """Run the model over the windows of a case, and yield each batch with the outputs that ``keep`` selects.

    ``chunks`` may supply windows that are already read. The outputs stay on the model's device.
    """
    # After n windows, boundaries[n] is the start of the next one, or the end of the video.
    boundaries = [*windows.starts(case.frames), case.frames]
    if not chunks:
        chunks = replace(windows, clips=windows.clips.adapt_to(model)).batches(case)
    num_finished = 0
    for starts, samples in chunks:
        video, outputs = windows.run(model, samples, keep)
        num_finished += len(starts)
        yield WindowBatch(starts, samples, outputs, boundaries[num_finished], video)


def activate_outputs(model: nn.Module, outputs: Sequence[OutputSpec], raw: Mapping[str, Tensor]) -> Values:
    """Return a batch's predictions other than masks, with their intervals and confidences if they have any."""
    interval_names = [output.name + INTERVAL_SUFFIX for output in outputs]
    predictions = {name: raw[name] for name in interval_names if name in raw}
    for output in outputs:
        task = task_of(output)
        if hasattr(model, "medvid"):
            task = task.adapt_to(get_model_info(model))
        predictions[output.name] = task.activate(raw[output.name].float())
        confidence = task.estimate_confidence(raw[output.name].float())
        if confidence is not None:
            predictions[output.name + CONFIDENCE_SUFFIX] = confidence
    return predictions


def activate_masks(output: OutputSpec, windows: SlidingWindows, raw: Mapping[str, Tensor]) -> Values:
    """Return the class probabilities of those frames of the windows that have a blending weight."""
    return {output.name: task_of(output).activate(raw[output.name][:, windows.weighted_frames].float())}


def select_window(outputs: Sequence[OutputSpec], values: Mapping[str, Tensor], index: int, sample: Sample) -> Values:
    """Return the predictions of one window in a batch, in the pixels of the recording, with any confidences."""
    predictions = {output.name: task_of(output).to_recording(values[output.name][index], sample) for output in outputs}
    confidence_names = [name + CONFIDENCE_SUFFIX for name in predictions]
    return predictions | {name: values[name][index] for name in confidence_names if name in values}
