"""How good are the masks that ``medvid-run annotate`` spreads, and a Vivim trained on them?

    python benchmarks/annotate.py DATA WORK

DATA holds ``seg_vtus_thyroid`` and ``seg_colonoscopy_polyp``. Finished jobs are kept in WORK: repeat the command to
resume, or start it twice to share the work. The process that finishes last prints the tables.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import Element, ElementTree, SubElement

import numpy as np
from filelock import FileLock, Timeout
from PIL import Image

from medvid_core.data import Source, read_images
from medvid_core.io import write_json
from medvid_standard.annotations.cvat_xml import NO_OBJECT, mask_attributes
from medvid_standard.annotations.shapes import Mask

SWEEPS = {"thyroid-0002": ("Train", "0002"), "thyroid-0004": ("Test", "0004")}
CLIPS = ("polyp", *SWEEPS)
POLYP = "seg_colonoscopy_polyp/challenging_7_detectionsignal_480p.mp4"
PLACES = (1 / 2, 1 / 6, 5 / 6, 1 / 3, 2 / 3)
"""Where frames are drawn, as shares of the clip: the first one, three or five of these."""
COUNTS, TRAINED_FROM = (1, 3, 5), 3


class Clip:
    """Some frames of a clip, and their true masks."""

    def __init__(self, data: Path, name: str, chosen: slice) -> None:
        if name == "polyp":
            self.source = Source(reader="video", paths=(str(data / POLYP),))
            masks = sorted((data / POLYP).with_name("challenging-mask").glob("*.png"))
        else:
            part, case = SWEEPS[name]
            frames = sorted((data / "seg_vtus_thyroid" / part / case).glob("*.jpg"))
            self.source = Source(reader="frames", paths=tuple(map(str, frames)))
            masks = sorted((data / "seg_vtus_thyroid" / f"{part}_GT" / case).glob("*.png"))
        self.name, self.frames, self.is_whole = name, range(len(masks))[chosen], masks[chosen] == masks
        self.size = read_images(self.source, [0]).shape[1:3]
        resized = (Image.open(path).convert("L").resize(self.size[::-1], Image.NEAREST) for path in masks[chosen])
        self.truth = [np.asarray(mask) > 0 for mask in resized]

    def drawn(self, count: int) -> list[int]:
        return sorted({int(place * len(self.frames)) for place in PLACES[:count]})

    def write(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        if self.source.reader == "video" and self.is_whole:
            shutil.copyfile(self.source.paths[0], folder / f"{self.name}.mp4")
            return
        (folder / self.name).mkdir(exist_ok=True)
        for number, frame in enumerate(self.frames):
            Image.fromarray(read_images(self.source, [frame])[0]).save(folder / self.name / f"{number:06d}.png")

    def dices(self, masks: Sequence[Path]) -> list[float]:
        return [dice(np.asarray(Image.open(path)) > 0, true) for path, true in zip(masks, self.truth, strict=True)]


def dice(one: np.ndarray, other: np.ndarray) -> float:
    total = one.sum() + other.sum()
    return float(2 * (one & other).sum() / total) if total else 1.0


def write_cvat(folder: Path, clips: Sequence[Clip], count: int) -> None:
    """Write the true masks of some frames as "CVAT for images 1.1"."""
    root = Element("annotations")
    SubElement(root, "version").text = "1.1"
    for clip in clips:
        for frame in clip.drawn(count):
            size = {"height": str(clip.size[0]), "width": str(clip.size[1])}
            image = SubElement(root, "image", id=str(len(root) - 1), name=f"{clip.name}/{frame:06d}.png", **size)
            if clip.truth[frame].any():
                SubElement(image, "mask", mask_attributes(Mask.of(clip.truth[frame])), label="lesion", source="manual")
            else:
                SubElement(image, "tag", label=NO_OBJECT, source="manual")
    ElementTree(root).write(folder / "annotations.xml", "utf-8", xml_declaration=True)


def medvid(log: Path, *words: object) -> float:
    """Run a command, and return its CPU seconds."""
    before = sum(os.times()[2:4])
    with log.open("a") as file:
        command = [sys.executable, "-m", "medvid", *map(str, words)]
        if subprocess.run(command, stdout=file, stderr=file, stdin=subprocess.DEVNULL).returncode:
            raise SystemExit(f"medvid-run {words[0]} failed: see {log}")
    return sum(os.times()[2:4]) - before


def clip_of(options: argparse.Namespace, name: str) -> Clip:
    return Clip(options.data, name, slice(0, options.frames, options.polyp_every if name == "polyp" else options.every))


def spread(options: argparse.Namespace, name: str, count: int) -> dict[str, Any]:
    """Add drawn frames to the clip's CVAT file, and repeat the command, as a user would."""
    clip, folder = clip_of(options, name), options.work / name
    videos, out = folder / "videos", folder / "videos-annotated"
    clip.write(videos)
    write_cvat(videos, [clip], count)
    words = ["dataset.mask_first_frame=0", "--image-size", options.image_size, "--yes"]
    seconds = medvid(folder / "log.txt", "annotate", videos, *words)
    if count == TRAINED_FROM:
        shutil.copytree(videos, folder / "kept" / videos.name, dirs_exist_ok=True)
        shutil.copytree(out, folder / "kept" / out.name, dirs_exist_ok=True)
    record, drawn = json.loads((out / "masks" / name / "record.json").read_text()), clip.drawn(count)
    dices = clip.dices(sorted((out / "masks" / name).glob("*.png")))
    if record["drawn"] != drawn or any(dices[frame] != 1 for frame in drawn):
        raise SystemExit(f"The drawn frames of {name} have changed.")
    frames = [frame for frame in range(len(dices)) if frame not in drawn]
    nearest = [min(drawn, key=lambda other: abs(other - frame)) for frame in frames]
    return {
        "dice": [dices[frame] for frame in frames],
        "copied": [dice(clip.truth[frame], clip.truth[other]) for frame, other in zip(frames, nearest, strict=True)],
        "seconds": seconds,
    }


