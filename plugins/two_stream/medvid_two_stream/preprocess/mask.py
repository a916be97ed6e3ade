"""The pipeline step ``mask``: segmentation of the person in every frame of the prepared video."""

from collections.abc import Iterator, Mapping
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.prepare import Made, Work
from medvid_two_stream.preprocess.background import BackgroundModel
from medvid_two_stream.preprocess.boxes import MIN_MATCH_IOU, Boxes, compute_iou, crop, map_boxes_to_crops
from medvid_two_stream.preprocess.config import GaitConfig
from medvid_two_stream.preprocess.joints import detect_patient, load_patient_poses
from medvid_two_stream.preprocess.landmarker import DetectedPerson, Landmarker
from medvid_two_stream.preprocess.weights import TorchvisionModel

_CHUNK_FRAMES = 8  # frames in memory at once
_BOX_MARGIN = 0.06  # fraction of the box's height by which the person may reach beyond the tracked box
# As a fraction of the box. A component this large belongs to the person, even if it extends to somebody else.
_LARGE_COMPONENT_AREA = 0.25
_MIN_DETECTION_SCORE = 0.5
_MAX_HOLE_AREA = 0.004  # fraction of the box: smaller holes are closed
_MIN_MASKED_FRACTION = 0.5  # the smallest fraction of frames that must have a mask of the person


def make_masks(config: GaitConfig, segmenter: TorchvisionModel | Landmarker, work: Work) -> Made:
    """Write the stream ``person_mask``, uint8 [1,size,size] per frame, 255 where the person is with certainty.

    Raises:
        DataError: half of the frames give no mask of the person, or (without a network) the camera moves.
    """
    person_details = work.details["person"]
    if isinstance(segmenter, Landmarker):
        people = load_patient_poses(work) if config.mask == config.person else detect_patient(segmenter, work)
        masks = _segment_by_pose(people, config.size)
    elif segmenter.needs_weights:
        masks = _segment_by_network(segmenter, work, person_details)
    else:
        masks = _segment_by_background(work, person_details, config.size)
    empty_frames = []

    def record_empty_masks() -> Iterator[Array]:
        for index, mask in enumerate(masks):
            if not (mask > 127).any():
                empty_frames.append(index)
            yield mask[None]

    work.write("person_mask", "mask", record_empty_masks())
    if len(empty_frames) > (1 - _MIN_MASKED_FRACTION) * work.case.frames:
        alternative = "background" if segmenter.needs_weights else "maskrcnn_resnet50_fpn_v2"
        raise DataError(
            f"preprocess.mask={config.mask} cannot segment the person in {len(empty_frames)} of "
            f"{work.case.frames} frames. Try preprocess.mask={alternative}."
        )
    return Made(note=f"no mask in {len(empty_frames)} of {work.case.frames} frames" if empty_frames else "")


def _segment_by_background(work: Work, person_details: Mapping[str, Any], size: int) -> Iterator[Array]:
    """Yield the foreground masks near the tracked box, from background subtraction."""
    frames = [int(frame) for frame in person_details["frames"]]
    squares = np.array(person_details["squares"])
    boxes = np.array(person_details["boxes"])
    height, width = work.read_source([0]).shape[1:3]
    side = float(np.median(squares[:, 2] - squares[:, 0]))
    max_side = round(max(height, width) * min(1.0, size / side))  # no finer than the crops need
    background = BackgroundModel(work.read_source, work.source.frames, max_side)
    for start in range(0, len(frames), _CHUNK_FRAMES):
        for index, image in enumerate(background.read_downscaled(frames[start : start + _CHUNK_FRAMES]), start):
            mask = select_person_components(background.segment_foreground(image), boxes[index] * background.scale)
            yield crop(255 * mask, squares[index] * background.scale, size)


def select_person_components(mask: npt.NDArray[np.uint8], box: Boxes) -> npt.NDArray[np.uint8]:
    """Return the connected components of a mask [h,w] that lie near a box, with small holes closed.

    A component that lies mostly outside is kept only if it fills much of the box: two people who touch form one.
    """
    left, top, right, bottom = box
    box_width = right - left
    box_height = bottom - top
    near_box = _mask_around_box(box, mask.shape)
    labels: Array = cv2.connectedComponents(mask, connectivity=8)[1]
    component_areas = np.bincount(labels.ravel())
    areas_near_box = np.bincount((labels * near_box).ravel(), minlength=len(component_areas))
    is_mostly_near = areas_near_box > 0.5 * component_areas
    is_large = areas_near_box > _LARGE_COMPONENT_AREA * box_width * box_height
    is_kept = is_mostly_near | is_large
    is_kept[0] = False  # the background
    person = (is_kept[labels] & (near_box > 0)).astype(np.uint8)
    return _fill_holes(person, max_area=_MAX_HOLE_AREA * box_width * box_height)


