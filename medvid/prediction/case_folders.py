"""One folder of results per video, written atomically, so that an interrupted command can resume.

Each folder holds a *provenance* record, ``made.json``: which model, versions, settings and video produced it. A command
first calls `CaseFolders.find_remaining`, which treats each video in one of three ways:

- It has no folder: it remains to be done.
- Its folder has the record that this command would write: it is skipped.
- Its folder has another record, or none: the command stops with an error, and nothing is overwritten.

`CaseFolders.write` then fills a scratch folder for each remaining video, and renames it when it is complete.
"""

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
from medvid.media.fan import find_fan_mask
from medvid.own.stored_fingerprints import model_fingerprints_differ
from medvid.prediction.batching.groups import run_in_groups
from medvid.prediction.videos import VideoListing
from medvid.runs.weights import hash_weights
from medvid.system.abandoned import remove_abandoned
from medvid.system.background.prefetch import prefetch_in_order
from medvid.system.bfloat16 import uses_bfloat16
from medvid.system.folder import broadcast_from_main, make_folder
from medvid.system.hashes import hash_value
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, StoppedError
from medvid_core.io.files import scratch
from medvid_core.io.json import read_json, write_json
from medvid_core.models.build import get_model_info
from medvid_core.plugins import registry
from medvid_core.runtime.processes import create_waiting_group, gather_results

PROVENANCE_FILE = "made.json"
"""In each folder of results: the inputs, the model and the settings that produced them."""

_DIFFERENCES = {
    "model": " by another model",
    "by": " by other versions of medvid or its plugins",
    "video": " of another video",
    "truth": " made before its annotation was changed",
    "settings": " made with other settings",
}
"""For each key of the provenance record, the phrase for an error message if its value differs."""


