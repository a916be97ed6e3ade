"""``predict --format cvat``: masks as a file that CVAT imports as "CVAT 1.1", to be corrected there.

Each class of a frame is one mask, which keeps holes and islands. CVAT has no tracks of masks, so the file is in the
format for images, which it imports into tasks of videos as well.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from medvid.prediction.colours import name_foreground_classes, palette, to_hex
from medvid.prediction.results import Predicted, PredictRequest
from medvid.prediction.writing import read_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.io.files import write_text
from medvid_standard.annotations.cvat_xml import MODEL_GROUP, NO_OBJECT, mask_attributes
from medvid_standard.annotations.shapes import RunLengthMask
from medvid_standard.annotations.writing import image_name, mask_classes, write_frames

FILE = "cvat.xml"
FRAMES = "cvat-frames.zip"
LABELS = "_cvat-labels.json"

_BY_MODEL = {"source": "auto", "group_id": MODEL_GROUP}
_NOT_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


class CvatWriter:
    """Writes CVAT files for ``predict``; implements `medvid.prediction.results.Writer`.

    Raises:
        ConfigError: if the model predicts no masks of the recorded frames.
    """

    def __init__(self, request: PredictRequest) -> None:
        self.request = request
        self.classes = mask_classes(request, "cvat")

    def write(self, predicted: Predicted) -> None:
        """Write the masks of a case and, if CVAT cannot open its video, its frames."""
        write_masks(predicted.folder / FILE, predicted.case, map(read_mask, predicted.masks), self.classes)
        write_frames(predicted.folder / FRAMES, predicted.case)

    def finish(self) -> None:
        """Write the labels, as CVAT's editor of raw labels takes them."""
        labels: list[dict[str, object]] = [{**label, "attributes": []} for label in _label_definitions(self.classes)]
        write_text(self.request.out / LABELS, json.dumps(labels, indent=2) + "\n")
        self.request.progress.say(
            f"cvat     give the task of each video the labels in {self.request.out / LABELS}, and upload its {FILE} as "
            '"CVAT 1.1"'
        )


def _label_definitions(classes: Sequence[str]) -> list[dict[str, str]]:
    colours = palette(len(classes))
    class_labels = [
        {"name": name, "color": to_hex(colours[index]), "type": "any"}
        for index, name in name_foreground_classes(classes).items()
    ]
    return [*class_labels, {"name": NO_OBJECT, "color": "#808080", "type": "tag"}]


def write_masks(path: Path, case: Case, masks: Iterable[Array], classes: Sequence[str]) -> None:
    """Write the masks that a model has predicted, one frame at a time.

    Args:
        path: the XML file.
        case: the video.
        masks: the class of each pixel [H,W], for every frame.
        classes: as `OutputSpec.classes`.
    """
    height, width = image_size(case.streams["video"])
    size = {"width": str(width), "height": str(height)}
    with path.open("w", encoding="utf-8", newline="\n") as file:
        file.write('<?xml version="1.0" encoding="utf-8"?>\n<annotations>\n  <version>1.1</version>\n')
        file.write(_serialise(_build_meta(case, size, classes)))
        for frame, mask in enumerate(masks):
            image = Element("image", {"id": str(frame), "name": image_name(case, frame), **size})
            _add_masks(image, mask, classes)
            file.write(_serialise(image))
        file.write("</annotations>\n")


def _add_masks(image: Element, mask: Array, classes: Sequence[str]) -> None:
    """Add a ``<mask>`` to an ``<image>`` for each class that is present, or the tag "no-object" if none is."""
    for class_index, label in name_foreground_classes(classes).items():
        class_mask = RunLengthMask.from_pixels(mask == class_index)
        if class_mask.runs:
            attributes = {"label": label, **_BY_MODEL, "occluded": "0", **mask_attributes(class_mask), "z_order": "0"}
            SubElement(image, "mask", attributes)
    if len(image) == 0:
        SubElement(image, "tag", {"label": NO_OBJECT, **_BY_MODEL})


def _build_meta(case: Case, size: dict[str, str], classes: Sequence[str]) -> Element:
    """Return the description of the task. CVAT ignores it; medvid finds the video by it."""
    source = case.streams["video"]
    meta = Element("meta")
    mode = "interpolation" if source.reader == "video" else "annotation"  # CVAT's terms for a video and for images
    fields = {"name": case.case_id, "size": case.frames, "mode": mode, "start_frame": 0, "stop_frame": case.frames - 1}
    if source.reader == "video":
        fields["source"] = Path(source.paths[0]).name
    task = _add_element(meta, "task", fields)
    labels = SubElement(task, "labels")
    for label in _label_definitions(classes):
        _add_element(labels, "label", label)
    _add_element(task, "original_size", size)
    return meta


def _add_element(parent: Element, tag: str, children: Mapping[str, object]) -> Element:
    element = SubElement(parent, tag)
    for name, value in children.items():
        SubElement(element, name).text = str(value)
    return element


def _serialise(element: Element) -> str:
    indent(element, level=1)
    return "  " + _NOT_XML.sub("\ufffd", tostring(element, encoding="unicode")) + "\n"
