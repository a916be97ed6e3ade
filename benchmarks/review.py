"""Which signals find the worst masks of ``medvid-run annotate``? Prints Markdown.

    python benchmarks/review.py DATA WORK

It ranks the followed frames of the clips of ``annotate.py``. Finished steps are kept in WORK.
"""

import argparse
import json
import zipfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import numpy as np
import torch
from annotate import CLIPS, COUNTS, Clip, dice
from measuring import table

from medvid_annotate.drawings import Drawing
from medvid_annotate.fusion import Fusion
from medvid_annotate.keyframes import Keyframe
from medvid_annotate.model import DEFAULT_IMAGE_SIZE, DEFAULT_WEIGHTS, Sam2Loader
from medvid_annotate.plan import PropagationPlan
from medvid_annotate.tracking import track_objects
from medvid_annotate.tracking_results import TrackingResult, count_pass_frames, read_step, write_pass
from medvid_core.data.readers import read_images

WORST = 0.2
DISTANCE, LISTED = "distance from a drawn frame", "the doubt of `annotate`"

Signals = dict[str, list[float]]


def share_found(signal: Sequence[float], dices: Sequence[float]) -> float:
    """Return the share of the worst fifth that lies in the most doubtful fifth. Ties share their places."""
    values, count = np.array(signal), max(1, round(WORST * len(dices)))
    worst, limit = np.argsort(dices, kind="stable")[:count], np.sort(values)[-count]
    listed = (values > limit) + (values == limit) * (count - (values > limit).sum()) / (values == limit).sum()
    return float(listed[worst].sum() / count)


def expected_loss(probability: np.ndarray, mask: np.ndarray) -> float:
    """Return the Dice that a mask loses, if each pixel belongs to the object with this probability."""
    total = probability.sum() + mask.sum()
    return float(1 - 2 * probability[mask].sum() / total) if mask.any() else 1.0


class Followed:
    """The passes of SAM 2 through a clip, or through its mirror image."""

    def __init__(self, clip: Clip, tracker: Sam2Loader, folder: Path, mirrored: bool) -> None:
        self.clip, self.folder = clip, folder
        self.view: Callable[[np.ndarray], np.ndarray] = lambda each: each[:, ::-1].copy() if mirrored else each
        self.drawings = {
            at: Drawing(label_map=self.view(clip.truth[at]).astype(np.uint8)) for at in clip.drawn(max(COUNTS))
        }
        images = read_images(clip.source, clip.frames)
        for count in COUNTS:
            for (start, direction), frames in self.plan(count).passes.items():
                if count_pass_frames(path := folder / f"{start}{direction:+}.zip") < len(frames):
                    image = lambda frame: torch.tensor(self.view(images[frame]))  # noqa: E731
                    write_pass(path, track_objects(tracker.load(), image, frames, self.drawings[start]))

    def plan(self, count: int) -> PropagationPlan:
        return PropagationPlan(
            [Keyframe.from_drawing(at, self.drawings[at], [1]) for at in self.clip.drawn(count)], len(self.clip.frames)
        )

    def found(self, start: int, direction: int, step: int) -> TrackingResult:
        with zipfile.ZipFile(self.folder / f"{start}{direction:+}.zip") as archive:
            return read_step(archive, step)

    def fuse(self, count: int) -> tuple[list[np.ndarray], list[float]]:
        """Return the mask and the doubt of each frame, as the command makes them."""
        plan = self.plan(count)
        fusion = Fusion(plan, self.clip.size, self.found)
        frames = range(len(self.clip.frames))
        results = [fusion.predict(at, [1]) for at in frames]
        masks = [self.drawings[at].label_map if at in plan.keyframes else results[at][0].label_map for at in frames]
        return [self.view(mask > 0) for mask in masks], [doubt for _, doubt, _ in results]


