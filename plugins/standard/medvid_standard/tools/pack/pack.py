"""Pack a data set into tar shards. One process writes each shard, and a repeated command keeps finished shards.

`pack` implements ``medvid-run data pack``; `medvid_standard.shards.layout` defines the files. The steps are:

1. Every process lists the cases, divides them into shards, and checks that the destination holds nothing else.
2. Each process writes its shards, except those that an earlier call has finished. Beside each tar file it writes a
   *listing*, with the shard's rows of the index; see `medvid_standard.tools.pack.shard`.
3. The main process joins the listings into the index, and writes the header last, which marks the pack as finished.

A *repair* repeats a finished pack that had skipped cases, in order to try these again.
"""

import dataclasses
import gzip
import io
import json
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from accelerate import Accelerator

from medvid.cohort.identity import identify_patients
from medvid.cohort.index import find_loose_videos, index_dataset
from medvid.cohort.notes import collect_case_notes, reword
from medvid.cohort.pseudonymisation import pseudonymise_consistently
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.media.formats import collect_format_notes
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.datasets import parse_location
from medvid.system.abandoned import remove_abandoned
from medvid.system.devices import create_accelerator
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, StoppedError, shell_quote
from medvid_core.plugins import registry
from medvid_core.remarks import Note, as_remark
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.layouts.unlabelled import has_no_layout
from medvid_standard.shards.dataset import filter_safe_defaults
from medvid_standard.shards.index_rows import list_informational_notes, serialise_case
from medvid_standard.shards.layout import (
    FORMAT,
    HEADER_FILE,
    INDEX_FILE,
    PREFIX,
    ShardsHeader,
    digest,
    format_shard_name,
    read_header,
)
from medvid_standard.shards.writer import write_case
from medvid_standard.tools.pack.destination import (
    find_existing_folder,
    list_file_names,
    remove_file,
    write_file,
)
from medvid_standard.tools.pack.shard import (
    LISTING_SUFFIX,
    Shard,
    hash_source,
    is_complete,
    plan_shards,
    read_listing,
    read_matching_listing,
    store_shard,
)

SKIPPED_CASE_REASON = "it could not be used when the data were packed"
"""The only thing stored about a skipped case. Its id and true reason may name a patient, which cannot be detected."""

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
    spec, index = _open_dataset(data, settings)
    cases = [_embed_file_metadata(case) for case in (*index.cases, *index.unlabelled)]
    cases = [case for case in cases if case.case_id not in index.skipped]
    shards = plan_shards(cases, cases_per_shard)
    source_hash = hash_source(index, shards)
    is_repair = _check_destination(root, index, shards)
    _require_same_data(accelerator, source_hash)
    layout_text = f"{counted(len(shards), 'shard')}, {counted(accelerator.num_processes, 'process')}"
    progress.say(f"packing  {counted(len(cases), 'case')} of {spec.name} into {layout_text}")
    _print_notes(data, index, cases, progress)
    if is_repair and accelerator.is_main_process:
        progress.say(f"replaces the shards at {root}, which lacked cases; all that they hold is packed again or kept")
        remove_file(f"{root}/{HEADER_FILE}")  # the pack counts as unfinished until its index is written again

    # 2. Write this process's shards.
    process_shards = shards[accelerator.process_index :: accelerator.num_processes]
    failures = _gather_from_processes(accelerator, _write_missing_shards(root, process_shards, index, progress))
    skipped = {**index.skipped, **failures}
    all_failed = len(failures) == len(cases)
    for line in describe_failures(skipped, max_cases=_MAX_FAILURES_SHOWN if all_failed else None):
        progress.say(f"excluded {line}")
    if all_failed:
        raise DataError("Nothing was packed: no case can be read. Mend files or settings, and repeat the command.")

    # 3. Write the index and the header.
    if accelerator.is_main_process:
        _store_empty_shards(root, shards, failures)
        header = _make_header(spec, replace(index, skipped=skipped), source_hash)
        total_bytes = _write_index_and_header(root, shards, header)
        progress.say(f"wrote    {counted(len(cases) - len(failures), 'case')}, {total_bytes / 1e6:.1f} MB, to {root}")
    # Wait for the main process to finish writing: a process that exits with an error stops all others.
    _gather_from_processes(accelerator, {})
    return skipped


