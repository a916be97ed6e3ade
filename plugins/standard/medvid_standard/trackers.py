"""Experiment trackers as observers of a run: TensorBoard, Weights & Biases and trackio, through Accelerate.

A *run* is one training, with its own folder. An *experiment* is a set of runs, such as a cross-validation or a
comparison of models; each compared configuration is a *row* of its table.

The trackers receive losses, learning rate, evaluation results, and settings that name neither a patient nor a path.
What contains ids or paths is never sent: results of single cases, notes, console output and the command line.

A tracker groups the runs of an experiment under the experiment's name. A *pooled* result, which combines several runs,
appears as one more run. Values are logged as ``<prefix>/<name>``, such as ``train/loss`` or ``val/dice``.
"""

import importlib
import importlib.util
import json
import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from medvid.reports.render.markdown import markdown_table
from medvid.settings.run import RunConfig
from medvid.system.packages import install_command
from medvid_core.config.settings import COMPONENT_SECTIONS
from medvid_core.config.values import MAPPING_KEYS
from medvid_core.errors import ConfigError
from medvid_core.hookspecs import hookimpl
from medvid_core.runs.record import Run

PROJECT = "medvid"
"""Project name for trackers that have projects."""

Setting = bool | int | float | str

_SINGLE_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9_+-]*")
_CONFUSION_CORNER_LABEL = "true / predicted"
_DATA_SETTING_PREFIXES = ("dataset.", "preprocess.", "split.")


def select_hyperparameters(config: RunConfig) -> dict[str, Setting]:
    """Return the settings that may leave the machine, by dotted key; lists and mappings as JSON text.

    These are the names of components, all numbers and booleans, and single-word strings that name no existing file or
    folder. Strings in the settings of the data set, the split and preprocessing are withheld, because they may name
    patients, columns and paths.
    """
    settings: dict[str, Any] = {}
    for section, values in config.to_dict().items():
        if isinstance(values, dict):
            settings |= {f"{section}.{key}": value for key, value in values.items()}
        else:
            settings[section] = values
    name_keys = [f"{section}.name" for section in COMPONENT_SECTIONS]
    safe_settings = {key: value for key, value in settings.items() if key in name_keys or _may_be_sent(key, value)}
    return {key: value if isinstance(value, Setting) else json.dumps(value) for key, value in safe_settings.items()}


def _may_be_sent(key: str, value: Any) -> bool:
    """Whether a setting cannot reveal a patient or a path: ``optimizer.lr=0.001`` may be sent, a folder may not."""
    if isinstance(value, bool | int | float):
        return True
    if key.startswith(_DATA_SETTING_PREFIXES) or key == "cache":
        return False
    if isinstance(value, str):
        return _SINGLE_WORD.fullmatch(value) is not None and not Path(value).exists()
    if isinstance(value, list):
        return all(_may_be_sent(key, item) for item in value)
    # The keys of these mappings (``optimizer.lr_scale``) are names of parameters; those of others could be anything.
    return key in MAPPING_KEYS


