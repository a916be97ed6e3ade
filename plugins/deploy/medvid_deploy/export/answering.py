"""Inference with test-time normalisation: normalise a video, run the graph, check the masks, and map them back.

This module runs only inside an export's archive (see ``shipping.py``), where the script calls `answer`. Stored archives
must work with later scripts, so the methods of `Model` that are called here must keep their names.

medvid's own normalisation code runs here without PyTorch. It gets substitutes for the objects that it expects. These
have only the attributes that are used, which is why many values are typed as ``Any``:

===========================================  ===================================
medvid expects                               it gets
===========================================  ===================================
`ModelInfo`, the model's description         the result of `_build_model_info`
`Windows`, for sliding-window inference      `_OnnxWindows`
`Case` and `Source`, a video and its stream  their namesakes in ``stand_ins.py``
===========================================  ===================================

An `Adaptation` is the normalisation that was chosen for a video, such as a rotation or a change of contrast. If the
image changes during the video, each temporal *segment* has its own. A `Preview` tries adaptations on a few windows.
A `FrameBlock` holds the mask probabilities of some frames, and the ``affine`` map from the video's pixels to theirs.

``model`` is always the script's `Model`; ``predict.py`` lists the keys of its ``about`` and ``clip``. Affine maps are
[3,3] and act on (x, y, 1), with pixel centres at whole numbers. Sizes are (height, width): H and W in the video, h and
w in the network.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import cv2
import numpy as np

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.choosing import adapt_video
from medvid.prediction.adapting.judging import MaskJudge
from medvid.prediction.adapting.preview import Preview
from medvid.prediction.blocks import FrameBlock
from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.models.training_videos import (
    AppearanceStatistics,
    QualityFit,
    StorageStatistics,
    TrainingStatistics,
    ValueRange,
)
from medvid_deploy.export.predict import ASPECT, FRAME_POSITIONS, VideoPredictions, classes, sample_frames
from medvid_deploy.export.stand_ins import Case, Source, find_crop, find_mask_output, list_non_mask_outputs, read_images

_YX = [1, 0]
"""Selects y and x, in this order, from (x, y, 1)."""


def answer(model: Any, data: Mapping[str, Array], read: Callable[[list[int]], Array], overlap: int) -> VideoPredictions:
    """Return the same predictions as ``medvid-run predict``.

    Args:
        model: the script's `Model`.
        data: the video's streams, subsampled to the frames that the model analyses.
        read: returns the frames with the given indices in the original video.
        overlap: the number of frames that neighbouring windows share.
    """
    info = _build_model_info(model)
    video: Any = _build_video(model, data, read)
    windows: Any = _OnnxWindows(model, data, video, overlap, model.about["batch_size"])
    has_masks = find_mask_output(info.outputs) is not None
    preview = Preview(type(windows).predict_masks, video, windows) if has_masks else None

    has_training_statistics = bool(info.form)
    adaptation = adapt_video(info, video, preview) if has_training_statistics else Adaptation()
    sampled_frames = _sample_adapted(video, adaptation, info.clip_config())

    predictions: dict[str, Array] = {}
    mask_warning = ""
    if preview:
        blocks = _predict_mask_blocks(windows, preview, adaptation)
        predictions, mask_warning = _postprocess_masks(info, windows, blocks)
    predictions |= _predict_non_mask_outputs(info, windows, adaptation)
    return VideoPredictions(predictions, seen=sampled_frames, adaptation=adaptation.summary, doubt=mask_warning)


def _build_video(model: Any, data: Mapping[str, Array], read: Callable[[list[int]], Array]) -> Case:
    """Return the original video, before subsampling, in the form that medvid's code takes."""
    streams = {name: Source(kind, data[name].__getitem__) for name, kind in model.about["streams"].items()}
    streams["video"] = Source("image", read)
    is_subsampled = FRAME_POSITIONS in data
    num_frames = len(data[FRAME_POSITIONS] if is_subsampled else data["video"])
    return Case(streams, num_frames, fps=_measure_rate(data), shown_aspect=float(data.get(ASPECT, 1)))


