"""Read a clip of a case as a sample: crop, resize, augment and normalise it together with its annotation."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple, Protocol, cast

import numpy as np
import torch
from torch import Tensor

from medvid_core.arrays import Bools, Integers
from medvid_core.config.settings import AugmentConfig, ClipConfig
from medvid_core.data import geometry
from medvid_core.data.box import Box
from medvid_core.data.cases import LATEST, UNLABELLED, Array, Case, Sample
from medvid_core.data.readers import each_image, image_size, portions, read_masks, read_numbers, read_stream
from medvid_core.data.sampling import window
from medvid_core.data.streams import Step
from medvid_core.errors import DataError, PluginError
from medvid_core.plugins import registry
from medvid_core.specs import ClipSpec

if TYPE_CHECKING:
    from torchvision import tv_tensors
    from torchvision.transforms import v2


@dataclass(frozen=True)
class Augmentation:
    """The random changes of a clip.

    Attributes:
        changes: applied to the pixels as read; None for none.
        pad: see `AugmentConfig`.
    """

    changes: v2.Compose | None
    pad: int

    @staticmethod
    def of(config: AugmentConfig) -> Augmentation | None:
        """Return the changes that the settings ask for; None if all are off."""
        from medvid_core.data import transforms

        changes = transforms.augmentation(config)
        return Augmentation(changes, config.pad) if changes is not None or config.pad else None


def read_case_masks(case: Case, indices: Sequence[int], size: tuple[int, int]) -> tuple[Array, Bools]:
    """Return masks uint8 [T,H,W] (255 where nothing is annotated) and which frames are annotated [T]."""
    labelled = np.array([case.is_labelled(frame) for frame in indices], dtype=bool)
    if len(indices) and labelled.all():
        return read_masks(case.streams["mask"], list(indices), size), labelled
    masks = np.full((len(indices), *size), UNLABELLED, dtype=np.uint8)
    if labelled.any():
        frames = [frame for frame, known in zip(indices, labelled, strict=True) if known]
        masks[labelled] = read_masks(case.streams["mask"], frames, size)
    return masks, labelled


def find_crop(case: Case, clip: ClipConfig) -> Box | None:
    """Return the rectangle to which the frames of a video are cropped, or None if ``clip.fan_crop`` is ``none``.

    Raises:
        DataError: the video or its fan mask cannot be used. PluginError: no plugin answers the hook ``medvid_crop``.
    """
    if clip.fan_crop == "none":
        return None
    box: Box | None = registry().manager.hook.medvid_crop(case=case, clip=clip)
    if box is None:
        raise PluginError(f"No plugin can crop videos, as clip.fan_crop={clip.fan_crop} asks. See: medvid-run plugins")
    return box


class Framing(Protocol):
    """Reads, crops and resizes frames the way a model's weights expect.

    If a frame comes out the same in whichever clip it is, and ``real`` is returned as given, set the attribute
    ``by_frame`` to true: a `FrameCache` then keeps single frames instead of whole clips.
    """

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Return RGB frames, uint8 [T,H,W,3] of ``clip.size``; which are real [T]; and the part of the source seen."""


class Decoded(NamedTuple):
    """Frames at the clip's size, before anything random is done to them.

    Attributes:
        video: RGB, uint8 [T,3,H,W].
        mask: classes, uint8 [T,H,W]; 255 where nothing is annotated.
        real: false for padding, [T].
        box: the part of the source that is seen.
        source_size: height and width of the source.
    """

    video: Tensor
    mask: Tensor
    real: Bools
    box: Box
    source_size: tuple[int, int]


class FrameCache(Protocol):
    """Keeps decoded frames. Several threads use it at once, and it is pickled for the loading processes."""

    def decode(self, plan: ClipPlan, case: Case, indices: Integers, real: Bools) -> Decoded:
        """Return what `ClipPlan.decode` does, bit for bit."""

    def remark(self) -> str:
        """Return what the user should be told, such as that the cache is full; only once, and otherwise nothing."""