def measure_frames(plain: Followed, mirrored: Followed, count: int) -> Signals:
    """Return the Dice of each followed frame, and each signal for it."""
    clip, plan, rows = plain.clip, plain.plan(count), []
    (masks, doubts), (others, _) = plain.fuse(count), mirrored.fuse(count)
    for frame in (frame for frame in range(len(masks)) if frame not in plan.keyframes):
        mask, origins = masks[frame], plan.list_track_starts((1, 0), frame)
        starts = [(each.keyframe.frame, each.direction) for each in origins if each.matching_tracks]
        steps = np.array([abs(frame - start) for start, _ in starts])
        sides = [plain.found(*start, step) for start, step in zip(starts, steps, strict=True)]
        soft, weights = [side.probability([0], clip.size) for side in sides], (1 / steps) / (1 / steps).sum()
        drawn = weights @ [clip.truth[start].sum() for start, _ in starts]
        row = {
            "dice": dice(mask, clip.truth[frame]),
            DISTANCE: min(abs(frame - start) for start in plan.keyframes),
            "forwards and backwards disagree": 1 - dice(soft[0] > 0.5, soft[-1] > 0.5) if soft else 0,
            "SAM 2 expects a low IoU": 1 - weights @ [side.scores[0, 1] for side in sides],
            "SAM 2 doubts that the object is there": 1 - weights @ [side.scores[0, 0] for side in sides],
            "the outline is blurred": expected_loss(np.tensordot(weights, soft, 1), mask) if soft else 0,
            "the size differs from the drawn one": abs(mask.sum() - drawn) / max(mask.sum() + drawn, 1),
            "the mask jumps": 1 - dice(mask, masks[frame - 1]) if frame else 0,
            "the mirrored clip disagrees": 1 - dice(mask, others[frame]),
            LISTED: doubts[frame],
        }
        rows.append(row)
    return {name: [float(row[name]) for row in rows] for name in rows[0]}


def keep(path: Path, measure: Callable[[], Signals]) -> Signals:
    if not path.is_file():
        path.write_text(json.dumps(measure()))
    return json.loads(path.read_text())


def rank_frames(data: Path, work: Path) -> str:
    tracker, runs = Sam2Loader(DEFAULT_WEIGHTS, DEFAULT_IMAGE_SIZE, agreed=True), {}
    for name in CLIPS:
        clip, folder = Clip(data, name, slice(0, None, 3 if name == "polyp" else 2)), work / name
        views = [Followed(clip, tracker, folder / view, view == "mirrored") for view in ("plain", "mirrored")]
        measure = partial(measure_frames, *views)
        runs[name] = [keep(folder / f"{count}.json", partial(measure, count)) for count in COUNTS]
    return f"{tabulate(runs)}\n\n{choose_on_others(runs)}"


def tabulate(runs: Mapping[str, Sequence[Signals]]) -> str:
    names = dict.fromkeys(name for each in runs.values() for run in each for name in run if name != "dice")
    rows = [["chance", *[f"{WORST:.2f}"] * (len(runs) + 1)]]
    for name in names:
        shares = [np.mean([share_found(r[name], r["dice"]) for r in each]) for each in runs.values()]
        rows.append([name, *(f"{share:.2f}" for share in (*shares, np.mean(shares)))])
    return table(["signal", *runs, "mean"], rows)


def choose_on_others(runs: Mapping[str, Sequence[Signals]]) -> str:
    """Return, for each clip, how the single signal does that is best on the other clips."""

    def score(name: str, clips: Sequence[str]) -> float:
        return float(np.mean([share_found(run[name], run["dice"]) for clip in clips for run in runs[clip]]))

    names, rows = [name for name in next(iter(runs.values()))[0] if name not in ("dice", LISTED)], []
    for clip in runs:
        best = max(names, key=partial(score, clips=[other for other in runs if other != clip]))
        rows.append([clip, best, f"{score(best, [clip]):.2f}", f"{score(DISTANCE, [clip]):.2f}", f"{WORST:.2f}"])
    return table(["clip left out", "best signal on the others", "share found", "by distance", "by chance"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("work", type=Path)
    options = parser.parse_args()
    options.work.mkdir(parents=True, exist_ok=True)
    print(rank_frames(options.data, options.work))


if __name__ == "__main__":
    main()
