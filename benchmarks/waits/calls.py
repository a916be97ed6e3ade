"""Use one feature from a Python session that has already predicted on a short video.

    python benchmarks/waits/calls.py FEATURE SYSTEM RUN SHORT_VIDEO INPUT OUT [key=value ...]

The CPU seconds of the call alone are written to OUT.json. If the variable PROFILE names a file, that gets a profile.
"""

import argparse
import cProfile
import json
import os
import tempfile
from contextlib import nullcontext
from pathlib import Path

import av
import torch

import medvid
from medvid_standard.tools import Streamer


def stream(run: Path, videos: Path) -> None:
    streamer = Streamer(medvid.load_model(run), torch.device("cpu"))
    with av.open(str(videos / "new0.mp4")) as container:
        for frame in container.decode(video=0):
            streamer.push(frame.to_ndarray(format="rgb24"), time_s=frame.time)


def call(feature: str, system: str, run: Path, source: Path, out: Path, settings: list[str]) -> None:
    match feature:
        case "train":
            medvid.train(system, source, settings, out=out, accept_terms=True)
        case "cv":
            medvid.cross_validate(system, source, settings, out=out, folds=2, accept_terms=True)
        case "evaluate":
            medvid.evaluate(run, source, ["split.keep_shared=true"], split="all", out=out)
        case "predict":
            medvid.predict(run, source, out, progress=False)
        case "compare":
            medvid.compare({"first": run, "second": run.with_name("copy")}, out=out)
        case "export":
            medvid.export(run, out)
        case "stream":
            stream(run, source)
        case _:
            raise ValueError(f"{feature} has no function in Python.")


def read_cpu_seconds() -> float:
    """Return the CPU time of this process and of its finished children."""
    return sum(os.times()[:4])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("feature")
    parser.add_argument("system")
    for name in ("run", "short_video", "input", "out"):
        parser.add_argument(name, type=Path)
    parser.add_argument("settings", nargs="*")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        medvid.predict(given.run, given.short_video, folder, progress=False)
    began = read_cpu_seconds()
    with cProfile.Profile() if "PROFILE" in os.environ else nullcontext() as profile:
        call(given.feature, given.system, given.run, given.input, given.out, given.settings)
    given.out.with_suffix(".json").write_text(json.dumps({"cpu_s": read_cpu_seconds() - began}), "utf-8")
    if profile:
        profile.dump_stats(os.environ["PROFILE"])


if __name__ == "__main__":
    main()
