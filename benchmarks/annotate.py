"""How good are the masks that ``medvid-run annotate`` spreads?

    python benchmarks/annotate.py DATA WORK

DATA holds ``seg_vtus_thyroid`` and ``seg_colonoscopy_polyp``. Finished jobs are kept in WORK: repeat the command to
resume.
"""

import argparse
import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import Element, ElementTree, SubElement

import numpy as np
from measuring import measured, table
from PIL import Image

from medvid_core.data.cases import Source
from medvid_core.data.readers import read_images
from medvid_core.io.json import write_json
from medvid_standard.annotations.cvat_xml import NO_OBJECT, mask_attributes
from medvid_standard.annotations.shapes import RunLengthMask

SWEEPS = {"thyroid-0002": ("Train", "0002"), "thyroid-0004": ("Test", "0004")}
CLIPS = ("polyp", *SWEEPS)
POLYP = "seg_colonoscopy_polyp/challenging_7_detectionsignal_480p.mp4"
PLACES = (1 / 2, 1 / 6, 5 / 6, 1 / 3, 2 / 3)
"""Where frames are drawn, as shares of the clip: the first one, three or five of these."""
COUNTS = (1, 3, 5)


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
                SubElement(
                    image,
                    "mask",
                    mask_attributes(RunLengthMask.from_pixels(clip.truth[frame])),
                    label="lesion",
                    source="manual",
                )
            else:
                SubElement(image, "tag", label=NO_OBJECT, source="manual")
    ElementTree(root).write(folder / "annotations.xml", "utf-8", xml_declaration=True)


def clip_of(options: argparse.Namespace, name: str) -> Clip:
    return Clip(options.data, name, slice(0, options.frames, options.polyp_every if name == "polyp" else options.every))


def spread(options: argparse.Namespace, name: str, count: int) -> dict[str, Any]:
    """Add drawn frames to the clip's CVAT file, and repeat the command, as a user would."""
    clip, folder = clip_of(options, name), options.work / name
    videos, out = folder / "videos", folder / "videos-annotated"
    clip.write(videos)
    write_cvat(videos, [clip], count)
    words = ["dataset.mask_first_frame=0", "--image-size", options.image_size, "--yes"]
    measured(sys.executable, "-m", "medvid", "annotate", videos, *words)
    record, drawn = json.loads((out / "masks" / name / "record.json").read_text()), clip.drawn(count)
    dices = clip.dices(sorted((out / "masks" / name).glob("*.png")))
    if record["drawn"] != drawn or any(dices[frame] != 1 for frame in drawn):
        raise SystemExit(f"The drawn frames of {name} have changed.")
    frames = [frame for frame in range(len(dices)) if frame not in drawn]
    nearest = [min(drawn, key=lambda other: abs(other - frame)) for frame in frames]
    return {
        "dice": [dices[frame] for frame in frames],
        "copied": [dice(clip.truth[frame], clip.truth[other]) for frame, other in zip(frames, nearest, strict=True)],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("work", type=Path)
    parser.add_argument("--image-size", type=int, default=512)
    parser.add_argument("--every", type=int, default=2, help="take every Nth frame of the sweeps")
    parser.add_argument("--polyp-every", type=int, default=3, help="take every Nth frame of the polyp clip")
    parser.add_argument("--frames", type=int, help="take none beyond this frame")
    options = parser.parse_args()
    options.work.mkdir(parents=True, exist_ok=True)
    settings = {key: value for key, value in vars(options).items() if key not in ("data", "work")}
    if (noted := options.work / "settings.json").exists() and json.loads(noted.read_text()) != settings:
        parser.error(f"{options.work} was begun with other options: see {noted}")
    write_json(noted, settings)

    rows = []
    for name in CLIPS:
        for count in COUNTS:
            if not (file := options.work / f"{name}-{count}.json").exists():
                write_json(file, spread(options, name, count))
            result = json.loads(file.read_text())
            rows.append([name, str(count), *(f"{np.mean(result[key]):.3f}" for key in ("dice", "copied"))])
    print(table(["clip", "drawn frames", "spread", "nearest drawn mask, copied"], rows))


if __name__ == "__main__":
    main()
