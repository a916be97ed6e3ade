"""Kept frames give the same numbers as decoded ones, whatever happens to the cache or to the sources."""

import errno
import gc
import json
import os
import pickle
import shutil
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import av
import numpy as np
import pytest
import torch
from PIL import Image

from medvid import clips as open_clips
from medvid.media.augmenting.clips import build_augmentation
from medvid.media.augmenting.settings import AUGMENT_PRESETS, AugmentConfig
from medvid.media.fan import find_crop
from medvid.settings.training import TrainConfig
from medvid.testing.parity import load_module
from medvid.training.feeding import budget, chunks, folder
from medvid.training.feeding.budget import Budget
from medvid.training.feeding.cache import DiskCache
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_core.io.files import scratch
from medvid_core.specs import ClipSpec
from medvid_standard.formats.joined import join

CLIP = ClipConfig(frames=4, size=(24, 32))
PLAIN = ClipPlan(CLIP, ClipSpec())


@pytest.fixture(autouse=True)
def no_reserve(monkeypatch):
    """The disk of the tests may be nearly full."""
    monkeypatch.setattr(budget, "RESERVED_BYTES", 0)
    monkeypatch.setattr(folder, "RESERVED_BYTES", 0)


@pytest.fixture
def decoded(monkeypatch):
    """The frames that have been decoded."""
    frames, decode = [], ClipPlan.decode
    monkeypatch.setattr(ClipPlan, "decode", lambda p, c, i, r: frames.extend(i.tolist()) or decode(p, c, i, r))
    return frames


def cache_in(place, size=10**9, draws=0):
    (place / "kept").mkdir(parents=True)
    room = Budget(place / "kept" / "train", size)
    room.create()
    return DiskCache(room, draws)


def pictures(place, frames=12, seed=0, labelled=None):
    place.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(seed)
    for number in range(frames):
        shape = (40, 50, 3) if number % 5 else (40, 50)
        Image.fromarray(rng.integers(256, size=shape, dtype=np.uint8)).save(place / f"{number}.png")
        Image.fromarray(rng.integers(3, size=(40, 50), dtype=np.uint8)).save(place / f"m{number}.png")
    streams = {
        "video": Source(reader="frames", paths=tuple(str(place / f"{n}.png") for n in range(frames))),
        "mask": Source(reader="frames", paths=tuple(str(place / f"m{n}.png") for n in range(frames)), values=(0, 1, 2)),
    }
    return Case(case_id=place.name, group_id="a", frames=frames, streams=streams, labelled=labelled)


def film(path, frames, seed=0):
    scene = np.random.default_rng(seed).integers(256, size=(32, 48, 3), dtype=np.uint8)
    with av.open(str(path), "w") as file:
        stream = file.add_stream("libx264", rate=25, width=48, height=32, options={"g": "20", "threads": "1"})
        for number in range(frames):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(np.roll(scene, number, 1), format="rgb24")))
        file.mux(stream.encode())
    video = Source(reader="video", paths=(str(path),))
    return Case(case_id=path.stem, group_id="a", frames=frames, streams={"video": video})


def classes(place):
    for number in range(6):
        (place / "data" / "ab"[number % 2]).mkdir(parents=True, exist_ok=True)
        film(place / "data" / "ab"[number % 2] / f"{number}.mp4", 8, number)
    return place / "data"


def same(one, other):
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)
    if isinstance(one, torch.Tensor):
        return (one.dtype, one.shape, one.numpy().tobytes()) == (other.dtype, other.shape, other.numpy().tobytes())
    return one == other


def check(cache, case, start=0, plan=PLAIN, **how):
    window = plan.window(case, start)
    kept = load_sample(case, *window, replace(plan, frame_cache=cache), **how)
    assert same(kept, load_sample(case, *window, plan, **how))


def read(cache, case, start=0):
    return replace(PLAIN, frame_cache=cache).read(case, *PLAIN.window(case, start))


def corner(case, indices, real, clip):
    return read_images(case.streams["video"], indices.tolist())[:, 2:30, 4:40].copy(), real, Box(2, 4, 28, 36)


corner.by_frame = True


def changes(case, indices, real, clip):
    """A framing whose frames depend on their clip, and which has its own idea of what is real."""
    images, real, box = corner(case, indices, real, clip)
    return images - images[0], real & (indices != indices[0]), box


@pytest.fixture(scope="module")
def cases(tmp_path_factory):
    root = tmp_path_factory.mktemp("sources")
    burned = load_module(Path(__file__).parents[4] / "plugins/standard/tests/formats/test_burned_in.py")
    return [
        pictures(root / "all"),
        pictures(root / "some", 9, labelled=(2, 7)),
        film(root / "long.mp4", 600),
        film(root / "short.mp4", 3),
        burned.case_of(root / "cine", burned.cine()),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(9))
