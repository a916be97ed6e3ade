"""Small videos of somebody who walks, for the tests beside."""

from pathlib import Path

import av
import numpy as np

from medvid_standard.phantoms import walker
from medvid_two_stream.config import JOINTS


def scene(
    count=40, *, step=2, size=(96, 160), start=12, who=(60, 16), stands=False, camera=0, seed=0
) -> list[np.ndarray]:
    """Pictures [H,W,3] of a figure, so high and wide, that walks across a textured wall."""
    height, width = size
    rng = np.random.default_rng(seed)
    wall = np.repeat(np.repeat(rng.integers(60, 180, (height // 8, width // 4, 3), np.uint8), 8, 0), 8, 1)
    cloth = rng.integers(200, 255, (who[0], who[1], 3), np.uint8)
    cloth[: who[0] // 2] //= 6
    pictures = []
    for frame in range(count):
        picture = np.roll(wall, camera * frame, 1)[:, :width].copy()
        x = start + (0 if stands else step * frame)
        left, right = max(0, x), min(width, x + who[1])
        if left < right:
            picture[30 : 30 + who[0], left:right] = cloth[:, left - x : right - x]
        pictures.append(picture)
    return pictures


def write(path: Path, pictures, stamps=None) -> Path:
    """Write a video, each frame at its time stamp in 1/30 s."""
    with av.open(str(path), "w") as container:
        stream = container.add_stream("libx264", rate=30, options={"crf": "12", "preset": "veryfast"})
        stream.height, stream.width = pictures[0].shape[:2]
        stream.pix_fmt = "yuv420p"
        for number, picture in enumerate(pictures):
            frame = av.VideoFrame.from_ndarray(picture, format="rgb24")
            frame.pts = number if stamps is None else stamps[number]
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return path


def stride(times_s, cycle_s=1.1, limp=0.0, **style) -> np.ndarray:
    """The joints [T,17,3] of a walker in heights: forward, down, and to the walker's left."""
    phase = np.asarray(times_s) / cycle_s + 0.2
    return _stack(walker.joints(phase + limp * np.cos(2 * np.pi * phase), walker.GaitStyle(**style)))


def stand(count) -> np.ndarray:
    """The joints of somebody who stands, as in `stride`."""
    return _stack(walker.compute_standing_joints(count, walker.GaitStyle()))


def _stack(places) -> np.ndarray:
    joints = np.stack([places.get(name.replace(" ", "_"), places["chin"]) for name in JOINTS], 1) * [1, -1]
    widths = [0, *np.outer([0.095, 0.11, 0.11, 0.05, 0.05, 0.04, 0.04, 0.05], [1, -1]).ravel()]
    return np.concatenate([joints, np.broadcast_to(np.array(widths)[:, None], (len(joints), 17, 1))], -1)


def film(joints, heading_deg=90) -> np.ndarray:
    """Project joints into a picture that follows the hips, from slightly above. At 0, the walker faces the camera."""
    joints = joints - joints[:, 7:9].mean(1, keepdims=True)
    heading = np.radians(np.reshape(heading_deg, (-1, 1)))
    forward, down, left = np.moveaxis(joints, -1, 0)
    x, nearer = forward * np.sin(heading) + left * np.cos(heading), forward * np.cos(heading) - left * np.sin(heading)
    return 200 * np.stack([x, down + 0.25 * nearer * abs(np.cos(heading))], -1) + [320, 200]
