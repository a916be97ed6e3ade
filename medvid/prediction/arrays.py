"""Wrap in-memory frames and prompts (arrays, tensors, PIL images) as the cases and files that medvid reads.

The rest of medvid reads frames through a `Source`, which names a reader function. So for ``predictor(frames)``,
`as_video` converts the frames to uint8 with the channels last, and `as_case` makes a case whose reader, `read_held`,
returns slices of that array. A shape with two plausible meanings is rejected rather than guessed: [3,H,W] may be one
colour image or three grey frames.
"""

import math
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from PIL import Image, ImageSequence
from torch import Tensor

from medvid.settings.parsing import to_plain_value
from medvid.system.hashes import hash_value
from medvid_core.caller import address_python_caller
from medvid_core.data.cases import Array, Case, Source
from medvid_core.errors import ConfigError, DataError
from medvid_core.io.json import write_json

ImageLike = Array | Tensor | Image.Image
Frames = ImageLike | Sequence[ImageLike]
PromptInput = Sequence[Mapping[str, Any]] | Path | str

_LAYOUT_ADVICE = "Give [T,H,W], [T,H,W,3], [T,3,H,W], or one image"
_CHANNEL_COUNTS = (1, 3)

_frames_in_use: WeakValueDictionary[str, Array] = WeakValueDictionary()
"""The frames in use, by a key. A `Source` holds only the key, because caches keep sources for a long time."""


@contextmanager
def as_case(frames: Frames, by_content: bool = False) -> Iterator[Case]:
    """Yield frames as a case, which can be read until the ``with`` block ends. Raises the errors of `as_video`.

    With ``by_content``, the key is a hash of the frames, so that caches recognise them in a later call. Hashing is
    slower than inference on a GPU.
    """
    video = as_video(frames).view()
    video.flags.writeable = False  # the memory may belong to the caller
    key = hash_value(video) if by_content else uuid.uuid4().hex
    if by_content:  # another call with the same frames shares this entry and may outlast this one, so it is a copy
        video = _frames_in_use.setdefault(key, video.copy())
        video.flags.writeable = False
    # The entry is weak, so it disappears when no call holds ``video`` any more.
    _frames_in_use[key] = video
    source = Source(reader=f"{__name__}:read_held", options=key)
    yield Case(case_id="frames", group_id="frames", frames=len(video), streams={"video": source})


def read_held(source: Source, frames: Sequence[int]) -> Array:
    """Read frames of a case from `as_case`. Consecutive ones are not copied, and cannot be changed."""
    video = _frames_in_use[source.options]
    first = frames[0] if len(frames) else 0
    if first >= 0 and list(frames) == list(range(first, min(len(video), first + len(frames)))):
        return video[first : first + len(frames)]
    return video[list(frames)]


def as_video(frames: Frames) -> Array:
    """Return frames as uint8 [T,H,W] or [T,H,W,3].

    Raises:
        DataError: their layout is unknown or ambiguous, or their values are neither uint8 nor from 0 to 1.
    """
    if isinstance(frames, Image.Image) and getattr(frames, "is_animated", False):
        frames = ImageSequence.all_frames(frames)
    if isinstance(frames, Sequence):
        images = [_to_uint8(frame) for frame in frames]
        shapes = list(dict.fromkeys(image.shape for image in images))
        if len(shapes) > 1:
            raise DataError(f"The frames differ in shape: {list(shapes[0])} and {list(shapes[1])}. Give them one size.")
        images = [image[..., None] if image.ndim == 2 else image for image in images]
        video = np.stack(images) if images else np.empty(0)
    else:
        video = _to_uint8(frames)
    if not video.size:
        raise DataError(f"There are no frames. {_LAYOUT_ADVICE}.")
    video = _to_channels_last(video)
    return np.ascontiguousarray(video[..., 0] if video.shape[-1] == 1 else video)


def _to_numpy(value: object) -> Array:
    if isinstance(value, Tensor):
        return (value.float() if value.is_floating_point() else value).detach().cpu().numpy()
    return np.asarray(value)


def _to_uint8(image: object) -> Array:
    """Return an array, a tensor or an image as uint8."""
    if not isinstance(image, np.ndarray | Tensor | Image.Image):
        raise DataError(
            f"Frames cannot be taken from a {type(image).__name__}. Give an array, a tensor, a list of images, or "
            "the path of one video or folder."
        )
    # PIL's modes I and F have more than 8 bits, which a conversion to RGB would clip.
    if isinstance(image, Image.Image) and image.mode[0] not in "IF":
        image = image.convert("RGB")
    values = _to_numpy(image)
    if values.dtype == np.uint8 or not values.size:
        return values
    advice = "Give uint8 from 0 to 255, or floats from 0 to 1"
    if values.dtype.kind != "f":
        raise DataError(f"The frames are {values.dtype}, so it is unknown which value is white. {advice}.")
    if not 0 <= values.min() <= values.max() <= 1 + 1e-4:  # resizing may round past 1
        if np.isfinite(values).all():
            problem = f"range from {values.min():.4g} to {values.max():.4g}"
        else:
            problem = "hold NaN or inf"
        raise DataError(f"The frames {problem}. {advice}: medvid normalises them itself.")
    rounded: Array = np.rint(values.astype(np.float32) * 255).astype(np.uint8)
    return rounded