def test_kept_frames_give_the_same_bits(cases, tmp_path, seed):
    rng = np.random.default_rng(seed)
    cache = cache_in(tmp_path, size=(10**9, 10**9, 300_000)[seed // 3], draws=(0, 1000, 1000)[seed // 3])
    size = tuple(rng.integers(12, 45, 2).tolist())
    for _ in range(16):
        case = cases[rng.integers(len(cases))]
        clip = ClipConfig(
            frames=int(rng.integers(1, 7)),
            size=size,
            stride=int(rng.integers(1, 4)),
            padding=str(rng.choice(["repeat", "zero"])),
            fan_crop=str(rng.choice(["none", "auto"])),
            black_out=bool(rng.integers(2)),
        )
        plan = ClipPlan(clip, ClipSpec(), framing=(None, corner, changes)[seed % 3], find_crop=find_crop)
        config = AugmentConfig(**AUGMENT_PRESETS[rng.choice(["none", "heavy"])], pad=int(rng.integers(3)))
        augment = (drawn, int(rng.integers(99))) if (drawn := build_augmentation(config)) else None
        start, masks = int(rng.integers(-2, case.frames)), bool(rng.integers(4))
        for shift in (0, 0, -1):  # decoded, kept, and some of each
            check(cache, case, start + shift, plan, augment=augment, masks=masks)
    assert any(cache.budget.folder.glob("*/*"))


def test_only_missing_frames_are_decoded_unless_training_will_draw_all(cases, tmp_path, decoded):
    seldom, often = cache_in(tmp_path / "a", draws=100), cache_in(tmp_path / "b", draws=150)
    for start in (510, 510, 512):
        read(seldom, cases[2], start)
    assert decoded == [*range(510, 516)]
    decoded.clear()
    for start in (520, 590, 512):
        read(often, cases[2], start)
    assert decoded == [*range(512, 600)]


def test_frames_far_from_the_annotation_are_not_decoded_ahead(tmp_path, decoded):
    read(cache_in(tmp_path, draws=100), pictures(tmp_path / "a", 20, labelled=(9,)), 8)
    assert decoded == [*range(6, 13)]


def test_damage_counts_only_in_the_clip_and_is_reported_as_without_the_cache(tmp_path):
    case, cache = pictures(tmp_path / "a"), cache_in(tmp_path, draws=100)
    (tmp_path / "a" / "11.png").write_bytes(b"torn")
    Image.new("RGB", (9, 9)).save(tmp_path / "a" / "4.png")
    check(cache, case)
    check(cache, case, 5)
    (tmp_path / "a" / "0.png").unlink()
    for start in (0, 1, 8):
        with pytest.raises(DataError) as expected:
            read(None, case, start)
        with pytest.raises(DataError) as found:
            read(cache, case, start)
        assert str(found.value) == str(expected.value)


@pytest.mark.parametrize("name", ["1.png", "m2.png", "a.mp4"])
def test_a_changed_source_is_decoded_again(tmp_path, name):
    make = (lambda place, **how: film(place / name, 8, **how)) if name == "a.mp4" else pictures
    (tmp_path / "a").mkdir(), (tmp_path / "b").mkdir()
    case, cache = make(tmp_path / "a"), cache_in(tmp_path)
    before = read(cache, case)
    make(tmp_path / "b", seed=1)
    shutil.copyfile(tmp_path / "b" / name, tmp_path / "a" / name)
    assert not same(read(cache, case), before)
    check(cache, case)


def read_scaled(source, frames):
    images = (
        read_images(replace(source, reader="frames"), frames) // (1 + np.array(frames, np.uint8))[:, None, None, None]
    )
    return (images / images.max() * 255).astype(np.uint8)


def read_plain(source, frames):
    return read_images(replace(source, reader="frames"), frames)


read_plain.by_frame = True


def read_by(case, reader):
    return replace(case, streams={"video": replace(case.streams["video"], reader=f"{__name__}:{reader}")}, labelled=())


def test_a_plugins_reader_may_scale_a_clip_as_a_whole(cases, tmp_path):
    cache, case = cache_in(tmp_path, draws=100), read_by(cases[0], "read_scaled")
    visits = replace(case, streams={"video": join([case.streams["video"]], [case.frames])})
    for start in (0, 2, 5, 2):
        check(cache, case, start)
        check(cache, visits, start)


@pytest.mark.parametrize(
    ("reader", "draws", "files", "count"),
    [("read_plain", 0, 12, 6), ("read_scaled", 0, 12, 8), ("read_scaled", 2, 12, 12), ("read_plain", 0, 11, 12)],
)
def test_what_is_kept_of_a_plugins_reader(cases, tmp_path, decoded, monkeypatch, reader, draws, files, count):
    monkeypatch.setattr("medvid.training.feeding.cache._MAX_SOURCE_FILES", files)
    cache = cache_in(tmp_path, draws=draws)
    for start in (0, 2, 2):
        read(cache, read_by(cases[0], reader), start)
    assert len(decoded) == count


def test_a_full_cache_keeps_what_it_has_and_says_so_once(assert_mentions, cases, tmp_path, decoded):
    cache, counts = cache_in(tmp_path, size=200_000), []
    for epoch in range(3):
        decoded.clear()
        for start in np.random.default_rng(epoch).permutation(range(0, 80, 4)):
            read(cache, cases[2], start)
        counts.append(len(decoded))
    assert 80 == counts[0] > counts[1] == counts[2] > 0
    assert 80_000 < sum(path.stat().st_size for path in cache.budget.folder.glob("*/*")) <= 200_000
    assert_mentions(cache.remark(), "full", "raise train.cache_gb")
    assert cache.remark() == pickle.loads(pickle.dumps(cache)).remark() == ""


def test_processes_share_one_budget(tmp_path, monkeypatch):
    room, taken = cache_in(tmp_path, size=1024 * 4096).budget, 0
    for turn in range(600):
        with monkeypatch.context() as patch:
            patch.setattr(budget, "os", SimpleNamespace(getpid=lambda turn=turn: turn % 3))
            taken += room.take(100)
    assert 509 <= taken <= 512


@pytest.mark.parametrize("mishap", ["full", "nearly full", "locked", "cut", "empty", "removed"])
def test_no_mishap_of_the_cache_changes_a_clip(cases, tmp_path, monkeypatch, mishap):
    def fail(*_):
        raise OSError(errno.ENOSPC if mishap == "full" else errno.EACCES, "No space left on device")

    cache = cache_in(tmp_path)
    read(cache, cases[0])
    (chunk,) = cache.budget.folder.glob("*/*")
    if mishap in ("full", "locked"):
        monkeypatch.setattr(chunks.os, "replace", fail)
    elif mishap == "nearly full":
        monkeypatch.setattr(budget, "RESERVED_BYTES", shutil.disk_usage(tmp_path).total)
    elif mishap == "removed":
        shutil.rmtree(tmp_path / "kept")
    else:
        os.truncate(chunk, chunk.stat().st_size - 1 if mishap == "cut" else 0)
    for start in (0, 2, 2):
        check(cache, cases[0], start)
    assert not list(tmp_path.glob("kept/*/*/new-*"))
    assert ("cache=DIR" in cache.remark()) == ("full" in mishap)


def test_threads_may_write_the_same_frames(cases, tmp_path):
    cache, starts = cache_in(tmp_path, draws=100), [0, 0, 1, 0, 5, 5, 8, 3] * 3
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda start: read(cache, cases[0], start), starts))
    assert all(same(sample, read(None, cases[0], start)) for sample, start in zip(found, starts, strict=True))


