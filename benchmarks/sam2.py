"""Time and memory of `SAM2Video.follow` beside transformers' own loop, with the weights of SAM 2.1 tiny.

Run from the repository, after ``--weights sam2.1-hiera-tiny`` has downloaded them:
``python benchmarks/sam2.py``.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from measuring import forget_peak, in_child, machine, peak, table
from torch import Tensor

from medvid_core import OutputSpec, create_model

CPU = torch.device("cpu")
BOX = [100.0, 140.0, 260.0, 300.0]


def picture(frame: int) -> Tensor:
    """A bright disc that moves through noise, uint8 [480,640,3]."""
    y, x = np.ogrid[:480, :640]
    disc = np.hypot(x - 180 - 3 * frame, y - 220) < 80
    return torch.from_numpy(np.random.default_rng(frame).integers(100, size=(480, 640, 3), dtype=np.uint8)) + (
        120 * torch.from_numpy(disc).byte()[..., None]
    )


def build(side: int) -> Any:
    """SAM 2.1 tiny for frames of this side."""
    output = OutputSpec(name="mask", task="segmentation", classes=("disc",))
    return create_model("sam2-video", outputs=(output,), weights="sam2.1-hiera-tiny", image_size=side).eval()


def ours(model: Any, frames: int) -> Iterator[Tensor]:
    """The logits of each frame from medvid."""
    followed = model.follow(picture, range(frames), [{"class": 1, "frame": 0, "box": BOX}], length=frames)
    return (each.logits[0] for each in followed)


def theirs(model: Any, frames: int) -> Iterator[Tensor]:
    """The logits of each frame from an untouched model of the library with the same weights, as its manual runs it."""
    from transformers import Sam2ImageProcessor, Sam2VideoModel, Sam2VideoProcessor, Sam2VideoVideoProcessor

    net = Sam2VideoModel(model.net.config).eval()
    net.load_state_dict(model.net.state_dict(), assign=True)
    side = net.image_size
    size = {"height": side, "width": side}
    tools = Sam2VideoProcessor(Sam2ImageProcessor(size=size), Sam2VideoVideoProcessor(size=size), target_size=side)

    def loop() -> Iterator[Tensor]:
        session = tools.init_video_session([picture(frame).numpy() for frame in range(frames)], dtype=torch.float32)
        tools.add_inputs_to_inference_session(session, 0, 1, input_boxes=[[BOX]])
        net(session, frame_idx=0)
        for output in net.propagate_in_video_iterator(session):
            yield output.pred_masks[0, 0]

    return loop()


LOOPS = {"medvid": ours, "transformers": theirs}


def timed(side: int, frames: int) -> list[str]:
    """A row of the table of times; the two loops take turns, frame by frame."""
    model = build(side)
    loops = [loop(model, frames) for loop in LOOPS.values()]
    seconds: list[list[float]] = [[], []]
    difference = 0.0
    for _ in range(frames):
        found = []
        for loop, taken in zip(loops, seconds, strict=True):
            before = time.process_time()
            found.append(next(loop))
            taken.append(time.process_time() - before)
        difference = max(difference, float((found[0] - found[1]).abs().max()))
    own, other = (statistics.mean(taken[1:]) for taken in seconds)
    return [str(side), str(frames), f"{own:.2f}", f"{other:.2f}", f"{own / other:.2f}", f"{difference:.1g}"]


def memory(name: str, side: int, lengths: Sequence[int]) -> list[float]:
    """Peak memory beyond the loaded model in MiB, for videos of rising lengths."""
    model = build(side)
    loops = [LOOPS[name](model, frames) for frames in lengths]
    before, found = forget_peak(CPU), []
    for loop in loops:
        for _ in loop:
            pass
        found.append(peak(CPU) - before)
    return found


def main(words: Sequence[str] | None = None) -> int:
    """Print the page of results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sides", type=int, nargs="+", default=[256, 512, 1024], help="memory is that of the first")
    parser.add_argument("--frames", type=int, nargs="+", default=[12, 9, 3], help="timed, for each side")
    parser.add_argument("--lengths", type=int, nargs="+", default=[20, 60], help="of the videos for memory")
    parser.add_argument("--child", choices=LOOPS, help=argparse.SUPPRESS)
    arguments = parser.parse_args(words)
    torch.set_num_threads(1)
    side, lengths = arguments.sides[0], sorted(arguments.lengths)
    if arguments.child:
        print(json.dumps(memory(arguments.child, side, lengths)))
        return 0
    print(f"# SAM 2 beside transformers\n\n`python benchmarks/sam2.py`: {machine(CPU)} float32.\n")
    print(
        "SAM 2.1 tiny tracks one object, marked by a box, through synthetic frames of 640 x 480 pixels, on one\n"
        "thread. *side* is the size in pixels to which the frames are resized. Times are mean CPU seconds per\n"
        "frame, without the frame that has the box. medvid's times include generating and resizing the frame,\n"
        "whereas transformers does this before the timing starts. The time per frame grows until the eighth frame,\n"
        "when SAM 2's memory of earlier frames is full.\n"
    )
    head = ["side", "frames", "medvid", "transformers", "ratio", "largest difference of logits"]
    print(table(head, [timed(*pair) for pair in zip(arguments.sides, arguments.frames, strict=True)]), flush=True)
    given = ["--sides", str(side), "--lengths", *map(str, lengths)]
    peaks = {name: in_child(__file__, "--child", name, *given) for name in LOOPS}
    print(f"\nPeak resident memory in addition to the loaded model, in MiB, at a side of {side}:\n")
    rows = [[name, *(f"{value:.0f}" for value in values)] for name, values in peaks.items()]
    print(table(["", *(f"{length} frames" for length in lengths)], rows))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