def _predict_mask_blocks(windows: _OnnxWindows, preview: Preview, adaptation: Adaptation) -> list[FrameBlock]:
    """Return the mask probabilities of every temporal segment, reusing any run that the preview has begun."""
    blocks: list[FrameBlock] = []
    for segment_adaptation in adaptation.segment_adaptations or [adaptation]:
        started_run = preview.take_started(segment_adaptation)
        blocks.extend(started_run or windows.with_adaptation(segment_adaptation).predict_masks())
    return blocks


def _postprocess_masks(info: Any, windows: _OnnxWindows, blocks: list[FrameBlock]) -> tuple[dict[str, Array], str]:
    """Return the label maps [N,H,W] under their output's name, and any warning about their quality."""
    name = find_mask_output(info.outputs).name
    maps = np.concatenate([block.probabilities for block in blocks])
    maps = windows.model.erase_lesions(name, maps, windows.data)
    warning = ""
    has_appearance_statistics = bool(info.form.scanner)  # the quality estimate needs them
    if has_appearance_statistics:
        maps, warning = _check_mask_quality(info, windows.video, maps, blocks[0])
    masks = np.concatenate([_restore_masks(maps[block.frames], block) for block in blocks])
    return {name: masks}, warning


def _check_mask_quality(info: Any, video: Any, maps: Any, first_block: FrameBlock) -> tuple[Any, str]:
    """Return a video's probabilities [N,K,h,w] after medvid's quality check, and its warning; empty if it has none."""
    judge = MaskJudge(info, video)
    whole_video = replace(first_block, frames=list(range(len(maps))), probabilities=maps)
    reviewed = judge.review(whole_video)
    return reviewed.probabilities, judge.conclude().caution


def _predict_non_mask_outputs(info: Any, windows: _OnnxWindows, adaptation: Adaptation) -> dict[str, Array]:
    """Return the outputs other than masks, by name."""
    outputs = list_non_mask_outputs(info.outputs)
    if not outputs:
        return {}
    # Points are predicted per temporal segment, as masks are. Any other output needs the whole video.
    are_all_points = all(output.located for output in outputs)
    adaptations: Sequence[Adaptation] = [adaptation]
    if are_all_points and adaptation.segment_adaptations:
        adaptations = adaptation.segment_adaptations
    per_segment = [windows.with_adaptation(each).predict_other_outputs() for each in adaptations]
    return {name: np.concatenate([predictions[name] for predictions in per_segment]) for name in per_segment[0]}


def _build_model_info(model: Any) -> Any:
    """Return a substitute for `ModelInfo` with the fields that the archived modules read."""
    normalisation = model.about["adapting"]  # ``frames``, ``stride``, ``rate``, and ``form``: the training statistics
    return SimpleNamespace(
        **normalisation | {"form": _parse_training_statistics(normalisation["form"])},
        size=tuple(model.clip["size"]),
        fan_crop=model.clip["fan_crop"],
        black_out=False,
        preprocess=model.about["preprocess"],
        outputs=[SimpleNamespace(**output) for output in model.about["outputs"]],
        spec=SimpleNamespace(framing=""),
        clip=SimpleNamespace(streams=list(model.about["streams"])),
        clip_config=lambda: SimpleNamespace(**model.clip),
    )


def _parse_training_statistics(data: Mapping[str, Any]) -> TrainingStatistics:
    """Invert `TrainingStatistics.to_dict`. The data were validated during the export."""
    storage = StorageStatistics(**data["reading"]) if "reading" in data else None
    appearance = data.get("scanner")
    if not appearance:
        return TrainingStatistics(storage)
    value_ranges = {name: ValueRange(*bounds) for name, bounds in appearance["spans"].items()}
    nested_fields = {"spans": value_ranges, "quality": QualityFit(**appearance["quality"])}
    return TrainingStatistics(storage, AppearanceStatistics(**appearance | nested_fields))


