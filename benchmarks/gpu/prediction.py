"""Time `Predictor` from arrays to arrays, beside ``rivals/plain_prediction.py``. Ends with a line of JSON.

python -m benchmarks.gpu.prediction RUN PATIENT_LIST SECONDS
"""

import json
import sys
import time
from collections.abc import Callable, Sized
from functools import partial
from pathlib import Path

import cv2
import numpy as np
import torch

import medvid
from benchmarks.rivals.plain_prediction import predict_masks
from benchmarks.rivals.varied_unet import read_videos

SIZES = ((624, 480), (1408, 1080))
BEAT_FRAMES = 32


def make_video(ends: np.ndarray, size: tuple[int, int], frames: int) -> np.ndarray:
    """Return a video [T,H,W,3] that fades back and forth between the two frames [2,h,w,1] of a heart."""
    first, second = (cv2.resize(frame.astype(np.uint8), size) for frame in ends)
    weights = 0.5 + 0.5 * np.cos(2 * np.pi * np.arange(BEAT_FRAMES) / BEAT_FRAMES)
    beat = [cv2.cvtColor(cv2.addWeighted(first, w, second, 1 - w, 0), cv2.COLOR_GRAY2RGB) for w in weights]
    return np.stack([beat[frame % BEAT_FRAMES] for frame in range(frames)])


def measure_speed(predict: Callable[[np.ndarray], Sized], video: np.ndarray, seconds: float) -> float:
    """Return the frames a second of all calls but the first."""
    predict(video)
    started, frames = time.perf_counter(), 0
    while (elapsed := time.perf_counter() - started) < seconds:
        frames += len(predict(video))
    return frames / elapsed


def main(run: Path, patients: Path, seconds: float) -> None:
    device, frames = ("cuda", 512) if torch.cuda.is_available() else ("cpu", 8)
    predictor, network = medvid.Predictor.load(run), medvid.load_model(run).to(device)
    clip = network.medvid.trained_clip
    jobs = {
        "frames_per_s": lambda video: predictor(video).masks,
        "rival_frames_per_s": partial(predict_masks, network, clip.frames, clip.size),
    }
    ends, _ = next(read_videos(patients, "L"))
    speeds = {}
    for width, height in SIZES:
        video = make_video(ends, (width, height), frames)
        speeds[f"{width} × {height}"] = {name: measure_speed(job, video, seconds) for name, job in jobs.items()}
    print(json.dumps(speeds))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), float(sys.argv[3]))
