"""Measure how much time and memory a run would need, so that its size can be planned before it starts.

With ``preset=auto``, `medvid.planning` chooses the network, the batch size and the number of steps to fit a time
budget. It gets its measurements from `benchmark_run`, which builds a temporary session on a few real videos, and
returns these costs, in the order in which they are measured:

    preparing_s            preprocessing a frame
    reading_s              decoding a window of a video
    encoding_s             a frozen encoder's pass over a frame
    loading_s              loading a training clip
    weights_gb, clip_gb    the fixed memory of training, and the memory per clip
    training_s             a training step, per clip
    overhead_s             the part of a micro-batch's time that does not grow with its size (GPU only)
    compiling_s            the extra time of the first steps
    forward_s              the forward pass of a window
    scoring_s, testing_s   validation and testing, per frame (GPU only)

A cost that does not apply is absent. ``encoding_bf16_s`` and ``training_bf16_s`` are the same times in bfloat16.

A benchmark leaves no trace: the network has random weights, all caches are temporary, and every random generator is
restored afterwards.

- ``costs.py``: `benchmark_run`, which measures the costs in this order
- ``input_costs.py``, ``step_costs.py``, ``scoring_costs.py``: the measurements
- ``trial_session.py``: the temporary session
- ``trial_step.py``: the training step that is measured
- ``timing.py``: the timer, and the lockstep of several processes
"""

from medvid.training.benchmark.costs import benchmark_run
from medvid.training.benchmark.trial_step import TrialStep

__all__ = ["TrialStep", "benchmark_run"]
