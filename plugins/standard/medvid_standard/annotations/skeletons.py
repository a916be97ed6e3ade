"""Rewrite the skeletons of CVAT and COCO as single points, each with its own label, and drop all other shapes.

A skeleton is an object with named keypoints. One called "hand" with the keypoints "thumb" and "wrist" becomes two
points, labelled ``hand::thumb`` and ``hand::wrist``. The result is still in the file's format, so that its usual reader
can read it.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any
from xml.etree.ElementTree import Element, SubElement

SEPARATOR = "::"
"""Stands between the names of a skeleton and of its point."""


def split_cvat_skeletons(elements: Iterable[Element]) -> Iterator[Element]:
    """Yield the top elements of a CVAT file. Each point of a tracked skeleton gets a track, with its own keyframes."""
    for element in elements:
        tracks: dict[str, Element] = {}
        for skeleton in element.findall("skeleton"):
            for point in skeleton.findall("points"):
                label = f"{skeleton.get('label', element.get('label'))}{SEPARATOR}{point.get('label')}"
                parent = element
                if element.tag == "track":
                    parent = tracks.setdefault(label, Element("track", element.attrib, label=label))
                outside = max(skeleton.get("outside", "0"), point.get("outside", "0"))  # "1" if either is hidden
                SubElement(parent, "points", skeleton.attrib | point.attrib, label=label, outside=outside)
        if element.tag != "meta":  # keep only points; those that are outside matter only in a track, which they end
            points = element.findall("points")
            element[:] = [point for point in points if element.tag == "track" or point.get("outside") != "1"]
        yield from tracks.values() or [element]


def split_coco_skeletons(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a COCO file with a category for each named keypoint. ValueError: the names do not fit the points."""
    labels = {
        category["id"]: [f"{category['name']}{SEPARATOR}{name}" for name in category.get("keypoints") or ()]
        for category in data.get("categories") or ()
    }
    entries = [
        entry for entry in data.get("annotations") or () if entry.get("keypoints") and labels[entry["category_id"]]
    ]
    # COCO itself gives the index of a pixel. Tools that write decimals measure from the corner, as for shapes.
    shift = 0.5 if all(isinstance(value, int) for entry in entries for value in entry["keypoints"]) else 0
    points = []
    for entry in entries:
        names = labels[entry["category_id"]]
        values = entry["keypoints"]
        if len(values) != 3 * len(names):
            raise ValueError(f"annotation {entry.get('id')} needs x, y and visibility for {len(names)} keypoints")
        for name, x, y, visibility in zip(names, values[::3], values[1::3], values[2::3], strict=True):
            if visibility:
                points.append(entry | {"category_id": name, "segmentation": [], "keypoints": [x + shift, y + shift, 2]})
    categories = [{"id": name, "name": name} for names in labels.values() for name in names]
    return {**data, "annotations": points, "categories": categories}
