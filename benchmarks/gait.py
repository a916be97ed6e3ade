"""Does the preprocessor of gait follow the right person, and how well does it measure a walk?

    python benchmarks/gait.py PATIENTS --out runs/gait

PATIENTS holds ``walks`` and ``kth-backwards``. It needs MediaPipe and its ``pose_landmarker_full.task``. Copies and
poses are kept in ``--out``.
"""

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import torch
from measuring import say, table
from scipy import ndimage, signal

from medvid.cohort.index import find_loose_videos
from medvid_core.arrays import Array
from medvid_core.data.cases import Assessment
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_standard.phantoms import walker
from medvid_standard.prepare.cache import Cache
from medvid_standard.prepare.runner import prepare_case
from medvid_standard.prepare.stages import resolve_stage_settings, select_needed_stages
from medvid_two_stream.config import JOINTS
from medvid_two_stream.preprocess.config import POSE_MODELS, GaitConfig
from medvid_two_stream.preprocess.stages import list_steps
from medvid_two_stream.walk.measures import measure_walk
from medvid_two_stream.walk.steps import find_steps

PLANNED = GaitConfig(person=POSE_MODELS[0], flow="dis", size=64, rate=15, needs_walk=True)

HIPS = {
    "beam_other_in_front": (0.0, 105, 183),
    "oblique_usual": (0.6, 172, 289),
    "side_bystander": (3.3, 282, 197),
    "treadmill_run": (1.0, 111, 341),
    "turn": (1.0, 291, 121),
    "walk_stand_walk": (6.0, 278, 146),
}
"""A time in seconds, and the x and y of the patient's hips then. They are model-labelled."""

CHANGES: dict[str, Callable[[float, np.random.Generator], tuple[float, float, float]]] = {
    "as it is": lambda time_s, rng: (1, 0, 0),
    "shaken": lambda time_s, rng: (1, *rng.normal(0, 3, 2)),
    "panned": lambda time_s, rng: (1, 50 * np.sin(time_s), 0),
    "half as large": lambda time_s, rng: (0.5, 60, 60),
    "every second frame": lambda time_s, rng: (1, 0, 0),
}
"""The zoom and the shift of a frame."""

STRIKES = (42, 60, 79, 97, 116, 134, 152, 171, 188)
"""The frames of the heel strikes in ``side_bystander``. They are model-labelled."""

DESIGNED_ON = ("p01", "p04", "p11", "p12", "p14", "p18", "p23")
"""These persons of KTH have shaped the finding of steps, and are not scored."""

Row = tuple[str, str]


@dataclass(frozen=True)
class Bench:
    patients: Path
    out: Path

    def assess(self, video: Path, streams: Sequence[str] = ("video",), cache: Path | None = None) -> Assessment:
        say(video.name)
        chosen, (case,) = (
            resolve_stage_settings(select_needed_stages(list_steps(PLANNED), streams)),
            find_loose_videos(video).cases,
        )
        assessment = prepare_case(case, chosen, Cache(cache or self.out / "cache"), torch.device("cpu")).case.assessment
        assert assessment is not None
        return assessment

    def copy(self, name: str, frames: Callable[[], Sequence[Array]], fps: float) -> Path:
        """Return a video, which is written unless it exists."""
        if not (path := self.out / f"{name}.mp4").exists():
            with av.open(path, "w") as file:
                options = {"preset": "veryfast", "g": "30", "threads": "1"}  # the pixels depend on the threads
                stream = file.add_stream("libx264", round(fps), options)
                pictures = frames()
                stream.height, stream.width = pictures[0].shape[:2]
                for picture in pictures:
                    file.mux(stream.encode(av.VideoFrame.from_ndarray(picture, format="rgb24")))
                file.mux(stream.encode())
        return path


def read_video(path: Path) -> tuple[list[Array], float]:
    with av.open(path) as file:
        return [each.to_ndarray(format="rgb24") for each in file.decode(video=0)], float(file.streams[0].average_rate)


def read_display(assessment: Assessment) -> dict[str, Any]:
    return read_json(Path(assessment.display)) if assessment.display else {}


