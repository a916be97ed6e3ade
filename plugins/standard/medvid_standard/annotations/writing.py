"""Helpers of the writers of annotation files."""

import io
import zipfile
from collections.abc import Sequence
from pathlib import Path

from PIL import Image

from medvid.media.text import iterate_redacted_frames
from medvid.prediction.results import PredictRequest
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError
from medvid_core.tasks import find_mask_output


def mask_classes(request: PredictRequest, format_name: str) -> Sequence[str]:
    """Return the classes of the masks that will be predicted.

    Raises:
        ConfigError: if the model predicts no masks of the recorded frames.
    """
    if (output := find_mask_output(request.model.outputs)) is None:
        raise ConfigError(
            f"--format {format_name} writes masks, and {request.model.name} predicts none. Leave --format out."
        )
    if request.prepared:
        raise ConfigError(
            f"{request.model.name} predicts masks of prepared videos, which do not fit the recorded frames. Leave "
            "--format out."
        )
    return output.classes


def image_name(case: Case, frame: int) -> str:
    """Return the name that a frame has in a CVAT task of this video."""
    source = case.streams["video"]
    if source.reader == "frames":
        return Path(source.paths[frame]).name
    return f"frame_{frame:06d}" if source.reader == "video" else f"{case.case_id}/frame_{frame:06d}.png"


def write_frames(path: Path, case: Case) -> None:
    """Write the frames as an archive of images, unless annotation tools open the video as it is."""
    source = case.streams["video"]
    if source.reader in ("video", "frames"):
        return
    with zipfile.ZipFile(path, "w") as archive:
        for frame, pixels in enumerate(iterate_redacted_frames(case, range(case.frames))):
            png = io.BytesIO()
            Image.fromarray(pixels).save(png, "PNG", compress_level=1)
            archive.writestr(zipfile.ZipInfo(image_name(case, frame)), png.getvalue())
