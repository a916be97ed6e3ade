"""The probe of a metric: its values for fixed synthetic predictions.

The named results are stored in a fingerprint, to detect later edits to the code. So any change to the inputs or the
names needs a new ``PROBE_VERSION``. ``perturbation`` is the relative noise that simulates another processor's rounding.
"""

import math
from contextlib import suppress

import torch

from medvid.own.probe_inputs import make_edge_cases, make_examples
from medvid.own.probes.common import (
    SCORED_CLIP,
    count_scored_clips,
)
from medvid.own.sketches import ProbeResults, perturb
from medvid.own.stored_fingerprints import VALUES
from medvid_core.contract import call_reference
from medvid_core.specs import MetricSpec, OutputSpec


def probe_metric(spec: MetricSpec, outputs: tuple[OutputSpec, ...], perturbation: float) -> ProbeResults:
    """Yield the columns of a metric, with their values."""
    scored_outputs = tuple(output for output in outputs if output.task in spec.tasks)
    metric = call_reference(spec.build, "outputs", scored_outputs)
    metric.name = spec.name
    num_clips = count_scored_clips(scored_outputs)
    examples = [
        *make_examples(num_clips, SCORED_CLIP, scored_outputs),
        *make_edge_cases(num_clips, SCORED_CLIP, scored_outputs),
    ]
    for index, (predictions, batch) in enumerate(examples):
        with suppress(Exception):  # a metric may reject labels of only one class
            summary = metric({name: perturb(values, perturbation) for name, values in predictions.items()}, batch)
            finite_values = {column: value for column, value in summary.items() if math.isfinite(value)}
            yield f"{VALUES}: columns, example {index}", repr(sorted(finite_values))
            for column, value in finite_values.items():
                yield f"{VALUES}: {column}, example {index}", torch.tensor(value)
