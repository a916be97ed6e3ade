"""Time and memory from a large video to its masks, and the host's work in validation.

    python benchmarks/large_frames.py [--quick]

The method is in benchmarks/results/large_frames.md. Needs Linux or macOS.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from measuring import measure_in_child, table, thread_limits

VIDEOS = {"480p": (480, 640, 64), "1080p": (1080, 1920, 64), "4K": (2160, 3840, 16)}
"""Height, width and number of frames."""

RUNS = (("480p", 2), ("4K", 2), ("1080p", 1), ("1080p", 2))
"""A video, and the threads that PyTorch computes with."""

DEVICE_MS = 10
"""What the stand-in for a GPU takes for a frame."""


def timed(work: Callable[[], object]) -> dict[str, float]:
    """Return the seconds that some work takes: on the clock, and of CPU in all threads."""
    wall, cpu = time.perf_counter(), time.process_time()
    work()
    return {"wall": time.perf_counter() - wall, "cpu": time.process_time() - cpu}


def write_video(file: Path, height: int, width: int, frames: int) -> None:
    """Write the echocardiography phantom, enlarged, as H.264."""
    import av

    from medvid import open_dataset
    from medvid_core.data.readers import read_images

    case = open_dataset("echo-phantom", cases=4).cases[0]
    pictures = read_images(case.streams["video"], [number % case.frames for number in range(frames)])
    with av.open(str(file), "w") as container:
        stream = container.add_stream("libx264", rate=25, options={"preset": "superfast"})
        stream.height, stream.width = height, width
        for picture in pictures:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(picture, "rgb24")))
        container.mux(stream.encode(None))


def predicting(folder: Path, name: str) -> dict[str, Any]:
    """Measure `predict` on a video, then decoding and network alone."""
    import numpy as np
    import torch

    from medvid.prediction import Predictor, predict
    from medvid_core.data import collate

    predictor = Predictor.load(folder / "run")
    with tempfile.TemporaryDirectory() as out:
        predict(predictor.model, folder / "warm.mp4", out, video=False, progress=False)
        whole = timed(lambda: predict(predictor.model, folder / f"{name}.mp4", out, video=False, progress=False))
    peak_gb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1e9 if sys.platform == "darwin" else 1e6)
    videos = predictor.open(folder / f"{name}.mp4")
    (case,), windows = videos, videos.windows

    def alone() -> None:
        groups = np.arange(case.frames).reshape(-1, windows.clip.frames)
        for first in range(0, len(groups), windows.batch_size):
            some = groups[first : first + windows.batch_size]
            batch = collate([windows.clips.read(case, frames, frames >= 0, masks=False) for frames in some])
            with torch.inference_mode():
                predictor.model(batch)

    return {"whole": whole, "alone": timed(alone), "peak_gb": peak_gb, "frames": case.frames}


def write_frames(root: Path) -> None:
    """Write JPEG frames of 800 x 600 and PNG masks, in Vivim's layout."""
    import numpy as np
    from PIL import Image
    from scipy import ndimage

    rng, (y, x) = np.random.default_rng(0), np.mgrid[:600, :800]
    for part, cases, frames in (("Train", 6, 20), ("Test", 1, 5)):
        for case in range(cases):
            picture = ndimage.uniform_filter(rng.integers(0, 255, (600, 800), np.uint8), 3)
            images, masks = (root / name / f"{part}{case}" for name in (part, f"{part}_GT"))
            images.mkdir(parents=True)
            masks.mkdir(parents=True)
            for t in range(frames):
                Image.fromarray(np.roll(picture, t, 0)).convert("RGB").save(images / f"{t}.jpg")
                disc = np.hypot(y - 300, x - 400 - t) < 90 + case
                Image.fromarray(disc.astype(np.uint8) * 255).save(masks / f"{t}.png", compress_level=1)