def _fill_holes(mask: npt.NDArray[np.uint8], max_area: float) -> npt.NDArray[np.uint8]:
    """Return a binary mask [h,w] in which the holes of fewer than ``max_area`` pixels are filled."""
    num_labels, hole_labels, stats, _ = cv2.connectedComponentsWithStats(1 - mask, connectivity=4)
    is_small = stats[:, cv2.CC_STAT_AREA] < max_area
    return np.where(is_small[np.asarray(hole_labels, np.int32)] & (num_labels > 1), 1, mask).astype(np.uint8)


def _mask_around_box(box: Boxes, shape: tuple[int, ...]) -> npt.NDArray[np.uint8]:
    """Return a mask [h,w] of a box that is enlarged by `_BOX_MARGIN`."""
    margin = _BOX_MARGIN * (box[3] - box[1])
    left, top = (max(0, int(edge - margin)) for edge in box[:2])
    right, bottom = (max(0, int(np.ceil(edge + margin))) for edge in box[2:])
    region = np.zeros(shape, np.uint8)
    region[top:bottom, left:right] = 1
    return region


def _segment_by_pose(people: Iterator[DetectedPerson | None], size: int) -> Iterator[Array]:
    """Yield the pose network's soft mask of the tracked person, uint8 [size,size]."""
    empty_mask = np.zeros((size, size), np.uint8)
    for person in people:
        yield empty_mask if person is None else (255 * person.mask).round().astype(np.uint8)


def _segment_by_network(segmenter: TorchvisionModel, work: Work, person_details: Mapping[str, Any]) -> Iterator[Array]:
    """Yield a network's confidence in the tracked person for each pixel, uint8 [size,size]."""
    network = segmenter.load_network(work.device)
    person_class = segmenter.get_class_index("person")
    boxes = map_boxes_to_crops(person_details, work.read([0]).shape[1])
    for start in range(0, work.case.frames, _CHUNK_FRAMES):
        images = work.read(range(start, min(start + _CHUNK_FRAMES, work.case.frames)))
        chunk_boxes = boxes[start : start + _CHUNK_FRAMES]
        video = torch.from_numpy(images).to(work.device).permute(0, 3, 1, 2).float() / 255
        with torch.inference_mode():
            if "rcnn" in segmenter.name:
                detections_and_boxes = zip(network(list(video)), chunk_boxes, strict=True)
                masks = [
                    select_matching_mask(detections, person_class, box) for detections, box in detections_and_boxes
                ]
            else:
                masks = list(_predict_class_probabilities(network, video, segmenter)[:, person_class])
        for mask, box in zip(masks, chunk_boxes, strict=True):
            confidence = (255 * mask).round().byte().cpu().numpy()
            yield confidence * _mask_around_box(box, confidence.shape)


def _predict_class_probabilities(network: nn.Module, video: Tensor, segmenter: TorchvisionModel) -> Tensor:
    """Return the probability of every class, float [T,K,H,W], of frames normalised as the weights were trained."""
    transforms = segmenter.weights_entry.transforms()
    mean = video.new_tensor(transforms.mean).view(3, 1, 1)
    std = video.new_tensor(transforms.std).view(3, 1, 1)
    logits: Tensor = network((video - mean) / std)["out"]
    return logits.softmax(1)


def select_matching_mask(detections: Mapping[str, Tensor], person_class: int, box: Boxes) -> Tensor:
    """Return the mask, float [H,W], whose box best matches that of the tracked person; empty if none matches.

    Args:
        detections: output of a torchvision detector for one frame: ``boxes`` [N,4], ``labels``, ``scores``, ``masks``
            [N,1,H,W].
        person_class: the index of the class "person".
        box: box of the tracked person.
    """
    is_person = (detections["labels"] == person_class) & (detections["scores"] >= _MIN_DETECTION_SCORE)
    masks = detections["masks"][is_person, 0]
    if not len(masks):
        return detections["masks"].new_zeros(detections["masks"].shape[-2:])
    ious = compute_iou(box[None], detections["boxes"][is_person].cpu().double().numpy())[0]
    best = int(ious.argmax())
    return masks[best] if ious[best] >= MIN_MATCH_IOU else torch.zeros_like(masks[0])
