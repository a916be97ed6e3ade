"""Conversion between masks and COCO's run-length encoding (RLE), for responses and for prompts."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from pydantic import ValidationError

from medvid.prediction.writing import read_mask
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_deploy.serve.api import schema
from medvid_deploy.serve.limits import Limits, TooLargeError
from medvid_standard.annotations.coco.shapes import unpack_runs


def encode_masks(files: Sequence[Path], classes: Sequence[str]) -> Iterator[schema.Mask]:
    """Yield an RLE mask for each class in each frame. ``classes`` names the pixel values. Frames are read lazily."""
    from pycocotools import mask as coco

    for frame, file in enumerate(files):
        mask = np.asfortranarray(read_mask(file))
        for value, name in enumerate(classes[1:], 1):
            if (inside := mask == value).any():
                rle: Any = coco.encode(inside.view(np.uint8))
                yield schema.Mask(
                    frame=frame,
                    name=name,
                    category_id=value,
                    area=int(coco.area(rle)),
                    bbox=[int(coordinate) for coordinate in coco.toBbox(rle)],
                    segmentation=schema.Rle(size=list(mask.shape), counts=rle["counts"].decode()),
                )


def save_prompt_masks(
    prompts: Sequence[Mapping[str, Any]], folder: Path, limits: Limits
) -> Iterator[Mapping[str, Any]]:
    """Save each prompt's RLE mask as a PNG file in ``folder``, and yield the prompts with the file names instead.

    Raises:
        DataError: a mask is not RLE, or the masks are too large.
    """
    total_pixels = 0
    for number, prompt in enumerate(prompts):
        if prompt.get("mask") is None:
            yield prompt
            continue
        try:
            rle = schema.Rle.model_validate(prompt["mask"], strict=True)
            total_pixels += rle.size[0] * rle.size[1]
            if total_pixels > limits.bytes:  # they are held in memory together
                raise TooLargeError(
                    f"Unpacked, the prompts' masks have more than {limits.megabytes} MB. Prompt fewer frames, or raise "
                    "--max-megabytes."
                )
            mask = decode_rle(rle)
        except ValidationError:  # its text would repeat what was sent
            raise DataError(f"The mask of prompt {number} is not COCO RLE: it needs a size and counts.") from None
        except ValueError as error:
            raise DataError(f"The mask of prompt {number} is not COCO RLE: {error}.") from error
        Image.fromarray(mask).save(folder / f"{number}.png")
        yield {**prompt, "mask": f"{number}.png"}


def decode_rle(rle: schema.Rle) -> Array:
    """Decode a mask to uint8 [H,W]. pycocotools is avoided: it does not validate its input, and may overrun buffers.

    Raises:
        ValueError: the runs do not fill the size.
    """
    height, width = rle.size
    runs = unpack_runs(rle.counts) if isinstance(rle.counts, str) else rle.counts
    if min(height, width) < 1 or min(runs, default=0) < 0 or sum(runs) != height * width:
        raise ValueError("its runs do not add up to its height times its width")
    # COCO's runs alternate between 0 and 1, beginning with 0, and go down the columns.
    return np.repeat((np.arange(len(runs)) % 2).astype(np.uint8), runs).reshape(width, height).T
