"""Pack a data set into tar shards. One process writes each shard, and a repeated command keeps finished shards.

`pack` implements ``medvid-run data pack``; `medvid_standard.shards.layout` defines the files. The steps are:

1. Every process lists the cases, divides them into shards, and checks that the destination holds nothing else.
2. Each process writes its shards, except those that an earlier call has finished. Beside each tar file it writes a
   *listing*, with the shard's rows of the index; see `medvid_standard.tools.pack.shard`.
3. The main process joins the listings into the index, and writes the header last, which marks the pack as finished.

A *repair* repeats a finished pack that had skipped cases, in order to try these again.
"""

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from accelerate import Accelerator

from medvid.cohort.notes import collect_case_notes
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.media.formats import collect_format_notes
from medvid.settings.datasets import parse_location
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, StoppedError, shell_quote
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_standard.shards.layout import (
    HEADER_FILE,
)
from medvid_standard.shards.writer import write_case
from medvid_standard.tools.pack.destination import (
    find_existing_folder,
    remove_file,
)
from medvid_standard.tools.pack.earlier_pack import check_destination
from medvid_standard.tools.pack.finishing import make_header, store_empty_shards, write_index_and_header
from medvid_standard.tools.pack.shard import (
    Shard,
    hash_source,
    is_complete,
    plan_shards,
    store_shard,
)
from medvid_standard.tools.pack.source import list_cases_to_pack, open_dataset

_MAX_FAILURES_SHOWN = 5  # if no case at all can be read


def pack(data: str, settings: Sequence[str], out: str, cases_per_shard: int) -> dict[str, str]:
    """Write a data set as shards. Under ``torchrun``, the shards are divided among the processes.

    Args:
        data: a data set by name, or a folder or file.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``.
        out: a folder or URL: empty, or written by the same command before, whose skipped cases are then tried again.
        cases_per_shard: cases in a shard.

    Returns:
        The reason for each skipped case, by id. All others are packed.

    Raises:
        DataError: no case can be read, or ``out`` holds something else. StoreError: it fails.
        ConfigError: as in `resolve_dataset_config`; or the processes see different data.
    """
    accelerator = create_accelerator()
    root = str(parse_location(out))
    progress = Progress(accelerator.is_main_process)

    # 1. Plan the shards.
    spec, index = open_dataset(data, settings)
    cases = list_cases_to_pack(index)
    shards = plan_shards(cases, cases_per_shard)
    source_hash = hash_source(index, shards)
    is_repair = check_destination(root, index, shards)
    _require_same_data(accelerator, source_hash)
    layout_text = f"{counted(len(shards), 'shard')}, {counted(accelerator.num_processes, 'process')}"
    progress.say(f"packing  {counted(len(cases), 'case')} of {spec.name} into {layout_text}")
    _print_notes(data, index, cases, progress)
    if is_repair and accelerator.is_main_process:
        progress.say(f"replaces the shards at {root}, which lacked cases; all that they hold is packed again or kept")
        remove_file(f"{root}/{HEADER_FILE}")  # the pack counts as unfinished until its index is written again

    # 2. Write this process's shards.
    process_shards = shards[accelerator.process_index :: accelerator.num_processes]
    process_failures = _write_missing_shards(root, process_shards, index, progress)
    failures = _gather_from_processes(accelerator, process_failures)
    skipped = {**index.skipped, **failures}
    if len(failures) == len(cases):
        _print_skipped(skipped, progress, max_cases=_MAX_FAILURES_SHOWN)
        raise DataError("Nothing was packed: no case can be read. Mend files or settings, and repeat the command.")
    _print_skipped(skipped, progress, max_cases=None)

    # 3. Write the index and the header.
    if accelerator.is_main_process:
        store_empty_shards(root, shards, failures)
        header = make_header(spec, replace(index, skipped=skipped), source_hash)
        total_bytes = write_index_and_header(root, shards, header)
        progress.say(f"wrote    {counted(len(cases) - len(failures), 'case')}, {total_bytes / 1e6:.1f} MB, to {root}")
    # Wait for the main process to finish writing: a process that exits with an error stops all others.
    _gather_from_processes(accelerator, local_results={})
    return skipped


def _require_same_data(accelerator: Accelerator, source_hash: str) -> None:
    """Raise `ConfigError` if the processes see different data.

    This is also a barrier: no process writes before all have checked the destination.
    """
    distinct_hashes = _gather_from_processes(accelerator, {source_hash: True})
    if len(distinct_hashes) > 1:
        raise ConfigError(
            "The processes see different data. Give all the same files, with the same modification times, and the "
            "same pseudonym key (MEDVID_KEY_FILE)."
        )


def _gather_from_processes(accelerator: Accelerator, local_results: Mapping[str, Any]) -> dict[str, Any]:
    """Wait for all processes, and return their dictionaries merged into one."""
    return gather_results(local_results, accelerator.num_processes, create_waiting_group(accelerator.num_processes))


def _print_skipped(skipped: Mapping[str, str], progress: Progress, max_cases: int | None) -> None:
    for line in describe_failures(skipped, max_cases=max_cases):
        progress.say(f"excluded {line}")


def _print_notes(data: str, index: Index, cases: Sequence[Case], progress: Progress) -> None:
    """Print the notes on the data set and its cases, each once, and how to trace pseudonymous ids to their files."""
    for note in dict.fromkeys((*index.notes, *collect_case_notes(cases), *collect_format_notes(cases))):
        progress.note(str(note))
    if index.paths:
        progress.say(
            f"private  shards hold no paths; medvid-run data check {shell_quote(data)} lists the file of each id"
        )


def _write_missing_shards(root: str, shards: Sequence[Shard], index: Index, progress: Progress) -> dict[str, str]:
    """Write the given shards unless they are complete; return the reason for each case that cannot be read."""
    pending = [shard for shard in shards if not is_complete(root, shard)]
    failures: dict[str, str] = {}
    if len(pending) < len(shards):
        progress.say(f"kept     {len(shards) - len(pending)} of {counted(len(shards), 'shard')}, packed earlier")
    try:
        with progress:
            for shard in progress.track(pending, "shards"):
                failures |= _write_shard(root, shard, index)
    except KeyboardInterrupt as error:
        raise StoppedError("Stopped. Finished shards are kept: the same command goes on from there.") from error
    return failures


def _write_shard(root: str, shard: Shard, index: Index) -> dict[str, str]:
    """Build a shard in a temporary file, and store it unless it is empty; return why cases were skipped."""
    rows = []
    failures = {}
    unlabelled_ids = {case.case_id for case in index.unlabelled}
    videos_hash = shard.hash_video_files()  # before reading, so that a file that changes meanwhile is packed again
    # Not in the system's temporary folder: patient images stay on the same disk as their shard.
    with tempfile.TemporaryFile(dir=find_existing_folder(root), prefix=".") as tar:  # a kill leaves nothing of it
        for case_index, case in enumerate(shard.cases, shard.first_case_index):
            is_unlabelled = case.case_id in unlabelled_ids
            outputs = () if is_unlabelled else index.outputs
            try:
                row = write_case(tar, f"{case_index:09d}", case, outputs)
            except DataError as error:
                failures[case.case_id] = str(error)
                continue
            if is_unlabelled:
                row = {**row, "unlabelled": True}
            if index.synthetic:
                row = {**row, "synthetic": True}
            rows.append(row)
        if rows:
            store_shard(root, shard, tar, rows, videos_hash)
    return failures
