"""The data of the measurements: CAMUS with its lists of patients, and synthetic videos for the published systems."""

import shutil
from pathlib import Path

import numpy as np
from PIL import Image

LISTS = Path(__file__).parents[1] / "splits" / "camus"
DEVELOPMENT, TEST = "development.txt", "subgroup_testing.txt"
VIDEOS, FRAMES, SIDE = 16, 40, 256


def copy_camus(source: Path, folder: Path) -> Path:
    """Copy the patients beside the lists that split them. The rivals' list also holds the validation patients."""
    if not (folder / DEVELOPMENT).is_file():
        shutil.copytree(LISTS, folder, dirs_exist_ok=True)
        patients = {file.name: file.read_text("utf-8").split() for file in LISTS.glob("*.txt")}
        for names in patients.values():
            for name in names:
                shutil.copytree(source / name, folder / name, dirs_exist_ok=True)
        development = patients["subgroup_training.txt"] + patients["subgroup_validation.txt"]
        (folder / DEVELOPMENT).write_text("\n".join(development), "utf-8")
    return folder


def write_video(folder: Path, number: int) -> None:
    """Write the frames and masks of an upright ellipse that crosses a textured background."""
    generator = np.random.default_rng(number)
    background = generator.integers(0, 100, (SIDE, SIDE))
    rows, columns = np.mgrid[:SIDE, :SIDE] / SIDE
    radius = generator.uniform(0.25, 0.35)
    for kind in ("frames", "masks"):
        (folder / kind / str(number)).mkdir(parents=True, exist_ok=True)
    for frame, centre in enumerate(np.linspace(0.15, 0.85, FRAMES)):
        mask = 255 * (np.hypot(rows - 0.5, 3 * (columns - centre)) < radius)
        for kind, image in (("frames", background + mask // 2), ("masks", mask)):
            Image.fromarray(image.astype(np.uint8)).save(folder / f"{kind}/{number}/{frame}.png", compress_level=1)


def write_videos(folder: Path) -> Path:
    """Write videos as files, because a phantom is drawn anew in each step. There are two manifests."""
    if not (folder / "labels.csv").is_file():
        masks, labels = ["file,group_id,fps,mask"], ["file,group_id,fps,label"]
        for number in range(VIDEOS):
            write_video(folder, number)
            masks.append(f"frames/{number},{number},16,masks/{number}")
            labels.append(f"frames/{number},{number},16,{'ab'[number % 2]}")
        (folder / "masks.csv").write_text("\n".join(masks), "utf-8")
        (folder / "labels.csv").write_text("\n".join(labels), "utf-8")
    return folder