def check_people(bench: Bench) -> Iterator[Row]:
    """Count the copies in which the skeleton lies on the patient at one moment, and never jumps."""
    right, cautioned, wrong = 0, [], []
    for name, (time_s, *hips) in HIPS.items():
        frames, fps = read_video(bench.patients / "walks" / f"{name}.mp4")
        for change, move in CHANGES.items():
            stride, rng = 2 if change == "every second frame" else 1, np.random.default_rng(0)
            some = frames[: round(max(4, time_s + 2) * fps) : stride]
            moves = [move(number * stride / fps, rng) for number in range(len(some))]
            matrices = [np.array([[zoom, 0, x], [0, zoom, y]], float) for zoom, x, y in moves]
            moved = [
                cv2.warpAffine(frame, matrix, frame.shape[1::-1], borderValue=(110,) * 3)
                for frame, matrix in zip(some, matrices, strict=True)
            ]
            assessment = bench.assess(bench.copy(f"{name} {change}", moved.copy, fps / stride))
            display, found = read_display(assessment), {}
            for frame, lines in zip(display.get("frames", ()), display.get("lines", ()), strict=True):
                if own := [points[3] for side, points in lines if side in ("left", "right")]:
                    found[frame * stride / fps] = (np.mean(own, 0) - matrices[frame][:, 2]) / matrices[frame][0, 0]
            nearest_s = min(found, key=lambda each: abs(each - time_s), default=np.inf)
            is_there = abs(nearest_s - time_s) < 0.2 and np.linalg.norm(found[nearest_s] - hips) < 35
            jumps = np.linalg.norm(np.diff(list(found.values()), axis=0), axis=-1) - 250 * np.diff(list(found))
            if is_there and jumps.max() < 30:
                right += 1
            else:
                is_said = any("skeleton" in each for each in assessment.cautions)
                is_said |= bool(assessment.refusal) and abs(nearest_s - time_s) >= 0.2  # nobody is followed then
                (cautioned if is_said else wrong).append(f"`{name}` {change}")
    others = (f"; {kind}: {', '.join(names)}" for kind, names in (("cautioned", cautioned), ("wrong", wrong)) if names)
    yield "the right person", f"{right} of {len(HIPS) * len(CHANGES)}{''.join(others)}"


def check_refusals(bench: Bench) -> Iterator[Row]:
    names = ("no_walk_empty", "no_walk_standing", "beam_other_in_front")
    found = [bench.assess(bench.patients / "walks" / f"{name}.mp4") for name in names]
    answered = sum(not each.refusal or bool(each.measurements.get("cadence_steps_min")) for each in found)
    yield "clips without a walk that get a class or a cadence", f"{answered} of {len(names)}"


def check_references(bench: Bench) -> Iterator[Row]:
    frames, fps = read_video(bench.patients / "walks/treadmill_run.mp4")
    for rate in (30, 25, 15):
        chosen = [frames[round(number)] for number in np.arange(0, len(frames) - 1, fps / rate)]
        cadence = bench.assess(bench.copy(f"treadmill {rate}", chosen.copy, rate)).measurements["cadence_steps_min"]
        yield f"cadence of `treadmill_run` at {rate} fps, against 168.9", f"{cadence:.1f}"
    events = read_display(bench.assess(bench.patients / "walks/oblique_usual.mp4"))["events"]
    rows = list(read_rows(bench.patients / "walks/oblique_usual_mocap.csv"))
    true_s = sorted(
        float(rows[peak]["time_s"])
        for side in "lr"
        for peak in signal.find_peaks([float(row[f"heel_{side}_ahead_m"]) for row in rows], prominence=0.05)[0]
    )
    found, true = (" and ".join(f"{each:.2f}" for each in times) for times in ([each[2] for each in events], true_s))
    yield f"heel strikes of `oblique_usual`, against {true} s", f"{found} s"


