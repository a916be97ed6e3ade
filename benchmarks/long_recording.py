"""Compare the cost of ``predict`` on a long recording with what it cannot avoid: one decoding, and the encoder.

    python benchmarks/long_recording.py RUN SHORT_VIDEO LONG_VIDEO

RUN holds a CNN-Mamba with a rate of analysis. All times are CPU times.
"""

import argparse
import math
import sys
import tempfile
import time
from pathlib import Path

import av
import torch
from measuring import measured, table

from medvid_core import load_model
from medvid_core.models.build import get_model_info

TIMED_CLIPS = 4


def time_decoding(video: Path) -> tuple[float, float]:
    """Return the length of a video and the time to decode it without converting any frame, both in seconds."""
    began = time.process_time()
    with av.open(str(video)) as container:
        length_s = max(frame.time for frame in container.decode(video=0))
    return length_s, time.process_time() - began


@torch.inference_mode()
def time_encoder(model: torch.nn.Module) -> float:
    """Return the seconds that the encoder needs for one frame."""
    info, encoder = get_model_info(model), model.get_submodule("frames.encoder")
    clip = torch.randn(1, info.frames, 3, *info.size)
    encoder(clip)
    began = time.process_time()
    for _ in range(TIMED_CLIPS):
        encoder(clip)
    return (time.process_time() - began) / (TIMED_CLIPS * info.frames)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", type=Path)
    parser.add_argument("videos", type=Path, nargs="+")
    arguments = parser.parse_args()
    costs = []
    for video in arguments.videos:  # before the model is loaded, since a child's peak memory starts from its parent's
        with tempfile.TemporaryDirectory() as folder:
            places = ("--out", f"{folder}/out", "--cache", f"{folder}/cache")
            costs.append(measured(sys.executable, "-m", "medvid", "predict", arguments.run, video, *places))
    model, rows = load_model(arguments.run).eval(), []
    frame_s = time_encoder(model)
    for video, cost in zip(arguments.videos, costs, strict=True):
        length_s, decoding_s = time_decoding(video)
        encoder_s = frame_s * math.ceil(length_s * get_model_info(model).rate)
        times = [f"{each:.0f}" for each in (length_s / 60, decoding_s, encoder_s, cost["cpu_s"])]
        rows.append([*times, f"{cost['cpu_s'] / (decoding_s + encoder_s):.2f}", f"{cost['peak_gib']:.2f}"])
    print(table(["minutes", "decoding, s", "encoder, s", "`predict`, s", "relative to both", "peak GiB"], rows))


if __name__ == "__main__":
    main()
