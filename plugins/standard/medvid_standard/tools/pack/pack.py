"""Pack a data set into shards. Each shard is made by one process, and kept if the command is repeated."""

import dataclasses
import functools
import gzip
import io
import json
import tempfile
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from accelerate import Accelerator

from medvid.cohort.concealing import conceal_alike
from medvid.cohort.identity import identify
from medvid.cohort.index import find_loose_videos, index_dataset
from medvid.cohort.notes import case_notes, reword
from medvid.cohort.recordings import video_fingerprint
from medvid.faults import describe_failures
from medvid.formatting import counted
from medvid.media.fan import fan_mask
from medvid.media.files import FileVersion
from medvid.media.formats import format_notes
from medvid.settings.composition import compose_data
from medvid.settings.datasets import located
from medvid.system.abandoned import remove_abandoned
from medvid.system.devices import create_accelerator
from medvid.system.hashes import hash_of
from medvid.system.progress import Progress
from medvid_core.data.cases import Case, Index
from medvid_core.errors import ConfigError, DataError, StoppedError, quoted
from medvid_core.io.files import atomic_write
from medvid_core.io.json import parse_json
from medvid_core.plugins import registry
from medvid_core.remarks import as_remark
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.layouts.unlabelled import is_loose
from medvid_standard.shards.dataset import suggested
from medvid_standard.shards.layout import (
    FORMAT,
    HEAD,
    INDEX,
    PREFIX,
    Head,
    described,
    described_in_format_1,
    digest,
    list_informing,
    read_head,
    shard_name,
)
from medvid_standard.shards.store import read_file, retry
from medvid_standard.shards.writer import END, write_case

LEFT_OUT = "it could not be used when the data were packed"
"""All that shards say about such a case: its id and the reason may name a patient, and no header tells if they do."""


_AGAIN = "Check the address, the connection and your credentials. The same command goes on from there."


@dataclass(frozen=True)
class Shard:
    """The cases of one shard.

    Attributes:
        number: of the shard.
        first: number of its first case among all, and so its key.
        cases: in order.
        versions: by case id, a hash of the case, its recording's fingerprint and its other files.
    """

    number: int
    first: int
    cases: Sequence[Case]
    versions: Mapping[str, str]

    @property
    def original(self) -> str:
        """A hash of what the shard is made from."""
        return hash_of([self.first, *self.versions.values()])

    @functools.cached_property
    def in_format_1(self) -> Shard:
        """The same shard with the hashes that format 1 gives it."""
        return replace(self, versions=_versions(self.cases, described_in_format_1))

    def videos(self) -> str:
        """Return a hash of the sizes and times of change of the video files: a fingerprint samples only a part."""
        return hash_of([FileVersion.of(path).stamp for case in self.cases for path in case.streams["video"].paths])


