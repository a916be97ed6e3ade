"""``predict --format coco``: a COCO file for each video, with a run-length encoded mask per class and frame."""

import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from pycocotools import mask as rle

from medvid.prediction.colours import name_foreground_classes
from medvid.prediction.results import Predicted, PredictRequest
from medvid.prediction.writing import read_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_standard.annotations.coco.shapes import MODEL_LABELLED
from medvid_standard.annotations.writing import image_name, mask_classes, write_frames

FILE = "coco.json"
FRAMES = "coco-frames.zip"


class CocoWriter:
    """Writes COCO files for ``predict``; implements `medvid.prediction.results.Writer`.

    Raises:
        ConfigError: if the model predicts no masks of the original frames.
    """

    def __init__(self, request: PredictRequest) -> None:
        self.request = request
        self.classes = mask_classes(request, "coco")

    def write(self, predicted: Predicted) -> None:
        """Write the masks of a case and, if annotation tools cannot open its video, its frames."""
        write_masks(predicted.folder / FILE, predicted.case, map(read_mask, predicted.masks), self.classes)
        write_frames(predicted.folder / FRAMES, predicted.case)

    def finish(self) -> None:
        """Report where the files are."""
        self.request.progress.say(f"coco     {FILE} in the folder of each video")


def write_masks(path: Path, case: Case, masks: Iterable[Array], classes: Sequence[str]) -> None:
    """Write the masks that a model has predicted, one frame at a time.

    Args:
        path: the JSON file.
        case: the video.
        masks: the class of each pixel [H,W], for every frame.
        classes: as `OutputSpec.classes`.
    """
    height, width = image_size(case.streams["video"])
    size = {"height": height, "width": width}
    suffix = ".png" if case.streams["video"].reader == "video" else ""
    image_fields = {"video_id": 1, **size, MODEL_LABELLED: True}
    sections: dict[str, Iterable[dict[str, Any]]] = {
        "licenses": (),
        "categories": (
            {"id": index, "name": name, "supercategory": ""} for index, name in name_foreground_classes(classes).items()
        ),
        "videos": [{"id": 1, "name": case.case_id, "length": case.frames, **size}],
        "images": (
            {"id": frame + 1, "file_name": image_name(case, frame) + suffix, "frame_id": frame, **image_fields}
            for frame in range(case.frames)
        ),
        "annotations": _encode_masks(masks, classes),
    }
    with path.open("w", encoding="ascii", newline="\n") as file:
        file.write('{"info": {"description": "Model-labelled masks, predicted with medvid"}')
        for key, entries in sections.items():
            file.write(f',\n"{key}": [')
            file.writelines(f"{',' if index else ''}\n{json.dumps(entry)}" for index, entry in enumerate(entries))
            file.write("]")
        file.write("}\n")


def _encode_masks(masks: Iterable[Array], classes: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Yield a COCO annotation for each class that is present on each frame. Ids count from 1."""
    annotation_id = 0
    for frame, mask in enumerate(masks):
        for class_index in name_foreground_classes(classes):
            if (class_mask := mask == class_index).any():
                runs = rle.encode(np.asfortranarray(class_mask, np.uint8))
                annotation_id += 1
                yield {
                    "id": annotation_id,
                    "image_id": frame + 1,
                    "category_id": class_index,
                    "segmentation": {"size": list(mask.shape), "counts": runs["counts"].decode()},
                    "area": int(rle.area(runs)),
                    "bbox": rle.toBbox(runs).tolist(),
                    "iscrowd": 0,
                    "attributes": {MODEL_LABELLED: True},
                }
