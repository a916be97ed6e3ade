"""The record of a model's inference cost: parameters, operations, time, memory and energy. `measure_cost` fills it.

The main figure is the end-to-end cost of a whole video, from its file to the predictions (`VideoCost`). The network
alone is measured too, on one clip that is already in memory.
"""

import math
from dataclasses import dataclass

from medvid.experiments.compare.energy import Energy

_MAX_IDLE_LOAD = 0.5
"""A machine with a higher load average counts as busy."""


@dataclass(frozen=True)
class PeakMemory:
    """The peak memory of tensors, weights included, in MiB. Libraries and decoders of video are not counted.

    Attributes:
        model_and_clip: while the network computes one clip.
        whole_video: while a whole video is read, prepared and predicted.
    """

    model_and_clip: float
    whole_video: float


@dataclass(frozen=True)
class SpikingEnergyEstimate:
    """The energy of a clip on neuromorphic hardware, estimated from counts of operations. It is not a measurement.

    `medvid.experiments.compare.operations.ENERGY_CAVEAT` must be shown with it.

    Attributes:
        macs: multiply-accumulate operations for one clip.
        acs: additions caused by spikes.
        spike_rates: for each layer that receives spikes, the fraction of its inputs that are 1.
        energy_j: joules.
    """

    macs: int
    acs: int
    spike_rates: dict[str, float]
    energy_j: float


@dataclass(frozen=True)
class VideoCost:
    """The end-to-end cost of predicting a video, per frame; NaN or None for what was not measured.

    Attributes:
        frames: the length of the video. The other values are divided by it, even if the network skips frames.
        seconds: the median time.
        preparing_s: the portion of that time spent on preprocessing.
        joules: the measured energy of the whole device.
        estimated_joules: as in `SpikingEnergyEstimate`.
    """

    frames: int | None = None
    seconds: float = math.nan
    preparing_s: float = math.nan
    joules: float | None = None
    estimated_joules: float = math.nan


@dataclass(frozen=True)
class Cost:
    """What a model costs, and under which conditions that was measured.

    The fields are the keys of ``cost`` in ``comparison.json``: first the size of the model, then its speed, memory and
    energy on one clip, then the conditions of the measurement, and last the cost of a whole video.

    Attributes:
        parameters: total number of parameters.
        trained_parameters: number of parameters that were not frozen in training.
        gflop_per_clip: floating-point operations for one clip, in billions; a multiply-accumulate counts as two.
        gflop_per_frame: those for a whole video, with all its windows and networks, divided by its frames.
        latency_s: median seconds for a single clip.
        latency_p95_s: 95th percentile of these times.
        latency_min_s: the fastest call: the value least disturbed by a busy machine.
        timed_calls: number of timed calls.
        clips_per_s: throughput at the best batch size.
        best_batch: that batch size.
        memory: peak memory for a single clip and for a whole video.
        energy: measured energy of a single clip.
        estimate: energy of a single clip, estimated from published energies of single operations.
        frames: number of frames in a clip.
        size: height and width of a frame in pixels.
        device: description of the device used.
        threads: number of PyTorch's CPU threads.
        precision: the dtypes of the parameters.
        scan: the backend of the selective scans in Mamba layers; empty if there are none.
        versions: the versions of Python and PyTorch.
        load_average: the system's one-minute load average before medvid started; None if unknown.
        video: the cost of a whole video.
    """

    parameters: int
    trained_parameters: int
    gflop_per_clip: float
    gflop_per_frame: float
    latency_s: float
    latency_p95_s: float
    latency_min_s: float
    timed_calls: int
    clips_per_s: float
    best_batch: int
    memory: PeakMemory
    energy: Energy
    estimate: SpikingEnergyEstimate
    frames: int
    size: tuple[int, int]
    device: str
    threads: int
    precision: str
    scan: str
    versions: dict[str, str]
    load_average: float | None
    video: VideoCost = VideoCost()

    @property
    def was_busy(self) -> bool:
        """Whether other programs are known to have loaded the machine."""
        return self.load_average is not None and self.load_average > _MAX_IDLE_LOAD
