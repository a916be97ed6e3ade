"""A folder of results for each video. A command that was stopped goes on with the videos that have none."""

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from accelerate import Accelerator
from torch import nn

from medvid.cohort.index import check_processes_have_same_data
from medvid.cohort.pseudonyms import write_paths
from medvid.cohort.recordings import CaseFiles, video_fingerprint
from medvid.formatting import counted
from medvid.media.fan import fan_mask
from medvid.own.stored_fingerprints import differ_as_models
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.videos import Opened
from medvid.runs.weights import weights_hash
from medvid.system.abandoned import remove_abandoned
from medvid.system.background import in_this_order
from medvid.system.bfloat16 import uses_bfloat16
from medvid.system.folder import from_main, make_folder
from medvid.system.hashes import hash_of
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, StoppedError
from medvid_core.io.files import scratch
from medvid_core.io.json import read_json, write_json
from medvid_core.models.build import describe
from medvid_core.plugins import registry
from medvid_core.runtime.processes import create_waiting_group, gather_results

MADE = "made.json"
"""In each folder of results: from what, by which model and with which settings they were made."""

_DIFFERENCES = {
    "model": " by another model",
    "by": " by other versions of medvid or its plugins",
    "video": " of another video",
    "truth": " made before its annotation was changed",
    "settings": " made with other settings",
}
"""What is recorded beside results, and in words how others differ from it."""


