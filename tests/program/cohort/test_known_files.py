"""A second start opens only the files that have changed, and finds the same."""

import os
from dataclasses import replace

import av
import numpy as np
import pytest
from PIL import Image

from medvid import open_dataset
from medvid.cohort import contents, file_cache, recordings
from medvid.cohort.splits.opening import open_data
from medvid.cohort.splits.scanning import scan_contents_cached
from medvid.media import video_info
from medvid.media.files import FileVersion
from medvid.settings.composition import resolve_config
from medvid_core.data.cases import TimeStamps
from medvid_core.data.readers.info import CineInfo
from medvid_core.plugins import registry
from medvid_core.remarks import Remark


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(file_cache, "MIN_CACHED_ENTRIES", 1)
    return tmp_path / "cache"


def write_video(path, count):
    with av.open(str(path), "w") as file:
        stream = file.add_stream("ffv1", rate=25, width=16, height=16, pix_fmt="gray")
        for frame in np.random.default_rng(count).integers(0, 255, (count, 16, 16), np.uint8):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())


@pytest.fixture
def manifest(tmp_path):
    for count in (2, 3, 4):
        write_video(tmp_path / f"Smith-{count}.mkv", count)
    (tmp_path / "manifest.csv").write_text("file,label\nSmith-2.mkv,a\nSmith-3.mkv,b\nSmith-4.mkv,a\n")
    return tmp_path / "manifest.csv"


def start_again(manifest, monkeypatch):
    """Return the index as a new process would make it, and the names of the files that it has opened."""
    for cached in (video_info.read_video_info, recordings._hash_image_data):
        cached.cache_clear()
    opened, real = set(), av.open
    with monkeypatch.context() as patch:
        patch.setattr(av, "open", lambda name, **named: opened.add(os.path.basename(name)) or real(name, **named))
        return open_dataset(manifest), opened


def test_only_changed_files_are_opened_again(manifest, monkeypatch, cache):
    first = open_dataset(manifest)
    assert start_again(manifest, monkeypatch) == (first, set())
    write_video(manifest.with_name("Smith-3.mkv"), 7)
    index, opened = start_again(manifest, monkeypatch)
    assert ([case.frames for case in index.cases], opened) == ([2, 7, 4], {"Smith-3.mkv"})
    assert not any(b"Smith" in file.read_bytes() for file in cache.rglob("*") if file.is_file())


def test_a_damaged_or_blocked_cache_only_costs_time(manifest, monkeypatch, cache):
    first = open_dataset(manifest)
    (file,) = cache.glob("medvid/files/*")
    file.write_bytes(file.read_bytes()[:50])
    assert start_again(manifest, monkeypatch)[0] == first
    monkeypatch.setenv("XDG_CACHE_HOME", str(manifest))
    assert start_again(manifest, monkeypatch)[0] == first


def test_the_kinds_of_notes_and_times_are_kept(tmp_path):
    info = CineInfo(2, times_s=TimeStamps((0.0, 0.5), 30.0), notes=("a doubt", Remark("note", "a remark")))
    for learn in (lambda: file_cache.SerialisableCineInfo.pack(info), None):
        with file_cache.open_file_cache(tmp_path):
            found = file_cache.compute_cached(
                "header", FileVersion("a", 1, 2), file_cache.SerialisableCineInfo, learn
            ).unpack()
    assert (found, found.times_s.header_fps, list(map(type, found.notes))) == (info, 30.0, [str, Remark])


def test_only_changed_masks_are_scanned_again(vtus, monkeypatch):
    root = vtus()
    composed, scanned, scan = resolve_config(registry(), "unet", str(root), ["preset=tiny"]), [], contents._scan_masks
    first = open_data(composed)
    monkeypatch.setattr(contents, "_SCAN_CACHE", {})
    monkeypatch.setattr(contents, "_scan_masks", lambda case, names: scanned.append(case) or scan(case, names))
    assert (open_data(composed), scanned) == (first, [])
    Image.fromarray(np.zeros((36, 40), np.uint8)).save(root / "Train_GT" / "b" / "002.png")
    open_data(composed)
    assert [case.case_id.rpartition("/")[2] for case in scanned] == ["b"]


def test_what_a_users_reader_has_returned_is_not_kept(vtus, monkeypatch, cache):
    """Its author may correct it, and no file would tell."""
    index = open_dataset(vtus())
    monkeypatch.setattr(
        "medvid.cohort.splits.scanning.scan_contents", lambda *_: {"a": contents.CaseContent(frozenset(), key="a")}
    )
    for reader, is_kept in (("my_reader:read_masks", False), ("frames", True)):
        cases = [replace(case, streams={"mask": replace(case.streams["mask"], reader=reader)}) for case in index.cases]
        scan_contents_cached(cases, index.outputs, str(cache))
        assert bool(file_cache.load_file_cache(str(cache), "masks", contents.CaseContent)) == is_kept
