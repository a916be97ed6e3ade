"""Does medvid join near copies, and nothing else, in a time that is linear in the data? Prints Markdown.

Run from the repository: ``python benchmarks/copies.py PATIENTS`` for the joins in real data, or without an argument for
the time of indexing generated stills. No network is trained.
"""

import argparse
import functools
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import av
import numpy as np
from measuring import table
from PIL import Image

from medvid import open_dataset
from medvid.cohort.identity import identify_patients, restore_listed_groups
from medvid.cohort.splits.assignment import split_cases
from medvid.settings.split import SplitConfig
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Index, Source
from medvid_core.data.readers import read_images

FOLDERS = (
    *("breast-egypt", "breast-poland", "camus-ends", "york-cines", "sunnybrook-ends", "lung-ultrasound"),
    *("colonoscopy/manifest.csv", "cholec-phases", "fall-postures", "kth-backwards", "kth-step-back"),
    *("fall-anomaly", "mouse-openfield/manifest.csv"),
)
SEEDS = 5
COPIED = ("camus-ends", "york-cines", "lung-ultrasound", "breast-poland", "fall-postures", "kth-step-back")
ORIGINALS = 8
ANIMALS = 60


def count_shared(cases: Sequence[Case], patients: dict[str, str]) -> str:
    """Return, for each seed of a random split, how many test cases have their patient in another part."""
    counts = []
    for seed in range(SEEDS):
        parts = split_cases(cases, SplitConfig(seed=seed))
        learnt = {patients[case.case_id] for case in (*parts["train"], *parts["val"])}
        counts.append(f"{sum(patients[case.case_id] in learnt for case in parts['test'])}/{len(parts['test'])}")
    return ", ".join(counts)


def measure_joins(root: Path) -> None:
    """Hide the patients of each data set, and compare what medvid joins with them."""
    rows = []
    for folder in FOLDERS:
        index = open_dataset(root / folder)
        patients = {case.case_id: case.group_id for case in restore_listed_groups(index.cases)}
        nameless = [
            replace(case, group_id=case.case_id, aliases=(), listed_group="", split=None) for case in index.cases
        ]
        joined = identify_patients(replace(index, cases=tuple(nameless))).cases
        groups = {case.group_id for case in joined}
        false = len({(case.group_id, patients[case.case_id]) for case in joined}) - len(groups)
        named = [replace(case, group_id=f"patient {case.case_id}") for case in nameless]
        overruled = len(named) - count_patients(named)
        counts = (len(joined), len(set(patients.values())), len(joined) - len(groups), false, overruled)
        rows.append([folder, *map(str, counts)])
        if folder == "breast-egypt":
            print(f"BUSI, every picture alone: {count_shared(nameless, patients)}")
            print(f"BUSI, copies joined: {count_shared(joined, patients)}\n")
    print(table(["data", "cases", "patients", "joins", "joins of different patients", "joins against ids"], rows))


def count_patients(cases: Sequence[Case]) -> int:
    """Return how many patients are left when copies are joined."""
    return len({case.group_id for case in identify_patients(Index(cases=tuple(cases), outputs=())).cases})


def save_clip(folder: Path, frames: Array, crf: int = 0) -> Case:
    """Write grey frames [T,H,W] as H.264, and return them as a case with a patient of its own."""
    path = folder / f"{len(list(folder.iterdir()))}.mkv"
    with av.open(path, "w") as file:
        stream = file.add_stream("libx264", rate=25, options={"crf": str(crf), "preset": "veryfast"})
        stream.codec_context.height, stream.codec_context.width = (side // 2 * 2 for side in frames.shape[1:])
        for frame in frames:
            file.mux(stream.encode(av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), "gray")))
        file.mux(stream.encode())
    streams = {"video": Source(reader="video", paths=(str(path),))}
    return Case(case_id=path.stem, group_id=f"patient {path.stem}", frames=len(frames), streams=streams)


def film_animal(seed: int, diameter: int = 12, frames: int = 12, walks: bool = True) -> Array:
    """Return frames of 320 by 240 pixels in which a dark animal is on the same floor as all others."""
    rng = np.random.default_rng(seed)
    rows, columns = np.indices((240, 320))
    floor = np.kron(np.random.default_rng(1000).integers(70, 220, (12, 16)), np.ones((20, 20)))
    start, end = rng.uniform((20, 20), (220, 300), (2, 2))
    way = np.linspace(start, end if walks else start, frames)
    scenes = np.stack([np.where(np.hypot(rows - y, columns - x) < diameter / 2, 30, floor) for y, x in way])
    return np.asarray(scenes + rng.integers(0, 4, scenes.shape), np.uint8)


