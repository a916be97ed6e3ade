"""Reduce CAMUS to what our benchmarks use: end diastole and end systole of the four-chamber view, at 256 pixels.

    python benchmarks/camus_ends.py CAMUS_public OUT

OUT gets a clip of two frames for each patient that ``splits/camus`` lists, in the layout of CAMUS.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import cv2
import nibabel
import numpy as np

LISTS = Path(__file__).with_name("splits") / "camus"
SIDE, CLASSES = 256, 4


def shrink(frames: np.ndarray) -> np.ndarray:
    """Average frames [W,H,T] over areas, so that their longer side has `SIDE` pixels."""
    width, height = (round(side * SIDE / max(frames.shape[:2])) for side in frames.shape[:2])
    return cv2.resize(frames.astype(np.float32), (height, width), interpolation=cv2.INTER_AREA)


def shrink_masks(masks: np.ndarray) -> np.ndarray:
    """Give each new pixel the class that has the largest share of it."""
    return np.argmax([shrink(masks == label) for label in range(CLASSES)], 0)


def write_ends(patient: Path, out: Path) -> None:
    out.mkdir(parents=True, exist_ok=True)
    for suffix, resize in (("", shrink), ("_gt", shrink_masks)):
        ends = [nibabel.load(patient / f"{patient.name}_4CH_{end}{suffix}.nii.gz") for end in ("ED", "ES")]
        clip = resize(np.dstack([end.get_fdata() for end in ends])).round().astype(np.uint8)
        scale = np.diag([*np.divide(ends[0].shape[:2], clip.shape[:2]), 1, 1])
        image = nibabel.Nifti1Image(clip, ends[0].affine @ scale)
        image.header.set_xyzt_units("mm")
        nibabel.save(image, out / f"{patient.name}_4CH_half_sequence{suffix}.nii.gz")
    (out / "Info_4CH.cfg").write_text("ED: 1\nES: 2\nNbFrame: 2\n", "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("download", type=Path)
    parser.add_argument("out", type=Path)
    arguments = parser.parse_args()
    for file in LISTS.glob("*.txt"):
        for name in file.read_text("utf-8").split():
            write_ends(arguments.download / "database_nifti" / name, arguments.out / name)


if __name__ == "__main__":
    main()