def _sample_adapted(video: Case, adaptation: Adaptation, clip: Any) -> Array:
    """Return `sample_frames` of the normalised, cropped video. A model that subsamples may not analyse these frames."""
    source: Any = adaptation.streams.get("video", video.streams["video"])
    changes_geometry = bool(adaptation.matrix)
    crop = None if changes_geometry else find_crop(Case({"video": source}, video.frames), clip)
    frames: Any = _LazyFrames(source, np.arange(video.frames), crop)
    return sample_frames(frames)


def _measure_rate(data: Mapping[str, Array]) -> float | None:
    """Return the mean frame rate; None if it is unknown."""
    times_s = data.get("time_s", np.zeros(1))
    return float((len(times_s) - 1) / (times_s[-1] - times_s[0])) if times_s[-1] > times_s[0] else None


@dataclass(frozen=True)
class _LazyFrames:
    """An array-like view of selected frames of a stream, which are read and cropped only when they are indexed.

    Attributes:
        source: the stream.
        frame_indices: the indices of the selected frames in it.
        crop: the box that is cut out of each frame; None for the whole frame.
    """

    source: Any
    frame_indices: Array
    crop: Box | None = None

    def __len__(self) -> int:
        return len(self.frame_indices)

    def __getitem__(self, positions: Sequence[int]) -> Array:
        frames = read_images(self.source, self.frame_indices[positions].tolist())
        if not self.crop:
            return frames
        channels_first = np.moveaxis(frames, -1, 0)  # a box cuts the last two axes
        return np.moveaxis(self.crop.cut(channels_first), 0, -1)

    @property
    def shape(self) -> tuple[int, ...]:
        first_frame = self[[0]]
        return len(self), *first_frame.shape[1:]


