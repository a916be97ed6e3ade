"""What the entries of the catalogue share."""

import functools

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

make_card = functools.partial(Card, code_license=LICENSE)