def validating(folder: Path) -> None:
    """Print the milliseconds a frame of validations in a training of Vivim's full preset, and end the process."""
    import torch

    from medvid.cli.main import main
    from medvid_core.training import loop
    from medvid_core.training.validate import score

    class Device(torch.nn.Module):
        """A network that takes no CPU time."""

        def __init__(self, name: str, classes: int) -> None:
            super().__init__()
            self.name, self.logits = name, torch.randn(4, 5, classes, 256, 256)
            self.frame_s = self.busy_s = 0.0

        def forward(self, batch: Any) -> dict[str, torch.Tensor]:
            if self.frame_s:
                self.busy_s += timed(lambda: time.sleep(self.frame_s * len(batch["video"])))["wall"]
            return {self.name: self.logits[: len(batch["video"])]}

    def measure(session: Any, *_: object) -> None:
        output, cases = session.info.outputs[0], session.data.splits["val"]
        device, frames, found = Device(output.name, len(output.classes)), sum(case.frames for case in cases), {}
        score(session, device, session.data.splits["test"], "warm-up")
        for which in ("first", "later", "beside a device"):
            device.frame_s = DEVICE_MS / 1000 * (which == "beside a device")
            taken = timed(lambda: score(session, device, cases, "validation"))
            found[which] = {
                "cpu": 1000 * taken["cpu"] / frames,
                "wall": 1000 * (taken["wall"] - device.busy_s) / frames,
            }
        print(json.dumps(found))
        sys.exit()

    loop.train_step = measure  # type: ignore[assignment,attr-defined]
    narrow = ("model.depths=[1,1,1,1]", "model.widths=[4,4,8,8]", "model.heads=[1,1,2,2]", "model.decoder_width=8")
    with tempfile.TemporaryDirectory() as out:
        data = ("--data", str(folder / "frames"), f"cache={out}/cache")
        main(
            [
                "--model",
                "vivim",
                *data,
                "preset=full",
                "split.val=0.5",
                "train.workers=0",
                *narrow,
                "--out",
                f"{out}/run",
            ]
        )


def prepare(folder: Path, quick: bool) -> None:
    """Train the model, and write the videos and frames."""
    words = ["--model", "vivim", "--out", str(folder / "run"), "preset=small", "dataset.cases=8", "evaluate.overlays=0"]
    words += [f"train.max_steps={10 if quick else 40}", "train.evaluate_every=1000"]
    command = [sys.executable, "-m", "medvid", *words]
    subprocess.run(command, check=True, capture_output=True, cwd=folder, env=os.environ | thread_limits(2))
    write_video(folder / "warm.mp4", 240, 320, 32)
    for name, (height, width, frames) in VIDEOS.items():
        write_video(folder / f"{name}.mp4", height, width, 16 if quick else frames)
    write_frames(folder / "frames")


def report(folder: Path, quick: bool) -> None:
    """Measure, and print the tables."""
    rows = []
    for name, threads in RUNS[-1:] if quick else RUNS:
        found = measure_in_child(__file__, "--inputs", str(folder), "--video", name, threads=threads)
        whole, alone, frames = found["whole"], found["alone"], found["frames"]
        cpu_ms = [f"{1000 * each['cpu'] / frames:.0f}" for each in (whole, alone)]
        ratios = [f"{whole[clock] / alone[clock]:.2f}" for clock in ("wall", "cpu")]
        rows.append([name, str(threads), f"{frames / whole['wall']:.1f}", *cpu_ms, *ratios, f"{found['peak_gb']:.2f}"])
    head = ["video", "threads", "frames/s", "CPU ms a frame", "of decoding and network alone"]
    print(table([*head, "time / alone", "CPU / alone", "peak GB"], rows), end="\n\n")
    host = measure_in_child(__file__, "--inputs", str(folder))
    rows = [[which, f"{each['cpu']:.1f}", f"{each['wall']:.1f}"] for which, each in host.items()]
    print(table(["validation", "CPU ms a frame, all threads", "ms a frame that the network waits"], rows))


def main() -> None:
    """Carry out the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one short video, to try the script")
    parser.add_argument("--inputs", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--video", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.video:
        print(json.dumps(predicting(arguments.inputs, arguments.video)))
    elif arguments.inputs:
        validating(arguments.inputs)
    else:
        with tempfile.TemporaryDirectory() as folder:
            prepare(Path(folder), arguments.quick)
            report(Path(folder), arguments.quick)


if __name__ == "__main__":
    main()
