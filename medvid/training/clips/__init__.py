"""``medvid.clips``: the training clips as a PyTorch data set, for a custom training loop.

`open_clips` takes the same steps as a training run, so that it yields the same samples:

1. Resolve the settings and index the data. A trained model or a run brings its own clip settings and outputs.
2. Split the cases. A run's recorded splits are reused if the data are the same.
3. Preprocess the videos, if the settings name a preprocessor.
4. List the clips of the requested split, and wrap them in `Clips`.
"""

from medvid.training.clips.dataset import Clips
from medvid.training.clips.opening import open_clips

__all__ = ["Clips", "open_clips"]