@dataclass(frozen=True)
class CaseFolders:
    """Where a command writes its results.

    Attributes:
        out: holds a folder for each video.
        what: one such folder holds, such as ``prediction``.
        made: by which model and with which settings: see `made_by`.
        opened: the videos, before any preparation.
        code: `fingerprint_model` of the model, since a module in memory may have been edited since an earlier call.
    """

    out: Path
    what: str
    made: Mapping[str, Any]
    opened: Opened
    code: Mapping[str, Any]

    def left(self, accelerator: Accelerator) -> Opened:
        """Return the videos without those whose results this very command wrote before it was stopped.

        What killed commands have left behind is removed.

        Raises:
            DataError: there are other results under the same name: nothing is overwritten, and this is said at once
                rather than hours later.
        """
        check_processes_have_same_data(accelerator, [video for case, _ in self.opened.cases for video in case.videos])
        there = from_main(accelerator, self._there)
        return replace(self.opened, cases=[(case, name) for case, name in self.opened.cases if name not in there])

    def _there(self) -> set[str]:
        """Return the names of the folders that need not be written again."""
        if self.out.exists() and not self.out.is_dir():
            raise DataError(f"{self.out} is a file; it must be a folder. Choose another --out.")
        remove_abandoned(self.out)
        there = {name: self._difference(case, name) for case, name in self.opened.cases if (self.out / name).exists()}
        others = [name for name, difference in there.items() if difference is not None]
        if others:
            article = "an" if self.what[0] in "aeiou" else "a"
            more = f" The same is true of {len(others) - 1} more." if len(others) > 1 else ""
            raise DataError(
                f"{self.out / others[0]} already holds {article} {self.what}{there[others[0]]}.{more} "
                "Choose another --out."
            )
        return set(there)

    def _difference(self, case: Case, name: str) -> str | None:
        """Return in words how existing results differ from those that would be written; None if they do not."""
        record = read_json(self.out / name / MADE)
        if not record:
            return ""
        mine = self._record(case)
        difference = next((words for key, words in _DIFFERENCES.items() if record.get(key) != mine[key]), None)
        if difference is None and differ_as_models(record, self.code):
            return " made before the network was edited"
        if difference is None and self._find_files(case).differ_from(record):
            return " made before the video's files were changed"
        return difference

    def _find_files(self, case: Case) -> CaseFiles:
        """Return the files on which the results for a case depend."""
        uses_fans = self.opened.windows.clips.config.fan_crop in ("mask", "auto")
        return CaseFiles(case, *(fan_mask(video) for video in case.videos if uses_fans))

    def _record(self, case: Case) -> dict[str, Any]:
        truth = hash_of([case.targets, case.frame_targets, case.history])  # tables hold it beside what is predicted
        return {**self.made, **self.code, "video": video_fingerprint(case), "truth": truth}

    def write(
        self,
        opened: Opened,
        accelerator: Accelerator,
        progress: Progress,
        write: Callable[[Case, Path], None],
        measure_loads: Callable[[Sequence[Case]], Sequence[float]] | None = None,
    ) -> tuple[list[Path], dict[str, str]]:
        """Write a folder for each video, each process its share; a folder gets its name once it is complete.

        Args:
            opened: the videos, prepared.
            accelerator: the processes.
            progress: shows a bar.
            write: fills the folder of a case. What it puts into ``made.json`` is kept.
            measure_loads: gives the loads for `run_in_groups`, if ``write`` may run for several cases at once.

        Returns:
            The folders this process wrote, and the reason for each video that no process can read.

        Raises:
            DataError: another command has written such a folder meanwhile. StoppedError: the user
                stops the command.
        """
        failed, folders = dict(opened.failed), list[Path]()
        reasons: dict[str, str] = {}
        recorded = {name: case for case, name in self.opened.cases}
        make_folder(self.out)
        if opened.paths and accelerator.is_main_process:
            progress.say(write_paths(self.out, opened.paths))
        group = create_waiting_group(accelerator.num_processes)
        share = opened.cases[accelerator.process_index :: accelerator.num_processes]
        cases = [case for case, _ in share]

        def write_whole(case: Case, name: str) -> None:
            with self._whole(name) as folder:
                inputs = self._find_files(recorded[name]).describe()
                try:
                    write(case, folder)
                except DataError as error:
                    reasons[name] = str(error)
                    return
                write_json(folder / MADE, read_json(folder / MADE) | self._record(recorded[name]) | inputs)
                self._publish(folder, name)

        tasks = [partial(write_whole, case, name) for case, name in share]
        loads = measure_loads(cases) if measure_loads else [math.inf] * len(cases)
        try:
            with progress, in_this_order(cases):
                writings = run_in_groups(tasks, loads)
                for (case, name), finish in zip(progress.track(share, f"{self.what}s"), writings, strict=True):
                    finish()
                    if name in reasons:
                        failed[case.case_id] = reasons[name]
                    else:
                        folders.append(self.out / name)
        except KeyboardInterrupt as error:
            done = f"{len(folders)} of {counted(len(share), 'case')}"
            raise StoppedError(f"Stopped after {done}. The same command goes on from there.") from error
        progress.say(f"wrote    {counted(len(folders), 'case')} to {self.out}")
        return folders, gather_results(failed, accelerator.num_processes, group)

    @contextmanager
    def _whole(self, name: str) -> Iterator[Path]:
        """Yield an empty folder for one case; what is left of it at the end is removed."""
        self._require_free(name)
        with scratch(self.out, self.out / name) as outer:
            (outer / "new").mkdir()
            yield outer / "new"

    def _publish(self, folder: Path, name: str) -> None:
        """Move a finished folder into place. That needs no lock: of two commands, only the first can succeed."""
        try:
            os.replace(folder, self.out / name)
        except OSError:
            self._require_free(name)
            raise

    def _require_free(self, name: str) -> None:
        if (self.out / name).exists():
            raise DataError(f"{self.out / name} was written by another command meanwhile. Choose another --out.")


def made_by(model: nn.Module, **settings: Any) -> dict[str, Any]:
    """Return what determines the results for any video, as recorded beside them; ``settings`` are plain JSON values."""
    info = describe(model)
    about = {"name": info.name, "version": info.version, "description": hash_of(info.to_dict())}
    if info.form:
        about["form"] = hash_of(info.form.to_dict())
    if uses_bfloat16(model):
        about["precision"] = "bf16"
    if info.lesions:
        about["lesions"] = hash_of(info.lesions)
    if info.alarms:
        about["alarms"] = hash_of(info.alarms)
    if info.calibration:
        about["calibration"] = hash_of(info.to_dict()["calibration"])
    return {
        "model": {**about, "weights": weights_hash(model)},
        "by": registry().distributions,
        "settings": settings,
    }
