"""The size of a case's frames."""

from medvid_core.cases import Case
from medvid_core.data.readers import image_size, read_generated


def frame_size(case: Case) -> tuple[int, int]:
    """Return the height and width of a case's frames. For a synthetic video, a mask is rendered, which is faster.

    Raises:
        DataError: a file cannot be read.
    """
    video = case.streams["video"]
    masks = case.streams.get("mask")
    # The shortcut needs a video without files, masks from a function (``package:function``), and an annotated frame.
    if video.paths or masks is None or ":" not in masks.reader or case.labelled == ():
        return image_size(video)
    shape = read_generated(masks, [min(case.labelled or (0,))]).shape  # ``labelled`` is None if all frames are
    return shape[1], shape[2]
