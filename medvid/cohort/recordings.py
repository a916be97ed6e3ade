"""The identity of a recording: three ways to recognise a video that has been seen before.

| question | answered by | stays the same if |
| --- | --- | --- |
| Is it the same recording? | `video_fingerprint`, kept in ``Case.recording`` | it is renamed, or its header is edited |
| Is it a near copy? | its sketch (thumbnails), kept in ``Case.sketch`` | it is recompressed, resized or trimmed |
| Is every byte unchanged? | `CaseFiles`, kept beside results | its files are copied |

Sketches come from `medvid.cohort.near_duplicates`. The values are cached for each `FileVersion` by
`medvid.cohort.file_cache`. Runs, shards and folders of results store them, so they must never change.
"""

import functools
import hashlib
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from medvid.cohort.file_cache import compute_cached, load_file_cache, store_file_cache
from medvid.media.files import FileVersion, hash_sampled_blocks
from medvid.media.formats import get_reader_specs
from medvid.system.hashes import get_stable_reader_name, hash_value
from medvid_core.data.cases import Array, Case
from medvid_core.data.readers import read_images
from medvid_core.data.readers.formats import load_format
from medvid_core.errors import DataError
from medvid_core.io.files import sha256

_NUM_THREADS = 8

_MIN_COSTLY_BYTES = 2**28
"""The hashes of files of this total size are kept in the cache, however few they are."""


def video_fingerprint(case: Case) -> str:
    """Return a hash of a case's video content, taken from the stored image data without decoding them.

    For files, a sample of the bytes is hashed; for synthetic videos, their parameters. Empty if a file cannot be read.
    """
    if case.clips:
        return hash_value([video_fingerprint(clip) for clip in case.clips])
    source = case.streams["video"]
    if source.url and case.recording:  # packed data keep the fingerprint of the original
        return case.recording
    digest = hashlib.sha256(hash_value([get_stable_reader_name(source.reader), source.options, case.frames]).encode())
    reader = getattr(source.options, "file_format", source.reader)  # readers of file excerpts name the format here
    sampled_paths = [source.paths[index] for index in (0, len(source.paths) // 2, -1)] if source.paths else []
    try:
        for file in map(FileVersion.of, filter(None, dict.fromkeys(sampled_paths))):
            digest.update(
                compute_cached(f"{reader} recording", file, bytes, functools.partial(_hash_image_data, reader, file))
            )
    except OSError, DataError:
        return ""
    return digest.hexdigest()


@functools.lru_cache(maxsize=65536)
def _hash_image_data(reader: str, file: FileVersion) -> bytes:
    """Return a hash of part of a file's content, without the header, which may name a patient or title.

    Raises:
        OSError, DataError: it cannot be read.
    """
    if reader in get_reader_specs() and hasattr(module := load_format(reader), "recording"):
        digest: bytes = module.recording(file.path)
        return digest
    with open(file.path, "rb") as content:
        return hash_sampled_blocks(content)


def is_blank(case: Case) -> bool:
    """Whether a video cannot be told from others: each sampled frame has a single colour, or it cannot be read."""
    images = read_sample_frames(case)
    return images is None or bool((images.max((1, 2)) == images.min((1, 2))).all())


def read_sample_frames(case: Case) -> Array | None:
    """Return the frames of a video from which its fingerprint is taken, uint8 [T,H,W,3]; None if it is damaged."""
    try:
        return read_images(case.streams["video"], sorted({0, case.frames // 2, case.frames - 1}))
    except DataError:
        return None


class CaseFiles:
    """All files of a case's streams (or of a study's videos), plus any ``others``, with hashes that detect changes."""

    def __init__(self, case: Case, *extra_paths: str) -> None:
        paths = (path for video in case.videos for source in video.streams.values() for path in source.paths)
        self.paths = list(dict.fromkeys(filter(None, (*paths, *extra_paths))))

    def hash_times(self) -> str:
        """Return a hash of their sizes and modification times."""
        return hash_value([FileVersion.of(path).stamp for path in self.paths])

    def describe(self) -> dict[str, str]:
        """Return the hashes of the files' times and contents, to store beside results that are made from them."""
        contents = hash_value([_hash_content(FileVersion.of(path)) for path in self.paths])
        return {"times": self.hash_times(), "contents": contents}

    def differ_from(self, record: Mapping[str, Any]) -> bool:
        """Whether the files have changed since `describe`. If their times differ, as after copying, they are read."""
        if "contents" not in record:  # releases up to 0.2.0 recorded only the fingerprint
            return False
        return bool(record.get("times") != self.hash_times() and record["contents"] != self.describe()["contents"])


def hash_files(paths: Iterable[str], root: Path | str | None) -> dict[str, str]:
    """Return a hash of every byte of each file; empty if it cannot be read.

    A file of the data set at ``root`` is read again only if its size or its modification time has changed.
    """
    versions = {path: FileVersion.of(path) for path in paths}
    keys = {file: hashlib.blake2b(repr(tuple(file)).encode(), digest_size=16).digest() for file in versions.values()}
    cached = load_file_cache(root, "contents", str) if keys else {}
    if unread := [file for file, key in keys.items() if not cached.get(key)]:
        with ThreadPoolExecutor(_NUM_THREADS) as pool:
            digests = pool.map(_hash_content, unread, buffersize=4 * _NUM_THREADS)
            cached.update(zip(map(keys.__getitem__, unread), digests, strict=True))
        store_file_cache(root, "contents", cached, is_costly=sum(file.size for file in unread) >= _MIN_COSTLY_BYTES)
    return {path: cached[keys[file]] for path, file in versions.items()}


@functools.lru_cache(maxsize=65536)  # one file may hold many cases
def _hash_content(file: FileVersion) -> str:
    try:
        return sha256(file.path)
    except OSError:  # the reader of the case reports it
        return ""
