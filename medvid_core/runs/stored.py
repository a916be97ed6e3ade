"""Read the folder of a run, an evaluation or a cross-validation. The names of its files are defined only here.

A *run* is one training. Its folder holds, among other files::

    run.json             its *record*: settings, data, status and results
    config.yaml          the settings, in the form that ``--config`` takes
    splits.json          the ids of the training, validation and test cases
    identities.json      hashes by which these recordings and patients are recognised in other data
    inherited.json       the same for earlier runs that it builds on, such as the one that gave its initial weights
    metrics.jsonl        the log: a line for each step and each validation
    cases.csv            predictions and metrics, with a row for each case; frames.csv has one for each frame
    pixels.csv           for masks, each case's confusion matrix
    curves.csv           each case's values at all thresholds, for metrics that choose the best one
    model.safetensors    the finished model
    checkpoints/         the best weights so far, and the checkpoint from which training resumes

An evaluation has the record ``summary.json``, and tables. A cross-validation has ``cv.json``, and a run for each fold.
"""

import html
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from medvid_core.caller import spell_resume
from medvid_core.errors import CheckpointError, DataError, shell_quote
from medvid_core.io.json import parse_json, read_json
from medvid_core.io.tables import parse_numeric_columns, read_rows
from medvid_core.io.versions import upgrade_header
from medvid_core.remedies import advise_on_path
from medvid_core.runs.summary import make_cv_summary, make_summary, render_summary

FORMAT = 2
"""The version of a run's record. Records of earlier versions are migrated by `medvid_core.io.versions`."""
OLDEST_RESUMABLE_FORMAT = 2
"""The format of the first release. Records before it hold fingerprints that cannot be compared with today's."""

_TEXT_COLUMNS = {"case_id", "group_id", "problem", "adapted", "doubtful"}
"""The columns of the tables that always hold text."""


class _FolderKind(NamedTuple):
    """A kind of folder, and the file names of its record and its report."""

    name: str
    record: str
    report: str