@dataclass(frozen=True)
class CaseFolders:
    """The output folders of a command, one per video.

    Attributes:
        out: the parent of these folders.
        result_kind: what messages call the contents of one folder, such as ``prediction``.
        provenance: the model, versions and settings: see `describe_provenance`.
        listing: the videos, before any preprocessing.
        code_fingerprint: from `fingerprint_model`, as a module in memory may have been edited since an earlier call.
    """

    out: Path
    result_kind: str
    provenance: Mapping[str, Any]
    listing: VideoListing
    code_fingerprint: Mapping[str, Any]

    def find_remaining(self, accelerator: Accelerator) -> VideoListing:
        """Return the videos that still need results, skipping those that an identical earlier command finished.

        Scratch folders of killed commands are removed.

        Raises:
            DataError: different results exist under the same name. Nothing is overwritten, and the error is raised
                before the work starts rather than hours later.
        """
        check_processes_have_same_data(accelerator, [video for case, _ in self.listing.cases for video in case.videos])
        finished = broadcast_from_main(accelerator, self._find_finished)
        return replace(self.listing, cases=[(case, name) for case, name in self.listing.cases if name not in finished])

    def _find_finished(self) -> set[str]:
        """Return the names of the folders that need not be written again."""
        if self.out.exists() and not self.out.is_dir():
            raise DataError(f"{self.out} is a file; it must be a folder. Choose another --out.")
        remove_abandoned(self.out)
        differences = {
            name: self._describe_difference(case, name)
            for case, name in self.listing.cases
            if (self.out / name).exists()
        }
        conflicts = [name for name, difference in differences.items() if difference is not None]
        if conflicts:
            article = "an" if self.result_kind[0] in "aeiou" else "a"
            more = f" The same is true of {len(conflicts) - 1} more." if len(conflicts) > 1 else ""
            raise DataError(
                f"{self.out / conflicts[0]} already holds {article} {self.result_kind}{differences[conflicts[0]]}."
                f"{more} Choose another --out."
            )
        return set(differences)

    def _describe_difference(self, case: Case, name: str) -> str | None:
        """Describe how existing results differ from those that would be written; None if they do not."""
        record = read_json(self.out / name / PROVENANCE_FILE)
        if not record:
            return ""  # the folder is a conflict, but without a record there is no difference to name
        expected = self._build_record(case)
        for key, phrase in _DIFFERENCES.items():
            if record.get(key) != expected[key]:
                return phrase
        if model_fingerprints_differ(record, self.code_fingerprint):
            return " made before the network was edited"
        if self._find_files(case).differ_from(record):
            return " made before the video's files were changed"
        return None

    def _find_files(self, case: Case) -> CaseFiles:
        """Return the files on which the results for a case depend."""
        crops_to_ultrasound_sector = self.listing.windows.clips.config.fan_crop in ("mask", "auto")
        sector_masks = [find_fan_mask(video) for video in case.videos] if crops_to_ultrasound_sector else []
        return CaseFiles(case, *sector_masks)

    def _build_record(self, case: Case) -> dict[str, Any]:
        """Return the provenance record that the folder of a case should hold."""
        # The result tables show the labels beside the predictions, so they are out of date once a label changes.
        truth = hash_value([case.targets, case.frame_targets, case.history])
        return {**self.provenance, **self.code_fingerprint, "video": video_fingerprint(case), "truth": truth}

    def write(
        self,
        prepared: VideoListing,
        accelerator: Accelerator,
        progress: Progress,
        fill_folder: Callable[[Case, Path], None],
        measure_loads: Callable[[Sequence[Case]], Sequence[float]] | None = None,
    ) -> tuple[list[Path], dict[str, str]]:
        """Write one folder per video, sharded over the processes. A folder gets its final name once it is complete.

        Args:
            prepared: the videos, after preprocessing.
            accelerator: the processes.
            progress: shows a bar.
            fill_folder: fills the folder of a case. What it puts into ``made.json`` is kept.
            measure_loads: returns the fraction of a GPU batch that each case fills, so that short videos can run at
                once and share batches. Without it, each case runs alone.

        Returns:
            The folders that this process wrote, and the error message for each unreadable video of any process.

        Raises:
            DataError: another command has written such a folder meanwhile.
            StoppedError: the user interrupts the command.
        """
        make_folder(self.out)
        if prepared.paths and accelerator.is_main_process:
            progress.say(write_paths(self.out, prepared.paths))
        process_group = create_waiting_group(accelerator.num_processes)
        shard = prepared.cases[accelerator.process_index :: accelerator.num_processes]
        cases = [case for case, _ in shard]
        original_cases = {name: case for case, name in self.listing.cases}
        tasks = [partial(self._write_case, case, original_cases[name], name, fill_folder) for case, name in shard]
        loads = measure_loads(cases) if measure_loads else [math.inf] * len(cases)

        folders: list[Path] = []
        errors_by_case = dict(prepared.errors)
        try:
            with progress, prefetch_in_order(cases):
                pending_writes = run_in_groups(tasks, loads)
                tracked_shard = progress.track(shard, f"{self.result_kind}s")
                for (case, name), finish_write in zip(tracked_shard, pending_writes, strict=True):
                    error_message = finish_write()
                    if error_message is None:
                        folders.append(self.out / name)
                    else:
                        errors_by_case[case.case_id] = error_message
        except KeyboardInterrupt as error:
            done = f"{len(folders)} of {counted(len(shard), 'case')}"
            raise StoppedError(f"Stopped after {done}. The same command goes on from there.") from error
        progress.say(f"wrote    {counted(len(folders), 'case')} to {self.out}")
        return folders, gather_results(errors_by_case, accelerator.num_processes, process_group)

    def _write_case(
        self, prepared: Case, original: Case, name: str, fill_folder: Callable[[Case, Path], None]
    ) -> str | None:
        """Write the folder of one case atomically. Return None, or the message of a `DataError` from ``fill_folder``.

        The results are for the preprocessed case, but the provenance record describes the original one.
        """
        with self._open_scratch_folder(name) as folder:
            input_files = self._find_files(original).describe()
            try:
                fill_folder(prepared, folder)
            except DataError as error:
                return str(error)
            provenance = read_json(folder / PROVENANCE_FILE) | self._build_record(original) | input_files
            write_json(folder / PROVENANCE_FILE, provenance)
            self._publish(folder, name)
        return None

    @contextmanager
    def _open_scratch_folder(self, name: str) -> Iterator[Path]:
        """Yield an empty temporary folder for one case. It is removed at the end, unless it has been published."""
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


def describe_provenance(model: nn.Module, **settings: Any) -> dict[str, Any]:
    """Return what determines the results for any video, as recorded beside them; ``settings`` are plain JSON values."""
    info = get_model_info(model)
    model_record = {"name": info.name, "version": info.version, "description": hash_value(info.to_dict())}
    if info.form:
        model_record["form"] = hash_value(info.form.to_dict())
    if uses_bfloat16(model):
        model_record["precision"] = "bf16"
    if info.lesions:
        model_record["lesions"] = hash_value(info.lesions)
    if info.alarms:
        model_record["alarms"] = hash_value(info.alarms)
    if info.calibration:
        model_record["calibration"] = hash_value(info.to_dict()["calibration"])
    return {
        "model": {**model_record, "weights": hash_weights(model)},
        "by": registry().distributions,
        "settings": settings,
    }
