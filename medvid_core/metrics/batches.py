"""Split a batch and a model's outputs into single clips, for metrics that are called from a custom loop.

Metrics are written for whole cases. If a user calls ``metric(outputs, batch)`` instead, each clip of the batch is
treated as a case. `PredictedClip` converts its tensors to the form that a metric gets in medvid's own evaluation.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from medvid_core.arrays import Floats
from medvid_core.cases import Case, Sample
from medvid_core.contract import wrap_user_batch
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class PredictedClip:
    """One clip of a batch, on the CPU: its ``sample``, and the activated outputs that were ``predicted`` for it."""

    sample: Sample
    predicted: Mapping[str, Tensor]

    @property
    def case(self) -> Case:
        """A minimal case for the clip, with only its case and patient ids."""
        name: str = self.sample.get("case_id", "")
        return Case(case_id=name, group_id=self.sample.get("group_id", name), frames=1, streams={})

    def compute_spacing(self, of_source: bool = False) -> tuple[float, float] | None:
        """Return mm per pixel (row, column) of the clip, or of its recording; None where unknown."""
        if "spacing" not in self.sample or self.sample["spacing"].isnan().any():
            return None
        # The affine's diagonal holds the factors by which the recording was resized to the clip.
        scale_x, scale_y, _ = (1, 1, 1) if of_source else self.sample["affine"].diagonal().tolist()
        return float(self.sample["spacing"][0]) / scale_y, float(self.sample["spacing"][1]) / scale_x

    def get_prediction(self, output: OutputSpec) -> Floats:
        """Return a prediction as `ScoredCase.predicted` holds it."""
        return self._to_recording(output, self.predicted[output.name])

    def collect_ground_truth(self, outputs: Sequence[OutputSpec]) -> tuple[dict[str, Floats], dict[str, Floats]]:
        """Return the targets of the clip and of its frames, as `ScoredCase.true` and ``true_frames`` hold them."""
        sample = self.sample
        clip_targets = {}
        frame_targets = {}
        for output in outputs:
            name = output.name
            task = task_of(output)
            # A task that labels whole clips needs `targets`, so let a user's batch without them raise its error.
            targets = sample["targets"] if task.belongs_to == "clip" else sample.get("targets", {})
            if name in targets and sample["targets_present"][name].all():
                clip_targets[name] = targets[name].double().numpy().reshape((-1,) if task.several else ())
            if name in sample.get("frame_targets", {}):
                is_present = sample["frame_targets_present"][name]
                if is_present.any():
                    values = sample["frame_targets"][name].float().masked_fill(~is_present, math.nan)
                    frame_targets[name] = self._to_recording(output, values)
        return clip_targets, frame_targets

    def _to_recording(self, output: OutputSpec, values: Tensor) -> Floats:
        """Drop the padding frames, and map positions to the pixels of the recording."""
        task = task_of(output)
        if task.belongs_to == "frame" and "frame_real" in self.sample:
            values = values[self.sample["frame_real"]]
        return task.to_recording(values, self.sample).double().numpy()


def split_into_clips(specs: Sequence[OutputSpec], outputs: Mapping[str, Tensor], batch: Any) -> Iterator[PredictedClip]:
    """Yield each clip of a batch with its slice of the model's raw ``outputs``, after the task's activation."""
    predicted = {spec.name: task_of(spec).activate(outputs[spec.name].detach().float()).cpu() for spec in specs}
    entries = dict(batch)
    # Read these keys explicitly: a user's batch may lack them, and then supplies defaults (see `wrap_user_batch`).
    if any(task_of(spec).belongs_to == "pixel" for spec in specs):
        entries |= {name: batch[name] for name in ("mask", "frame_real", "mask_labelled")}
    entries |= {f"{name}_present": batch[f"{name}_present"] for name in ("targets", "frame_targets") if name in batch}
    for index in range(len(predicted[specs[0].name])):
        yield PredictedClip(wrap_user_batch(_select_clip(entries, index)), _select_clip(predicted, index))


def _select_clip(value: Any, index: int) -> Any:
    import torch

    if isinstance(value, Mapping):
        return {name: _select_clip(item, index) for name, item in value.items()}
    if isinstance(value, torch.Tensor) and value.ndim:
        return value[index].detach().cpu()
    return value[index] if isinstance(value, list | tuple) and value else value