@dataclass(frozen=True)
class ClipPlan:
    """How a model's clips are made from videos: the same in training, evaluation, prediction and streams.

    Attributes:
        config: their length, stride, size, crop and padding, and how windows are blended.
        spec: channels and normalisation that the model expects, and the streams it reads.
        steps: preprocessors that add streams.
        framing: the model's own way to crop and resize frames; None: the usual one.
        cache: folder of cached results; empty: the user's own.
        features: ``(case, indices, real) -> entries of the sample``; its ``str`` says where they are cached. See `of`.
        pixels: whether frames are read at all; without them, ``video`` is empty, [T,C,0,0].
        frame_cache: keeps decoded frames; None: they are decoded whenever they are read.
    """

    config: ClipConfig
    spec: ClipSpec
    steps: Sequence[Step] = ()
    framing: Framing | None = None
    cache: str = ""
    features: Callable[[Case, Array, Array], Sample] | None = None
    pixels: bool = True
    frame_cache: FrameCache | None = None

    def of(self, network: object) -> ClipPlan:
        """Return the plan for one network, for clips without augmentation.

        A network that caches features has a method ``cached_clips(plan) -> plan``, which sets `features` and `pixels`.
        Its clips are loaded in its own process.
        """
        change = getattr(network, "cached_clips", None)
        return self if change is None else cast(ClipPlan, change(self))

    def window(self, case: Case, start: int = 0) -> tuple[Integers, Bools]:
        """Return the source frames of the clip that begins at a frame [T], and which of them are no padding [T]."""
        return window(start, case.frames, self.config)

    def read(self, case: Case, indices: Integers, real: Bools, masks: bool = True) -> Sample:
        """Read the frames of a `window` as a sample, without augmentation; see `load_sample`."""
        return load_sample(case, indices, real, self, masks=masks)

    def decode(self, case: Case, indices: Integers, real: Bools) -> Decoded:
        """Read frames and masks from their files, crop and resize them. Raises DataError if that is not possible."""
        from torchvision import tv_tensors  # takes seconds; by now a run has said what it does

        from medvid_core.data import transforms

        clip, source = self.config, case.streams["video"]
        videos, masks = [], []
        for numbers in portions(source, indices.tolist()) if self.framing is None else [indices.tolist()]:
            if self.framing is None:
                fan = find_crop(case, clip)
                video, source_size = transforms.resize_each(each_image(source, numbers), len(numbers), fan, clip.size)
                box = fan or Box(0, 0, *source_size)
            else:
                images, real, box = self.framing(case, indices, real, clip)
                video, source_size = transforms.to_video(images), image_size(source)
            if any(map(case.is_labelled, numbers)):
                annotation = box.cut(torch.from_numpy(read_case_masks(case, numbers, source_size)[0]))
            else:
                annotation = torch.full((len(numbers), 1, 1), UNLABELLED, dtype=torch.uint8)
            video, mask = transforms.resize(video, tv_tensors.Mask(annotation), clip.size)
            videos.append(video.as_subclass(Tensor))
            masks.append(mask.as_subclass(Tensor))
        return Decoded(torch.cat(videos).contiguous(), torch.cat(masks).contiguous(), real, box, source_size)


