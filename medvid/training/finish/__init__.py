"""After the last training step: run the post-training fits, score the model and the baselines, and write the results.

`medvid.run` calls these in order, in every process:

1. `load_best_weights` loads the best checkpoint into the network.
2. `choose_scored_cases` selects the cases of the reported split: test, or else validation, or else training.
3. `fit_after_training` runs the post-training fits, such as calibration and thresholds (see `medvid.fitting`), and
   writes the model file.
4. `evaluate` scores the model and its baselines: the untrained network, and trivial predictors.
5. `write_report` writes the tables and the report, and prints the result.

A *planned* run is one whose settings were chosen automatically (``preset=auto``) to fit a time budget. The run's
*record* is the JSON file that describes it. `Session.note` prints a message and stores it there.
"""

from medvid.training.finish.cases import choose_scored_cases
from medvid.training.finish.model import fit_after_training, load_best_weights
from medvid.training.finish.report import write_report
from medvid.training.finish.scores import FinalScores, evaluate

__all__ = ["FinalScores", "choose_scored_cases", "evaluate", "fit_after_training", "load_best_weights", "write_report"]