def opened(place, cases, said, **train):
    config = SimpleNamespace(cache=str(place), clip=CLIP, train=TrainConfig(**train))
    display = SimpleNamespace(say=lambda line, kind="message": said.append(line) if kind == "message" else None)
    return folder.open_frame_caches(config, cases, cases[:1], 5, None, display)


def test_the_folder_is_private_and_goes_with_what_killed_runs_left(assert_mentions, cases, tmp_path):
    with scratch(tmp_path) as left:
        pass
    (left / "frames").mkdir(parents=True)
    said = []
    with opened(tmp_path, cases, said, cache_gb=1e9) as (training, validation):
        read(training, cases[0]), read(validation, cases[0])
        assert len(list(tmp_path.glob(".medvid-*/frames/*/*/*"))) == 2
        assert os.name == "nt" or stat.S_IMODE(training.budget.folder.parents[1].stat().st_mode) == 0o700
        assert training.budget.size + validation.budget.size <= shutil.disk_usage(tmp_path).total
    check(training, cases[1])
    assert not list(tmp_path.iterdir())
    assert_mentions(said[0], "no room", "train.cache_gb=1e+09")


KILLED = """
import os, sys
from types import SimpleNamespace
from medvid_core.config.settings import ClipConfig
from medvid.settings.training import TrainConfig
from medvid_core.data.cases import Case, Source
from medvid.training.feeding import folder

folder.RESERVED_BYTES = 0
cases = [Case(case_id="a", group_id="a", frames=1, streams={"video": Source(reader="video", paths=("a",))})]
config = SimpleNamespace(cache=sys.argv[1], clip=ClipConfig(), train=TrainConfig())
with folder.open_frame_caches(config, cases, (), 5, None, folder.Display()) as caches:
    (caches[0].budget.folder / "picture").touch()
    os._exit(9)
"""


