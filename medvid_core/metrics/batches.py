"""The clips of a batch with a model's predictions, as metrics need them in one's own loop."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from medvid_core.arrays import Floats
from medvid_core.cases import Case, Sample
from medvid_core.contract import handmade
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class PredictedClip:
    """One clip on the CPU: its ``sample``, and by output the probabilities or numbers ``predicted`` for it."""

    sample: Sample
    predicted: Mapping[str, Tensor]

    @property
    def case(self) -> Case:
        """The clip as a case of which only the names are known."""
        name: str = self.sample.get("case_id", "")
        return Case(case_id=name, group_id=self.sample.get("group_id", name), frames=1, streams={})

    def spacing(self, of_source: bool = False) -> tuple[float, float] | None:
        """Return mm per pixel (row, column) of the clip, or of its recording; None where unknown."""
        if "spacing" not in self.sample or self.sample["spacing"].isnan().any():
            return None
        across, down, _ = (1, 1, 1) if of_source else self.sample["affine"].diagonal().tolist()
        return float(self.sample["spacing"][0]) / down, float(self.sample["spacing"][1]) / across

    def answer(self, output: OutputSpec) -> Floats:
        """Return a prediction as `ScoredCase.predicted` holds it."""
        return self._in_recording(output, self.predicted[output.name])

    def truth(self, outputs: Sequence[OutputSpec]) -> tuple[dict[str, Floats], dict[str, Floats]]:
        """Return what is known of the clip and of its frames, as `ScoredCase.true` and ``true_frames`` hold it."""
        sample, of_clip, of_frames = self.sample, {}, {}
        for output in outputs:
            name, task = output.name, task_of(output)
            targets = sample["targets"] if task.belongs_to == "clip" else sample.get("targets", {})
            if name in targets and sample["targets_present"][name].all():
                of_clip[name] = targets[name].double().numpy().reshape((-1,) if task.several else ())
            if name in sample.get("frame_targets", {}) and (known := sample["frame_targets_present"][name]).any():
                values = sample["frame_targets"][name].float().masked_fill(~known, math.nan)
                of_frames[name] = self._in_recording(output, values)
        return of_clip, of_frames

    def _in_recording(self, output: OutputSpec, values: Tensor) -> Floats:
        """Leave out padding frames, and bring positions to pixels of the recording."""
        task = task_of(output)
        if task.belongs_to == "frame" and "frame_real" in self.sample:
            values = values[self.sample["frame_real"]]
        return task.to_recording(values, self.sample).double().numpy()


def clips_of(specs: Sequence[OutputSpec], outputs: Mapping[str, Tensor], batch: Any) -> Iterator[PredictedClip]:
    """Yield each clip of a batch with its part of the model's raw ``outputs``, activated."""
    predicted = {spec.name: task_of(spec).activate(outputs[spec.name].detach().float()).cpu() for spec in specs}
    entries = dict(batch)
    if any(task_of(spec).belongs_to == "pixel" for spec in specs):  # a batch made by hand may only imply these
        entries |= {name: batch[name] for name in ("mask", "frame_real", "mask_labelled")}
    entries |= {f"{name}_present": batch[f"{name}_present"] for name in ("targets", "frame_targets") if name in batch}
    for number in range(len(predicted[specs[0].name])):
        yield PredictedClip(handmade(_of_clip(entries, number)), _of_clip(predicted, number))


def _of_clip(value: Any, number: int) -> Any:
    import torch

    if isinstance(value, Mapping):
        return {name: _of_clip(item, number) for name, item in value.items()}
    if isinstance(value, torch.Tensor) and value.ndim:
        return value[number].detach().cpu()
    return value[number] if isinstance(value, list | tuple) and value else value