def check_retimed(bench: Bench) -> Iterator[Row]:
    """Give the steps of a real walk new durations, by repeating and dropping frames."""
    frames, fps = read_video(bench.patients / "walks/side_bystander.mp4")
    errors_s, expected = [], 0
    for seed in range(8):
        steps_s = np.exp(np.random.default_rng(seed).uniform(np.log(0.3), np.log(2), len(STRIKES) - 1))
        new = 6 + fps * np.cumsum([0, *steps_s])
        places = np.interp(np.arange(new[-1] + 6), [0, *new, new[-1] + 6], [STRIKES[0] - 6, *STRIKES, STRIKES[-1] + 6])
        chosen = [frames[round(place)] for place in places]
        rows = bench.assess(bench.copy(f"retimed {seed}", chosen.copy, fps)).tables.get("steps.csv", [])
        expected += len(steps_s)
        for start_s, duration_s in zip(new / fps, steps_s, strict=False):
            errors_s += [abs(row["duration_s"] - duration_s) for row in rows if abs(row["start_s"] - start_s) < 0.15]
    close = np.less_equal(errors_s, 0.04).sum()
    found = f"{len(errors_s)} found, {close} within 0.04 s, largest error {max(errors_s):.2f} s"
    yield f"{expected} retimed steps of 0.3 to 2 s", found


def check_tilted(bench: Bench) -> Iterator[Row]:
    frames, fps = read_video(bench.patients / "walks/side_bystander.mp4")
    frames = [cv2.copyMakeBorder(each, 0, 60, 0, 0, cv2.BORDER_REPLICATE) for each in frames]  # the feet stay in view
    size = frames[0].shape[1::-1]
    leans = []
    for tilt_deg in (0, -10, -5, 5, 10):
        turn = cv2.getRotationMatrix2D((size[0] / 2, 0.6 * size[1]), tilt_deg, 1)
        turned = [cv2.warpAffine(frame, turn, size, borderMode=cv2.BORDER_REPLICATE) for frame in frames[70:160]]
        values = bench.assess(bench.copy(f"tilted {tilt_deg}", turned.copy, fps)).values
        leans += [value for value in values if value.name == "trunk_lean"]
    changes = (
        "a caution" if each.caution else each.withheld or f"{each.value - leans[0].value:.1f}°" for each in leans[1:]
    )
    yield "change of the lean with the camera tilted by -10, -5, 5 and 10°", ", ".join(changes)


def check_phantom(bench: Bench) -> Iterator[Row]:
    """Add noise of 1 % of the height, gaps of 0.1 s and exchanges of 0.2 s, each about once a second."""
    errors = []
    for seed in range(100):
        rng = np.random.default_rng(seed)
        times_s, cycle_s, limp = np.arange(0, 6, 1 / rng.choice([25, 30])), rng.uniform(0.9, 1.5), rng.uniform(0, 0.04)
        phase = times_s / cycle_s + rng.uniform()
        style = walker.GaitStyle(reach=rng.uniform(0.6, 1.05), lean_deg=rng.uniform(-5, 25))
        places = walker.joints(phase + limp * np.cos(2 * np.pi * phase), style)
        true = np.stack([places.get(name.replace(" ", "_"), places["chin"]) for name in JOINTS], 1) * [300, -300]
        joints = true + rng.normal(0, 3, true.shape)
        for first in rng.integers(len(joints), size=6):
            joints[first : first + 6, 9:] = joints[first : first + 6, [10, 9, 12, 11, 14, 13, 16, 15]]
        for first in rng.integers(len(joints), size=6):
            joints[first : first + 3] = np.nan
        found = measure_walk(find_steps(times_s, joints, np.ones(true.shape[:2])), range(len(joints))).columns
        fine = np.arange(0, 1, 0.001)
        places = walker.joints(fine + limp * np.cos(2 * np.pi * fine), style)
        left, right = ((places[f"{side}_heel"] - places["hips"])[:, 0].argmax() / 1000 for side in ("left", "right"))
        thigh, shank = (
            (places[f"left_{high}"] - places[f"left_{low}"]) @ [1, 1j]
            for high, low in (("hip", "knee"), ("knee", "ankle"))
        )
        trunk = sum(places[f"{side}_shoulder"] - places[f"{side}_hip"] for side in ("left", "right"))
        expected = {
            "step_time_left_s": (left - right) % 1 * cycle_s,
            "trunk_lean_deg": np.degrees(np.arctan2(*trunk.T)).mean(),
            "knee_range_left_deg": np.ptp(np.angle(shank / thigh, deg=True)),
        }
        errors.append([abs(found.get(name, np.nan) - value) for name, value in expected.items()])
    names = (("step time, s", 3), ("lean, degrees", 1), ("range of a knee, degrees", 1))
    for (name, digits), own in zip(names, np.transpose(errors), strict=True):
        mean, high = np.nanmean(own), np.nanpercentile(own, 95)
        yield (
            f"100 phantom walks: error of the {name}",
            f"mean {mean:.{digits}f}, 95 % within {high:.{digits}f}, {np.isnan(own).sum()} withheld",
        )