@pytest.mark.slow
def test_no_picture_outlives_a_killed_process(forked, tmp_path):
    (tmp_path / "killed.py").write_text(KILLED)
    assert forked.run(str(tmp_path / "killed.py"), str(tmp_path / "cache"), check=False).returncode == 9
    for _ in range(600):
        if not (left := [path for path in (tmp_path / "cache").iterdir() if path.suffix != ".lock"]):
            break
        time.sleep(0.05)
    assert not left


def test_in_wsl_the_room_on_the_drive_of_windows_counts(cases, tmp_path, monkeypatch):
    monkeypatch.setattr(folder.platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    free = {folder._WINDOWS_DRIVE: 8 * 10**9}
    monkeypatch.setattr(folder.shutil, "disk_usage", lambda path: SimpleNamespace(free=free.get(path, 10**12)))
    with opened(tmp_path, cases, []) as caches:
        assert sum(cache.budget.size for cache in caches) == 4 * 10**9


def test_nothing_is_kept_if_switched_off_or_without_a_disk(cases, tmp_path):
    said = []
    (tmp_path / "file").touch()
    with opened(tmp_path / "new", cases, said, cache_gb=0) as off, opened(tmp_path / "file", cases, said) as nowhere:
        assert off is nowhere is None
    assert not (tmp_path / "new").exists()
    assert ["cache=DIR" in line for line in said] == [True]


def test_a_temporary_folder_in_memory_is_not_used(tmp_path, monkeypatch):
    mounts = [SimpleNamespace(mountpoint=place, fstype="tmpfs") for place in (tmp_path.resolve(), "/var/tmp")]
    monkeypatch.setattr(folder.tempfile, "gettempdir", lambda: str(tmp_path))
    monkeypatch.setattr(folder.psutil, "disk_partitions", lambda **_: mounts)
    with pytest.raises(OSError, match="in memory"):
        folder._find_temporary_disk()
    mounts[0].fstype = "ext4"
    assert folder._find_temporary_disk() == tmp_path.resolve()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_run_decodes_less_and_ends_as_without_the_cache(medvid, tmp_path, decoded, capsys, workers):
    words = ("--model", "cnn", "--data", classes(tmp_path), "preset=tiny", "clip.frames=4", "augment.preset=light")
    words += ("train.epochs=3", "train.max_steps=null", "split.val=0.3", "split.test=0.3", "evaluate.overlays=0")
    logs, counts = [], []
    for name, setting in (("on", f"train.workers={workers}"), ("off", "train.cache_gb=0")):
        decoded.clear()
        medvid(*words, f"cache={tmp_path / 'cache'}", setting, "--out", tmp_path / name)
        lines = (tmp_path / name / "metrics.jsonl").read_text("utf-8").splitlines()
        logs.append([repr(json.loads(line) | {"seconds": 0}) for line in lines])
        counts.append(len(decoded))
    assert logs[0] == logs[1]
    assert counts[1] - counts[0] >= 2 * (3 * 4 - 8) + 2 * 2 * 8  # of two training and two validation videos
    assert capsys.readouterr().err.count("until training ends") == 1
    assert not list((tmp_path / "cache").iterdir())


@pytest.mark.slow
def test_the_clips_of_ones_own_loop_are_kept_while_they_live(tmp_path, decoded):
    clips = open_clips(classes(tmp_path), "cnn", settings=["preset=tiny", f"cache={tmp_path / 'cache'}"])
    first, count = clips[0], len(decoded)
    assert same(clips[0], first)
    assert len(decoded) == count > 0
    del clips
    gc.collect()
    assert not list((tmp_path / "cache").iterdir())


@pytest.mark.exhaustive
@pytest.mark.slow
def test_two_processes_end_as_without_the_cache(forked, tmp_path):
    words = ("-m", "medvid", "--model", "cnn", "--data", str(classes(tmp_path)), "preset=tiny", "clip.frames=4")
    words += ("train.epochs=3", "train.batch_size=2", "evaluate.overlays=0", f"cache={tmp_path / 'cache'}")
    logs = []
    for size in (1, 0):
        forked.run_two(*words, f"train.cache_gb={size}", "--out", str(tmp_path / str(size)))
        lines = (tmp_path / str(size) / "metrics.jsonl").read_text("utf-8").splitlines()
        logs.append([repr(json.loads(line) | {"seconds": 0}) for line in lines])
    assert logs[0] == logs[1]
    assert not list((tmp_path / "cache").iterdir())