class StoredRun:
    """The folder of a run, of an evaluation or of a cross-validation; it can be used wherever a path can.

    Files are read when they are first needed, and the record only once: make a new object to follow a run that is
    still training. Whatever reads a damaged file raises a `DataError` that names it.

    Attributes:
        path: the folder.
        printed: on the result of ``train`` or ``evaluate``, what ``verbose=True`` would have shown.
    """

    # The record of a run, of an evaluation, and of a cross-validation
    RECORD = "run.json"
    SUMMARY = "summary.json"
    CV = "cv.json"
    # The settings, data and log of a run
    CONFIG = "config.yaml"
    SPLITS = "splits.json"
    IDENTITIES = "identities.json"
    LOG = "metrics.jsonl"
    INHERITED = "inherited.json"
    # Tables of results
    CASES = "cases.csv"
    FRAMES = "frames.csv"
    PIXELS = "pixels.csv"
    CURVES = "curves.csv"
    # Weights
    MODEL = "model.safetensors"
    BEST = "checkpoints/best.safetensors"
    LAST = "checkpoints/last.safetensors"
    # A folder that holds one of these files is a result of medvid. made.json belongs to the prediction for a video.
    MARKS = ("made.json", RECORD, CV, "evaluation.html", "measurements.html")
    _KINDS = (
        _FolderKind("run", RECORD, "report.html"),
        _FolderKind("evaluation", SUMMARY, "evaluation.html"),
        _FolderKind("cv", CV, "cv.html"),
    )

    # How the present command was started, for the commands in advice. The command line replaces it while it runs.
    program = "medvid-run"

    def __init__(self, path: str | os.PathLike[str]) -> None:
        if not isinstance(path, str | os.PathLike):
            raise DataError(
                f"A value of the type {type(path).__name__} is not a path. Give the path of a run directory."
            )
        self.path = Path(path)
        self.printed = ""

    @classmethod
    def of_model(cls, file: Path) -> StoredRun:
        """Return the run that a model file belongs to, even if the file is one of its checkpoints; else its folder."""
        folder = file.parent
        is_checkpoint = folder.name == "checkpoints" and cls(folder.parent).is_run
        return cls(folder.parent if is_checkpoint else folder)

    @classmethod
    def find(cls, folder: Path, pattern: str = "**") -> list[StoredRun]:
        """Return the runs in the subfolders that match a glob pattern, sorted by path."""
        return [cls(record.parent) for record in sorted(folder.glob(f"{pattern}/{cls.RECORD}"))]

    def __fspath__(self) -> str:
        return str(self.path)

    __str__ = __fspath__

    def __truediv__(self, name: str | os.PathLike[str]) -> Path:
        return self.path / name

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StoredRun) and self.path == other.path

    def __hash__(self) -> int:
        return hash(self.path)

    # -- Kind and status

    @property
    def kind(self) -> str:
        """``run``, ``evaluation`` or ``cv``; empty if the folder holds the record of none of them."""
        return next((kind.name for kind in self._KINDS if (self / kind.record).is_file()), "")

    @property
    def is_run(self) -> bool:
        """Whether a training has begun here."""
        return self.kind == "run"

    @property
    def status(self) -> str:
        """``running``, ``stopped``, ``failed`` or ``done``. A killed run still says ``running``."""
        return str(self.record.get("status", "unknown" if self.is_run else "done"))

    @property
    def finished(self) -> bool:
        """Whether the work has ended and written its table of cases; a run must also have written its model."""
        return bool(self.kind) and not self._missing_files and self.status == "done"

    @property
    def _missing_files(self) -> list[str]:
        required = (self.MODEL, self.CASES) if self.is_run else (self.CASES,)
        return [name for name in required if not (self / name).is_file()]

    def require_run(self) -> StoredRun:
        """Return this run, or raise a `DataError` if no training has begun here."""
        if not self.is_run:
            raise DataError(
                f"{self} is not a run directory: it holds no {self.RECORD}. {advise_on_run_path(self.path)}"
            )
        return self

    def require_finished(self) -> StoredRun:
        """Return this run, or raise a `DataError` if it is no run or has not finished."""
        self.require_run()
        if not self.finished:
            missing = "".join(f", no {name}" for name in self._missing_files)
            raise DataError(f"The run {self} has not finished (status {self.status!r}{missing}). {self.how_to_resume}")
        return self

    @property
    def resume_command(self) -> str:
        """The command that resumes the run."""
        return f"{self.program} train --resume {shell_quote(self.path)}"

    @property
    def resume_hint(self) -> str:
        """What resumes the run, for an error message: `resume_command`, or the call for a caller in Python."""
        return spell_resume(self.path, self.resume_command)

    @property
    def how_to_resume(self) -> str:
        """The sentence that says how to resume the run."""
        return f"Resume with: {self.resume_hint}"

    @property
    def how_to_rescore(self) -> str:
        """The sentence that says how to get new tables: resuming a finished run scores it again."""
        return f"Score the run again with: {self.resume_hint}"

    # -- Records

    @cached_property
    def training_record(self) -> dict[str, Any]:
        """The record of a run in today's format, or as it is if older than any release; empty in any other folder."""
        record = _read_record(self / self.RECORD)
        if is_unreleased(record):
            return record
        return upgrade_header("run", record, FORMAT, self.path, DataError)

    @property
    def evaluation_record(self) -> dict[str, Any]:
        """The record of an evaluation; empty in any other folder."""
        return _read_record(self / self.SUMMARY)

    @cached_property
    def record(self) -> dict[str, Any]:
        """The settings, data and results of the run, evaluation or cross-validation. Other folders are refused."""
        kind = self.kind
        if kind == "evaluation":
            return self.evaluation_record
        if kind == "cv":
            return _read_record(self / self.CV)
        return self.require_run().training_record

    @property
    def model_name(self) -> str:
        """The name of the model, without that of its distribution."""
        model = self.record.get("model") or {}  # either {"name": "distribution/name", …}, or that name alone
        full_name = model.get("name", "model") if isinstance(model, dict) else model
        return str(full_name).split("/")[-1]

    @property
    def synthetic(self) -> bool:
        """Whether a run has trained on generated clips."""
        return bool((self.training_record.get("dataset") or {}).get("synthetic"))

    @property
    def splits(self) -> dict[str, list[str]]:
        """The case ids of ``train``, ``val`` and ``test``; empty if there is no run, or it recorded none."""
        path = self / self.SPLITS
        if path.is_file():
            return _read_splits(path)
        if (self / self.IDENTITIES).is_file():  # a run that has recorded its identities has recorded its splits too
            raise _make_splits_error(path, "missing")
        return {}

    @property
    def log(self) -> list[dict[str, Any]]:
        """The logged steps, validations and result, in order; ``kind`` tells them apart."""
        path = self / self.LOG
        if not path.exists():
            return []
        entries = []
        for line in path.read_text("utf-8", errors="replace").splitlines():
            with suppress(ValueError):  # the last line of a killed run may be cut short
                entries.append(parse_json(line))
        return [entry for entry in entries if isinstance(entry, dict) and isinstance(entry.get("step"), int | float)]

    # -- Files

    @property
    def model_file(self) -> Path:
        """The path of a run's model file."""
        return self / self.MODEL

    @property
    def config_file(self) -> Path | None:
        """The settings of a run, as ``--config`` takes them; None if the folder has none."""
        return self / self.CONFIG if (self / self.CONFIG).is_file() else None

    @property
    def report(self) -> Path:
        """The page that shows the result."""
        return self / next((kind.report for kind in self._KINDS if kind.name == self.kind), "report.html")

    @property
    def folds_file(self) -> Path:
        """Where a cross-validation keeps its folds; earlier ones used the name of a run's splits."""
        return self / (self.SPLITS if (self / self.SPLITS).is_file() else "folds.json")

    @property
    def runs(self) -> tuple[StoredRun, ...]:
        """The runs of a cross-validation's folds; empty for anything else. CheckpointError: it has not finished."""
        if not self.path.is_dir() or self.model_file.is_file():
            return ()
        run_folders = read_json(self / self.CV).get("runs") or ()
        if not run_folders and self._has_folds():
            raise CheckpointError(
                f"The cross-validation {self} has not finished: it holds no {self.CV}. Resume it with the same "
                "medvid-run cv."
            )
        return tuple(StoredRun(self / str(folder)) for folder in run_folders)

    def _has_folds(self) -> bool:
        """Return whether a cross-validation has begun here, and has divided its cases into folds."""
        try:
            return bool(read_json(self.folds_file).get("folds"))
        except DataError:  # damaged splits are reported where they are needed
            return False

    # -- Results

    @property
    def summary(self) -> list[dict[str, Any]]:
        """A row for each metric: ``metric``, ``value``, ``low`` and ``high`` (95 %), ``live``, ``baseline/NAME``."""
        if self.kind == "cv":
            return make_cv_summary(self.record)
        if "results" not in self.record and self.status != "done":
            self.require_finished()  # raises, and says how to resume
        return make_summary(self.record)

    @property
    def notes(self) -> list[str]:
        """What a reader of the result should know: warnings, assumptions, and cases that were excluded."""
        return list(self.record.get("notes") or ())

    @property
    def cases(self) -> list[dict[str, Any]]:
        """A row for each case, with its metrics and predictions. An undefined number is NaN."""
        return self._read_typed_table(self.CASES)

    @property
    def frames(self) -> list[dict[str, Any]]:
        """A row for each frame of each case; empty unless the model predicts classes or numbers for frames."""
        has_frame_table = (self / self.FRAMES).is_file()
        if not has_frame_table and self.cases:  # with a table of cases, that is normal; without one, `cases` raises
            return []
        return self._read_typed_table(self.FRAMES)

    def _read_typed_table(self, table: str) -> list[dict[str, Any]]:
        """Read a table with its numbers parsed. Ids and names of classes stay text, even if they look like numbers."""
        data_record = self.record.get("dataset") or self.record
        outputs = data_record.get("outputs") or ()
        rows = list(self.table(table))
        return parse_numeric_columns(rows, text_columns=_TEXT_COLUMNS | _find_class_columns(rows, outputs))

    def table(self, name: str = CASES) -> Iterator[dict[str, str]]:
        """Yield the rows of a table as text. A missing table is refused."""
        if not (self / name).is_file():
            remedy = self.how_to_rescore if self.path.is_dir() else "If the run has moved, name its new folder."
            raise DataError(f"There is no file {self / name}. {remedy}")
        yield from read_rows(self / name)

    # -- Display

    def _describe(self) -> tuple[str, list[dict[str, Any]]]:
        """Return a short description of the folder, and its summary. It must not raise, since ``repr`` uses it."""
        try:
            description = f"{self.kind} of {self.model_name}, {self.status}"
            summary = self.summary if self.status == "done" else []
            return description, summary
        except DataError, AttributeError:
            description = "damaged" if self.kind else "no run"
            return description, []

    def __repr__(self) -> str:
        description, summary = self._describe()
        headline = "".join(f", {row['metric']} {row['value']:.4f}" for row in summary[:1])
        return f"<StoredRun {self}: {description}{headline}>"

    def _repr_html_(self) -> str:
        description, summary = self._describe()
        heading = f"<p><code>{html.escape(str(self))}</code>: {html.escape(description)}</p>"
        return heading + render_summary(summary) if summary else heading


