"""Write predictions to files: masks as palette PNGs, block by block, and the table of all videos."""

import json
import math
import zlib
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
from PIL import Image, PngImagePlugin

from medvid.media.files import FileVersion
from medvid.media.held import get_frame_cache
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.case_folders import PROVENANCE_FILE
from medvid.prediction.colours import palette
from medvid.system.background.jobs import iterate_until_cancelled, map_in_background
from medvid.system.helper_threads import map_on_cores
from medvid_core.data.cases import Array
from medvid_core.io.json import read_json, write_json
from medvid_core.io.tables import read_rows, write_rows
from medvid_core.metrics.base import Integers

CASE_TABLE = "prediction.csv"
"""The results for one video, in its folder."""

SUMMARY_TABLE = "predictions.csv"
"""The results for all videos, beside their folders."""


def read_mask(path: Path) -> Array:
    """Return the class of each pixel, uint8 [H,W], from a file that `save_mask` wrote."""
    return get_frame_cache().read_image(str(path), _decode_mask)


def _decode_mask(path: str) -> Array:
    with Image.open(path) as image:
        return np.asarray(image)


def write_summary_table(out: Path) -> Path | None:
    """Merge the tables of all videos in a folder, also from earlier commands. Return the file; None without any.

    Videos with unreliable masks come first, sorted by their estimated Dice.
    """
    rows = []
    for table in sorted(out.glob(f"*/{CASE_TABLE}")):
        model = read_json(table.with_name(PROVENANCE_FILE)).get("model", {})
        provenance = {"folder": table.parent.name, "model": f"{model.get('name')} {model.get('weights', '')[:8]}"}
        if "calibration" in model:  # the weights are those of the uncalibrated model
            provenance["model"] += f" calibration {model['calibration'][:8]}"
        rows += [{**provenance, **row} for row in read_rows(table)]
    if not rows:
        return None
    rows.sort(key=lambda row: float(row["estimated_dice"]) if row.get("doubtful") == "yes" else math.inf)
    write_rows(out / SUMMARY_TABLE, rows)
    return out / SUMMARY_TABLE


def write_masks(
    blocks: Iterable[FrameBlock], folder: Path, classes: Sequence[str], names: Sequence[str]
) -> tuple[list[Path], Integers]:
    """Write masks as they come, ``<name>.png``: the value of a pixel is its class, shown in that class's colour.

    Another thread enlarges and writes a block while the next is computed. The masks are recorded as model-labelled:
    ``<folder>.json`` lists the ``classes``, and under ``crc32`` a checksum of the pixels of each file.

    Args:
        blocks: from `segment_case`.
        folder: the folder for the PNG files.
        classes: of the output; with one (binary) the masks hold 0 and 1.
        names: of all frames of the video.

    Returns:
        The files, in the order of frames; and how many pixels of each frame belong to which class, [T,K].
    """
    folder.mkdir(parents=True, exist_ok=True)
    checksums = dict.fromkeys(names, 0)

    def write_frame(frame_result: tuple[int, Array, Integers]) -> tuple[Path, Integers]:
        frame, mask, pixels = frame_result
        mask = np.array(mask, order="C")
        file = folder / f"{names[frame]}.png"
        save_mask(mask, file, classes)
        get_frame_cache().offer_image(FileVersion.of(str(file)), mask)
        checksums[names[frame]] = zlib.crc32(mask.data)
        return file, pixels

    def write(block: FrameBlock) -> list[tuple[Path, Integers]]:
        map_frames = map_on_cores if block.probabilities.is_cuda else map  # a network on the CPU needs all cores
        return list(map_frames(write_frame, iterate_until_cancelled(block.count_masks())))

    frames = [frame for block in map_in_background(write, blocks) for frame in block]
    write_json(folder.with_name(f"{folder.name}.json"), {"classes": list(classes), "crc32": checksums})
    return [file for file, _ in frames], np.array([pixels for _, pixels in frames])


def save_mask(mask: Array, file: Path, classes: Sequence[str]) -> None:
    """Write the label map of one frame, uint8 [H,W], as a palette PNG.

    The class names go into the private PNG chunk ``mdVD``, which marks the mask as model-labelled. Its name declares it
    unsafe to copy, so an editor that changes the pixels must drop it.
    """
    image = Image.fromarray(mask)
    image.putpalette(palette(len(classes)).tobytes())  # mode L becomes P, its values unchanged
    png_info = PngImagePlugin.PngInfo()
    png_info.add(b"mdVD", json.dumps(list(classes)).encode())
    image.save(file, compress_type=zlib.Z_RLE, pnginfo=png_info)  # for masks, faster than the default and no larger