def pack(data: str, settings: Sequence[str], out: str, per_shard: int) -> dict[str, str]:
    """Write a data set as shards; under ``torchrun``, the processes share them out.

    Args:
        data: a data set by name, or a folder or file.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``.
        out: a folder or URL: empty, or written by the same command before; cases left out then may be repaired.
        per_shard: cases in a shard.

    Returns:
        The reason for each case that is left out, by id. All others are packed.

    Raises:
        DataError: no case can be read, or ``out`` holds something else. StoreError: it fails.
        ConfigError: as in `compose_data`; or the processes see different data.
    """
    accelerator = create_accelerator()
    root = str(located(out))
    progress = Progress(accelerator.is_main_process)
    spec, index = _open(data, settings)
    cases = [_detached(case) for case in (*index.cases, *index.unlabelled)]
    cases = [case for case in cases if case.case_id not in index.skipped]
    shards = _plan(cases, per_shard)
    original = _original(index, shards)
    repaired = _require_free(root, index, shards)
    if len(_of_all(accelerator, {original: True})) > 1:  # also: nobody writes before all have looked
        raise ConfigError(
            "The processes see different data. Give all the same files, with the same times of change, and the same "
            "pseudonym key (MEDVID_KEY_FILE)."
        )
    how = f"{counted(len(shards), 'shard')}, {counted(accelerator.num_processes, 'process')}"
    progress.say(f"packing  {counted(len(cases), 'case')} of {spec.name} into {how}")
    for note in dict.fromkeys((*index.notes, *case_notes(cases), *format_notes(cases))):
        progress.note(str(note))
    if index.paths:
        progress.say(f"private  shards hold no paths; medvid-run data check {quoted(data)} lists the file of each id")
    if repaired and accelerator.is_main_process:
        progress.say(f"replaces the shards at {root}, which lacked cases; all that they hold is packed again or kept")
        _remove(f"{root}/{HEAD}")  # its index is about to be wrong
    failed = _of_all(
        accelerator, _write_share(root, shards[accelerator.process_index :: accelerator.num_processes], index, progress)
    )
    left_out, nothing = {**index.skipped, **failed}, len(failed) == len(cases)
    for line in describe_failures(left_out, most=5 if nothing else None):
        progress.say(f"left out {line}")
    if nothing:
        raise DataError("Nothing was packed: no case can be read. Mend files or settings, and repeat the command.")
    if accelerator.is_main_process:
        for shard in shards:
            if all(case.case_id in failed for case in shard.cases):  # the numbers of shards have no gap
                _store(root, shard, io.BytesIO(), [], "")
        size = _finish(root, shards, _head(spec, replace(index, skipped=left_out), original))
        progress.say(f"wrote    {counted(len(cases) - len(failed), 'case')}, {size / 1e6:.1f} MB, to {root}")
    _of_all(accelerator, {})  # a process that ends with an error ends all
    return left_out


def _detached(case: Case) -> Case:
    """Return a case with what only its video file can tell, and what its copy must therefore bring along."""
    timing = case.stated_timing
    own = None if timing == (case.fps, case.times_s) else timing
    return replace(case, recording=case.recording or video_fingerprint(case), header_timing=own)


def _of_all(accelerator: Accelerator, own: Mapping[str, Any]) -> dict[str, Any]:
    return gather_results(own, accelerator.num_processes, create_waiting_group(accelerator.num_processes))


def _open(data: str, settings: Sequence[str]) -> tuple[DatasetSpec, Index]:
    """Return the data set and its cases, without notes that say where they lie.

    A video whose annotation cannot be read is among ``skipped``, and may be among ``unlabelled`` too.
    """
    if is_loose(Path(data), settings):
        found = identify(find_loose_videos(Path(data), settings))
        return DatasetSpec(name="videos", tasks=(), index=""), replace(found, cases=(), unlabelled=found.cases)
    spec, root, config = compose_data(registry(), data, settings)
    index = index_dataset(spec, root, config, unlabelled=True, given=Path(data))
    if index.unlabelled:  # the index no longer says why these have no annotation
        listed = conceal_alike(resolve(spec.index)(root, config), index, root)
        damaged = {name: reason for name, reason in listed.skipped.items() if name not in listed.unannotated}
        index = replace(index, skipped={**index.skipped, **damaged})
    folder = str(root.parent if isinstance(root, Path) and root.is_file() else root)
    general = (note for note in index.notes if not as_remark(note).cases)  # each case keeps its own
    notes = tuple(reword(note, str(note).replace(folder, "DATA")) if root else note for note in general)
    return resolve(spec.origin)(root) if spec.origin else spec, replace(index, notes=notes)


def _plan(cases: Sequence[Case], per_shard: int) -> list[Shard]:
    """Divide the cases into shards, in the order of the data set."""
    parts = {first: cases[first : first + per_shard] for first in range(0, len(cases), per_shard)}
    return [
        Shard(number, first, some, _versions(some, lambda case: described(replace(case, notes=(), sketch=""))))
        for number, (first, some) in enumerate(parts.items())
    ]


def _versions(cases: Sequence[Case], describe: Callable[[Case], Mapping[str, Any]]) -> dict[str, str]:
    """Return `Shard.versions`."""

    def version(case: Case) -> str:
        beside = [path for name, source in case.streams.items() if name != "video" for path in source.paths]
        return hash_of(
            [describe(case), case.streams, [FileVersion.of(path).stamp for path in (*beside, fan_mask(case))]]
        )

    return {case.case_id: version(case) for case in cases}


