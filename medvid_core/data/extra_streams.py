"""Read what a model takes beside the video and its mask, such as optical flow or the positions of joints."""

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Integers
from medvid_core.box import Box
from medvid_core.cases import Case
from medvid_core.config.settings import ClipConfig
from medvid_core.data import transforms
from medvid_core.data.readers import read_stream
from medvid_core.errors import DataError
from medvid_core.specs import ClipSpec


def read_extra_streams(
    case: Case,
    indices: Integers,
    clip: ClipConfig,
    spec: ClipSpec,
    box: Box,
    source_size: tuple[int, int],
) -> dict[str, Tensor]:
    """Read the images, vectors and points that both the model and the case have, cropped and resized like the video.

    Args:
        case: the video.
        indices: source frame of each clip frame, [T].
        clip: the clip settings, which give the size and the stride.
        spec: the model's input, which names its streams.
        box: the rectangle to which every frame is cropped before it is resized.
        source_size: the height and width of the video.

    Raises:
        DataError: a file cannot be read; vectors link neighbouring frames, but the clip skips frames; or a stream's
            size differs from the video's, so that it cannot be cropped with it.
    """
    streams = {}
    has_next_frame = np.append(np.diff(indices) == 1, False)
    for name in spec.streams:
        # The loader reads the video, the mask and plain numbers itself.
        if name in ("video", "mask") or name not in case.streams or case.streams[name].kind == "numbers":
            continue
        source = case.streams[name]
        if source.kind == "vector" and clip.stride != 1:
            raise DataError(
                f"The stream {name!r} links each frame to the next, but clip.stride={clip.stride} skips frames. Set "
                "clip.stride=1, and skip frames where the stream is made instead (preprocess.stride)."
            )
        stream = read_stream(source, [int(index) for index in indices])
        if source.kind == "points":
            streams[name] = transforms.to_centred_pixels(stream, box, clip.size)
            continue
        if source.kind == "vector":  # flow is zero where the clip does not go on to the next frame, as in padding
            stream = np.where(has_next_frame[:, None, None, None], stream, np.float32(0))
        if box != (0, 0, *source_size):  # the clip is cropped; without a crop, a stream of any size is just resized
            if stream.shape[-2:] != source_size:
                raise DataError(
                    f"The stream {name!r} is {stream.shape[-1]}x{stream.shape[-2]} pixels while the video is "
                    f"{source_size[1]}x{source_size[0]}, so that it cannot be cropped with it. Set clip.fan_crop=none."
                )
            stream = np.ascontiguousarray(box.cut(stream))
        values = torch.from_numpy(stream)
        if source.kind == "vector":
            streams[name] = transforms.resize_vectors(values, clip.size)
        else:  # a mask becomes the covered fraction of each pixel
            streams[name] = transforms.resize_images(values / 255 if source.kind == "mask" else values, clip.size)
    return streams