def train(options: argparse.Namespace, name: str, masks: str) -> dict[str, Any]:
    """Train on one sweep, and score its undrawn frames and the other sweep."""
    kept, folder = options.work / name / "kept", options.work / name / masks
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    data, log = kept / ("videos-annotated" if masks == "spread" else "videos"), folder / "log.txt"
    words = [f"preset={options.preset}", f"train.max_steps={options.steps}", "split.val=0", "split.test=0"]
    seconds = medvid(log, "--model", "vivim", "--data", data, "--out", folder / "run", *words)
    clips = [clip_of(options, sweep) for sweep in SWEEPS]
    for clip in clips:
        clip.write(folder / "videos")
    seconds += medvid(log, "predict", folder / "run", folder / "videos", "--out", folder / "predicted", "--no-video")
    found = {"seconds": seconds}
    for clip in clips:
        dices = clip.dices(sorted((folder / "predicted" / clip.name / "masks").glob("*.png")))
        seen = clip.drawn(TRAINED_FROM) if clip.name == name else []
        found["same" if seen else "other"] = float(np.mean([d for frame, d in enumerate(dices) if frame not in seen]))
    return found


def two_commands(options: argparse.Namespace) -> dict[str, Any]:
    """Go from six frames of each clip and one CVAT file to a report."""
    folder = options.work / "two-commands"
    clips = [Clip(options.data, name, slice(42, 48)) for name in CLIPS]
    for clip in clips:
        clip.write(folder / "videos")
    write_cvat(folder / "videos", clips, 1)
    shutil.rmtree(run := folder / "run", ignore_errors=True)
    seconds = medvid(folder / "log.txt", "annotate", folder / "videos", "--image-size", options.image_size, "--yes")
    words = ["--data", folder / "videos-annotated", "--out", run, f"preset={options.preset}", "train.max_steps=4"]
    seconds += medvid(folder / "log.txt", "--model", "vivim", *words)
    return {"report": (run / "report.html").is_file(), "seconds": seconds}


def tables(results: Mapping[str, Any]) -> str:
    masks = ["| clip | drawn frames | spread | nearest drawn mask, copied |", "| --- " * 4 + "|"]
    for name in CLIPS:
        for count in COUNTS:
            result = results[f"{name}-{count}"]
            dices = np.array(result["dice"])
            masks.append(f"| {name} | {count} | {dices.mean():.3f} | {np.mean(result['copied']):.3f} |")
    trained = ["| trained on | masks | its undrawn frames | the other sweep |", "| --- " * 4 + "|"]
    for name in SWEEPS:
        for kind in ("drawn", "spread"):
            result = results[f"{name}-{kind}"]
            trained.append(f"| {name} | {kind} | {result['same']:.3f} | {result['other']:.3f} |")
    minutes = sum(result["seconds"] for result in results.values()) / 60
    report = "produced" if results["two-commands"]["report"] else "did not produce"
    last = f"The two commands {report} a report. All commands together took {minutes:.0f} CPU minutes."
    return "\n\n".join([*map("\n".join, (masks, trained)), last])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--image-size", type=int, default=512)
    parser.add_argument("--every", type=int, default=2, help="take every Nth frame of the sweeps")
    parser.add_argument("--polyp-every", type=int, default=3, help="take every Nth frame of the polyp clip")
    parser.add_argument("--frames", type=int, help="take none beyond this frame")
    parser.add_argument("--preset", default="small")
    parser.add_argument("--steps", type=int, default=100)
    options = parser.parse_args()
    options.work.mkdir(parents=True, exist_ok=True)
    settings = {key: value for key, value in vars(options).items() if key not in ("data", "work")}
    if (noted := options.work / "settings.json").exists() and json.loads(noted.read_text()) != settings:
        parser.error(f"{options.work} was begun with other options: see {noted}")
    write_json(noted, settings)

    chains: dict[str, dict[str, Callable[[], dict[str, Any]]]] = {}
    for name in CLIPS:
        chains[name] = {f"{name}-{count}": partial(spread, options, name, count) for count in COUNTS}
        for kind in ("drawn", "spread") if name in SWEEPS else ():
            chains[name][f"{name}-{kind}"] = partial(train, options, name, kind)
    chains["two-commands"] = {"two-commands": partial(two_commands, options)}
    files = {job: options.work / f"{job}.json" for chain in chains.values() for job in chain}
    for name, chain in chains.items():
        try:
            with FileLock(options.work / f"{name}.lock", timeout=0):
                for job in (job for job in chain if not files[job].exists()):
                    write_json(files[job], result := chain[job]())
                    print(f"{job}: {result['seconds']:.0f} CPU s", file=sys.stderr)
        except Timeout:
            continue
    if all(file.exists() for file in files.values()):
        print(tables({job: json.loads(file.read_text()) for job, file in files.items()}))


if __name__ == "__main__":
    main()
