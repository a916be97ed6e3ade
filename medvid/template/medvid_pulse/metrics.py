"""The metric. It gives a value for each frame, which medvid averages over each video and then over all videos."""

from torch import Tensor

from medvid_core import Metric, ScoredFrames


class AreaError(Metric):
    """Difference between predicted and annotated area, in percent of the frame."""

    def per_frame(self, frames: ScoredFrames) -> dict[str, Tensor]:
        """Return a value for each frame."""
        predicted = ((frames.predicted > 0) & frames.valid).flatten(1).sum(1)
        annotated = ((frames.mask > 0) & frames.valid).flatten(1).sum(1)
        return {self.name: 100 * (predicted - annotated).abs() / frames.valid.flatten(1).sum(1)}