class Tracker:
    """Base class of the experiment trackers. An instance observes one run through medvid's hooks.

    Attributes:
        package: the required package, and the extra of medvid-core that installs it.

    Args:
        config: configuration of the run; `select_hyperparameters` selects what is sent of it, once the run starts.

    Raises:
        ConfigError: the package is not installed.
    """

    package = ""

    def __init__(self, config: RunConfig) -> None:
        if not _is_installed(self.package):
            raise ConfigError(
                f"train.trackers: {self.package} is not installed. Install with: "
                f"{install_command(f'medvid-standard[{self.package}]')}; or leave it out of train.trackers."
            )
        self.config = config
        self._tracker: Any = None  # Accelerate's wrapper, once the run starts; its ``tracker`` is the library's object
        self._final_evaluation: tuple[int, Mapping[str, float]] | None = None  # step and metrics

    def list_settings(self, run: Run) -> dict[str, Setting]:
        """Return the hyperparameters, the name of the run's experiment, and its row in the experiment's table.

        A result that is pooled over several runs has no seed and no fold.
        """
        experiment = run.record.get("experiment", {})
        names = {"experiment": experiment.get("name"), "row": experiment.get("row")}
        excluded_keys = ("seed", "split.fold") if run.record.get("pooled") else ()
        settings = {
            key: value for key, value in select_hyperparameters(self.config).items() if key not in excluded_keys
        }
        return settings | {key: name for key, name in names.items() if name}

    def open(self, run: Run) -> Any:
        """Return Accelerate's tracker, started; for a resumed run, it continues the earlier one."""
        raise NotImplementedError

    def log_confusion(self, name: str, classes: Sequence[str], counts: Sequence[Sequence[int]]) -> None:
        """Log a confusion matrix whose rows are the true classes."""
        raise NotImplementedError

    def close(self, status: str, result: Mapping[str, float]) -> None:
        """Write the remaining data; ``result`` contains the logged values of the final evaluation."""
        self._tracker.finish()

    @hookimpl
    def medvid_run_started(self, run: Run) -> None:
        """Open the tracker."""
        self._tracker = self.open(run)

    @hookimpl
    def medvid_step_ended(self, step: int, values: Mapping[str, float]) -> None:
        """Log the loss, its terms and the learning rate."""
        self._log("train", step, values)

    @hookimpl
    def medvid_evaluated(self, step: int, final: bool, summary: Mapping[str, float]) -> None:
        """Log a validation; defer the final evaluation, because its split is known only after the run."""
        if final:
            self._final_evaluation = step, summary
        else:
            self._log("val", step, summary)

    @hookimpl
    def medvid_run_ended(self, run: Run, status: Literal["done", "stopped", "failed"]) -> None:
        """Log the final evaluation and close the tracker."""
        if self._tracker is None:  # it never opened, which has been reported
            return
        logged_values: dict[str, float] = {}
        if status == "done" and self._final_evaluation is not None:
            step, metrics = self._final_evaluation
            logged_values = self._log(_choose_final_prefix(run), step, metrics)
            for output, matrix in run.record.get("confusions", {}).items():
                self.log_confusion(f"confusion/{output}", matrix["classes"], matrix["counts"])
        self.close(status, logged_values)

    def _log(self, prefix: str, step: int, values: Mapping[str, float]) -> dict[str, float]:
        """Log numbers as ``prefix/name``; undefined ones are left out."""
        numbers = {f"{prefix}/{name}": float(value) for name, value in values.items() if math.isfinite(value)}
        if self._tracker is not None and numbers:
            self._tracker.log(numbers, step=step)
        return numbers


def _choose_final_prefix(run: Run) -> str:
    """Return the prefix of the final evaluation: ``test`` or, say, ``final-val``; ``pooled-test`` if it is pooled."""
    split = run.record["split"]
    prefix = "test" if split == "test" else f"final-{split}"
    return f"pooled-{prefix}" if run.record.get("pooled") else prefix


class TensorBoard(Tracker):
    """Event files in ``tensorboard/``. If a resumed run repeats steps, TensorBoard drops the earlier points."""

    package = "tensorboard"

    def open(self, run: Run) -> Any:
        """Return the tracker, with the settings in the same event file."""
        from accelerate.tracking import TensorBoardTracker
        from torch.utils.tensorboard.summary import hparams

        tracker = TensorBoardTracker("tensorboard", run.directory, purge_step=find_resume_step(run) + 1)
        tracker.start()
        if not run.has_begun:
            # Write the settings directly: Accelerate would put them in a subfolder, which would show as another run.
            for summary in hparams(self.list_settings(run), {}):  # type: ignore[no-untyped-call]
                tracker.tracker.file_writer.add_summary(summary)
        return tracker

    def log_confusion(self, name: str, classes: Sequence[str], counts: Sequence[Sequence[int]]) -> None:
        """Log the matrix as a text, which TensorBoard shows as a table."""
        rows = [[label, *map(str, row_counts)] for label, row_counts in zip(classes, counts, strict=True)]
        self._tracker.log({name: markdown_table([_CONFUSION_CORNER_LABEL, *classes], rows, numbers=True)}, step=1)


