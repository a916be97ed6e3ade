"""``predict --format deeplabcut``: the points of each video, in the table that DeepLabCut writes for one animal.

The table has three header rows, and then a row for each frame::

    scorer,medvid,medvid,medvid
    bodyparts,apex,apex,apex
    coords,x,y,likelihood
    0,51.2000,18.7000,0.9300
"""

import numpy as np

from medvid.prediction.results import Predicted, PredictRequest
from medvid_core.errors import ConfigError
from medvid_core.io.tables import write_lines
from medvid_core.tasks import task_of

FILE = "deeplabcut.csv"


class DeepLabCutWriter:
    """Writes DeepLabCut tables for ``predict``; implements `medvid.prediction.results.Writer`.

    Raises:
        ConfigError: if the model predicts no points in the original frames.
    """

    def __init__(self, request: PredictRequest) -> None:
        outputs = [output for output in request.model.outputs if task_of(output).located]
        if len(outputs) != 1 or request.prepared:
            raise ConfigError(
                f"--format deeplabcut writes one set of points in the recorded frames, which {request.model.name} does "
                "not predict. Leave --format out."
            )
        self.request = request
        self.output = outputs[0]

    def write(self, predicted: Predicted) -> None:
        """Write a row for each frame. The likelihood is the model's confidence, or 1 if it has none."""
        points = predicted.prediction.points[self.output.name]
        likelihood = predicted.prediction.confidence.get(self.output.name, np.ones(points.shape[:2]))
        columns = [("medvid", name, key) for name in self.output.classes for key in ("x", "y", "likelihood")]
        with (predicted.folder / FILE).open("w", newline="", encoding="utf-8") as file:
            header_rows = zip(("scorer", "bodyparts", "coords"), *columns, strict=True)
            write_lines(file, header_rows)
            for frame, values in enumerate(np.dstack([points, likelihood])):
                write_lines(file, [[frame, *(f"{value:.4f}" for value in values.flat)]])

    def finish(self) -> None:
        """Report where the files are."""
        self.request.progress.say(f"points   {FILE} in the folder of each video")
