"""What the entries of the catalogue share."""

from typing import Any

from medvid_core.specs import Card

TASKS = (
    "segmentation",
    "classification",
    "multilabel",
    "frame_classification",
    "instants",
    "regression",
    "ordinal",
    "anomaly",
    "points",
)
DENSE_TASKS = ("segmentation",)
LICENSE = "Apache-2.0"


def make_card(**fields: Any) -> Card:
    """Return the card of an entry, with this package's licence."""
    return Card(code_license=LICENSE, **fields)