class WandB(Tracker):
    """Weights & Biases in ``wandb/``, offline unless ``WANDB_MODE`` says otherwise.

    A resumed run keeps its id. Online, W&B ignores repeated steps.
    """

    package = "wandb"

    def open(self, run: Run) -> Any:
        """Return the tracker, which collects nothing by itself except the load of the machine."""
        import wandb
        from accelerate.tracking import WandBTracker

        mode = os.environ.get("WANDB_MODE", "offline")
        wandb.setup(wandb.Settings(mode=mode))  # until a run is opened, W&B assumes online mode and contacts its server
        tracker = WandBTracker(
            os.environ.get("WANDB_PROJECT", PROJECT),
            name=name_run(run),
            group=run.record.get("experiment", {}).get("name"),
            id=_find_wandb_id(run),
            resume="allow",
            dir=str(run.directory.resolve()),
            mode=mode,
            config=self.list_settings(run),
            settings=wandb.Settings(
                console="off",  # notes name cases, and the header names the data folder
                x_disable_meta=True,  # so does the command line
                x_save_requirements=False,
                disable_git=True,
                disable_code=True,
                save_code=False,
                quiet=True,
            ),
        )
        tracker.start()
        return tracker

    def log_confusion(self, name: str, classes: Sequence[str], counts: Sequence[Sequence[int]]) -> None:
        """Build W&B's chart from the counts; ``wandb.plot.confusion_matrix`` would need every single prediction."""
        import wandb

        fields = {column: column for column in ("Actual", "Predicted", "nPredictions")}
        cells = [
            [true_class, predicted_class, counts[row][column]]
            for row, true_class in enumerate(classes)
            for column, predicted_class in enumerate(classes)
        ]
        table = wandb.Table(columns=list(fields), data=cells)
        self._tracker.log({name: wandb.plot_table("wandb/confusion_matrix/v1", table, fields, {"title": name})})

    def close(self, status: str, result: Mapping[str, float]) -> None:
        """End the run with its true status."""
        # If only the final evaluation is repeated, W&B ignores its logged steps as old; the summary still takes them.
        self._tracker.tracker.summary.update(result)
        self._tracker.tracker.finish(exit_code=0 if status == "done" else 1)


def _find_wandb_id(run: Run) -> str | None:
    """Return the W&B id of a resumed run, from its last folder ``wandb/[offline-]run-<time>-<id>``; None if new."""
    folder_names = sorted(path.name for path in (run.directory / "wandb").glob("*run-*-*"))
    if not folder_names:
        return None
    _, _, run_id = folder_names[-1].rpartition("-")
    return run_id


class Trackio(Tracker):
    """A database in ``trackio/`` of the run or its experiment, or in ``TRACKIO_DIR``. Repeated steps appear twice."""

    package = "trackio"

    def open(self, run: Run) -> Any:
        """Return the tracker."""
        from accelerate.tracking import TrackioTracker

        if "TRACKIO_DIR" not in os.environ:
            _import_trackio(_find_experiment_folder(run) / "trackio")
        tracker = TrackioTracker(
            PROJECT,
            name=name_run(run),
            group=run.record.get("experiment", {}).get("name"),
            config=self.list_settings(run),
            resume="allow" if run.has_begun or run.record.get("pooled") else "never",
        )
        tracker.start()
        return tracker

    def log_confusion(self, name: str, classes: Sequence[str], counts: Sequence[Sequence[int]]) -> None:
        """Log the matrix as a table."""
        import trackio

        rows = [[label, *row_counts] for label, row_counts in zip(classes, counts, strict=True)]
        self._tracker.log({name: trackio.Table(columns=[_CONFUSION_CORNER_LABEL, *classes], data=rows)}, step=1)


def name_run(run: Run) -> str:
    """Return the name of a run's folder; in an experiment, its path from there, as ``ablation/Ours/seed0/fold1``."""
    experiment = run.record.get("experiment")
    return f"{experiment['name']}/{experiment['run']}" if experiment else run.directory.name


def _find_experiment_folder(run: Run) -> Path:
    """Return the folder of a run's experiment; the run's own if it has none, or was moved out of it."""
    directory = run.directory.resolve()
    relative_path = run.record.get("experiment", {}).get("run")
    if not relative_path:
        return directory
    for folder in directory.parents:
        if folder / relative_path == directory:
            return folder
    return directory


def _import_trackio(folder: Path) -> None:
    """Import trackio afresh, so that it writes into a folder.

    trackio reads ``TRACKIO_DIR`` only at import, and an earlier run in this process may have used another folder.
    """
    for name in [name for name in sys.modules if name.partition(".")[0] == "trackio"]:
        del sys.modules[name]
    os.environ["TRACKIO_DIR"] = str(folder)
    try:
        importlib.import_module("trackio")
    finally:
        del os.environ["TRACKIO_DIR"]


def find_resume_step(run: Run) -> int:
    """Return the step from which a run resumes; 0 for a new run. Resuming has already cut the log at that step."""
    lines = run.stored.log
    return int(lines[-1]["step"]) if lines else 0


def _is_installed(package: str) -> bool:
    """Whether a package is installed; a folder of that name, such as ``wandb/`` of an earlier run, does not count."""
    spec = importlib.util.find_spec(package)
    return spec is not None and spec.origin is not None