@dataclass(frozen=True)
class _OnnxWindows:
    """Sliding-window inference with the ONNX graph. It replaces medvid's `Windows` in a `Preview`.

    Attributes:
        model: the script's `Model`.
        data: the video's streams, subsampled to the frames that the model analyses.
        video: the original video.
        overlap: the number of frames that neighbouring windows share.
        batch_size: the number of windows that medvid runs at once, which determines the length of its first block.
        adaptation: the test-time normalisation that is applied to the video.
        only_starts: the first frames of the windows to run; empty for all windows.
    """

    model: Any
    data: Mapping[str, Array]
    video: Case
    overlap: int
    batch_size: int
    adaptation: Adaptation = field(default_factory=Adaptation)
    only_starts: tuple[int, ...] = ()

    def with_adaptation(self, adaptation: Adaptation) -> _OnnxWindows:
        return replace(self, adaptation=adaptation)

    def starts(self, frames: int) -> list[int]:
        """Return the first frame of each window in a video of this length."""
        windows = self._copy_model(for_masks=True, with_refinement=False).windows(frames, self.overlap)
        return sorted(int(window[0]) for window in windows)

    def predict_masks(self) -> Iterator[FrameBlock]:
        """Yield the mask probabilities, in blocks of frames."""
        data, affine = self._prepare()
        if self.only_starts:
            maps = self._run_selected_windows(data)
            is_covered = ~np.isnan(maps[:, 0, 0, 0])
            index_blocks = [np.flatnonzero(is_covered)]
        else:
            model = self._copy_model(for_masks=True)
            (output,) = model.about["outputs"]
            maps = model.run_network(data, self.overlap)[output["name"]]
            index_blocks = self._split_after_first_batch(len(data["video"]), output)
        source_size: Any = self.data["video"].shape[1:3]
        for indices in index_blocks:
            frames = (self.adaptation.frames.start + indices).tolist()
            arrays: Any = {"probabilities": maps[indices], "affine": affine}  # where medvid has tensors
            yield FrameBlock(frames, **arrays, source_size=source_size, adaptation=self.adaptation)

    def _run_selected_windows(self, data: Mapping[str, Any]) -> Array:
        """Return the probabilities [N,K,h,w] from the windows at ``only_starts``. All other frames are NaN."""
        model = self._copy_model(for_masks=True, with_refinement=False)
        (output,) = model.about["outputs"]
        offsets = model.clip["stride"] * np.arange(model.clip["frames"])
        windows = [start + offsets for start in self.only_starts]
        with np.errstate(invalid="ignore"):
            maps: Array = model.joined(data, [output], windows)[output["name"]]
        return maps

    def _split_after_first_batch(self, num_frames: int, output: Mapping[str, Any]) -> list[Array]:
        """Return the frame indices of medvid's first batch of windows, and those of the rest, if there is any.

        A normalisation is judged by the first block, so that must cover the same frames as in ``medvid-run predict``.
        """
        is_one_pass = output["one_pass"] and not self.overlap
        windows_per_batch = 1 if is_one_pass else self.batch_size
        later_batch_starts = self.starts(num_frames)[windows_per_batch::windows_per_batch]
        indices = np.arange(num_frames)
        for start in later_batch_starts:
            if start > 0:  # a centred window may begin in the padding before the video
                return [indices[:start], indices[start:]]
        return [indices]

    def predict_other_outputs(self) -> dict[str, Array]:
        """Return the outputs other than masks; points in the pixels of the video."""
        data, affine = self._prepare()
        model = self._copy_model(for_masks=False)
        predictions: dict[str, Array] = model.run_network(data, self.overlap)
        # The script has scaled points as if the frames were only resized. Undo that, and invert the real transform.
        resize_only = _compute_crop_affine(Box(0, 0, *data["video"].shape[1:3]), model.clip["size"])
        to_video_pixels = np.linalg.inv(affine) @ resize_only
        linear_part = to_video_pixels[:2, :2]
        shift = to_video_pixels[:2, 2]
        for name in (output["name"] for output in model.about["outputs"] if output["positions"]):
            predictions[name] = predictions[name] @ linear_part.T + shift
        return predictions

    def _prepare(self) -> tuple[dict[str, Any], Array]:
        """Return the data that the graph gets, and the affine map from the video's pixels to the graph's."""
        data = self._apply_adaptation()
        size = self.model.clip["size"]
        whole_frame = Box(0, 0, *data["video"].shape[1:3])
        changes_geometry = bool(self.adaptation.matrix)
        if changes_geometry:
            warp = np.array([*self.adaptation.matrix, (0, 0, 1)])
            return data, _compute_crop_affine(whole_frame, size) @ warp

        # Frames that are not warped are cropped to the ultrasound sector, if the model does that.
        analysed = Case({"video": Source("image", data["video"].__getitem__)}, len(data["video"]))
        box = find_crop(analysed, SimpleNamespace(**self.model.clip)) or whole_frame
        data["video"] = replace(data["video"], crop=box)
        return data, _compute_crop_affine(box, size)

    def _apply_adaptation(self) -> dict[str, Any]:
        """Return the data with normalised streams, limited to the adaptation's temporal segment if it has one."""
        data: dict[str, Any] = dict(self.data)
        segment_frames = self.adaptation.frames  # empty for the whole video
        frame_indices = np.arange(len(segment_frames or data["video"]))
        if segment_frames and "time_s" in data:
            data["time_s"] = data["time_s"][segment_frames]
        if FRAME_POSITIONS in data:  # convert positions among the analysed frames to indices of the original frames
            frame_indices = np.searchsorted(data[FRAME_POSITIONS], frame_indices)
        sources: dict[str, Any] = {**self.video.streams, **self.adaptation.streams}
        for name, source in sources.items():
            if source.kind != "numbers":
                data[name] = _LazyFrames(source, frame_indices)
        return data

    def _copy_model(self, *, for_masks: bool, with_refinement: bool = True) -> Any:
        """Return a copy of the model with only its masks, or only its other outputs.

        Without ``with_refinement``, a model with temporal refinement is run on single frames.
        """
        model = copy.copy(self.model)
        if for_masks:
            outputs = [output for output in model.about["outputs"] if output["of"] == "pixel"]
        else:
            outputs = [output for output in model.about["outputs"] if output["of"] != "pixel"]
        model.about = model.about | {"outputs": outputs}
        has_refinement = bool(model.clip.get("margin"))
        if not has_refinement:  # it takes stride and size from the normalisation
            model.clip = {**model.clip, **self.adaptation.clip}
        elif not with_refinement:
            model.clip = model.clip | {"frames": 1, "margin": 0}
        return model