def _open_dataset(data: str, settings: Sequence[str]) -> tuple[DatasetSpec, Index]:
    """Return the data set and its cases, with the data folder's path removed from the notes.

    A video whose annotation cannot be read is among ``skipped``, and may be among ``unlabelled`` too.
    """
    if has_no_layout(Path(data), settings):
        videos = identify_patients(find_loose_videos(Path(data), settings))
        return DatasetSpec(name="videos", tasks=(), index=""), replace(videos, cases=(), unlabelled=videos.cases)
    spec, root, config = resolve_dataset_config(registry(), data, settings)
    index = index_dataset(spec, root, config, unlabelled=True, user_path=Path(data))
    if index.unlabelled:
        # The index does not say why a video is unlabelled. List the data set again: a video whose annotation is damaged
        # is skipped, whereas one without annotation is packed.
        listed = pseudonymise_consistently(resolve(spec.index)(root, config), index, root)
        damaged = {name: reason for name, reason in listed.skipped.items() if name not in listed.unannotated}
        index = replace(index, skipped={**index.skipped, **damaged})
    dataset_notes = _list_dataset_notes(index, root)
    if spec.origin:  # the input is itself packed: describe the data set that it was made from
        spec = resolve(spec.origin)(root)
    return spec, replace(index, notes=dataset_notes)


def _list_dataset_notes(index: Index, root: Path | str | None) -> tuple[Note, ...]:
    """Return the notes on the whole data set, with ``DATA`` in place of its path. Cases store their own notes."""
    notes = tuple(note for note in index.notes if not as_remark(note).cases)
    if not root:
        return notes
    folder = str(root.parent if isinstance(root, Path) and root.is_file() else root)
    return tuple(reword(note, str(note).replace(folder, "DATA")) for note in notes)


def _embed_file_metadata(case: Case) -> Case:
    """Return the case with the fingerprint and header timing of its video file, which the packed copy lacks."""
    timing = case.stated_timing
    header_timing = None if timing == (case.fps, case.times_s) else timing
    return replace(case, recording=case.recording or video_fingerprint(case), header_timing=header_timing)


def _check_destination(root: str, index: Index, shards: Sequence[Shard]) -> bool:
    """Raise `DataError` if the destination holds other files, or finished shards of other data.

    Returns:
        Whether this call is a repair: the destination's pack has skipped cases, and no packed case has changed.
    """
    if "://" not in root:
        remove_abandoned(Path(root))
    names = list_file_names(root)
    if foreign_names := [name for name in names if not name.startswith(PREFIX)]:
        raise DataError(f"{root} holds something else, such as {foreign_names[0]}. Choose another --out.")
    header = read_header(root)
    if header is None or _is_made_from(header, index, shards):
        return False
    if header.skipped and _are_packed_cases_unchanged(root, names, shards):
        return True
    raise DataError(
        f"{root} holds other data, or these as they were before a change, or in shards of another size. Choose "
        f"another --out; or remove {HEADER_FILE} there, and the shards that differ are replaced."
    )


def _is_made_from(header: ShardsHeader, index: Index, shards: Sequence[Shard]) -> bool:
    """Whether a finished pack was made from exactly these shards, in the present file format or in format 1."""
    if header.original == hash_source(index, shards):
        return True
    return header.original == hash_source(index, [shard.with_format_1_hashes for shard in shards])