def _to_channels_last(video: Array) -> Array:
    """Return frames or a single image as [T,H,W,C]. Raises `DataError` if the layout is ambiguous."""
    problem = f"The frames have the shape {list(video.shape)}"
    if video.ndim == 2:
        return video[None, ..., None]
    if video.ndim in (3, 4) and video.shape[-1] == 4:
        raise DataError(f"{problem}: four channels. Leave out the alpha channel: frames[..., :3].")
    if video.ndim == 3 and video.shape[-1] in _CHANNEL_COUNTS:
        return video[None]
    if video.ndim == 3 and len(video) == 3:
        raise DataError(f"{problem}. Give frames[None] for one colour image, or frames[:, None] for three grey frames.")
    if video.ndim == 3:
        num_frames, height, width = video.shape
        # A last axis that is the shortest suggests [H,W,T], the order in which NIfTI and MATLAB keep videos.
        seems_time_last = width < min(num_frames, height) and (num_frames == height or 2 * width < height)
        if seems_time_last:
            raise DataError(
                f"{problem}. If that is [H,W,T], move the last axis to the front; else give frames[:, None]."
            )
        return video[..., None]
    if video.ndim != 4:
        raise DataError(f"{problem}. {_LAYOUT_ADVICE}: one video at a time.")
    is_channels_first = video.shape[1] in _CHANNEL_COUNTS
    is_channels_last = video.shape[3] in _CHANNEL_COUNTS
    if is_channels_first == is_channels_last:
        advice = "If that is [C,T,H,W], swap the first two axes" if len(video) in _CHANNEL_COUNTS else _LAYOUT_ADVICE
        raise DataError(f"{problem}, so it is unclear which axis holds the colours. {advice}.")
    return video if is_channels_last else video.transpose(0, 2, 3, 1)


def override_fps_and_spacing(case: Case, fps: float | None, spacing: float | Sequence[float] | None) -> Case:
    """Return the case with a user's frame rate and pixel spacing in mm; None keeps the case's value.

    Raises:
        ConfigError: they are not numbers above 0.
    """
    if fps is not None:
        (rate,) = _parse_positive_numbers(fps, 1, f"fps={fps!r} must be a number above 0: frames per second.")
        case = replace(case, fps=rate, times_s=(), header_timing=None, has_playback_rate=False)
    if spacing is not None:
        row, column = _parse_positive_numbers(
            spacing, 2, f"spacing={spacing!r} must be mm per pixel: a number or (row, column)."
        )
        case = replace(case, spacing=(row, column), regions=())
    return case


def _parse_positive_numbers(value: object, count: int, error_message: str) -> list[float]:
    """Return ``count`` finite numbers above 0. A single number is repeated."""
    try:
        numbers = [float(number) for number in np.broadcast_to(_to_numpy(value), count)]
    except TypeError, ValueError:
        raise ConfigError(error_message) from None
    if not all(0 < number < math.inf for number in numbers):
        raise ConfigError(error_message)
    return numbers


def read_prompt_input[T](prompts: PromptInput, file: Path, read: Callable[[Path | str], T]) -> T:
    """Read prompts with ``read``. A list is first written to ``file``, so that it is validated like a prompt file."""
    if not isinstance(prompts, Path | str):
        _write_prompts(prompts, file)
    try:
        with address_python_caller():
            return read(prompts if isinstance(prompts, Path | str) else file)
    except (ConfigError, DataError) as error:
        # Conceal the temporary file, which the caller has never seen.
        raise type(error)(str(error).replace(str(file), "prompts")) from None


def _write_prompts(prompts: Sequence[Mapping[str, Any]], file: Path) -> None:
    """Write prompts as a file of prompts; masks that are given as arrays become images beside it."""
    if not isinstance(prompts, Sequence) or not all(isinstance(prompt, Mapping) for prompt in prompts):
        raise ConfigError('prompts must be a file, or a list such as [{"frame": 0, "points": [[x, y]]}].')
    entries = [
        {key: to_plain_value(key, value) for key, value in prompt.items() if key != "mask"} for prompt in prompts
    ]
    for index, (entry, prompt) in enumerate(zip(entries, prompts, strict=True)):
        mask = prompt.get("mask")
        if isinstance(mask, str | Path):
            entry["mask"] = Path(mask).absolute().as_posix()
        elif mask is not None:
            inside = _to_numpy(mask) > 0
            if inside.ndim != 2:
                raise DataError(f"The mask of prompt {index} has the shape {list(inside.shape)}. Give [H,W].")
            entry["mask"] = f"{index}.png"
            Image.fromarray(inside.astype(np.uint8)).save(file.with_name(entry["mask"]))
    write_json(file, {"prompts": entries})