def load_sample(
    case: Case,
    indices: Integers,
    real: Bools,
    clips: ClipPlan,
    augment: tuple[Augmentation, int] | None = None,
    masks: bool = True,
    compact: bool = False,
) -> Sample:
    """Read one clip as a sample (see `medvid_core.data.cases`).

    Args:
        case: the video.
        indices: source frame of each clip frame, [T].
        real: false where a clip frame is padding, [T].
        clips: how the clip is made; the streams that the model reads are included if the case has them.
        augment: the random changes and the seed to draw them from.
        masks: whether to read the annotation; without it every pixel is unlabelled.
        compact: leave video and mask as uint8 where possible, a fifth of the bytes; `batches.expanded` does the rest.

    Raises:
        DataError: a file cannot be read; the text names it.
    """
    if clips.pixels:
        pictures, points = _read_pictures(case, indices, real, clips, augment, masks, compact and not clips.steps)
    else:
        empty = torch.empty(len(indices), clips.spec.channels, 0, 0)
        pictures, points = {"video": empty, "frame_real": torch.from_numpy(real)}, {}
    if clips.features is not None:
        pictures |= clips.features(case, indices, real)
    values = {name: frame_values(known, indices, real) for name, known in case.frame_targets.items()} | points
    numbers = [name for name in clips.spec.streams if name in case.streams and case.streams[name].kind == "numbers"]
    sample: Sample = {
        **pictures,
        **{name: torch.from_numpy(read_numbers(case.streams[name], indices.tolist())) for name in numbers},
        "targets": {name: torch.as_tensor(value) for name, value in case.targets.items()},
        "targets_present": {name: torch.tensor(True) for name in case.targets},
        "frame_targets": {name: value.nan_to_num(0) for name, value in values.items()},
        "frame_targets_present": {name: ~value.isnan() for name, value in values.items()},
        "history": {name: latest(known, float(case.visit_time)) for name, known in case.history.items()},
        "frame_index": torch.from_numpy(np.asarray(case.source_frames)[indices] if case.source_frames else indices),
        "case_id": case.case_id,
        "group_id": case.group_id,
        "fps": torch.tensor(case.fps if case.fps is not None else math.nan, dtype=torch.float32),
        "time_s": frame_times(case, indices) - (float(case.visit_time) if case.history else 0.0),
        "spacing": torch.tensor(case.spacing or (math.nan, math.nan), dtype=torch.float32),
    }
    for step in clips.steps:
        sample = step(sample)
    return sample


def _read_pictures(
    case: Case,
    indices: Integers,
    real: Bools,
    clips: ClipPlan,
    augment: tuple[Augmentation, int] | None,
    masks: bool,
    compact: bool,
) -> tuple[Sample, dict[str, Tensor]]:
    """Read everything that is cropped, resized and augmented together.

    Returns:
        The entries of the sample for the images, masks and other streams; and the points, [T,K,2], as fractions of the
        clip's width and height, NaN where unknown or padding.
    """
    from torchvision import tv_tensors  # takes seconds; by now a run has said what it does

    from medvid_core.data import transforms

    clip = clips.config
    if not clip.black_out:
        case = replace(case, streams={**case.streams, "video": replace(case.streams["video"], as_recorded=True)})
    annotated, cache = case if masks else replace(case, labelled=()), clips.frame_cache
    decoded = clips.decode(annotated, indices, real) if cache is None else cache.decode(clips, annotated, indices, real)
    video, mask = tv_tensors.Video(decoded.video), tv_tensors.Mask(decoded.mask)
    real, box, source_size = decoded.real, decoded.box, decoded.source_size
    labelled = np.array([annotated.is_labelled(frame) for frame in indices.tolist()], dtype=bool)
    streams = read_others(case, indices, clip, clips.spec, box, source_size)
    points = {name: transforms.positions(case.positions(name)[indices], box, clip.size) for name in case.points}
    shifted = (0, 0)
    if augment is not None and augment[0].changes is not None:
        moving = (*streams.values(), *points.values())
        video, mask, *changed = transforms.augment(video, mask, augment[0].changes, augment[1], *moving)
        streams = dict(zip(streams, changed[: len(streams)], strict=True))
        points = dict(zip(points, changed[len(streams) :], strict=True))
    padded = augment is not None and augment[0].pad  # with what is 0 after normalisation
    later = compact and video.dtype == torch.uint8 and clips.spec.channels == 3 and not padded
    pictures = {"video": video.as_subclass(Tensor) if later else transforms.normalise(video, clips.spec)}
    followed = {name: streams.pop(name) for name in list(streams) if isinstance(streams[name], transforms.Positions)}
    pictures |= {name: finished_stream(stream) for name, stream in streams.items()}
    classes = mask.as_subclass(Tensor).to(torch.uint8 if compact else torch.long)
    if augment is not None and augment[0].pad:
        # as EchoNet-Dynamic draws it: the corner of the window in [0, 2 pad)
        dy, dx = augment[0].pad - np.random.default_rng(augment[1]).integers(2 * augment[0].pad, size=2)
        pictures = {name: transforms.shift(picture, dy, dx, 0) for name, picture in pictures.items()}
        classes = transforms.shift(classes, dy, dx, UNLABELLED)
        shifted = (int(dx), int(dy))
    if clip.padding == "zero":
        for picture in pictures.values():
            picture[~torch.from_numpy(real)] = 0

    def fractions(places: Tensor) -> Tensor:
        """Return points of the clip [T,K,2] as fractions of its size; NaN for padding."""
        found = transforms.fractions(places + places.new_tensor(shifted), clip.size)
        return found.masked_fill(~torch.from_numpy(real)[:, None, None], math.nan)

    sample = {
        **pictures,
        **{name: fractions(places) for name, places in followed.items()},
        "frame_real": torch.from_numpy(real),
        "mask": classes,
        "mask_labelled": torch.from_numpy(labelled & real),
        "affine": geometry.crop_affine(box, clip.size),
        "source_size": torch.tensor(source_size),
    }
    return sample, {name: fractions(places) for name, places in points.items()}


