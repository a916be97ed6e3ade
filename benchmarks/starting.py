"""How much time do a second start and ``data check --quick`` save? Prints Markdown.

    python benchmarks/starting.py WORK

It generates its videos in WORK, and keeps them there. Each measurement has a process of its own, and counts its CPU
time from the moment when the libraries are loaded.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

import av
import numpy as np
from measuring import table
from scipy import ndimage

START = "open_data(compose(registry(), 'cnn', data, ['preset=tiny']))"
CHECK = "main(['data', 'check', data, '--out', data + '-check', *{}])"
PROGRAM = """
import sys, time
import medvid_standard.datasets.manifest, medvid_standard.tools.check.page
from medvid.cli.main import main
from medvid.cohort import open_data
from medvid.settings import compose
from medvid_core.plugins import registry
registry()
data, began = sys.argv[1], time.process_time()
{}
print(time.process_time() - began)
"""


def write_video(path: Path, frames: np.ndarray) -> None:
    """Write grey frames as H.264 with its usual distance between keyframes; tiny ones as MPEG-4, which is quicker."""
    codec, options = ("libx264", {"preset": "ultrafast"}) if frames.size > 10_000 else ("mpeg4", {})
    with av.open(str(path), "w") as file:
        size = {"height": frames.shape[1], "width": frames.shape[2]}
        stream = file.add_stream(codec, rate=25, options=options | {"threads": "1"}, **size)
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray")))
        file.mux(stream.encode())


def write_clips(folder: Path, count: int, shape: tuple[int, int, int]) -> None:
    """Write drifting textures, and a manifest with two classes."""
    if (folder / "manifest.csv").is_file():
        return
    names, random = [f"{number // 1000}/{number}.mp4" for number in range(count)], np.random.default_rng(0)
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        texture = ndimage.uniform_filter(random.integers(0, 256, shape[1:], np.uint8), 3)
        write_video(folder / name, np.stack([np.roll(texture, frame, 1) for frame in range(shape[0])]))
    rows = (f"{name},{'ab'[number % 2]}\n" for number, name in enumerate(names))
    (folder / "manifest.csv").write_text("file,label\n" + "".join(rows))


def measure(statement: str, data: Path, cache: Path, is_first: bool = True) -> float:
    if is_first:
        shutil.rmtree(cache, ignore_errors=True)
    command = [sys.executable, "-c", PROGRAM.format(statement), str(data)]
    done = subprocess.run(command, env=os.environ | {"XDG_CACHE_HOME": str(cache)}, stdout=subprocess.PIPE, check=True)
    return float(done.stdout.split()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("work", type=Path)
    parser.add_argument("--files", type=int, default=100_000, help="small clips to start on")
    parser.add_argument("--clips", type=int, default=100, help="clips to check")
    options = parser.parse_args()
    small, large, cache = (options.work.absolute() / name for name in (f"{options.files}", "clips", "cache"))
    write_clips(small, options.files, (2, 16, 16))
    write_clips(large, options.clips, (100, 480, 640))
    pairs = {
        f"second and first start on {options.files:,} clips of 2 frames of 16 × 16 pixels": [
            measure(START, small, cache, is_first) for is_first in (True, False)
        ],
        f"quick and full check of {options.clips} clips of 100 frames of 640 × 480 pixels": [
            measure(CHECK.format(flags), large, cache) for flags in ([], ["--quick"])
        ],
    }
    rows = [[name, f"{short:.1f}", f"{long:.1f}", f"{short / long:.2f}"] for name, (long, short) in pairs.items()]
    print(table(["what", "CPU seconds", "compared with", "ratio"], rows))


if __name__ == "__main__":
    main()
