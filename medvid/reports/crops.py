"""The crops of clips, to be checked before training: a table and a picture."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from PIL import Image, ImageDraw

from medvid.formatting import shortened
from medvid.media.fan import STREAM, fan_mask, find_crop
from medvid.media.text import read_shown
from medvid.prediction.drawing import Bytes, resize_image
from medvid.reports.render.draw import font
from medvid.system.progress import Progress
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.io.tables import write_rows

SHOWN = 24
"""Number of cases in the picture: the first ones."""

TABLE, PICTURE = "crops.csv", "crops.png"
_COLUMNS = 6
_CELL = 240, 200  # width and height of a case in the picture, in pixels
_GAP = 4  # pixels between cases
_LABEL = 20  # pixels above a case
_LINE = (255, 200, 0)


def write_crops(folder: Path, cases: Sequence[Case], how: str, progress: Progress) -> None:
    """Write ``crops.csv``, one row per case, and ``crops.png``, the middle frame of the first cases with their crop.

    A case that cannot be read, or whose fan mask does not fit, has the reason under ``problem`` and no box.

    Args:
        folder: where to write.
        cases: the videos.
        how: ``clip.fan_crop``; with ``none``, nothing is written.
        progress: shows a bar.
    """
    if how == "none":
        return
    rows: list[dict[str, Any]] = []
    shown: list[Image.Image] = []
    for case in progress.track(cases, "cropping"):
        try:
            box = find_crop(case, ClipConfig(fan_crop=how))
            size = image_size(case.streams["video"])
            frames = [read_shown(case, case.frames // 2)] if len(shown) < SHOWN else []
        except DataError as error:  # a corrupt file loses its case, not the run
            rows.append({"case_id": case.case_id, "problem": str(error)})
            continue
        assert box is not None  # something is cropped
        found = "mask" if how != "estimate" and (STREAM in case.streams or fan_mask(case)) else "estimate"
        sides = {"source_height": size[0], "source_width": size[1]}
        rows.append({"case_id": case.case_id, "problem": "", "how": found, **box._asdict(), **sides})
        shown += [_cell(frame, box, case.case_id, case.shown_aspect) for frame in frames]
    folder.mkdir(parents=True, exist_ok=True)
    write_rows(folder / TABLE, rows)
    if shown:
        _sheet(shown).save(folder / PICTURE)
    progress.say(f"crop     {how}: look at {folder / (PICTURE if shown else TABLE)}")


def _cell(image: Bytes, box: Box, name: str, aspect: float) -> Image.Image:
    """A frame uint8 [H,W,3] below the name of its case, with the crop framed and the rest darkened."""
    bottom, right = box.top + box.height, box.left + box.width
    marked = image // 3
    box.cut_image(marked)[:] = box.cut_image(image)
    height, width = image.shape[:2]
    scale = min(_CELL[0] / (aspect * width), (_CELL[1] - _LABEL) / height)
    across = aspect * scale
    small = resize_image(marked, (max(1, int(scale * height)), max(1, int(across * width))))
    cell = Image.new("RGB", _CELL)
    cell.paste(Image.fromarray(small), (0, _LABEL))
    pen = ImageDraw.Draw(cell)
    pen.text((2, 2), shortened(name, 28), fill=(255, 255, 255), font=font(13))
    edges = across * box.left, _LABEL + scale * box.top, across * right - 1, _LABEL + scale * bottom - 1
    pen.rectangle([round(edge) for edge in edges], outline=_LINE)
    return cell


def _sheet(cells: Sequence[Image.Image]) -> Image.Image:
    """The cells arranged in rows."""
    columns = min(_COLUMNS, len(cells))
    across, down = _CELL[0] + _GAP, _CELL[1] + _GAP
    sheet = Image.new("RGB", (columns * across, -(-len(cells) // columns) * down))
    for number, cell in enumerate(cells):
        sheet.paste(cell, (number % columns * across, number // columns * down))
    return sheet
