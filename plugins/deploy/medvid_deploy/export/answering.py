"""Inference with test-time normalisation: normalise a video, run the graph, check the masks, and map them back.

This module runs only inside an export's archive (see ``shipping.py``), where the script calls `answer`. Stored archives
must work with later scripts, so the methods of `Model` that are called here must keep their names.

It lets medvid's own normalisation code run without PyTorch, by giving it substitutes for the objects that it expects:
`_build_model_info` for the model's description, `_OnnxWindows` for sliding-window inference, and ``stand_ins.py`` for
the video. They match only in the attributes that are used, which is why many values are typed as ``Any``.

An `Adaptation` is the normalisation that was chosen for a video. If the image changes during the video, it has one
adaptation for each temporal segment, in ``stretches``. ``info.form`` holds the statistics of the training videos.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import cv2
import numpy as np

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.choosing import Preview, adapt_video
from medvid.prediction.adapting.judging import MaskJudge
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
from medvid_deploy.export.predict import ASPECT, FRAME_POSITIONS, Answers, classes, sample_frames
from medvid_deploy.export.stand_ins import Case, Source, find_crop, find_mask_output, list_non_mask_outputs, read_images


def answer(model: Any, data: Mapping[str, Array], read: Callable[[list[int]], Array], overlap: int) -> Answers:
    """Return the same predictions as ``medvid-run predict``.

    Args:
        model: the script's `Model`.
        data: the video's streams, subsampled to the frames that the model analyses.
        read: returns the frames with the given indices in the original video.
        overlap: the number of frames that neighbouring windows share.
    """
    info = _build_model_info(model)
    streams = {name: Source(kind, data[name].__getitem__) for name, kind in model.about["streams"].items()}
    streams["video"] = Source("image", read)
    num_frames = len(data.get(FRAME_POSITIONS, data["video"]))
    video: Any = Case(streams, num_frames, _measure_rate(data), float(data.get(ASPECT, 1)))
    windows: Any = _OnnxWindows(model, data, video, overlap, model.about["batch_size"])
    masks = find_mask_output(info.outputs)
    # Choose the normalisation. With a segmentation model, candidates are tried on a few windows through the preview.
    preview = Preview(type(windows).segment, video, windows) if masks else None
    adaptation = adapt_video(info, video, preview) if info.form else Adaptation()
    answers = Answers({}, _sample_adapted(video, adaptation, info.clip_config()), adaptation.summary)
    if preview:
        # Segment each temporal segment, reusing a run that the preview has begun. Then estimate the quality of the
        # masks at the network's resolution, and map them back to the video's pixels.
        blocks = [
            block
            for segment in adaptation.stretches or [adaptation]
            for block in preview.take_started(segment) or windows.with_adaptation(segment).segment()
        ]
        maps = model.erase_lesions(masks.name, np.concatenate([block.probabilities for block in blocks]), data)
        if info.form.scanner:
            judge = MaskJudge(info, video)
            maps = judge.review(replace(blocks[0], frames=list(range(len(maps))), probabilities=maps)).probabilities
            answers = answers._replace(doubt=judge.conclude().caution)
        answers.arrays[masks.name] = np.concatenate([_restore_masks(maps[block.frames], block) for block in blocks])
    if other_outputs := list_non_mask_outputs(info.outputs):
        # Points are predicted per temporal segment, as masks are. Any other output needs the whole video.
        segments = adaptation.stretches if all(output.located for output in other_outputs) else ()
        per_segment = [windows.with_adaptation(segment).predict() for segment in segments or [adaptation]]
        for name in per_segment[0]:
            answers.arrays[name] = np.concatenate([predictions[name] for predictions in per_segment])
    return answers


def _build_model_info(model: Any) -> Any:
    """Return a substitute for `ModelInfo` with the fields that the archived modules read."""
    return SimpleNamespace(
        **model.about["adapting"] | {"form": _parse_training_statistics(model.about["adapting"]["form"])},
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
    reading = StorageStatistics(**data["reading"]) if "reading" in data else None
    if not (scanner := data.get("scanner")):
        return TrainingStatistics(reading)
    spans = {name: ValueRange(*span) for name, span in scanner["spans"].items()}
    return TrainingStatistics(
        reading, AppearanceStatistics(**scanner | {"spans": spans, "quality": QualityFit(**scanner["quality"])})
    )


def _sample_adapted(video: Case, adaptation: Adaptation, clip: Any) -> Array:
    """Return `sample_frames` of the normalised, cropped video. A model that subsamples may not analyse these frames."""
    source: Any = adaptation.streams.get("video", video.streams["video"])
    crop = None if adaptation.matrix else find_crop(Case({"video": source}, video.frames), clip)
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
        numbers: the indices of the selected frames in it.
        crop: the box that is cut out of each frame; None for the whole frame.
    """

    source: Any
    numbers: Array
    crop: Box | None = None

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, positions: Sequence[int]) -> Array:
        frames = read_images(self.source, self.numbers[positions].tolist())
        return np.moveaxis(self.crop.cut(np.moveaxis(frames, -1, 0)), 0, -1) if self.crop else frames

    @property
    def shape(self) -> tuple[int, ...]:
        return len(self), *self[[0]].shape[1:]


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
        only: the first frames of the windows to run; empty for all windows.
    """

    model: Any
    data: Mapping[str, Array]
    video: Case
    overlap: int
    batch_size: int
    adaptation: Adaptation = field(default_factory=Adaptation)
    only: tuple[int, ...] = ()

    def with_adaptation(self, adaptation: Adaptation) -> _OnnxWindows:
        return replace(self, adaptation=adaptation)

    def starts(self, frames: int) -> list[int]:
        """Return the first frame of each window in a video of this length."""
        windows = self._configure(of_masks=True, has_stage=False).windows(frames, self.overlap)
        return sorted(int(window[0]) for window in windows)

    def prepare(self) -> tuple[dict[str, Any], Array]:
        """Return the data that the graph gets, and the affine map [3,3] from the video's pixels to the graph's."""
        data: dict[str, Any] = dict(self.data)
        frame_indices = np.arange(len(self.adaptation.frames or data["video"]))
        if self.adaptation.frames and "time_s" in data:
            data["time_s"] = data["time_s"][self.adaptation.frames]
        # If the model analyses a subsample, convert positions in it to the indices of the original frames.
        frame_indices = (
            np.searchsorted(data[FRAME_POSITIONS], frame_indices) if FRAME_POSITIONS in data else frame_indices
        )
        sources: dict[str, Any] = {**self.video.streams, **self.adaptation.streams}
        data |= {
            name: _LazyFrames(source, frame_indices) for name, source in sources.items() if source.kind != "numbers"
        }
        box = Box(0, 0, *data["video"].shape[1:3])
        # The crop to the ultrasound sector applies only if the normalisation leaves the geometry unchanged.
        if not self.adaptation.matrix:
            analysed = Case({"video": Source("image", data["video"].__getitem__)}, len(frame_indices))
            box = find_crop(analysed, SimpleNamespace(**self.model.clip)) or box
            data["video"] = replace(data["video"], crop=box)
        warp = np.array([*self.adaptation.matrix, (0, 0, 1)]) if self.adaptation.matrix else np.eye(3)
        return data, _compute_crop_affine(box, self.model.clip["size"]) @ warp

    def segment(self) -> Iterator[FrameBlock]:
        """Yield mask probabilities in blocks. The first block covers the same frames as in ``medvid-run predict``."""
        data, affine = self.prepare()
        model = self._configure(of_masks=True, has_stage=not self.only)
        (output,) = model.about["outputs"]
        num_frames = len(data["video"])
        if self.only:
            steps = model.clip["stride"] * np.arange(model.clip["frames"])
            with np.errstate(invalid="ignore"):  # the other frames are NaN
                maps = model.joined(data, [output], [start + steps for start in self.only])[output["name"]]
            index_blocks = [np.flatnonzero(~np.isnan(maps[:, 0, 0, 0]))]
        else:
            maps = model.run_network(data, self.overlap)[output["name"]]
            # The result is cut in two where medvid's first batch of windows would end.
            windows_per_block = 1 if output["one_pass"] and not self.overlap else self.batch_size
            later_starts = [
                start for start in self.starts(num_frames)[windows_per_block::windows_per_block] if start > 0
            ]
            index_blocks = np.split(np.arange(num_frames), later_starts[:1])
        for indices in index_blocks:
            fields: Any = maps[indices], affine, self.data["video"].shape[1:3]
            yield FrameBlock((self.adaptation.frames.start + indices).tolist(), *fields, adaptation=self.adaptation)

    def predict(self) -> dict[str, Array]:
        """Return the outputs other than masks; points in the pixels of the video."""
        data, affine = self.prepare()
        model = self._configure(of_masks=False)
        predictions: dict[str, Array] = model.run_network(data, self.overlap)
        # The script has scaled points as if the frames were only resized. Undo that, and invert the real transform.
        to_video_pixels = np.linalg.inv(affine) @ _compute_crop_affine(
            Box(0, 0, *data["video"].shape[1:3]), model.clip["size"]
        )
        for name in (output["name"] for output in model.about["outputs"] if output["positions"]):
            predictions[name] = predictions[name] @ to_video_pixels[:2, :2].T + to_video_pixels[:2, 2]
        return predictions

    def _configure(self, of_masks: bool, has_stage: bool = True) -> Any:
        """Return a copy of the model with only its masks, or only its other outputs.

        Without ``has_stage``, a model with temporal refinement is run on single frames.
        """
        model = copy.copy(self.model)
        outputs = [output for output in model.about["outputs"] if (output["of"] == "pixel") == of_masks]
        model.about = model.about | {"outputs": outputs}
        # Only a model with temporal refinement has margins. The others take stride and size from the normalisation.
        if not model.clip.get("margin"):
            model.clip = {**model.clip, **self.adaptation.clip}
        elif not has_stage:
            model.clip = model.clip | {"frames": 1, "margin": 0}
        return model


def _compute_crop_affine(box: Box, size: Sequence[int]) -> Array:
    """Return the affine map [3,3] of pixels (x, y, 1) when a box is cut out, and resized to a height and width."""
    scale_y = size[0] / box.height
    scale_x = size[1] / box.width
    return np.array(
        [(scale_x, 0, scale_x * (0.5 - box.left) - 0.5), (0, scale_y, scale_y * (0.5 - box.top) - 0.5), (0, 0, 1)]
    )


def _restore_masks(maps: Array, block: Any) -> Array:
    """Return the classes [n,H,W] of the video's pixels, as `restore_block` and `FrameBlock.classes` do with PyTorch.

    ``maps`` are the probabilities [n,K,h,w] in the network's pixels, and ``block.affine`` maps the video's pixels to
    these. Pixels that the network did not see are background.
    """
    height, width = maps.shape[2:]
    # Find the box in the video that the network saw.
    corners = [(x - 0.5, y - 0.5, 1) for x in (0, width) for y in (0, height)] @ np.linalg.inv(block.affine).T
    corners = np.rint(corners[:, 1::-1] + 0.5).astype(int).clip(0, block.source_size)
    box = Box(*corners.min(0), *np.ptp(corners, axis=0).clip(1))
    # Resample the maps to an upright grid over that box, at about the network's resolution.
    size = np.rint(box[2:] * np.linalg.norm(block.affine[:2, 1::-1], axis=0)).clip(1).astype(int).tolist()
    to_upright = _compute_crop_affine(box, size)
    grid = (block.affine @ np.linalg.inv(to_upright))[:2]

    def resample(plane: Array, method: int, border: int) -> Array:
        return cv2.warpAffine(plane, grid, size[::-1], flags=method | cv2.WARP_INVERSE_MAP, borderMode=border)

    is_visible = resample(np.ones(maps.shape[2:], np.uint8), cv2.INTER_NEAREST, cv2.BORDER_CONSTANT)
    if block.adaptation.outline:
        corners = np.array([(x, y, 1) for x, y in block.adaptation.outline]) @ to_upright[:2].T
        is_visible &= cv2.fillPoly(np.zeros_like(is_visible), [np.rint(corners).astype(np.int32)], (1,))
    maps = np.array([[resample(plane, cv2.INTER_LINEAR, cv2.BORDER_REPLICATE) for plane in frame] for frame in maps])
    maps *= is_visible
    if maps.shape[1] > 1:
        maps[:, 0, is_visible == 0] = 1
    # Enlarge the maps to the box, choose each pixel's class, and paste the result into the full frames.
    masks = np.zeros((len(maps), *block.source_size), np.uint8)
    box.cut(masks)[:] = classes(maps, (box.height, box.width))
    return masks