def measure_cameras(folder: Path) -> None:
    """Film animals before one camera, and count those who stay apart."""
    kinds: dict[str, Callable[[int], Array]] = {
        "12 pixels, walking": film_animal,
        "8 pixels, walking": functools.partial(film_animal, diameter=8),
        "12 pixels, sitting": functools.partial(film_animal, walks=False),
        "12 pixels, one frame": functools.partial(film_animal, frames=1),
    }
    rows = []
    for kind, film in kinds.items():
        cases = [save_clip(folder, film(seed), crf=23) for seed in range(ANIMALS)]
        rows.append([kind, str(count_patients(cases))])
    print("", table([f"{ANIMALS} animals", "patients"], rows), "", sep="\n")


def measure_copies(root: Path, folder: Path) -> None:
    """Copy a clip of some patients in several ways, give each copy another patient, and count those that are joined."""
    changes: dict[str, Callable[[Array], Array]] = {
        "recompressed": lambda frames: frames,
        "half the size": lambda frames: np.stack([np.asarray(Image.fromarray(frame).reduce(2)) for frame in frames]),
        "cropped by 2 pixels": lambda frames: frames[:, 2:-2, 2:-2],
        "trimmed": lambda frames: frames[2:-1] if len(frames) > 4 else frames,
        "half the rate": lambda frames: frames[::2],
        "darker": lambda frames: np.asarray(0.7 * frames, np.uint8),
    }
    clips = {"generated animals": [film_animal(seed) for seed in range(ORIGINALS)]}
    for name in COPIED:
        cases = list({case.group_id: case for case in open_dataset(root / name).cases}.values())[:ORIGINALS]
        colours = (read_images(case.streams["video"], range(min(case.frames, 16))) for case in cases)
        clips[name] = [np.asarray(frames.mean(-1), np.uint8) for frames in colours]
    rows = []
    for name, films in clips.items():
        originals = [save_clip(folder, film) for film in films]
        copies = ([save_clip(folder, change(film), crf=28) for film in films] for change in changes.values())
        rows.append([name, *(str(2 * ORIGINALS - count_patients([*originals, *copied])) for copied in copies)])
    print(table([f"of {ORIGINALS} copies", *changes], rows))


def write_stills(folder: Path, count: int) -> None:
    """Write stills of random tissue in one sector, of which every tenth is a smaller copy of the one before."""
    rng = np.random.default_rng(count)
    rows, columns = np.indices((128, 128))
    sector = np.abs(columns - 64) < 0.6 * rows
    lines = ["file,label"]
    for number in range(count):
        if number % 10 < 9:
            tissue = Image.fromarray(rng.integers(40, 220, (12, 12), np.uint8)).resize((128, 128))
            picture = Image.fromarray(np.asarray(tissue) * sector)
        else:
            picture = picture.resize((80, 80))
        picture.save(folder / f"{number}.jpg", quality=70)
        lines.append(f"{number}.jpg,{'ab'[number // 10 % 2]}")
    (folder / "manifest.csv").write_text("\n".join(lines), "utf-8")


def measure_time(counts: Sequence[int]) -> None:
    """Index generated stills with an empty cache. The first count only loads the libraries."""
    rows = []
    for count in counts:
        with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as cache:
            os.environ["XDG_CACHE_HOME"] = cache
            write_stills(Path(folder), count)
            start = time.process_time()
            cases = open_dataset(folder).cases
            seconds = time.process_time() - start
        patients = {case.case_id: case.group_id for case in cases}
        found = sum(patients[str(number)] == patients[str(number - 1)] for number in range(9, count, 10))
        others = count - len(set(patients.values())) - found
        rows.append([f"{count:,}", f"{seconds:.1f}", f"{found} of {count // 10}", str(others)])
    print(table(["stills", "CPU seconds", "copies found", "other joins"], rows[1:]))


def main() -> None:
    """Print the tables of joins, or that of times."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patients", nargs="?", type=Path, help="the folder of real data")
    if root := parser.parse_args().patients:
        measure_joins(root)
        with tempfile.TemporaryDirectory() as folder:
            measure_cameras(Path(folder))
            measure_copies(root, Path(folder))
    else:
        measure_time((50, 2_000, 20_000))


if __name__ == "__main__":
    main()