def _original(index: Index, shards: Sequence[Shard]) -> str:
    """Return `Head.original`."""
    return hash_of([index.outputs, [shard.original for shard in shards]])


def _names(root: str) -> list[str]:
    """Return the names of the files at a place, but for hidden ones."""

    def listed(system: Any, path: str) -> list[str]:
        system.invalidate_cache()
        try:
            found = [name.rstrip("/") for name in system.ls(path, detail=False)]
        except FileNotFoundError:
            return []
        return [name.rpartition("/")[2] for name in found if name != path or not system.isdir(path)]

    return [name for name in retry(root, listed, _AGAIN) if not name.startswith(".")]


def _require_free(root: str, index: Index, shards: Sequence[Shard]) -> bool:
    """Refuse a place that holds other files, or finished shards of other data.

    Returns:
        Whether it holds these data from before a repair: cases were left out, and none that was packed has changed.
    """
    if "://" not in root:
        remove_abandoned(Path(root))
    names = _names(root)
    if others := [name for name in names if not name.startswith(PREFIX)]:
        raise DataError(f"{root} holds something else, such as {others[0]}. Choose another --out.")
    if (head := read_head(root)) is None or head.original == _original(index, shards):
        return False
    earlier = [shard.in_format_1 for shard in shards]
    if head.original == _original(index, earlier):
        return False
    versions = {version for shard in (*shards, *earlier) for version in shard.versions.values()}
    listings = (_read_listing(f"{root}/{name[:-3]}rows.gz") for name in names if name.endswith(".tar"))
    if head.skipped and all(listing and versions.issuperset(listing["versions"]) for listing in listings):
        return True
    raise DataError(
        f"{root} holds other data, or these as they were before a change, or in shards of another size. Choose "
        f"another --out; or remove {HEAD} there, and the shards that differ are replaced."
    )


def _write_share(root: str, shards: Sequence[Shard], index: Index, progress: Progress) -> dict[str, str]:
    """Write those of some shards that are not complete; return the reason for each case that cannot be read."""
    left, failed = [shard for shard in shards if not _is_complete(root, shard)], dict[str, str]()
    if len(left) < len(shards):
        progress.say(f"kept     {len(shards) - len(left)} of {counted(len(shards), 'shard')}, packed earlier")
    try:
        with progress:
            for shard in progress.track(left, "shards"):
                failed |= _write_shard(root, shard, index)
    except KeyboardInterrupt as error:
        raise StoppedError("Stopped. Finished shards are kept: the same command goes on from there.") from error
    return failed


def _read_listing(url: str) -> dict[str, Any] | None:
    """Return what `_store` wrote with a shard; None if it is missing or torn."""
    try:
        found = parse_json(gzip.decompress(read_file(url) or b""))
        return {key: found[key] for key in ("original", "videos", "versions", "rows")}
    except OSError, EOFError, zlib.error, ValueError, KeyError, TypeError:
        return None


def _listing(root: str, shard: Shard) -> dict[str, Any] | None:
    """Return what was written with a shard; None if it is missing, torn or of other data."""
    found = _read_listing(f"{root}/{shard_name(shard.number, 'rows.gz')}")
    same = found and (found["original"] == shard.original or found["original"] == shard.in_format_1.original)
    return found if same else None


def _is_complete(root: str, shard: Shard) -> bool:
    """Whether a shard is there with all its cases as they are now: those that could not be read are tried again."""
    listing = _listing(root, shard)
    if listing is None or len(listing["rows"]) < len(shard.cases) or listing["videos"] != shard.videos():
        return False
    url = f"{root}/{shard_name(shard.number)}"
    size = retry(url, lambda system, path: system.exists(path) and system.size(path), _AGAIN)
    return bool(size == listing["rows"][0]["shard"][1])


