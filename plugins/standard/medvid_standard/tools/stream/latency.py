"""Frame counts and latency statistics of a stream."""

import math
from collections import Counter
from dataclasses import dataclass, field

_BIN_RATIO = 1.05
"""The factor from each bin of the histogram to the next."""


@dataclass
class LatencyHistogram:
    """How long frames took, in fixed memory: ``counts`` is a histogram over the logarithm of their seconds."""

    counts: Counter[int] = field(default_factory=Counter)
    total_s: float = 0.0
    longest_s: float = 0.0

    def add(self, seconds: float) -> None:
        """Count one frame."""
        self.counts[math.floor(math.log(max(seconds, 1e-6), _BIN_RATIO))] += 1
        self.total_s += seconds
        self.longest_s = max(self.longest_s, seconds)

    def quantile_s(self, fraction: float) -> float:
        """Return a quantile of the times in seconds, accurate to 5 %; NaN if there are no frames."""
        remaining = fraction * self.counts.total()
        for bin_index, count in sorted(self.counts.items()):
            remaining -= count
            if remaining <= 0:
                return min(_BIN_RATIO ** (bin_index + 1), self.longest_s)
        return math.nan

    def describe(self) -> str:
        """Return the median, the 95th percentile and the maximum as text."""
        median, p95, longest = (f"{1e3 * self.quantile_s(fraction):.2f} ms" for fraction in (0.5, 0.95, 1))
        return f"median {median}, 95 % within {p95}, longest {longest}"


@dataclass
class StreamResult:
    """The frame counts and timing statistics of a stream.

    Attributes:
        frames: received.
        predicted: of these, those predicted.
        dropped: of these, those dropped because the model was busy.
        skipped: of these, those skipped to keep the model's frame rate and stride.
        seconds: from the first frame to the last score.
        work: time the model took for a frame.
        latency: time from a frame's arrival to its score, waiting included.
    """

    frames: int = 0
    predicted: int = 0
    dropped: int = 0
    skipped: int = 0
    seconds: float = 0.0
    work: LatencyHistogram = field(default_factory=LatencyHistogram)
    latency: LatencyHistogram = field(default_factory=LatencyHistogram)

    def summarise(self) -> dict[str, float]:
        """Return the statistics as plain data, with times in milliseconds. At least one frame must be predicted."""
        summary: dict[str, float] = {
            "frames": self.frames,
            "predicted": self.predicted,
            "dropped": self.dropped,
            "skipped": self.skipped,
            "seconds": round(self.seconds, 3),
            "frames_per_second": round(self.predicted / self.seconds, 2),
        }
        for name, times in (("work", self.work), ("latency", self.latency)):
            quantiles = {"median": times.quantile_s(0.5), "p95": times.quantile_s(0.95), "max": times.longest_s}
            seconds = {"mean": times.total_s / self.predicted, **quantiles}
            summary |= {f"{name}_ms_{statistic}": round(1e3 * value, 3) for statistic, value in seconds.items()}
        return summary

    def describe(self) -> list[str]:
        """Return them as lines for the console."""
        unpredicted = f"{self.dropped} dropped, {self.skipped} skipped"
        return [
            f"frames   {self.predicted} predicted of {self.frames}, {unpredicted}; "
            f"{self.predicted / self.seconds:.2f} per second",
            f"work     {self.work.describe()}",
            f"latency  {self.latency.describe()}",
        ]
