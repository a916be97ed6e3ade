"""Run a network over the windows of a video, and turn its raw outputs into answers."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from torch import Tensor, nn

from medvid_core.data.cases import Case, Sample
from medvid_core.inference.cutting import Chunk, Keep, PlainWindows, WindowBatch
from medvid_core.models.build import describe
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

CONFIDENCE = ":confidence"
"""After the name of an output of frames: what `Task.estimate_confidence` says about its values."""


INTERVAL = ":interval"
"""After the name of a forecast: the two ends of its 90 % interval."""


Values = dict[str, Tensor]


class Answers(nn.Module):
    """A baseline that answers from what is known about a case, without looking at any frame."""

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return what it predicts, in the shapes of `ScoredCase.predicted`."""
        raise NotImplementedError


def run_windows(
    model: nn.Module, case: Case, windows: PlainWindows, keep: Keep, chunks: Iterable[Chunk] | None = None
) -> Iterator[WindowBatch]:
    """Run the model over the windows of a case; yield on its device what ``keep`` makes of its outputs."""
    following = [*windows.starts(case.frames), case.frames]
    done = 0
    for starts, samples in chunks or replace(windows, clips=windows.clips.adapt_to(model)).batches(case):
        video, outputs = windows.run(model, samples, keep)
        done += len(starts)
        yield WindowBatch(starts, samples, outputs, following[done], video)


def activate_outputs(model: nn.Module, outputs: Sequence[OutputSpec], raw: Mapping[str, Tensor]) -> Values:
    """Return the answers other than masks for a batch, with any interval and confidence."""
    found = {name: raw[name] for output in outputs if (name := output.name + INTERVAL) in raw}
    for output in outputs:
        task = task_of(output).adapt_to(describe(model)) if hasattr(model, "medvid") else task_of(output)
        found[output.name] = task.activate(raw[output.name].float())
        if (confidence := task.estimate_confidence(raw[output.name].float())) is not None:
            found[output.name + CONFIDENCE] = confidence
    return found


def activate_masks(output: OutputSpec, windows: PlainWindows, raw: Mapping[str, Tensor]) -> Values:
    """Return the class probabilities of those frames of the windows that count."""
    return {output.name: task_of(output).activate(raw[output.name][:, windows.counted].float())}


def take_window(outputs: Sequence[OutputSpec], values: Mapping[str, Tensor], place: int, sample: Sample) -> Values:
    """Return one window's values, in the pixels of the recording, and any confidence."""
    found = {each.name: task_of(each).to_recording(values[each.name][place], sample) for each in outputs}
    confidences = [name + CONFIDENCE for name in found]
    return found | {name: values[name][place] for name in confidences if name in values}