def read_others(
    case: Case,
    indices: Integers,
    clip: ClipConfig,
    spec: ClipSpec,
    box: Box,
    source_size: tuple[int, int],
) -> dict[str, tv_tensors.TVTensor]:
    """Read the picture streams, besides video and annotation, that a model reads and the case has, at the clip's size.

    Args:
        case: the video.
        indices: source frame of each clip frame, [T].
        clip: the size to resize to.
        spec: names the streams.
        box: the part to cut out of every frame first.
        source_size: of the video, (H, W).

    Raises:
        DataError: a file cannot be read; vectors link neighbouring frames, but the clip skips frames; or a stream's
            size differs from the video's, so that it cannot be cropped with it.
    """
    from medvid_core.data import transforms

    found = {}
    following = np.append(np.diff(indices) == 1, False)
    for name in spec.streams:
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
            found[name] = transforms.positions(stream, box, clip.size)
            continue
        if source.kind == "vector":
            stream = np.where(following[:, None, None, None], stream, np.float32(0))
        if box != (0, 0, *source_size):
            if stream.shape[-2:] != source_size:
                raise DataError(
                    f"The stream {name!r} is {stream.shape[-1]}x{stream.shape[-2]} pixels while the video is "
                    f"{source_size[1]}x{source_size[0]}, so that it cannot be cropped with it. Set clip.fan_crop=none."
                )
            stream = np.ascontiguousarray(box.cut(stream))
        found[name] = transforms.resize_stream(transforms.to_stream(stream, source.kind), clip.size)
    return found


def finished_stream(stream: tv_tensors.TVTensor) -> Tensor:
    """Return a stream as the model sees it, float; pictures scaled to [0, 1]."""
    tensor: Tensor = stream.as_subclass(Tensor)
    return tensor if tensor.is_floating_point() else tensor.float() / 255


def latest(known: Sequence[tuple[float, float]], next_s: float) -> Tensor:
    """Return the latest of some measurements, float [8,2]: see ``history`` of `Batch`.

    Args:
        known: time in seconds and value of each, the oldest first.
        next_s: time of the visit to be forecast.
    """
    found = torch.full((LATEST, 2), math.nan)
    for place, (time_s, value) in enumerate(reversed(known[-LATEST:])):
        found[place] = torch.tensor([value, (next_s - time_s) / 86_400])
    return found


def frame_values(values: Sequence[float], indices: Integers, real: Bools) -> Tensor:
    """Return the known values of a clip's frames, float [T]; NaN where unknown or padding."""
    return torch.from_numpy(np.where(real, np.asarray(values, np.float32)[indices], np.float32(math.nan)))


def frame_times(case: Case, indices: Integers) -> Tensor:
    """Return when the frames of a clip were taken, in seconds, float64 [T] (they may span years); NaN where unknown."""
    return torch.from_numpy(case.times_of(indices))