def _compute_crop_affine(box: Box, size: Sequence[int]) -> Array:
    """Return the affine map [3,3] of pixels (x, y, 1) when a box is cut out, and resized to a height and width."""
    scale_y = size[0] / box.height
    scale_x = size[1] / box.width
    shift_x = scale_x * (0.5 - box.left) - 0.5
    shift_y = scale_y * (0.5 - box.top) - 0.5
    return np.array([(scale_x, 0, shift_x), (0, scale_y, shift_y), (0, 0, 1)])


def _find_seen_box(block: Any, height: int, width: int) -> Box:
    """Return the bounding box, in the video's pixels, of the network's input of a given size."""
    network_corners = [(x - 0.5, y - 0.5, 1) for x in (0, width) for y in (0, height)]
    corners_xy = network_corners @ np.linalg.inv(block.affine).T
    corners_yx = np.rint(corners_xy[:, _YX] + 0.5).astype(int).clip(0, block.source_size)
    top, left = corners_yx.min(0)
    box_height, box_width = np.ptp(corners_yx, axis=0).clip(1)
    return Box(top, left, box_height, box_width)


def _restore_masks(maps: Array, block: Any) -> Array:
    """Return the classes [n,H,W] of the video's pixels, as `restore_block` and `FrameBlock.classes` do with PyTorch.

    ``maps`` are the probabilities [n,K,h,w] in the network's pixels, and ``block.affine`` maps the video's pixels to
    these. Pixels that the network did not see are background.
    """
    box = _find_seen_box(block, *maps.shape[2:])
    upright_maps = _resample_upright(maps, block, box)
    masks = np.zeros((len(maps), *block.source_size), np.uint8)
    box.cut(masks)[:] = classes(upright_maps, (box.height, box.width))
    return masks


def _resample_upright(maps: Array, block: Any, box: Box) -> Array:
    """Resample probabilities [n,K,h,w] to an upright grid over a box of the video, at about their own resolution."""
    scale_yx = np.linalg.norm(block.affine[:2, _YX], axis=0)  # network pixels for each pixel of the video
    size = np.rint((box.height, box.width) * scale_yx).clip(1).astype(int).tolist()
    to_upright = _compute_crop_affine(box, size)
    upright_to_network = (block.affine @ np.linalg.inv(to_upright))[:2]

    def resample(plane: Array, method: int, border: int) -> Array:
        flags = method | cv2.WARP_INVERSE_MAP
        return cv2.warpAffine(plane, upright_to_network, size[::-1], flags=flags, borderMode=border)

    is_visible = resample(np.ones(maps.shape[2:], np.uint8), cv2.INTER_NEAREST, cv2.BORDER_CONSTANT)
    if block.adaptation.outline:
        corners = np.array([(x, y, 1) for x, y in block.adaptation.outline]) @ to_upright[:2].T
        is_visible &= cv2.fillPoly(np.zeros_like(is_visible), [np.rint(corners).astype(np.int32)], (1,))
    maps = np.array([[resample(plane, cv2.INTER_LINEAR, cv2.BORDER_REPLICATE) for plane in frame] for frame in maps])
    maps *= is_visible
    has_background_class = maps.shape[1] > 1
    if has_background_class:
        maps[:, 0, is_visible == 0] = 1
    return maps
