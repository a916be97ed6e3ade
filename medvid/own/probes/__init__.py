"""Probes: run a copy of a network, a loss or a metric on fixed inputs, on the CPU, and yield named results.

``fingerprints/`` stores a summary of these results, and repeats the probes later to detect that the code was edited.
Each probe yields pairs of a name and a value, for example:

    "layout"                        the names and shapes of the parameters, as text
    "evaluation: 8x64x64"           the outputs for a clip of 8 frames of 64 by 64 pixels
    "training: 8x64x64, step 0"     the outputs, gradients and updated buffers in training mode

The argument ``perturbation`` is the relative noise that is added to inputs and weights. It is 0, except in a second
pass, which measures how much the rounding errors of another processor could change each result.

`medvid.own.sketches` reduces the results to a fingerprint. Stored fingerprints depend on the inputs and on the results'
names, so any change to them needs a new ``PROBE_VERSION``.
"""

from medvid.own.probes.common import strip_compiled
from medvid.own.probes.losses import probe_loss
from medvid.own.probes.metrics import probe_metric
from medvid.own.probes.networks import (
    find_training_outputs,
    probe_architecture,
    probe_initial_weights,
    probe_layout,
    probe_trained_network,
    run_training_steps,
)

__all__ = [
    "find_training_outputs",
    "probe_architecture",
    "probe_initial_weights",
    "probe_layout",
    "probe_loss",
    "probe_metric",
    "probe_trained_network",
    "run_training_steps",
    "strip_compiled",
]
