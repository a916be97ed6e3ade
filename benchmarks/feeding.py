"""Measure how many frames one core feeds to training, in the first epoch and in later ones.

python benchmarks/feeding.py [--videos 8]
"""

from __future__ import annotations

import argparse
import io
import json
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import psutil
from measuring import measure_in_child, table
from PIL import Image

LENGTH, FRAMES, SIZE, BATCH = 48, 16, (224, 224), 4
KINDS = {
    "480p.mp4": "480p H.264",
    "1080p.mp4": "1080p H.264",
    "colour.dcm": "colour JPEG DICOM, 800 × 600",
    "frames": "480p JPEG files with PNG masks",
}
PLANNED = {"rotation_deg": 10.0, "scale": 0.12, "translate": 0.05, "brightness": 0.2, "contrast": 0.2, "gamma": 0.2}
"""The augmentation of ``preset=auto``."""
AUGMENTATIONS = {"none": {}, "torchvision": PLANNED, "planned": {**PLANNED, "backend": "opencv"}}


def scene(height: int, width: int) -> Iterator[Any]:
    """Yield the frames of a drifting colour texture, with coarse and fine detail."""
    rng, size = np.random.default_rng(0), (width + 4 * LENGTH, height + LENGTH)
    noise = [rng.integers(128, size=(height // grain, width // grain, 3), dtype=np.uint8) for grain in (40, 6)]
    coarse, fine = (np.asarray(Image.fromarray(each).resize(size)) // 2 for each in noise)
    whole = 2 * coarse + fine
    return (np.ascontiguousarray(whole[t : t + height, 4 * t : 4 * t + width]) for t in range(LENGTH))


def write_video(path: Path, height: int, width: int) -> None:
    import av

    with av.open(str(path), "w") as file:
        stream = file.add_stream("libx264", rate=30, width=width, height=height, options={"preset": "veryfast"})
        for frame in scene(height, width):
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        file.mux(stream.encode())


def write_dicom(path: Path) -> None:
    from pydicom import Dataset, FileMetaDataset, encaps, uid

    streams = [io.BytesIO() for _ in range(LENGTH)]
    for frame, stream in zip(scene(600, 800), streams, strict=True):
        Image.fromarray(frame).save(stream, "JPEG", quality=90, subsampling=1)
    cine = Dataset()
    cine.file_meta = FileMetaDataset()
    cine.file_meta.TransferSyntaxUID = uid.JPEGBaseline8Bit
    cine.update({"SOPClassUID": uid.UltrasoundMultiFrameImageStorage, "SOPInstanceUID": uid.generate_uid()})
    cine.update({"Modality": "US", "Rows": 600, "Columns": 800, "NumberOfFrames": LENGTH, "FrameTime": 33})
    cine.update({"SamplesPerPixel": 3, "PhotometricInterpretation": "YBR_FULL_422", "PlanarConfiguration": 0})
    cine.update({"BitsAllocated": 8, "BitsStored": 8, "HighBit": 7, "PixelRepresentation": 0})
    cine.PixelData = encaps.encapsulate([stream.getvalue() for stream in streams])
    cine.save_as(path, enforce_file_format=True)


def make_inputs(folder: Path, videos: int) -> None:
    """Write a folder for each video, with a file of each kind."""
    (first := folder / "0").mkdir()
    write_video(first / "480p.mp4", 480, 854)
    write_video(first / "1080p.mp4", 1080, 1920)
    write_dicom(first / "colour.dcm")
    rows, columns = np.mgrid[:480, :854]
    for t, frame in enumerate(scene(480, 854)):
        Image.fromarray(frame).save(first / f"{t}.jpg", quality=90)
        Image.fromarray((np.hypot(rows - 240, columns - 300 - 4 * t) < 120).astype(np.uint8)).save(first / f"{t}.png")
    for number in range(1, videos):
        shutil.copytree(first, folder / str(number))


def case_of(folder: Path, kind: str) -> Any:
    from medvid_core.data.cases import Case, Source

    streams = {"video": Source(reader="dicom" if kind.endswith(".dcm") else "video", paths=(str(folder / kind),))}
    if kind == "frames":
        pictures, masks = (tuple(str(folder / f"{t}.{end}") for t in range(LENGTH)) for end in ("jpg", "png"))
        streams = {
            "video": Source(reader=kind, paths=pictures),
            "mask": Source(reader=kind, paths=masks, values=(0, 1)),
        }
    return Case(case_id=folder.name, group_id=folder.name, frames=LENGTH, streams=streams)


def cpu_s(children: Sequence[psutil.Process]) -> float:
    """Return the CPU time of this process and of its loading processes."""
    return time.process_time() + sum(sum(child.cpu_times()[:2]) for child in children)


def epochs(folder: Path, kind: str, augment: dict[str, Any], workers: int = 0) -> dict[str, Any]:
    """Load epochs as the training loop does; return the frames a CPU second of the first and of later ones."""
    from medvid_core.config.settings import AugmentConfig, ClipConfig, TrainConfig
    from medvid_core.data import batches
    from medvid_core.data.loader import ClipPlan
    from medvid_core.data.sampling import ClipItem, RankBatches
    from medvid_core.data.training_clips import TrainingClips, build_loader
    from medvid_core.plugins import registry
    from medvid_core.specs import ClipSpec

    cases = [case_of(each, kind) for each in sorted(folder.iterdir())]
    clip, spec, steps = ClipConfig(frames=FRAMES, size=SIZE), ClipSpec(), -(-len(cases) // BATCH)
    config = SimpleNamespace(clip=clip, train=TrainConfig(), cache="")
    asked = {"config": config, "training": cases, "validation": (), "epochs": 100, "accelerator": None, "say": print}
    with registry().manager.hook.medvid_frame_caches(**asked) as caches:
        plan = ClipPlan(clip, spec, frame_cache=caches[0])
        clips = TrainingClips(cases, [ClipItem(n, None) for n in range(len(cases))], plan, AugmentConfig(**augment), 0)
        clips.compact = True
        order = RankBatches(0, len(cases), BATCH, 1, 0, 1, 0, 100 * steps)
        loading = iter(build_loader(clips, order, workers, pin=False))
        children = psutil.Process().children() if workers else []

        def rate(count: int) -> float:
            spent = 0.0
            for _ in range(count * steps):
                began = cpu_s(children)
                batches.expand_batch(next(loading), spec, clip.padding)
                spent += cpu_s(children) - began
            return count * steps * BATCH * FRAMES / spent

        # a worker runs ahead, which counts for little in many epochs
        return {"first": rate(1), "later": rate(20 if workers else 5)}


def measure(folder: Path) -> dict[str, Any]:
    """Return all figures."""
    from medvid_core.data import transforms  # noqa: F401 - importing is no part of an epoch
    from medvid_core.data.readers import read_images

    for kind in KINDS:
        read_images(case_of(folder / "0", kind).streams["video"], [0])
    found = {f"{kind} {name}": epochs(folder, kind, how) for kind in KINDS for name, how in AUGMENTATIONS.items()}
    return found | {"worker": epochs(folder, "480p.mp4", {}, workers=1)}


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--videos", type=int, default=8, help="of each kind")
    parser.add_argument("--measure", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(words)
    if options.measure:
        print(json.dumps(measure(options.measure)))
        return 0
    with tempfile.TemporaryDirectory() as folder:
        make_inputs(Path(folder), options.videos)
        found = measure_in_child(__file__, "--measure", folder)
    rows = [(name, "first", "none", f"{kind} none") for kind, name in KINDS.items()]
    for how in AUGMENTATIONS:
        rows += [(name, "later", how, f"{kind} {how}") for kind, name in KINDS.items()]
    rows.append(("480p H.264, through a worker", "later", "none", "worker"))
    cells = [[name, epoch, how, f"{found[key][epoch]:,.0f}"] for name, epoch, how, key in rows]
    print(table(["source", "epoch", "augmentation", "frames/s"], cells))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
