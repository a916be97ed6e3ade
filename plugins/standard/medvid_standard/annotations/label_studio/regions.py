"""Find the *regions* among the *results* of a Label Studio task: those that have a location, such as a polygon.

A region may be spread over several results with the same ``id``. These two make one polygon "cyst"::

    {"id": "r1", "to_name": "image", "value": {"points": [[10, 10], [30, 10], [20, 25]]}}
    {"id": "r1", "to_name": "image", "value": {"labels": ["cyst"]}}
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from medvid_core.remarks import Note, Remark
from medvid_standard.annotations.shapes import (
    Origin,
)

JsonObject = Mapping[str, Any]

_REGION_KEYS = frozenset(("x", "points", "rle", "imageDataURL", "vertices", "sequence", "start"))
"""Keys of results that are regions: located in an image, a sound track, a text or a time series."""


class Region(NamedTuple):
    """A region: the results that share an id, merged, since a shape and its labels may be stored separately.

    Attributes:
        result: the first of these results; it names the image and gives its size.
        value: the ``value`` objects of all of them, merged.
        label: the name of its class.
        origin: whether a person or a model made it.
    """

    result: JsonObject
    value: JsonObject
    label: str
    origin: Origin

    @property
    def is_interval(self) -> bool:
        """Whether it has a start and an end in a sound track, a text or a time series, and is no shape."""
        return "start" in self.value

    @property
    def is_in_sound_track(self) -> bool:
        """Whether it has one of the keys that only the intervals of sound tracks have."""
        return "original_length" in self.result or "channel" in self.value


def read_regions(results: Sequence[JsonObject], is_prediction: bool) -> tuple[list[Region], list[Note]]:
    """Return the regions among the results, and notes on the labels that were dropped.

    A region has one class: its first label, or else its first per-region choice, or else "object".
    """
    results_by_id: dict[Any, list[JsonObject]] = {}
    for index, result in enumerate(results):
        results_by_id.setdefault(result.get("id") or index, []).append(result)
    regions = []
    notes: list[Note] = []
    for region_results in results_by_id.values():
        values = [result.get("value") or {} for result in region_results]
        merged_value = {key: item for value in values for key, item in value.items()}
        if not is_region(merged_value):
            continue
        names = [name for value in values for name in list_names(value, "labels")]
        names += [name for value in values for name in list_names(value, "choices", "taxonomy")]
        label, *other_labels = dict.fromkeys(names or ["object"])
        if other_labels:
            skipped = f"the choice or label {other_labels[0]!r} of {label!r} is ignored"
            notes.append(Remark("note", f"A region has one class: {skipped}."))
        is_by_model = is_prediction or all(result.get("origin") == "prediction" for result in region_results)
        regions.append(Region(region_results[0], merged_value, label, "model" if is_by_model else "drawn"))
    return regions, notes


def is_region(value: JsonObject) -> bool:
    """Whether the ``value`` of a result has a location."""
    return bool(value.keys() & _REGION_KEYS)


def list_names(value: JsonObject, *key_suffixes: str) -> list[str]:
    """Return the names under the keys with these suffixes; of a path in a taxonomy, its last name.

    ``{"polygonlabels": ["cyst"]}`` has "cyst" under "labels", and so has ``{"taxonomy": [["mass", "cyst"]]}`` under
    "taxonomy".
    """
    names = (name for key, items in value.items() if key.endswith(key_suffixes) for name in items or ())
    return [str(name[-1] if isinstance(name, list) else name) for name in names]