def _write_shard(root: str, shard: Shard, index: Index) -> dict[str, str]:
    """Make a shard in a file without a name, and store it unless it is empty; return why cases were left out."""
    rows, failed, bare = [], {}, {case.case_id for case in index.unlabelled}
    videos = shard.videos()  # before they are read
    place = Path(root).expanduser().absolute()  # the pictures stay on the disk of their shard
    folder = None if "://" in root else next(filter(Path.is_dir, (place, *place.parents)))
    with tempfile.TemporaryFile(dir=folder, prefix=".") as tar:  # a kill leaves nothing of it
        for key, case in enumerate(shard.cases, shard.first):
            try:
                if case.case_id in bare:
                    rows.append({**write_case(tar, f"{key:09d}", case, ()), "unlabelled": True})
                else:
                    rows.append(write_case(tar, f"{key:09d}", case, index.outputs))
            except DataError as error:
                failed[case.case_id] = str(error)
        if rows:
            drawn = {"synthetic": True} if index.synthetic else {}
            _store(root, shard, tar, [row | drawn for row in rows], videos)
    return failed


def _store(root: str, shard: Shard, tar: IO[bytes], rows: Sequence[Mapping[str, Any]], videos: str) -> None:
    """End a tar file and copy it; then write its listing: its rows of the index, and what they were made from."""
    tar.write(END)
    listing = {
        "original": shard.original,
        "videos": videos,
        "versions": [shard.versions[row["case"]["case_id"]] for row in rows],
        "rows": [{**row, "shard": [shard.number, tar.tell()]} for row in rows],
    }

    def copy(system: Any, path: str) -> None:
        tar.seek(0)
        with system.open(path, "wb") as file:
            while block := tar.read(2**24):
                file.write(block)

    url = f"{root}/{shard_name(shard.number, 'rows.gz')}"
    _put(url, b"")  # that of an earlier shard must not outlive it
    retry(f"{root}/{shard_name(shard.number)}", copy, _AGAIN)
    _put(url, gzip.compress(json.dumps(listing).encode(), mtime=0))


def _remove(url: str) -> None:
    retry(url, lambda system, path: system.rm_file(path), _AGAIN)


def _put(url: str, content: bytes) -> None:
    def put(system: Any, path: str) -> None:
        if not system.async_impl:  # object stores have no folders, and would make a bucket
            system.makedirs(path.rpartition("/")[0], exist_ok=True)
        with nullcontext(path) if "://" in url else atomic_write(Path(path)) as target:
            system.pipe_file(str(target), content)

    retry(url, put, _AGAIN)


def _head(spec: DatasetSpec, index: Index, original: str) -> Head:
    """Return the head, still without the hash of the index."""
    return Head(
        format=FORMAT,
        dataset=spec.name,
        tasks=spec.tasks,
        defaults=suggested(spec.defaults),
        outputs=tuple(output.to_dict() for output in index.outputs),
        skipped={f"(unnamed {number})": LEFT_OUT for number in range(1, len(index.skipped) + 1)},
        notes=tuple(map(str, index.notes)),
        remarks=list_informing(index.notes),
        original=original,
        index="",
    )


def _finish(root: str, shards: Sequence[Shard], head: Head) -> int:
    """Join the rows of all shards to the index, and write the head; return the bytes of the shards."""
    parts, size = [], 0
    for shard in shards:
        if (listing := _listing(root, shard)) is None:
            raise DataError(
                f"{shard_name(shard.number)} has not arrived at {root}. Give all processes one folder or URL that they "
                "share, and repeat the command."
            )
        cases = {case.case_id: case for case in shard.cases}  # a shard in format 1 knows less about them
        rows = [{**row, "case": described(cases[row["case"]["case_id"]])} for row in listing["rows"]]
        parts.append(gzip.compress("".join(f"{json.dumps(row)}\n" for row in rows).encode(), mtime=0))
        size += rows[0]["shard"][1] if rows else len(END)
    ours = {HEAD, INDEX, *(shard_name(shard.number, ending) for shard in shards for ending in ("tar", "rows.gz"))}
    for name in _names(root):
        if name not in ours and name.removeprefix(PREFIX)[:6].isdecimal():  # of an earlier attempt with more shards
            _remove(f"{root}/{name}")
    _put(f"{root}/{INDEX}", content := b"".join(parts))
    _put(f"{root}/{HEAD}", json.dumps(dataclasses.asdict(replace(head, index=digest(content))), indent=2).encode())
    return size
