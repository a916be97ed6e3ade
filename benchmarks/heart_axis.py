"""Count how often the base of the ventricle is missed in CAMUS's drawn masks, with seeded gaps and specks.

python benchmarks/heart_axis.py CAMUS_FOLDER
"""

import argparse
from pathlib import Path

import nibabel
import numpy as np
from scipy import ndimage

from medvid.measuring.base_direction import ImagingSector
from medvid.measuring.shapes import keep_largest_component
from medvid.measuring.surroundings import find_frame_surroundings
from medvid.measuring.ventricle import find_landmarks
from medvid_core import OutputSpec
from medvid_core.arrays import Array

OUTPUT = OutputSpec(name="mask", task="segmentation", classes=("background", "lv", "myo", "la"))
CAVITY, WALL, ATRIUM = 1, 2, 3


def add_faults(mask: Array, rng: np.random.Generator) -> Array:
    """Return a copy with one or two gaps in the wall, and three specks on the cavity's outline."""
    mask = mask.copy()
    cavity = mask == CAVITY
    rim = np.argwhere(cavity & ~ndimage.binary_erosion(cavity))
    rows, columns = np.ogrid[: mask.shape[0], : mask.shape[1]]
    for row, column in rng.choice(rim, rng.integers(1, 3)):
        radius = rng.uniform(0.15, 0.6) * cavity.sum() ** 0.5
        mask[(np.hypot(rows - row, columns - column) < radius) & (mask == WALL)] = 0
    for value, (row, column) in zip((ATRIUM, ATRIUM, WALL), rng.choice(rim, 3), strict=True):
        mask[(np.hypot(rows - row, columns - column) < rng.uniform(2, 6)) & ~cavity] = value
    return mask


def list_variants(mask: Array, rng: np.random.Generator) -> dict[str, Array]:
    """Return a drawn mask as different models might predict it."""
    without_atrium = mask * (mask != ATRIUM)
    is_valve = ndimage.binary_dilation(mask == CAVITY, iterations=5) & (mask != CAVITY)
    return {
        "as drawn": mask,
        "cavity alone": mask * (mask == CAVITY),
        "gaps and specks": add_faults(mask, rng),
        "the same, no atrium": add_faults(without_atrium, rng),
        "the same, wall across the valve": add_faults(np.where(is_valve, WALL, without_atrium), rng),
    }


def is_missed(drawn: Array, mask: Array, sector: ImagingSector | None) -> bool:
    """Whether the base in a mask is a quarter of the length away from where the drawn cavity meets the atrium."""
    cavity = keep_largest_component(drawn == CAVITY)
    base = np.argwhere(cavity & ndimage.binary_dilation(drawn == ATRIUM, iterations=2)).mean(0)
    corners, _ = find_landmarks(cavity, (1, 1), find_frame_surroundings(mask, OUTPUT, sector))
    return bool(np.linalg.norm(corners.mean(0) - base) > np.linalg.norm(np.argwhere(cavity) - base, axis=1).max() / 4)


def main() -> None:
    """Print the misses of each variant, with the probe at the top and without a sector."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    rng = np.random.default_rng(1)
    misses: dict[str, list[list[bool]]] = {}
    for path in sorted(parser.parse_args().folder.glob("*/*_half_sequence_gt.nii.gz")):
        for drawn in np.ascontiguousarray(np.asarray(nibabel.Nifti1Image.from_filename(path).dataobj, np.uint8).T):
            sector = ImagingSector(drawn.size, np.zeros(drawn.shape, bool), np.array([1.0, 0.0]))
            for name, mask in list_variants(drawn, rng).items():
                misses.setdefault(name, []).append([is_missed(drawn, mask, each) for each in (sector, None)])
    for name, found in misses.items():
        with_sector, without = np.sum(found, axis=0)
        print(f"{name}: {with_sector} with a sector, {without} without, of {len(found)}")


if __name__ == "__main__":
    main()