def count_steps(video: Path) -> float:
    """Return the cadence at which the silhouette's legs spread and close; NaN if they show no clear rhythm."""
    frames, fps = read_video(video)
    grey = np.array(frames)[..., 0].astype(float)
    differences, spreads = grey - np.median(grey, axis=0), {}
    differences -= np.median(differences, axis=2, keepdims=True)  # the exposure changes
    for number, difference in enumerate(abs(differences)):
        is_moving = ndimage.gaussian_filter(difference, 1) > 20
        figures = ndimage.label(ndimage.maximum_filter(is_moving, (15, 5)))[0]
        rows, columns = np.nonzero(is_moving & (figures == np.bincount(figures[is_moving], minlength=1).argmax()))
        if len(rows) > 100 and columns.min() > 1 and columns.max() < grey.shape[2] - 2:
            is_shank = abs((rows - rows.min()) / np.ptp(rows) - 0.8) < 0.1
            if is_shank.any():
                spreads[number / fps] = columns[is_shank].std() / np.ptp(rows)
    times_s, values = np.array(list(spreads)), np.array(list(spreads.values()))
    if len(values) < fps:
        return np.nan
    cadences = np.arange(60, 180, 0.1)
    values -= np.polyval(np.polyfit(times_s, values, 1), times_s)
    explained = signal.lombscargle(times_s, values, 2 * np.pi * cadences / 60, normalize=True, floating_mean=True)
    return float(cadences[explained.argmax()]) if explained.max() > 2 / 3 else np.nan


def check_kth(bench: Bench) -> Iterator[Row]:
    folder, errors = bench.patients / "kth-backwards", []
    rows = (row for row in read_rows(folder / "manifest.csv") if row["group_id"] not in DESIGNED_ON)
    videos = [folder / row["file"] for row in rows if row["label"] == "forward"]
    for video in videos:
        if not np.isnan(reference := count_steps(video)):
            cadence = bench.assess(video).measurements["cadence_steps_min"] or np.nan
            say(f"cadence {cadence:.1f}, by the silhouette {reference:.1f}")
            errors.append(abs(cadence / reference - 1))
    close, missing = np.less_equal(errors, 0.05).sum(), np.isnan(errors).sum()
    yield "KTH: passes with a clear reference", f"{len(errors)} of {len(videos)}"
    yield "KTH: cadence within 5 % of the silhouette's", f"{close} of {len(errors)}; {missing} get none"


def check_speed(bench: Bench) -> Iterator[Row]:
    frames, fps = read_video(bench.patients / "walks/treadmill_run.mp4")
    video = bench.copy("1080p", lambda: [cv2.resize(frame, (1080, 1920)) for frame in frames[: round(10 * fps)]], fps)
    with tempfile.TemporaryDirectory() as cache:
        bench.assess(bench.patients / "walks/oblique_usual.mp4")  # MediaPipe has started
        began = time.perf_counter()
        bench.assess(video, ("video", "flow", "joints"), Path(cache))
        yield "preparing ten seconds of 1080p, with flow and joints", f"{time.perf_counter() - began:.0f} s"


CHECKS = {
    "people": check_people,
    "refusals": check_refusals,
    "references": check_references,
    "retimed": check_retimed,
    "tilted": check_tilted,
    "phantom": check_phantom,
    "kth": check_kth,
    "speed": check_speed,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patients", type=Path)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--only", nargs="*", choices=CHECKS, default=list(CHECKS))
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    bench = Bench(arguments.patients, arguments.out)
    print(table(["check", "result"], [row for name in arguments.only for row in CHECKS[name](bench)]))


if __name__ == "__main__":
    main()
