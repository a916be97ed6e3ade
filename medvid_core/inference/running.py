"""Run a network over the windows of a video, and turn its raw outputs into answers."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from medvid_core.contract import describe_batch_on_error
from medvid_core.data.batches import collate, select_clips, to_device
from medvid_core.data.cases import Batch, Case, Sample
from medvid_core.errors import is_out_of_memory
from medvid_core.inference.cutting import Chunk, PlainWindows, WindowBatch
from medvid_core.models.build import describe
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

CONFIDENCE = ":confidence"
"""After the name of an output of frames: what `Task.estimate_confidence` says about its values."""


INTERVAL = ":interval"
"""After the name of a forecast: the two ends of its 90 % interval."""


Values = dict[str, Tensor]

_Keep = Callable[[Mapping[str, Tensor]], Mapping[str, Tensor]]


class Answers(nn.Module):
    """A baseline that answers from what is known about a case, without looking at any frame."""

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return what it predicts, in the shapes of `ScoredCase.predicted`."""
        raise NotImplementedError


def run_windows(
    model: nn.Module,
    case: Case,
    windows: PlainWindows,
    keep: _Keep,
    chunks: Iterable[Chunk] | None = None,
) -> Iterator[WindowBatch]:
    """Run the model over the windows of a case; yield on the CPU what ``keep`` makes of its outputs.

    A GPU is given the next batch before the caller gets one, so that it computes while the caller does.
    """
    starts = windows.starts(case.frames)
    done, running = 0, list[WindowBatch]()
    for chunk, samples in chunks or replace(windows, clips=windows.clips.adapt_to(model)).batches(case):
        stacked = collate(samples)
        finished = [move_to_host(each) for each in running]
        kept = _run_within_memory(model, stacked, windows, keep)
        done += len(chunk)
        running = [WindowBatch(chunk, samples, kept, starts[done] if done < len(starts) else case.frames)]
        del stacked, kept
        if windows.device.type == "cpu":
            finished, running = running, []
        yield from finished
    yield from map(move_to_host, running)


def _run_within_memory(model: nn.Module, batch: Batch, windows: PlainWindows, keep: _Keep) -> Mapping[str, Tensor]:
    """Return what ``keep`` makes of the model's outputs. If the GPU's memory runs out, compute each half in turn."""
    try:
        return keep(_run_model(model, to_device(batch, windows.device), windows))
    except RuntimeError as error:
        if not is_out_of_memory(error) or (half := len(batch["case_id"]) // 2) == 0:
            raise
    halves = select_clips(batch, slice(half)), select_clips(batch, slice(half, None))
    first, second = (_run_within_memory(model, each, windows, keep) for each in halves)
    return {name: torch.cat([first[name].cpu(), second[name].cpu()]) for name in first}


def _run_model(model: nn.Module, batch: Batch, windows: PlainWindows) -> Any:
    with torch.inference_mode(), describe_batch_on_error(batch):
        return windows.run_network(model, batch)


def move_to_host(batch: WindowBatch) -> WindowBatch:
    """Return the batch with its outputs on the CPU."""
    return replace(batch, outputs={name: value.cpu() for name, value in batch.outputs.items()})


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