def _find_class_columns(rows: Sequence[Mapping[str, str]], outputs: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the columns ``predicted/OUTPUT`` and ``true/OUTPUT`` of the outputs whose predictions are class names."""
    columns = set()
    for output in outputs:
        predicted_column = f"predicted/{output['name']}"
        if any(row.get(predicted_column) in output["classes"] for row in rows):
            columns |= {predicted_column, f"true/{output['name']}"}
    return columns


def _read_splits(path: Path) -> dict[str, list[str]]:
    """Read a file like ``{"train": ["a", "b"], "val": ["c"], "test": []}``. Raises DataError if it is damaged."""
    try:
        stored = parse_json(path.read_bytes())
    except ValueError:
        raise _make_splits_error(path, "damaged") from None
    if not isinstance(stored, dict):
        raise _make_splits_error(path, "damaged")
    splits = {split: stored.get(split, []) for split in ("train", "val", "test")}
    if not all(map(_is_list_of_strings, splits.values())):
        raise _make_splits_error(path, "damaged")
    return splits


def _make_splits_error(path: Path, problem: str) -> DataError:
    return DataError(
        f"{path} is {problem}: without it nobody knows which cases the model was trained on. Restore it from a "
        "copy, or train again."
    )


def _is_list_of_strings(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _read_record(path: Path) -> dict[str, Any]:
    """Read a record, and set ``synthetic`` in one of release 0.1.0, which marks generated data by an empty ``root``."""
    record = read_json(path)
    data = record.get("dataset")
    if isinstance(data, dict) and data.get("root") == "":
        data.setdefault("synthetic", True)
    return record


def is_unreleased(record: Mapping[str, Any]) -> bool:
    """Whether the record of a run is older than the first release."""
    version = record.get("format")
    return not isinstance(version, int) or version < OLDEST_RESUMABLE_FORMAT


def advise_on_run_path(path: Path | str) -> str:
    """Return advice on what to give in place of a path that is not a run directory."""
    if StoredRun(Path(path).parent).is_run:
        return f"Give the run directory, {shell_quote(Path(path).parent)}."
    newest_run = _find_newest_run(Path(path))
    if newest_run:
        advice = f"Give a run directory, such as {shell_quote(newest_run.path)}."
    else:
        advice = "Give a run directory, which training writes."
    return advice if os.path.exists(path) else advise_on_path(path, advice)


def _find_newest_run(folder: Path) -> StoredRun | None:
    """Return the newest run in a folder, or else in its subfolders for each seed, or else in ./runs."""
    runs = StoredRun.find(folder, "*") or StoredRun.find(folder, "seed*/*") or StoredRun.find(Path("runs"), "*")
    return max(runs, key=lambda run: os.path.getmtime(run / run.RECORD), default=None)