def _are_packed_cases_unchanged(root: str, file_names: Sequence[str], shards: Sequence[Shard]) -> bool:
    """Whether every case in the destination's tar files is still among those of ``shards``, with the same hash."""
    format_1_shards = [shard.with_format_1_hashes for shard in shards]
    current_hashes = {case_hash for shard in (*shards, *format_1_shards) for case_hash in shard.case_hashes.values()}
    shard_stems = [name.removesuffix(".tar") for name in file_names if name.endswith(".tar")]
    listings = (read_listing(f"{root}/{stem}.{LISTING_SUFFIX}") for stem in shard_stems)
    return all(listing and current_hashes.issuperset(listing.case_hashes) for listing in listings)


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
    return gather_results(local_results, accelerator.num_processes, create_waiting_group(accelerator.num_processes))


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
        for key, case in enumerate(shard.cases, shard.first_case_index):
            try:
                if case.case_id in unlabelled_ids:
                    rows.append({**write_case(tar, f"{key:09d}", case, ()), "unlabelled": True})
                else:
                    rows.append(write_case(tar, f"{key:09d}", case, index.outputs))
            except DataError as error:
                failures[case.case_id] = str(error)
        if rows:
            synthetic_flag = {"synthetic": True} if index.synthetic else {}
            store_shard(root, shard, tar, [row | synthetic_flag for row in rows], videos_hash)
    return failures


def _store_empty_shards(root: str, shards: Sequence[Shard], failures: Mapping[str, str]) -> None:
    """Store an empty tar file for each shard without a readable case, so that the shard numbers have no gap."""
    for shard in shards:
        if all(case.case_id in failures for case in shard.cases):
            store_shard(root, shard, io.BytesIO(), rows=[], videos_hash="")


def _make_header(spec: DatasetSpec, index: Index, source_hash: str) -> ShardsHeader:
    """Return the header of the packed data set, still without the hash of the index."""
    return ShardsHeader(
        format=FORMAT,
        dataset=spec.name,
        tasks=spec.tasks,
        defaults=filter_safe_defaults(spec.defaults),
        outputs=tuple(output.to_dict() for output in index.outputs),
        skipped={f"(unnamed {number})": SKIPPED_CASE_REASON for number in range(1, len(index.skipped) + 1)},
        notes=tuple(map(str, index.notes)),
        remarks=list_informational_notes(index.notes),
        original=source_hash,
        index="",
    )


def _write_index_and_header(root: str, shards: Sequence[Shard], header: ShardsHeader) -> int:
    """Concatenate the rows of all shards into the index, and write the header; return the shards' size in bytes."""
    chunks = []
    total_bytes = 0
    for shard in shards:
        if (listing := read_matching_listing(root, shard)) is None:
            raise DataError(
                f"{format_shard_name(shard.index)} has not arrived at {root}. "
                "Give all processes one folder or URL that they share, and repeat the command."
            )
        # Serialise the cases again: the listing of a kept shard in format 1 lacks some of their fields.
        cases = {case.case_id: case for case in shard.cases}
        rows = [{**row, "case": serialise_case(cases[row["case"]["case_id"]])} for row in listing.rows]
        chunks.append(gzip.compress("".join(f"{json.dumps(row)}\n" for row in rows).encode(), mtime=0))
        total_bytes += listing.tar_bytes
    _remove_surplus_shards(root, shards)
    content = b"".join(chunks)
    write_file(f"{root}/{INDEX_FILE}", content)
    header = replace(header, index=digest(content))
    write_file(f"{root}/{HEADER_FILE}", json.dumps(dataclasses.asdict(header), indent=2).encode())
    return total_bytes


def _remove_surplus_shards(root: str, shards: Sequence[Shard]) -> None:
    """Remove the numbered files that an earlier attempt with more shards has left."""
    shard_files = {format_shard_name(shard.index, suffix) for shard in shards for suffix in ("tar", LISTING_SUFFIX)}
    expected_names = {HEADER_FILE, INDEX_FILE, *shard_files}
    for name in list_file_names(root):
        is_numbered = name.removeprefix(PREFIX)[:6].isdecimal()
        if is_numbered and name not in expected_names:
            remove_file(f"{root}/{name}")
