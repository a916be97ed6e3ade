"""What it costs to read clips: beside other decoders, by kind of file, by container, and from the frame cache.

Run from the repository: ``python benchmarks/reading.py [--rivals FOLDER]``. torchcodec, decord and
OpenCV get rows if they can be imported. The method is described in ``benchmarks/results/speed.md``.
"""

from __future__ import annotations

import argparse
import functools
import importlib
import io
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from measuring import in_child, measure_in_child, thread_limits
from PIL import Image

WINDOW, SIDE, KEYFRAMES = 16, 224, 64
SIZES = {"480p": (480, 854), "1080p": (1080, 1920)}
REORDERED = "480p with B-frames"
RIVALS = {"torchcodec": "torchcodec", "decord": "decord", "OpenCV": "cv2", "OpenCV, no antialiasing": "cv2"}
CONTAINERS = {
    "H.264 in .mp4": (".mp4", "libx264", 25),
    "H.264 in .mp4, one keyframe": (".mp4", "libx264", 10**6),
    "H.264 in .mkv": (".mkv", "libx264", 25),
    "H.264 in .ts": (".ts", "libx264", 25),
    "MPEG-2 in .mpg": (".mpg", "mpeg2video", 15),
    "VP8 in .webm": (".webm", "libvpx", 25),
    "GIF": (".gif", "gif", 25),
}
"""Ending, codec and frames between keyframes."""

CHANGES = {"rotation_deg": 10.0, "scale": 0.12, "translate": 0.05, "brightness": 0.2, "contrast": 0.2, "gamma": 0.2}
AUGMENTATIONS = {
    "not augmented": {},
    "augmented by OpenCV": {**CHANGES, "backend": "opencv"},
    "augmented by torchvision": CHANGES,
}

Read = Callable[[int], Any]
"""Returns the clip that begins at a frame of an open video."""


