"""A table and a contact sheet of each video's crop to its ultrasound sector (fan), to be checked before training."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from PIL import Image, ImageDraw

from medvid.formatting import truncate_text
from medvid.media.fan import FAN_STREAM, find_crop, find_fan_mask
from medvid.media.text import read_redacted_frame
from medvid.prediction.drawing import Bytes, resize_image
from medvid.reports.render.draw import font
from medvid.system.progress import Progress
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.io.tables import write_rows

MAX_SHOWN_CROPS = 24
"""Number of cases in the contact sheet: the first ones."""

CROPS_TABLE = "crops.csv"
CROPS_IMAGE = "crops.png"
_COLUMNS = 6
_CELL_WIDTH = 240  # of a case in the contact sheet, in pixels
_CELL_HEIGHT = 200
_GAP_PX = 4  # pixels between cases
_LABEL_HEIGHT = 20  # pixels above a case
_BOX_COLOUR = (255, 200, 0)


def write_crops(folder: Path, cases: Sequence[Case], crop_mode: str, progress: Progress) -> None:
    """Write ``crops.csv``, one row per case, and ``crops.png``, the middle frame of the first cases with their crop.

    A case that cannot be read, or whose fan mask does not fit, has the reason under ``problem`` and no box.

    Args:
        folder: where to write.
        cases: the videos.
        crop_mode: ``clip.fan_crop``; with ``none``, nothing is written.
        progress: shows a bar.
    """
    if crop_mode == "none":
        return
    rows: list[dict[str, Any]] = []
    cells: list[Image.Image] = []
    for case in progress.track(cases, "cropping"):
        try:
            box = find_crop(case, ClipConfig(fan_crop=crop_mode))
            size = image_size(case.streams["video"])
            frames = [read_redacted_frame(case, case.frames // 2)] if len(cells) < MAX_SHOWN_CROPS else []
        except DataError as error:  # a corrupt file loses its case, not the run
            rows.append({"case_id": case.case_id, "problem": str(error)})
            continue
        assert box is not None  # something is cropped
        box_source = (
            "mask" if crop_mode != "estimate" and (FAN_STREAM in case.streams or find_fan_mask(case)) else "estimate"
        )
        source_size = {"source_height": size[0], "source_width": size[1]}
        rows.append({"case_id": case.case_id, "problem": "", "how": box_source, **box._asdict(), **source_size})
        cells += [_draw_cell(frame, box, case.case_id, case.shown_aspect) for frame in frames]
    folder.mkdir(parents=True, exist_ok=True)
    write_rows(folder / CROPS_TABLE, rows)
    if cells:
        _draw_contact_sheet(cells).save(folder / CROPS_IMAGE)
    progress.say(f"crop     {crop_mode}: look at {folder / (CROPS_IMAGE if cells else CROPS_TABLE)}")


def _draw_cell(image: Bytes, box: Box, name: str, aspect: float) -> Image.Image:
    """Draw a frame uint8 [H,W,3] below the name of its case, with the crop outlined and the rest darkened.

    ``aspect`` is the width of a pixel over its height.
    """
    marked = image // 3
    box.cut_image(marked)[:] = box.cut_image(image)
    height, width = image.shape[:2]
    scale_y = min(_CELL_WIDTH / (aspect * width), (_CELL_HEIGHT - _LABEL_HEIGHT) / height)
    scale_x = aspect * scale_y
    thumbnail = resize_image(marked, (max(1, int(scale_y * height)), max(1, int(scale_x * width))))
    cell = Image.new("RGB", (_CELL_WIDTH, _CELL_HEIGHT))
    cell.paste(Image.fromarray(thumbnail), (0, _LABEL_HEIGHT))
    pen = ImageDraw.Draw(cell)
    pen.text((2, 2), truncate_text(name, 28), fill=(255, 255, 255), font=font(13))
    left = scale_x * box.left
    top = _LABEL_HEIGHT + scale_y * box.top
    right = scale_x * (box.left + box.width) - 1
    bottom = _LABEL_HEIGHT + scale_y * (box.top + box.height) - 1
    pen.rectangle([round(edge) for edge in (left, top, right, bottom)], outline=_BOX_COLOUR)
    return cell


def _draw_contact_sheet(cells: Sequence[Image.Image]) -> Image.Image:
    """Arrange the cells in a grid."""
    num_columns = min(_COLUMNS, len(cells))
    num_rows = math.ceil(len(cells) / num_columns)
    step_x = _CELL_WIDTH + _GAP_PX
    step_y = _CELL_HEIGHT + _GAP_PX
    sheet = Image.new("RGB", (num_columns * step_x, num_rows * step_y))
    for index, cell in enumerate(cells):
        row, column = divmod(index, num_columns)
        sheet.paste(cell, (column * step_x, row * step_y))
    return sheet