def scene(size: Sequence[int], frames: int) -> Iterator[Any]:
    """Yield RGB frames: coarse and fine texture that drift in different directions."""
    rng, (height, width) = np.random.default_rng(0), size
    extent = width + 3 * frames, height + frames
    coarse, fine = (
        np.asarray(
            Image.fromarray(rng.integers(0, top, (extent[1] // cell, extent[0] // cell, 3), np.uint8)).resize(extent)
        )
        for top, cell in ((216, 32), (40, 6))
    )
    for t in range(frames):
        yield coarse[t : t + height, t : t + width] + fine[:height, 3 * t : 3 * t + width]


def write_video(path: Path, size: Sequence[int], frames: int, codec: str = "libx264", **settings: str) -> None:
    """Write a scene at 30 frames a second and 0.1 bits a pixel; without B-frames, unless the settings ask for them."""
    import av

    with av.open(str(path), "w") as file:
        options = {"g": str(KEYFRAMES), "bf": "0", "preset": "veryfast", "deadline": "realtime", **settings}
        stream = file.add_stream(codec, rate=30, options=options)
        assert isinstance(stream, av.VideoStream)
        stream.height, stream.width = size
        stream.pix_fmt, stream.bit_rate = "gray" if codec == "gif" else "yuv420p", 3 * size[0] * size[1]
        for picture in scene(size, frames):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(picture, format="rgb24")))
        file.mux(stream.encode(None))


def write_dicom(path: Path, size: Sequence[int], frames: int) -> None:
    """Write an ultrasound cine as JPEG: a moving sector, with text beside it."""
    from PIL import ImageDraw
    from pydicom import Dataset, FileMetaDataset, encaps, uid

    y, x = np.mgrid[: size[0], : size[1]]
    sector = (abs(x - size[1] / 2) < 0.8 * y) & (np.hypot(x - size[1] / 2, y) < 0.9 * size[0])
    encoded = []
    for picture in scene(size, frames):
        image = Image.fromarray(picture * sector[..., None])
        ImageDraw.Draw(image).text((8, 8), "NAME 01.01.1970", "white", font_size=16)
        image.save(buffer := io.BytesIO(), "JPEG", quality=90, subsampling="4:2:2")
        encoded.append(buffer.getvalue())
    data = Dataset()
    data.file_meta = FileMetaDataset()
    data.file_meta.TransferSyntaxUID = uid.JPEGBaseline8Bit
    data.SOPClassUID, data.SOPInstanceUID, data.Modality = uid.UltrasoundMultiFrameImageStorage, "1.2.3", "US"
    data.NumberOfFrames, data.Rows, data.Columns, data.FrameTime = frames, *size, 33
    data.SamplesPerPixel, data.PhotometricInterpretation, data.PlanarConfiguration = 3, "YBR_FULL_422", 0
    data.BitsAllocated, data.BitsStored, data.HighBit, data.PixelRepresentation = 8, 8, 7, 0
    data.PixelData = encaps.encapsulate(encoded)
    data.save_as(path, enforce_file_format=True)


def write_inputs(folder: Path, frames: int, shrink: int) -> None:
    """Write all files; ``shrink`` divides the sides of their frames."""

    def small(height: int, width: int) -> tuple[int, int]:
        return height // shrink // 2 * 2, width // shrink // 2 * 2

    for name, size in SIZES.items():
        write_video(folder / f"{name}.mp4", small(*size), frames)
    write_video(folder / f"{REORDERED}.mp4", small(*SIZES["480p"]), frames, bf="3", b_strategy="0")
    write_video(folder / "4K.mp4", small(2160, 3840), WINDOW)
    write_dicom(folder / "cine.dcm", small(600, 800), 2 * WINDOW)
    for t, picture in enumerate(scene(small(*SIZES["480p"]), WINDOW)):
        Image.fromarray(picture).save(folder / f"{t}.jpg", quality=90)
        Image.fromarray(picture).save(folder / f"{t}.png", compress_level=1)
    y, x = np.indices(small(*SIZES["1080p"]))
    for t in range(WINDOW):
        Image.fromarray((np.hypot(y - y.mean(), x - x.mean() - t) < len(y) / 4) * np.uint8(255)).save(
            folder / f"m{t}.png"
        )
    for number, (ending, codec, keyframes) in enumerate(CONTAINERS.values()):
        write_video(folder / f"long{number}{ending}", (48, 64), 8 * frames // shrink + WINDOW, codec, g=str(keyframes))


def forget() -> None:
    """Close all files, and forget all that medvid's readers have learnt about them."""
    from medvid.media import containers, damage, video
    from medvid_standard.formats import dicom

    video.release()
    dicom.release()
    for module in (containers, damage, video):
        for each in vars(module).values():
            getattr(each, "cache_clear", lambda: None)()


def open_medvid(path: str, resized: bool) -> Read:
    """Read as the loader does, up to the uint8 clip."""
    from medvid_core.data import readers, transforms
    from medvid_core.data.cases import Source

    forget()
    source = Source(reader="video", paths=(path,))

    def read(first: int) -> Any:
        frames = range(first, first + WINDOW)
        if resized:
            return transforms.resize_each(readers.each_image(source, frames), WINDOW, None, (SIDE, SIDE))[0]
        return readers.read_images(source, frames)

    return read


def open_torchcodec(path: str, resized: bool) -> Read:
    """Read in the faster of its two modes of seeking, which trusts the header."""
    decoders, transforms = (importlib.import_module(f"torchcodec.{name}") for name in ("decoders", "transforms"))
    steps = [transforms.Resize((SIDE, SIDE))] if resized else None
    video = decoders.VideoDecoder(path, num_ffmpeg_threads=1, seek_mode="approximate", transforms=steps)
    return lambda first: video.get_frames_in_range(first, first + WINDOW).data


def open_decord(path: str, resized: bool) -> Read:
    """Read with its own scaling."""
    side = SIDE if resized else -1
    video = importlib.import_module("decord").VideoReader(path, width=side, height=side, num_threads=1)
    return lambda first: video.get_batch(range(first, first + WINDOW))


def open_opencv(path: str, resized: bool, antialias: bool = True) -> Read:
    """Read, resize, and then convert to RGB straight into the clip."""
    cv2 = importlib.import_module("cv2")
    cv2.setNumThreads(1)
    video = cv2.VideoCapture(path, cv2.CAP_FFMPEG, [cv2.CAP_PROP_N_THREADS, 1])
    size = [SIDE if resized else int(video.get(side)) for side in (cv2.CAP_PROP_FRAME_HEIGHT, cv2.CAP_PROP_FRAME_WIDTH)]

    def read(first: int) -> Any:
        if video.get(cv2.CAP_PROP_POS_FRAMES) != first:
            video.set(cv2.CAP_PROP_POS_FRAMES, first)
        clip = np.empty((WINDOW, *size, 3), np.uint8)
        for place in clip:
            picture = video.read()[1]
            if resized:
                picture = cv2.resize(picture, size, interpolation=cv2.INTER_AREA if antialias else cv2.INTER_LINEAR)
            cv2.cvtColor(picture, cv2.COLOR_BGR2RGB, dst=place)
        return clip

    return read


OPENERS: dict[str, Callable[[str, bool], Read]] = {
    "medvid": open_medvid,
    "torchcodec": open_torchcodec,
    "decord": open_decord,
    "OpenCV": open_opencv,
    "OpenCV, no antialiasing": functools.partial(open_opencv, antialias=False),
}


def least(work: Callable[[], object], rounds: int) -> float:
    """Return the seconds of the fastest round."""
    taken = []
    for _ in range(rounds):
        start = time.process_time()
        work()
        taken.append(time.process_time() - start)
    return max(min(taken), 1e-6)


def read_clips(reader: str, path: Path, resized: bool, visits: Sequence[Sequence[int]]) -> None:
    """Open a video anew for each visit, and read the clips that begin at its frames."""
    for starts in visits:
        read = OPENERS[reader](str(path), resized)
        for first in starts:
            assert read(first).shape[0] == WINDOW


def decoding(reader: str, folder: Path, frames: int, rounds: int) -> dict[str, float]:
    """Return frames per CPU second by size of the source, size of the clip and order."""
    places = np.random.default_rng(0).random(3)
    orders = {  # one random place in each third of the video
        "random": [[int((third + place) / 3 * (frames - WINDOW))] for third, place in enumerate(places)],
        "in sequence": [list(range(0, min(frames, 4 * WINDOW) - WINDOW + 1, WINDOW))],
    }
    read_clips(reader, folder / "480p.mp4", True, [[0]])  # imports
    return {
        f"{name}{f' to {SIDE}²' * resized}, {order}": WINDOW
        * sum(map(len, visits))
        / least(functools.partial(read_clips, reader, folder / f"{name}.mp4", resized, visits), rounds)
        for name in (*SIZES, REORDERED)
        for resized in (False, True)
        for order, visits in orders.items()
    }


def loading(folder: Path, rounds: int) -> dict[str, float]:
    """Return frames per CPU second from files that were never opened to the model's sample."""
    from medvid_core.config.settings import ClipConfig
    from medvid_core.data.cases import Case, Source
    from medvid_core.data.loader import ClipPlan
    from medvid_core.specs import ClipSpec

    def files(pattern: str, reader: str = "frames", **more: Any) -> Source:
        names = dict.fromkeys(str(folder / pattern.format(t)) for t in range(WINDOW))
        return Source(reader=reader, paths=tuple(names), **more)

    def load(streams: Mapping[str, Source]) -> None:
        forget()
        case = Case(case_id="a", group_id="a", frames=WINDOW, streams=streams)
        plan.read(case, np.arange(WINDOW), np.ones(WINDOW, bool), masks="mask" in streams)

    plan = ClipPlan(ClipConfig(size=(SIDE, SIDE)), ClipSpec())
    kinds = {
        **{f"{name} H.264": {"video": files(f"{name}.mp4", "video")} for name in (*SIZES, "4K")},
        "1080p H.264 with PNG masks": {"video": files("1080p.mp4", "video"), "mask": files("m{}.png", values=(0, 255))},
        "colour JPEG DICOM, 800 × 600, text blacked out": {"video": files("cine.dcm", "dicom")},
        "480p JPEG frames": {"video": files("{}.jpg")},
        "480p PNG frames": {"video": files("{}.png")},
    }
    return {name: WINDOW / least(functools.partial(load, streams), rounds) for name, streams in kinds.items()}


def windows(folder: Path) -> dict[str, float]:
    """Return frames per CPU second of a long, tiny video in each container, with the first look at the file."""
    from medvid.media import video

    def read(path: str, starts: Sequence[int]) -> None:
        forget()
        video.probe(path)
        for start in starts:
            video.read(path, range(start, start + WINDOW))

    found = {}
    for number, (name, (ending, _, _)) in enumerate(CONTAINERS.items()):
        path = str(folder / f"long{number}{ending}")
        starts = range(0, video.probe(path).frames - WINDOW + 1, WINDOW // 2)
        shuffled = np.random.default_rng(0).permutation(starts)[::4].tolist()
        for order, some in (("overlapping windows", starts), ("random", shuffled)):
            found[f"{name}, {order}"] = WINDOW * len(some) / least(functools.partial(read, path, some), 1)
    return found


def feed_epochs(folder: Path, augment: Mapping[str, Any]) -> float:
    """Return frames per CPU second of the training loader, once the decoded frames are in its cache."""
    from medvid_core.config.settings import AugmentConfig, ClipConfig, TrainConfig
    from medvid_core.data.batches import expand_batch
    from medvid_core.data.cases import Case, Source
    from medvid_core.data.loader import ClipPlan
    from medvid_core.data.sampling import ClipItem, RankBatches
    from medvid_core.data.training_clips import TrainingClips, build_loader
    from medvid_core.plugins import registry
    from medvid_core.specs import ClipSpec

    streams = {"video": Source(reader="video", paths=(str(folder / "1080p.mp4"),))}
    cases, size, steps = [Case(case_id="a", group_id="a", frames=WINDOW, streams=streams)], 4, 5
    clip, spec = ClipConfig(frames=WINDOW, size=(SIDE, SIDE)), ClipSpec()
    config = SimpleNamespace(clip=clip, train=TrainConfig(), cache="")
    with registry().manager.hook.medvid_frame_caches(
        config=config, training=cases, validation=(), epochs=100, accelerator=None, say=print
    ) as caches:
        plan = ClipPlan(clip, spec, frame_cache=caches[0])
        clips = TrainingClips(cases, [ClipItem(0, None)] * size, plan, AugmentConfig(**augment), 0)
        clips.compact = True
        batches = iter(build_loader(clips, RankBatches(0, size, size, 1, 0, 1, 0, steps), 0, pin=False))
        return size * WINDOW / least(lambda: expand_batch(next(batches), spec, clip.padding), steps)


def work(reader: str, folder: Path, frames: int, rounds: int) -> dict[str, dict[str, float]]:
    """Measure one reader in this process."""
    if hasattr(os, "sched_setaffinity"):  # libraries that count the cores then find one
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    if reader != "medvid":
        try:
            OPENERS[reader](str(folder / "480p.mp4"), False)
        except (ImportError, OSError, RuntimeError) as error:
            print(f"{reader} is left out: {str(error).splitlines()[0]}", file=sys.stderr)
            return {}
        version = importlib.import_module(RIVALS[reader]).__version__
        return {f"{reader} ({version})": decoding(reader, folder, frames, rounds)}
    return {
        "decoding": decoding(reader, folder, frames, rounds),
        "loading": loading(folder, rounds),
        "windows": windows(folder),
        "cached": {name: feed_epochs(folder, augment) for name, augment in AUGMENTATIONS.items()},
    }


def table(title: str, ours: Mapping[str, float], rivals: Mapping[str, Mapping[str, float]]) -> None:
    """Print rates with a column for each reader, and the ratio of ours to the best rival's."""
    head = ["medvid", *rivals, *["medvid / best rival"] * bool(rivals)]
    print(f"| {title} | {' | '.join(head)} |\n|---|{'--:|' * len(head)}")
    for row, rate in ours.items():
        others = [rival[row] for rival in rivals.values()]
        cells = [f"{each:,.0f}" for each in (rate, *others)] + ([f"{rate / max(others):.2f}"] if others else [])
        print(f"| {row} | {' | '.join(cells)} |")
    print()


def main(words: Sequence[str] | None = None) -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rivals", type=Path, metavar="FOLDER", help="where other decoders were installed")
    parser.add_argument("--frames", type=int, default=2 * KEYFRAMES, help="length of the videos")
    parser.add_argument("--shrink", type=int, default=1, help="divide the sides of all frames by this, for a trial")
    parser.add_argument("--rounds", type=int, default=2, help="the fastest counts")
    parser.add_argument("--work", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args(words)
    if options.work:
        sys.path += [str(options.rivals)] if options.rivals else []
        print(json.dumps(work(options.work[0], Path(options.work[1]), options.frames, options.rounds)))
        return
    given = [f"--{name}={value}" for name in ("rivals", "frames", "rounds") if (value := getattr(options, name))]
    with tempfile.TemporaryDirectory() as folder:
        write_inputs(Path(folder), options.frames, options.shrink)
        rivals = {}
        ours = measure_in_child(__file__, *given, "--work", "medvid", folder)
        for reader in RIVALS:  # one that fails prints why, and gets no column
            rivals |= in_child(__file__, *given, "--work", reader, folder, **thread_limits()) or {}
    titles = {
        "decoding": "H.264 to uint8 clips, frames per CPU second",
        "loading": f"file to sample at {SIDE}², frames per CPU second",
        "cached": "cache to batch, frames per CPU second",
        "windows": "64 × 48 pixels, frames per CPU second",
    }
    for part, title in titles.items():
        table(title, ours[part], rivals if part == "decoding" else {})


if __name__ == "__main__":
    main()
